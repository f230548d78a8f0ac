//! Tests that the files in `deploy/` fit together, and fit the program: names, ports, metrics, alerts and their
//! sections.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde::Deserialize;
use serde_yaml_ng::Value;
use skein_client::{Position, QueueSettings};
use skein_cluster_tests::{
    cluster::{Cluster, Setup},
    kafka::{
        self,
        messages::{
            GroupId, OffsetCommitRequest,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        },
    },
    process::node_binary,
    scenario, wait,
};
use tempfile::TempDir;

/// The most seconds that a graceful shutdown takes: `raft.drain_ms`, then closing connections and the log.
const LEAVE_S: u64 = 5 + 5;

/// The part of a configuration that depends on the node's surroundings.
#[derive(Deserialize)]
struct Config {
    listen: Addresses,
    cluster: Members,
}

#[derive(Deserialize)]
struct Members {
    members: Vec<Member>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Member {
    node_id: i64,
    grpc: String,
    clients: Option<String>,
    http: String,
}

#[derive(Deserialize)]
struct Addresses {
    grpc: String,
    http: String,
}

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name)
}

fn text(name: &str) -> String {
    fs::read_to_string(path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns every document of a YAML file, with the content that `<<` merges in.
fn documents(name: &str) -> Vec<Value> {
    parse(&text(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn parse(yaml: &str) -> Result<Vec<Value>, serde_yaml_ng::Error> {
    let documents = serde_yaml_ng::Deserializer::from_str(yaml).map(|document| {
        let mut value = Value::deserialize(document)?;
        value.apply_merge()?;
        Ok(value)
    });
    documents.collect()
}

fn document(name: &str) -> Value {
    let [document] =
        documents(name).try_into().unwrap_or_else(|_| panic!("{name} has more than one document"));
    document
}

/// Returns the manifest of this kind and name.
fn manifest(file: &str, kind: &str, name: &str) -> Value {
    let mut manifests = documents(file).into_iter();
    manifests
        .find(|manifest| manifest["kind"] == kind && manifest["metadata"]["name"] == name)
        .unwrap_or_else(|| panic!("{file} has no {kind} {name}"))
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("not a string: {value:?}"))
}

fn sequence(value: &Value) -> &[Value] {
    value.as_sequence().unwrap_or_else(|| panic!("not a list: {value:?}"))
}

fn strings(value: &Value) -> Vec<&str> {
    sequence(value).iter().map(string).collect()
}

fn config(name: &str) -> Config {
    toml::from_str(&text(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

impl Config {
    /// Returns the ports that the node listens on: grpc, http.
    fn ports(&self) -> [u64; 2] {
        [&self.listen.grpc, &self.listen.http].map(|address| {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
            port.unwrap_or_else(|| panic!("{address} has no port"))
        })
    }
}

/// Returns the names of metrics in a text.
fn figures(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("skein_")).collect()
}

fn alerts() -> Vec<Value> {
    sequence(&document("prometheus/alerts.yaml")["groups"][0]["rules"]).to_vec()
}

/// Writes a key, and returns the settings.
fn archive_in(dir: &Path) -> anyhow::Result<String> {
    let key = dir.join("key");
    fs::write(&key, "A".repeat(43) + "=")?;
    Ok(format!("[archive]\nurl = 'file://{}'\nkey_file = {key:?}\n", dir.display()))
}

async fn metrics_with_an_archive_and_a_kafka_group() -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let settings = archive_in(dir.path())?;
    let cluster = Cluster::start_with(&Setup { node_count: 1, settings, ..Setup::default() }).await?;
    kafka::create_topic(&cluster, "events", 1, &[]).await?;
    let offsets = OffsetCommitRequestTopic::default().with_name(kafka::topic("events"));
    let offsets = offsets.with_partitions(vec![OffsetCommitRequestPartition::default()]);
    let commit = OffsetCommitRequest::default().with_group_id(GroupId(kafka::text("audit")));
    let commit = commit.with_generation_id_or_member_epoch(-1).with_topics(vec![offsets]);
    // A coordinator refuses commits while it loads.
    wait::until("the group's metrics", Duration::from_secs(20), async || {
        kafka::coordinator(&cluster, "audit").await?.1.call(8, &commit).await?;
        let metrics = cluster.metrics(1).await?;
        anyhow::ensure!(metrics.contains(r#"group="audit""#), "there are none");
        Ok(metrics)
    })
    .await
}

async fn metrics_of_a_standby() -> anyhow::Result<String> {
    let dir = tempfile::tempdir()?;
    let settings = archive_in(dir.path())? + "standby = 'west'\n";
    let mut standby = Cluster::prepare(&Setup { node_count: 1, settings, ..Setup::default() }).await?;
    standby.restart(1)?;
    wait::until("a standby's metrics", Duration::from_secs(20), async || standby.metrics(1).await).await
}

#[tokio::test]
async fn the_dashboard_and_the_alerts_name_figures_that_a_node_gives() {
    let cluster = Cluster::start_with(&Setup::secure()).await.unwrap();
    // A node shows metrics of queues, groups and followers only if there are any.
    let client = cluster.admin_client().await.unwrap();
    let settings = QueueSettings { max_messages: Some(1), max_bytes: Some(1), ..QueueSettings::default() };
    client.create_queue("orders", settings).await.unwrap();
    client.create_group("orders", "mail", Position::First).await.unwrap();
    let mut metrics = metrics_with_an_archive_and_a_kafka_group().await.unwrap();
    metrics += &metrics_of_a_standby().await.unwrap();
    for node_id in cluster.node_ids() {
        metrics += &cluster.metrics(node_id).await.unwrap();
    }
    let given = figures(&metrics);
    let dashboard: serde_json::Value = serde_json::from_str(&text("grafana/skein.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<_> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len(), "two panels have the same id");
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let shown = targets.map(|target| target["expr"].as_str().unwrap().to_owned());
    let watched = alerts().into_iter().map(|alert| string(&alert["expr"]).to_owned());
    for expression in shown.chain(watched) {
        for figure in figures(&expression) {
            assert!(given.contains(figure), "no node gives {figure}, which is asked for in {expression}");
        }
    }
}

#[test]
fn no_alert_or_panel_merges_the_queues_of_different_namespaces() {
    for file in ["prometheus/alerts.yaml", "grafana/skein.json"] {
        let text = text(file);
        let lists = text.split(" by (").skip(1).map(|rest| rest.split_once(')').unwrap().0);
        let by_queue: Vec<_> = lists.filter(|list| list.split(", ").any(|label| label == "queue")).collect();
        assert!(!by_queue.is_empty());
        assert!(by_queue.iter().all(|list| list.contains("queue_namespace")), "{file}: {by_queue:?}");
    }
}

#[test]
fn every_alert_has_a_section_in_the_runbook_and_no_section_is_left_over() {
    let runbook = text("RUNBOOK.md");
    let sections: BTreeSet<_> = runbook.lines().filter_map(|line| line.strip_prefix("### Skein")).collect();
    let alerts = alerts();
    for alert in &alerts {
        assert!(!string(&alert["annotations"]["summary"]).is_empty());
        assert!(["warning", "critical"].contains(&string(&alert["labels"]["severity"])));
    }
    let alerts = alerts.iter().map(|alert| string(&alert["alert"]).strip_prefix("Skein").unwrap());
    assert_eq!(alerts.collect::<BTreeSet<_>>(), sections);
}

#[test]
fn the_services_of_compose_are_the_members_of_its_configuration() {
    let compose = document("compose.yaml");
    let config = config("compose.toml");
    let [grpc_port, http_port] = config.ports();
    let members = config.cluster.members;
    assert_eq!(compose["services"].as_mapping().unwrap().len(), members.len());
    for Member { node_id, grpc, http, .. } in members {
        let name = format!("skein-{node_id}");
        assert_eq!((grpc, http), (format!("{name}:{grpc_port}"), format!("{name}:{http_port}")));
        let service = &compose["services"][&name];
        assert_eq!(string(&service["environment"]["SKEIN_NODE_ID"]), node_id.to_string());
        let variable = format!("${{SKEIN_{node_id}_GRPC_PORT:-");
        assert!(strings(&service["ports"])[0].contains(&variable));
        assert!(
            string(&service["environment"]["SKEIN_CLIENT_PORTS"])
                .contains(&format!("{node_id}={variable}}}"))
        );
        assert!(strings(&service["volumes"]).contains(&format!("{name}:/var/lib/skein").as_str()));
        assert!(compose["volumes"].as_mapping().unwrap().contains_key(&name), "the volume of {name}");
        let listen =
            |name| string(&service["environment"][name]).strip_prefix("0.0.0.0:").unwrap().parse().unwrap();
        let ports = [grpc_port, http_port, listen("SKEIN_LISTEN_AMQP"), listen("SKEIN_LISTEN_KAFKA")];
        let advertised = string(&service["environment"]["SKEIN_KAFKA_ADVERTISE"]);
        assert_eq!(strings(&service["ports"])[3], format!("{advertised}:{}", ports[3]));
        assert_eq!(sequence(&service["ports"]).len(), ports.len());
        for (published, port) in strings(&service["ports"]).into_iter().zip(ports) {
            assert!(
                published.starts_with("127.0.0.1:") && published.ends_with(&format!(":{port}")),
                "{published}"
            );
        }
        assert_eq!(strings(&service["healthcheck"]["test"]), ["CMD", "/bin/skein-node", "health"]);
        assert_eq!(string(&service["restart"]), "unless-stopped");
        let grace = string(&service["stop_grace_period"]).strip_suffix('s').unwrap();
        assert!(grace.parse::<u64>().unwrap() > LEAVE_S);
    }
}

#[test]
fn the_pods_of_kubernetes_are_the_members_of_their_configuration() {
    let kustomization = document("kubernetes/kustomization.yaml");
    let namespace = string(&kustomization["namespace"]);
    let set = manifest("kubernetes/statefulset.yaml", "StatefulSet", "skein");
    let nodes = manifest("kubernetes/services.yaml", "Service", string(&set["spec"]["serviceName"]));
    assert_eq!(string(&nodes["spec"]["clusterIP"]), "None");
    assert_eq!(nodes["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    manifest("kubernetes/namespace.yaml", "Namespace", namespace);
    // Otherwise the pod of a dead machine would keep its share of new connections.
    let clients = manifest("kubernetes/services.yaml", "Service", "skein");
    assert_eq!(clients["spec"]["publishNotReadyAddresses"].as_bool(), None);

    let config = config("kubernetes/node.toml");
    let [grpc_port, http_port] = config.ports();
    let first = set["spec"]["ordinals"]["start"].as_i64().unwrap();
    let pods = first..first + set["spec"]["replicas"].as_i64().unwrap();
    let expected = pods.map(|ordinal| {
        let host = format!("skein-{ordinal}.{}.{namespace}.svc", string(&nodes["metadata"]["name"]));
        (ordinal, format!("{host}:{grpc_port}"), format!("{host}:{http_port}"))
    });
    let members = config.cluster.members.into_iter().map(|member| (member.node_id, member.grpc, member.http));
    assert_eq!(members.collect::<Vec<_>>(), expected.collect::<Vec<_>>());

    let listed: BTreeSet<_> = strings(&kustomization["resources"]).into_iter().map(str::to_owned).collect();
    let files = fs::read_dir(path("kubernetes")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let manifests = names.filter(|name| name.ends_with(".yaml") && name != "kustomization.yaml");
    assert_eq!(listed, manifests.collect::<BTreeSet<_>>());
}

#[test]
fn a_pod_is_probed_where_it_answers_and_has_what_it_needs() {
    let set = manifest("kubernetes/statefulset.yaml", "StatefulSet", "skein");
    let pod = &set["spec"]["template"]["spec"];
    assert!(pod["terminationGracePeriodSeconds"].as_u64().unwrap() > LEAVE_S);
    assert_eq!(pod["securityContext"]["runAsNonRoot"].as_bool(), Some(true));
    let container = &pod["containers"][0];
    let ports = sequence(&container["ports"]).iter();
    let ports: Vec<_> =
        ports.map(|port| (string(&port["name"]), port["containerPort"].as_u64().unwrap())).collect();
    let [grpc_port, http_port] = config("kubernetes/node.toml").ports();
    let listen = |name| string(&named(&container["env"], name)["value"]).strip_prefix("0.0.0.0:").unwrap();
    let [amqp, kafka] = ["SKEIN_LISTEN_AMQP", "SKEIN_LISTEN_KAFKA"].map(|name| listen(name).parse().unwrap());
    assert_eq!(ports, [("grpc", grpc_port), ("http", http_port), ("amqp", amqp), ("kafka", kafka)]);
    let clients = manifest("kubernetes/services.yaml", "Service", "skein");
    assert_eq!(string(&named(&clients["spec"]["ports"], "amqp")["targetPort"]), "amqp");
    assert_eq!(string(&named(&clients["spec"]["ports"], "kafka")["targetPort"]), "kafka");
    for (probe, path) in
        [("startupProbe", "/livez"), ("livenessProbe", "/livez"), ("readinessProbe", "/readyz?exclude=disk")]
    {
        let asked = &container[probe]["httpGet"];
        assert_eq!((string(&asked["path"]), string(&asked["port"])), (path, "http"), "{probe}");
    }
    let kustomization = document("kubernetes/kustomization.yaml");
    let config_map = &kustomization["configMapGenerator"][0];
    assert_eq!(strings(&config_map["files"]), ["node.toml"]);
    assert_eq!(config_map["name"], pod["volumes"][0]["configMap"]["name"]);
    let mut offered: Vec<_> = sequence(&pod["volumes"]).iter().map(|volume| &volume["name"]).collect();
    offered.push(&set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]);
    let mounts = sequence(&container["volumeMounts"]);
    for mount in mounts {
        assert!(offered.contains(&&mount["name"]), "{mount:?}");
    }
    assert!(
        mounts.iter().any(|mount| mount["mountPath"] == "/tmp"),
        "dump needs it, and the root is read-only"
    );
    let budget = manifest("kubernetes/disruption-budget.yaml", "PodDisruptionBudget", "skein");
    assert_eq!(budget["spec"]["maxUnavailable"].as_u64(), Some(1));
}

/// Returns the manifests of a kustomization; `None` if the test is skipped.
fn kustomized(dir: &str) -> Option<Vec<Value>> {
    let output = Command::new("kubectl").arg("kustomize").arg(path(dir)).output();
    let output = output.map_err(|error| scenario::skip(&format!("cannot run kubectl: {error}"))).ok()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(parse(&String::from_utf8_lossy(&output.stdout)).unwrap_or_else(|error| panic!("{dir}: {error}")))
}

#[test]
fn kustomize_joins_the_manifests() {
    let Some(manifests) = kustomized("kubernetes") else { return };
    let of_kind = |kind: &str| -> Vec<&Value> {
        manifests.iter().filter(|manifest| manifest["kind"] == kind).collect()
    };
    let set = of_kind("StatefulSet")[0];
    let labels = &set["spec"]["template"]["metadata"]["labels"];
    assert!(labels.is_mapping());
    assert_eq!(&set["spec"]["selector"]["matchLabels"], labels);
    assert_eq!(&of_kind("PodDisruptionBudget")[0]["spec"]["selector"]["matchLabels"], labels);
    for service in of_kind("Service") {
        assert_eq!(&service["spec"]["selector"], labels);
    }
    let config_map = &of_kind("ConfigMap")[0]["metadata"]["name"];
    assert_eq!(&set["spec"]["template"]["spec"]["volumes"][0]["configMap"]["name"], config_map);
}

/// Runs `skein-node init`, and returns the directory that it has written.
fn init<'a>(arguments: impl IntoIterator<Item = &'a str>) -> anyhow::Result<TempDir> {
    let dir = tempfile::tempdir()?;
    let output = Command::new(node_binary()?).args(arguments).arg("--out").arg(dir.path()).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(dir)
}

/// Checks that a configuration requires TLS and logins, and returns the files that its nodes read below `mount`.
fn secret_files(name: &str, mount: &str) -> anyhow::Result<BTreeSet<String>> {
    let settings: toml::Value = toml::from_str(&text(name))?;
    assert_eq!(settings["auth"]["required"].as_bool(), Some(true));
    assert_eq!(settings["tls"].get("mode"), None);
    let tls = ["cert", "key", "ca", "ca_key", "client_ca"].map(|key| &settings["tls"][key]);
    let mut files = BTreeSet::new();
    for path in tls.into_iter().chain([&settings["auth"]["initial_admin_password_file"]]) {
        let file = Path::new(path.as_str().unwrap_or_default()).strip_prefix(mount)?.to_string_lossy();
        let members = config(name).cluster.members.into_iter();
        files.extend(members.map(|member| file.replace("{node_id}", &member.node_id.to_string())));
    }
    Ok(files)
}

/// Checks that `init` has written the files that a configuration names, for the members that it names.
fn assert_fits(name: &str, mount: &str, mounted: &Path, written_config: &Path) -> anyhow::Result<()> {
    for file in secret_files(name, mount)? {
        assert!(mounted.join(&file).is_file(), "init does not write {file}");
    }
    let written: Config = toml::from_str(&fs::read_to_string(written_config)?)?;
    assert_eq!(config(name).cluster.members, written.cluster.members);
    Ok(())
}

#[test]
fn secure_compose_extends_every_node_and_mounts_what_init_writes() {
    let (open, secure) = (document("compose.yaml"), document("compose.secure.yaml"));
    for name in open["services"].as_mapping().unwrap().keys() {
        let service = &secure["services"][name];
        assert_eq!(&service["extends"]["service"], name);
        assert_eq!(string(&service["depends_on"]["init"]["condition"]), "service_completed_successfully");
        assert!(strings(&service["volumes"]).contains(&"secrets:/etc/skein-secrets:ro"));
        assert!(secure["volumes"].as_mapping().unwrap().contains_key(name));
    }
    let service = &secure["services"]["init"];
    let command = strings(&service["command"]);
    let (out, arguments) = command.split_last().unwrap();
    let out = out.strip_prefix("--out=").unwrap();
    assert_eq!(strings(&service["volumes"]), [format!("secrets:{out}")]);
    let dir = init(arguments.iter().copied()).unwrap();
    let written = dir.path().join("shared/node.toml");
    assert_fits("compose.secure.toml", "/etc/skein-secrets", dir.path(), &written).unwrap();
}

/// Returns the element of a list that has this name.
fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    sequence(list).iter().find(|element| element["name"] == name).unwrap_or_else(|| panic!("no {name}"))
}

/// Returns the pod of the StatefulSet among these manifests.
fn pod(manifests: &[Value]) -> &Value {
    let set = manifests.iter().find(|manifest| manifest["kind"] == "StatefulSet");
    &set.unwrap_or_else(|| panic!("no StatefulSet"))["spec"]["template"]["spec"]
}

#[test]
fn secure_pods_are_probed_with_tls_and_can_read_the_secret_that_the_readme_makes() {
    let Some(manifests) = kustomized("kubernetes-secure") else { return };
    let (pod, name) = (pod(&manifests), "kubernetes-secure/node.toml");
    let container = &pod["containers"][0];
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        assert_eq!(string(&container[probe]["httpGet"]["scheme"]), "HTTPS");
    }
    let config_map = manifests.iter().find(|manifest| manifest["kind"] == "ConfigMap").unwrap();
    assert_eq!(string(&config_map["data"]["node.toml"]), text(name));
    assert_eq!(named(&pod["volumes"], "config")["configMap"]["name"], config_map["metadata"]["name"]);
    let peer_port = named(&container["ports"], "peer")["containerPort"].as_u64().unwrap();
    assert!(text(name).contains(&format!("peer = \"0.0.0.0:{peer_port}\"")));

    let volume = &named(&pod["volumes"], "secrets")["projected"];
    assert_eq!(volume["defaultMode"].as_u64(), Some(0o440));
    assert!(pod["securityContext"]["fsGroup"].is_u64());
    let readme = text("README.md");
    let secret = string(&volume["sources"][0]["secret"]["name"]);
    assert!(readme.contains(&format!("create secret generic {secret} --from-file skein-cluster/shared")));
    let command = readme.lines().find_map(|line| line.strip_prefix("$ skein-node init --shared ")).unwrap();
    let arguments = command.split(' ').map(|argument| argument.trim_matches('\''));
    let dir = init(["init", "--shared"].into_iter().chain(arguments)).unwrap();
    let mount = string(&named(&container["volumeMounts"], "secrets")["mountPath"]);
    let shared = dir.path().join("shared");
    assert_fits(name, mount, &shared, &shared.join("node.toml")).unwrap();
}

#[test]
fn cert_manager_gives_each_member_the_files_and_names_that_it_needs() {
    let Some(manifests) = kustomized("kubernetes-cert-manager") else { return };
    let (pod, name) = (pod(&manifests), "kubernetes-secure/node.toml");
    let mut secret_of = BTreeMap::new();
    for source in sequence(&named(&pod["volumes"], "secrets")["projected"]["sources"]) {
        for item in sequence(&source["secret"]["items"]) {
            secret_of.insert(string(&item["path"]).to_owned(), &source["secret"]["name"]);
        }
    }
    let mount = string(&named(&pod["containers"][0]["volumeMounts"], "secrets")["mountPath"]);
    assert_eq!(secret_of.keys().cloned().collect::<BTreeSet<_>>(), secret_files(name, mount).unwrap());
    let certificate = |file: &str| {
        let mut specs = manifests.iter().map(|manifest| &manifest["spec"]);
        specs.find(|spec| &spec["secretName"] == secret_of[file]).unwrap()
    };
    assert_eq!(certificate("ca.crt")["isCA"].as_bool(), Some(true));
    for Member { node_id, grpc, .. } in config(name).cluster.members {
        let certificate = certificate(&format!("node-{node_id}.crt"));
        assert_eq!(strings(&certificate["uris"]), [format!("skein://skein/node/{node_id}")]);
        assert!(strings(&certificate["dnsNames"]).contains(&grpc.split_once(':').unwrap().0));
        assert!(strings(&certificate["usages"]).ends_with(&["server auth", "client auth"]));
    }
}

/// Renders the chart as the release `name` in a namespace of that name; `None` if the test is skipped.
fn chart(name: &str, values: &str) -> Option<Result<Vec<Value>, String>> {
    let mut helm = Command::new("helm");
    helm.args(["template", name, "--namespace", name]).arg(path("helm/skein"));
    let output = helm.args(values.split_whitespace().flat_map(|value| ["--set-json", value])).output();
    let output = output.map_err(|error| scenario::skip(&format!("cannot run helm: {error}"))).ok()?;
    if !output.status.success() {
        return Some(Err(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    Some(parse(&String::from_utf8_lossy(&output.stdout)).map_err(|error| error.to_string()))
}

fn object<'a>(manifests: &'a [Value], kind: &str, name: &str) -> &'a Value {
    let found = manifests.iter().find(|found| found["kind"] == kind && found["metadata"]["name"] == name);
    found.unwrap_or_else(|| panic!("no {kind} {name}"))
}

#[test]
fn the_kustomizations_build_the_pods_of_the_chart_and_keep_the_released_immutable_fields() {
    let released = "{serviceName: skein-nodes, podManagementPolicy: Parallel,
        selector: {matchLabels: {app.kubernetes.io/name: skein}},
        volumeClaimTemplates: [{metadata: {name: data, labels: {app.kubernetes.io/name: skein}},
            spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}}]}";
    let released: BTreeMap<String, Value> = serde_yaml_ng::from_str(released).unwrap();
    for (suffix, mode) in [("", "open"), ("-secure", "secret"), ("-cert-manager", "cert-manager")] {
        let Some(plain) = kustomized(&format!("kubernetes{suffix}")) else { return };
        let values = format!(r#"security.mode="{mode}" image.tag="latest""#);
        let Some(chart) = chart("skein", &values).transpose().unwrap() else { return };
        // Kustomize appends a hash to the ConfigMap's name.
        let hashed = string(&named(&pod(&plain)["volumes"], "config")["configMap"]["name"]);
        let unhashed = serde_yaml_ng::to_string(pod(&plain)).unwrap().replace(hashed, "skein-node");
        assert_eq!(&parse(&unhashed).unwrap()[0], pod(&chart), "{mode}");
        for (field, value) in &released {
            assert_eq!(&object(&plain, "StatefulSet", "skein")["spec"][field], value);
            assert_eq!(&object(&chart, "StatefulSet", "skein")["spec"][field], value);
        }
    }
}

#[test]
fn the_values_of_the_chart_reach_the_nodes_and_mistakes_are_refused() {
    let values = r#"initialNodes=5 replicas=32 security.mode="cert-manager" monitoring.prometheus=true
        resources.requests.cpu="2500m" externalKafka.address="k{ordinal}.example.com:9094"
        settings={"log":{"cache_bytes":67108864},"tls":{"ca_key":null},"auth":{"jwt":{"audience":"mq"}}}
        settings.archive={"standby":"west"}"#;
    let Some(manifests) = chart("mq", values).transpose().unwrap() else { return };
    let config = string(&object(&manifests, "ConfigMap", "mq-node")["data"]["node.toml"]);
    let config: toml::Value = toml::from_str(config).unwrap();
    let last = config["cluster"]["members"].as_array().unwrap().last().unwrap();
    assert_eq!(last["clients"].as_str(), Some("mq-5.mq-nodes.mq.svc:7101"));
    assert_eq!(config["runtime"]["threads"].as_integer(), Some(3));
    assert_eq!(config["log"]["cache_bytes"].as_integer(), Some(64 << 20));
    assert_eq!(config["auth"]["jwt"]["audience"].as_str(), Some("mq"));
    assert_eq!(config["auth"]["required"].as_bool(), Some(true));
    let container = &pod(&manifests)["containers"][0];
    assert_eq!(container["readinessProbe"]["httpGet"]["path"], "/readyz?exclude=disk&exclude=standby");
    assert_eq!(container["image"], concat!("skein:", env!("CARGO_PKG_VERSION")));
    assert_eq!(
        named(&container["env"], "SKEIN_KAFKA_ADVERTISE")["value"],
        "k$(SKEIN_NODE_ID).example.com:9094"
    );
    let spec = |kind, name| &object(&manifests, kind, name)["spec"];
    assert_eq!(spec("Service", "mq-kafka-6")["ports"][0]["port"], 9094);
    assert_eq!(spec("Certificate", "mq-node-5")["dnsNames"][3], "k5.example.com");
    assert_eq!(spec("ScrapeConfig", "mq")["staticConfigs"][0]["targets"][5], "mq-6.mq-nodes.mq.svc:7201");
    assert_eq!(spec("PrometheusRule", "mq")["groups"][0]["rules"][0]["expr"], r#"up{job="mq"} == 0"#);

    for mistake in [
        "initialNodes=2",
        "initialNodes=9",
        "replicas=65",
        "replicaCount=3",
        "replicas=2",
        r#"security.mode="open" outside.host="a""#,
        r#"outside.logins=["scram"] outside.host="a""#,
        r#"outside.kafkaAddress="k:3009{ordinal}" replicas=10"#,
        r#"outside.sourceRanges=["10.0.0.0/8"] outside.type="NodePort" outside.host="a""#,
        r#"externalKafka.address="k.example.com:9092""#,
    ] {
        let refusal = chart("mq", mistake).unwrap().unwrap_err();
        assert!(refusal.contains(mistake.split_once('=').unwrap().0), "{refusal}");
    }
}

#[test]
fn clients_outside_get_listeners_that_a_node_accepts_and_services_that_keep_their_addresses() {
    let values = r#"security.mode="open" outside.host="mq.example.com" outside.kafkaAddress="k{ordinal}.example.com:443"
        outside.logins=["scram","jwt"] outside.proxies=["10.0.0.0/24"] outside.certificateSecret="mq-tls"
        settings={"auth":{"issuers":[{"url":"https://id.example.com","users":[{"group":"a","user":"b"}]}]}}"#;
    let Some(manifests) = chart("mq", values).transpose().unwrap() else { return };
    let (container, spec) =
        (&pod(&manifests)["containers"][0], |name| &object(&manifests, "Service", name)["spec"]);
    let address = &named(&container["env"], "SKEIN_ADVERTISE_LISTENERS")["value"];
    assert_eq!(address, "kafka/outside=k$(SKEIN_NODE_ID).example.com:443");
    assert_eq!(named(&pod(&manifests)["volumes"], "outside")["secret"]["secretName"], "mq-tls");
    let text = string(&object(&manifests, "ConfigMap", "mq-node")["data"]["node.toml"]);
    let config: toml::Value = toml::from_str(text).unwrap();
    assert_eq!(config["auth"]["issuers"][0]["users"][0]["group"].as_str(), Some("a"));
    for listener in config["listeners"].as_array().unwrap() {
        let protocol = listener["protocol"].as_str().unwrap();
        let service = spec(if protocol == "kafka" { "mq-outside-3" } else { "mq-outside" });
        let port = named(&container["ports"], string(&named(&service["ports"], protocol)["targetPort"]));
        assert_eq!(
            listener["listen"].as_str().unwrap(),
            format!("0.0.0.0:{}", port["containerPort"].as_u64().unwrap())
        );
        assert_eq!(service["externalTrafficPolicy"], "Local");
    }

    // The node accepts all that it can check without the pod's files.
    let dir = tempfile::tempdir().unwrap();
    let (file, without_issuer) =
        (dir.path().join("node.toml"), text.replace("https://id.example.com", "http://127.0.0.1:1"));
    fs::write(&file, without_issuer).unwrap();
    let mut check = Command::new(node_binary().unwrap());
    check.args(["run", "--check", "--node-id", "1", "--config"]).arg(file);
    let said = check
        .env("SKEIN_ADVERTISE_LISTENERS", string(address).replace("$(SKEIN_NODE_ID)", "1"))
        .output()
        .unwrap();
    let (said, mount) = (String::from_utf8_lossy(&said.stderr), named(&container["volumeMounts"], "outside"));
    assert!(said.contains(&format!("cert {}/tls.crt cannot be read", string(&mount["mountPath"]))), "{said}");
}

#[test]
fn pods_learn_their_zone_and_get_api_access_only_on_request() {
    // Null stands for the values of an older release.
    let Some(old) = chart("mq", "outside=null zoneFrom=null joinAs=null requireZoneSpread=null") else {
        return;
    };
    let render = |values| chart("mq", values).unwrap().unwrap();
    let default = render("");
    assert_eq!(old.unwrap(), default);
    assert_eq!(pod(&default)["automountServiceAccountToken"], false);
    assert!(default.iter().all(|object| object["kind"] != "ClusterRole"));
    let zone = named(&pod(&default)["containers"][0]["env"], "SKEIN_ZONE");
    assert_eq!(zone["valueFrom"]["fieldRef"]["fieldPath"], "metadata.labels['topology.kubernetes.io/zone']");
    let template = |all: &[Value]| object(all, "StatefulSet", "mq")["spec"]["template"].clone();
    assert_eq!(template(&render("replicas=32")), template(&default), "scaling restarts the pods");

    let asking = render(r#"zoneFrom="machine" requireZoneSpread=true"#);
    let (pod, binding) = (pod(&asking), object(&asking, "ClusterRoleBinding", "skein:mq:mq"));
    assert_eq!(binding["subjects"][0]["name"], string(&pod["serviceAccountName"]));
    assert_eq!(pod["topologySpreadConstraints"][0]["whenUnsatisfiable"], "DoNotSchedule");
    // A node ignores a variable that it does not know.
    let help = Command::new(node_binary().unwrap()).args(["run", "--help"]).output().unwrap().stdout;
    let names = sequence(&pod["containers"][0]["env"]).iter().map(|variable| string(&variable["name"]));
    for name in names.filter(|name| !["MACHINE", "SKEIN_LOG_FORMAT"].contains(name)) {
        assert!(String::from_utf8_lossy(&help).contains(name), "{name}");
    }
}

#[test]
fn systemd_takes_the_unit() {
    let unit = text("systemd/skein-node.service");
    let setting = |name: &str| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let patience_s: u64 = setting("TimeoutStopSec=").strip_suffix('s').unwrap().parse().unwrap();
    assert!(patience_s > LEAVE_S);
    let program = setting("ExecStart=").split(' ').next().unwrap();

    // `systemd-analyze` wants the program to exist.
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("skein-node.service");
    fs::write(&copy, unit.replace(program, "/bin/true")).unwrap();
    match Command::new("systemd-analyze").arg("verify").arg(&copy).output() {
        Err(error) => {
            scenario::skip(&format!("cannot run systemd-analyze: {error}"));
        }
        Ok(output) => {
            let complaint = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() && !complaint.contains("skein-node.service"), "{complaint}");
        }
    }
}
