//! Tests a secure cluster's transport: who may call what, changing certificates, and silent connections.

use std::{
    fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skein_cluster_tests::{
    cluster::{self, Cluster, Setup},
    faults::kill::kill_leader,
    http,
    pki::{Authority, Identity, Profile},
    process,
    scenario::{self, Scenario},
    security::{self, ADMIN, CLUSTER_NAME, Security},
    tls::Connector,
    wait,
    workload::Plan,
};
use skein_proto::{
    REASON_TRAILER,
    broker::{
        GetClusterRequest, GetSecurityRequest, JoinNodeRequest, WatchClusterRequest,
        access_client::AccessClient, cluster_client::ClusterClient,
    },
    peer::{ForwardFrames, HelloRequest, forwarding_client::ForwardingClient, peer_client::PeerClient},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time,
};
use tonic::{Code, Request, Status, transport::Channel};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(120);

/// Timeout for one step of a test.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// This many confirms show that the cluster makes progress.
const PROGRESS_CONFIRMS: usize = 100;

/// The connections of a flood, if the test may open as many files.
const FLOOD_MAX: u64 = 10_000;

fn small() -> Setup {
    Setup { shards: 2, ..Setup::patient() }.secured()
}

fn security(cluster: &Cluster) -> Result<Security> {
    cluster.security().cloned().context("the cluster is secure")
}

/// Makes a call of each peer service as node `source`, and returns how they end.
async fn call_as_peer(channel: Channel, source: Option<u64>) -> [Code; 2] {
    fn marked<T>(message: T, source: Option<u64>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(source) = source {
            request.metadata_mut().insert("skein-source-node-id", source.into());
            request.metadata_mut().insert("skein-source-feature-level", u32::MAX.into());
        }
        request
    }
    let hello =
        PeerClient::new(channel.clone()).hello(marked(HelloRequest::default(), source)).await.map(drop);
    let frames = marked(tokio_stream::empty::<ForwardFrames>(), source);
    let forward = ForwardingClient::new(channel).forward(frames).await.map(drop);
    [hello, forward].map(|ended| ended.map_or_else(|status| status.code(), |()| Code::Ok))
}

fn reason(status: &Status) -> Option<&str> {
    status.metadata().get(REASON_TRAILER)?.to_str().ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_nodes_of_the_cluster_are_peers_and_plain_text_is_told_why_it_is_refused() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let cluster = &mut scenario.cluster;
        check_peer_certificates(cluster).await?;
        check_plain_text(cluster).await?;
        check_large_requests(cluster).await?;
        check_health(cluster)?;

        // While it migrates to TLS, a node serves peers in plain text, but still refuses unknown callers with TLS.
        cluster.set_section(1, "tls", Some(&cluster.tls_files(1)?.section("allow")))?;
        cluster.kill(1)?;
        cluster.restart(1)?;
        wait::until("node 1 to serve plain text, and to say why it is not served", STEP_LIMIT, async || {
            ensure!(call_as_peer(cluster.plain_channel(1)?, Some(2)).await == [Code::Ok; 2]);
            ensure!(cluster.log_text(1)?.contains("a peer refuses this node"));
            Ok(())
        })
        .await?;
        ensure!(call_as_peer(cluster.channel(1)?, Some(2)).await == [Code::Unauthenticated; 2]);
        wait::until("node 2 to pass on the warning of node 1", STEP_LIMIT, async || {
            let answer =
                AccessClient::new(cluster.admin_channel(2)?).get_security(GetSecurityRequest {}).await?;
            let answer = answer.into_inner();
            let [warning] = answer.warnings.as_slice() else { anyhow::bail!("{answer:?}") };
            ensure!(answer.authentication_required && warning.node_id == 1, "{answer:?}");
            ensure!(
                warning.text.starts_with("tls.mode is \"allow\"")
                    && cluster.log_text(1)?.contains(&warning.text)
            );
            Ok(())
        })
        .await
    })
    .await;
}

async fn check_peer_certificates(cluster: &Cluster) -> Result<()> {
    let security = security(cluster)?;
    let node = |name, node_id| security.authority().issue(&Profile::node(name, node_id, &[])).map(Some);
    let cases: [(&str, Option<Identity>, Option<u64>, Code); 8] = [
        ("the node itself", node(CLUSTER_NAME, 2)?, Some(2), Code::Ok),
        ("another node", node(CLUSTER_NAME, 3)?, Some(2), Code::PermissionDenied),
        ("another cluster", node("other", 2)?, Some(2), Code::Unauthenticated),
        ("another cluster, unmarked", node("other", 2)?, None, Code::Unauthenticated),
        ("a user", Some(security.client_identity(ADMIN)?), Some(2), Code::Unauthenticated),
        ("a user, unmarked", Some(security.client_identity(ADMIN)?), None, Code::Unauthenticated),
        ("nobody", None, Some(2), Code::Unauthenticated),
        ("nobody, unmarked", None, None, Code::Unauthenticated),
    ];
    for (whose, identity, source, expected) in cases {
        let ended = call_as_peer(cluster.channel_with(1, identity.as_ref())?, source).await;
        ensure!(ended == [expected; 2], "with the certificate of {whose}: {ended:?}");
    }
    let forged = Authority::new("another CA")?.issue(&Profile::node(CLUSTER_NAME, 2, &[]))?;
    ensure!(!call_as_peer(cluster.channel_with(1, Some(&forged))?, Some(2)).await.contains(&Code::Ok));
    wait::until("the failed handshake to be logged", STEP_LIMIT, async || {
        ensure!(cluster.log_text(1)?.contains("its certificate is not signed by a trusted CA"));
        Ok(())
    })
    .await?;

    let named_admin = Profile { common_name: ADMIN.to_owned(), ..Profile::node(CLUSTER_NAME, 2, &[]) };
    let channel = cluster.channel_with(1, Some(&security.authority().issue(&named_admin)?))?;
    let refused = ClusterClient::new(channel).get_cluster(GetClusterRequest {}).await.err();
    ensure!(refused.is_some_and(|status| status.code() == Code::Unauthenticated), "a node is no user");
    Ok(())
}

async fn check_plain_text(cluster: &Cluster) -> Result<()> {
    let refused = ClusterClient::new(cluster.plain_channel(1)?).get_cluster(GetClusterRequest {}).await;
    let refused = refused.err().context("plain text is served")?;
    ensure!(refused.code() == Code::Unauthenticated && reason(&refused) == Some("TLS_REQUIRED"), "{refused}");
    ensure!(refused.message().contains("speaks only TLS"));
    ensure!(call_as_peer(cluster.plain_channel(1)?, Some(2)).await == [Code::Unauthenticated; 2]);
    let (status, text) = http::get(cluster.http_address(1)?, "/livez").await?;
    ensure!(status == 400 && text.contains("speaks only TLS"), "{text}");
    Ok(())
}

async fn check_large_requests(cluster: &Cluster) -> Result<()> {
    let mut with_long_token =
        security::authorized(GetClusterRequest {}, &security::bearer(&"a".repeat(8 << 10)));
    with_long_token.metadata_mut().insert("added-by-a-proxy", "b".repeat(12 << 10).parse()?);
    let refused = ClusterClient::new(cluster.channel_with(1, None)?).get_cluster(with_long_token).await.err();
    let refused = refused.context("any token is taken")?;
    ensure!(refused.code() == Code::Unauthenticated && reason(&refused).is_some(), "{refused}");

    let join = JoinNodeRequest { join_token: "a".repeat(32 << 10), ..JoinNodeRequest::default() };
    let refused = ClusterClient::new(cluster.channel_with(1, None)?).join_node(join).await.err();
    let refused = refused.context("any node joins")?;
    ensure!(refused.message().contains("length limit exceeded"), "{refused}");
    Ok(())
}

fn check_health(cluster: &Cluster) -> Result<()> {
    let health = |arguments: &[&str]| {
        let output = Command::new(process::node_binary()?).arg("health").args(arguments).output()?;
        anyhow::Ok((output.status.success(), String::from_utf8(output.stderr)?))
    };
    let url = format!("http://{}/livez", cluster.http_address(1)?);
    for arguments in [["--url", &url], ["--config", &cluster.config_file(1)?.to_string_lossy()]] {
        let (is_well, said) = health(&arguments)?;
        ensure!(is_well, "{arguments:?}: {said}");
    }
    let other_ca = cluster.dir().join("other-ca.crt");
    security::write_file(&other_ca, Authority::new("another CA")?.cert_pem())?;
    let (is_well, said) = health(&["--url", &url, "--ca", &other_ca.to_string_lossy()])?;
    ensure!(!is_well && said.contains("is not signed by a trusted CA"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_the_ca_are_replaced_under_load_without_a_restart() {
    scenario::run_with(&small(), LIMIT, async |scenario| {
        let (old, new) = (security(&scenario.cluster)?, Authority::new("the next CA")?);
        let both = [old.ca_pem(), new.cert_pem()].concat();
        let client = scenario.cluster.client_builder().tls(skein_client::Tls::with_ca_pem(both.as_bytes())?);
        let client = client.password(ADMIN, old.admin_password()).connect().await?;
        let running = scenario.start_as(client, &Plan::default()).await?;
        let cluster = &scenario.cluster;
        // Whether each node presents a certificate from `trusted`, and accepts one from `signer` as a node's.
        let wait_all = async |trusted: &str, signer: &Authority, is_peer: bool| {
            let connector =
                Connector::new(trusted, Some(&signer.issue(&Profile::node(CLUSTER_NAME, 1, &[]))?))?;
            wait::until("the nodes to use their new files", STEP_LIMIT, async || {
                for node_id in cluster.node_ids() {
                    let channel = cluster::channel(cluster.grpc_address(node_id)?, Some(&connector))?;
                    ensure!(
                        (call_as_peer(channel, Some(1)).await == [Code::Ok; 2]) == is_peer,
                        "node {node_id}"
                    );
                }
                Ok(())
            })
            .await
        };

        let files = cluster.tls_files(1)?;
        let cert = fs::read_to_string(&files.cert)?;
        security::write_file(&files.cert, &cert[..cert.len() / 2])?;
        wait::until("half a certificate to be refused", STEP_LIMIT, async || {
            ensure!(cluster.metric(1, "skein_tls_reload_failures_total").await? == 1);
            ensure!(cluster.log_text(1)?.contains("node.crt is cut off"));
            Ok(())
        })
        .await?;
        security::write_file(&files.cert, &cert)?;

        for node_id in cluster.node_ids() {
            security::write_file(&cluster.tls_files(node_id)?.ca, &both)?;
        }
        wait_all(old.ca_pem(), &new, true).await?;
        let expires_at = SystemTime::now() + Duration::from_hours(24);
        for node_id in cluster.node_ids() {
            let profile = Profile { not_after: expires_at, ..cluster.node_profile(node_id)? };
            cluster.tls_files(node_id)?.write_identity(&new.issue(&profile)?)?;
        }
        wait_all(new.cert_pem(), &new, true).await?;
        for node_id in cluster.node_ids() {
            let files = cluster.tls_files(node_id)?;
            security::write_file(&files.client_ca, new.cert_pem())?;
            security::write_file(&files.ca_key, new.key_pem())?;
            security::write_file(&files.ca, new.cert_pem())?;
        }
        wait_all(new.cert_pem(), old.authority(), false).await?;

        let security = Security::new(new, old.admin_password().to_owned(), cluster.dir())?;
        scenario.cluster.set_security(Some(security))?;
        let expiry = r#"skein_tls_certificate_expiry_timestamp_seconds{file="cert"}"#;
        let expires_at_s = expires_at.duration_since(UNIX_EPOCH)?.as_secs();
        ensure!(scenario.cluster.metric(1, expiry).await? == expires_at_s);
        ensure!(scenario.cluster.log_text(1)?.contains("a certificate in tls.cert expires at"));
        fail_over(scenario).await?;
        scenario.finish(running).await
    })
    .await;
}

/// Kills and restarts a node, so that all its connections are made anew. The others must detect its death by probing.
async fn fail_over(scenario: &mut Scenario) -> Result<()> {
    let leader = kill_leader(&mut scenario.cluster, &scenario.recorder, "orders").await?;
    wait::until("its peers to find the node gone", STEP_LIMIT, async || {
        for node_id in scenario.cluster.running() {
            ensure!(scenario.cluster.log_text(node_id)?.contains("the node's process has ended"));
        }
        Ok(())
    })
    .await?;
    scenario.cluster.restart(leader)?;
    scenario.wait_confirmed(PROGRESS_CONFIRMS, STEP_LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_connections_that_stop_early_disturb_nobody() {
    let files_max = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files_max, maximum: files_max }).unwrap();
    let count = files_max.map_or(FLOOD_MAX, |files| FLOOD_MAX.min(files / 2));
    let setup = Setup { settings: "[limits]\nconnections_max = 100\n".to_owned(), ..small() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let mut connected = ClusterClient::new(scenario.cluster.admin_channel(1)?);
        let mut watched = connected.watch_cluster(WatchClusterRequest {}).await?.into_inner();
        let ports = [scenario.cluster.grpc_address(1)?, scenario.cluster.http_address(1)?];
        let admin = security(&scenario.cluster)?.client_identity(ADMIN)?;
        for (first_bytes, restarted) in [(Vec::new(), 2), (client_hello()?, 3)] {
            scenario.cluster.kill(restarted)?;
            let mut flood = flood(ports, count, &first_bytes).await?;
            ClusterClient::new(scenario.cluster.channel_with(1, Some(&admin))?)
                .get_cluster(GetClusterRequest {})
                .await?;
            ensure!(scenario.cluster.get(1, "/livez").await?.0 == 200);
            // The restarted node needs new connections to node 1.
            scenario.cluster.heal().await?;
            // The node closes the connection, with or without a reset.
            let _closed = time::timeout(STEP_LIMIT, flood[1].read_to_end(&mut Vec::new())).await?;
        }
        // The watch stream would have ended if its connection had been closed.
        while let Ok(message) = time::timeout(Duration::ZERO, watched.message()).await {
            message?.context("the stream has ended")?;
        }
        let log = scenario.cluster.log_text(1)?;
        ensure!(log.contains("too many connections that are silent or wait for a handshake"));
        ensure!(!log.contains("new clients are refused") && !log.contains("cannot be accepted"));
        Ok(())
    })
    .await;
}

/// Opens connections that send some bytes and then nothing: every tenth to the second port, the rest to the first.
async fn flood(ports: [SocketAddr; 2], count: u64, first_bytes: &[u8]) -> Result<Vec<TcpStream>> {
    let mut all = Vec::new();
    for number in 0..count {
        let mut stream = TcpStream::connect(ports[usize::from(number % 10 == 0)]).await?;
        // Close with a reset, so that no local port is left in TIME_WAIT.
        stream.set_zero_linger()?;
        stream.write_all(first_bytes).await?;
        all.push(stream);
    }
    Ok(all)
}

/// Returns the first message of a real handshake, which the node has to answer with a signature.
fn client_hello() -> Result<Vec<u8>> {
    #[expect(deprecated, reason = "ring has no post-quantum algorithms, and nodes use it too")]
    let provider = rustls::crypto::ring::default_provider();
    let config = rustls::ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let mut hello = Vec::new();
    rustls::ClientConnection::new(config.into(), "localhost".try_into()?)?.write_tls(&mut hello)?;
    Ok(hello)
}
