//! Tests the procedures of `docs/operate/tls.md` that secure a running cluster and rotate its CA.
//!
//! The test runs their commands, while applications must see no failure.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_client::{Client, ClientBuilder, Consumer, Message, Position, Producer, QueueSettings, Tls};
use skein_cluster_tests::{
    by_hand,
    cluster::{Cluster, Setup, channel},
    faults::kill::rolling_restart,
    network::Network,
    pki::Identity,
    process::Programs,
    scenario::{self, Scenario},
    security::{ADMIN, CLUSTER_NAME, Security, write_file},
    tls::Connector,
    wait,
};
use skein_proto::broker::{GetSecurityRequest, Reason, WhoAmIRequest, access_client::AccessClient};
use tokio::{io::AsyncWriteExt as _, process::Command, sync::watch, task::JoinSet, time};

/// Timeout for a whole test.
const LIMIT: Duration = Duration::from_secs(180);

/// Timeout for one step of a test.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// This many messages show that an application makes progress.
const PROGRESS_MESSAGES: usize = 20;

const PUBLISH_EVERY: Duration = Duration::from_millis(5);

const QUEUE: &str = "orders";
const GROUP: &str = "mail";
const USER: &str = "shop";
const PASSWORD: &str = "what the shop logs in with";

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_is_secured_and_its_ca_rotated_without_a_failure() {
    let programs = Programs::of_this_build().unwrap();
    // Nodes warn only if they listen beyond loopback, which they do on a network of their own.
    let network = Network::unavailable().is_none();
    if !network {
        scenario::skip("the warnings of open nodes are not checked: there can be no network here");
    }
    let setup = Setup { shards: 2, network, variables: Vec::new(), ..Setup::default() };
    scenario::run_with(&setup, LIMIT, async |scenario| {
        let anonymous = scenario.client().await?;
        anonymous.create_queue(QUEUE, QueueSettings::default()).await?;
        anonymous.create_group(QUEUE, GROUP, Position::First).await?;
        let ledger = Arc::<watch::Sender<Ledger>>::default();
        let application = Application::start("anonymous", anonymous, &ledger).await?;
        let mut operator = Operator { scenario, programs, application, ledger };
        operator.expect_warnings(network).await.context("before")?;
        let old = operator.secure().await?;
        operator.expect_warnings(false).await.context("afterwards")?;
        operator.rotate_ca(&old).await.context("rotating the CA")?;
        operator.finish().await
    })
    .await;
}

/// Carries out the procedures, while an application runs.
struct Operator<'a> {
    scenario: &'a mut Scenario,
    programs: Programs,
    application: Application,
    ledger: Arc<watch::Sender<Ledger>>,
}

/// A producer and a consumer. Either ends at its first error.
struct Application {
    name: &'static str,
    stop: watch::Sender<bool>,
    tasks: JoinSet<Result<()>>,
}

/// The bodies of the messages of all applications.
#[derive(Default)]
struct Ledger {
    confirmed: BTreeSet<String>,
    consumed: BTreeSet<String>,
}

impl Operator<'_> {
    async fn secure(&mut self) -> Result<Security> {
        let (out, security) = self.init("first").await?;
        for node_id in self.cluster().node_ids() {
            let config = self.cluster().config_file(node_id)?;
            for file in fs::read_dir(out.join(format!("node-{node_id}")))? {
                let file = file?;
                fs::copy(file.path(), config.with_file_name(file.file_name()))?;
            }
            let sections = fs::read_to_string(config.with_file_name("security.toml"))?;
            fs::write(config, fs::read_to_string(config)? + &sections)?;
        }
        self.restart_all().await.context("to the mode allow")?;
        self.edit("mode = \"allow\"", "mode = \"prefer\"")?;
        self.restart_all().await.context("to the mode prefer")?;

        let forgotten = self.scenario.client().await?;
        self.scenario.cluster.set_security(Some(security.clone()))?;
        self.skein(&["user", "create", USER, "--password-stdin"], PASSWORD).await?;
        self.skein(&["permission", "set", USER, "--publish", QUEUE, "--consume", QUEUE], "").await?;
        self.move_application("with a password", self.cluster().client_builder()).await?;
        self.require_authentication(&forgotten).await.context("requiring authentication")?;

        self.edit("mode = \"prefer\"", "mode = \"require\"")?;
        self.edit("required = false", "required = true")?;
        self.restart_all().await.context("to the mode require")?;
        for node_id in self.cluster().node_ids() {
            let plain =
                AccessClient::new(self.cluster().plain_channel(node_id)?).who_am_i(WhoAmIRequest {}).await;
            ensure!(
                plain.is_err_and(|status| status.message().contains("TLS")),
                "node {node_id} takes plain text"
            );
        }
        Ok(security)
    }

    /// Checks that the stream of an anonymous client ends, and that its calls are refused.
    async fn require_authentication(&mut self, forgotten: &Client) -> Result<()> {
        forgotten.create_queue("forgotten", QueueSettings::default()).await?;
        forgotten.create_group("forgotten", GROUP, Position::First).await?;
        let mut consumer = forgotten.consumer("forgotten", GROUP).build().await?;
        by_hand::send(forgotten, "forgotten", &["still open"]).await?;
        by_hand::take_bodies(&mut consumer, 1).await?;
        self.skein(&["cluster", "require-auth"], "").await?;
        let ended =
            time::timeout(STEP_LIMIT, consumer.next()).await.context("an anonymous stream goes on")?;
        let ended = ended.context("it ends without a reason")?.err().context("it delivers")?;
        ensure!(ended.reason() == Reason::CredentialsMissing, "{ended}");
        let refused = forgotten.get_queue(QUEUE).await.err().context("an anonymous call is answered")?;
        ensure!(refused.reason() == Reason::CredentialsMissing, "{refused}");
        self.carries_on().await
    }

    async fn rotate_ca(&mut self, old: &Security) -> Result<()> {
        let (out, generated) = self.init("second").await?;
        let new = Security::new(generated.authority().clone(), old.admin_password().to_owned(), &out)?;
        let both = format!("{}{}", new.ca_pem(), old.ca_pem());
        let (old_admin, new_admin) = (old.client_identity(ADMIN)?, new.client_identity(ADMIN)?);

        self.install("ca.crt", |_| Ok(both.clone()))?;
        self.wait_admitted(old.ca_pem(), &new_admin, true).await.context("trusting both CAs")?;
        let builder = self.cluster().client_builder().tls(Tls::with_ca_pem(both.as_bytes())?);
        self.move_application("with both CAs", builder).await?;

        for name in ["ca.key", "node.key", "node.crt"] {
            self.install(name, |node_id| {
                Ok(fs::read_to_string(out.join(format!("node-{node_id}/{name}")))?)
            })?;
        }
        self.wait_admitted(new.ca_pem(), &old_admin, true).await.context("showing new certificates")?;

        self.install("ca.crt", |_| Ok(new.ca_pem().to_owned()))?;
        self.wait_admitted(new.ca_pem(), &old_admin, false).await.context("distrusting the old CA")?;
        self.scenario.cluster.set_security(Some(new))?;
        self.restart_all().await
    }

    /// Checks that everything that was confirmed is stored once, and consumed.
    async fn finish(self) -> Result<()> {
        self.application.stop().await?;
        let client = self.scenario.client().await?;
        let mut consumer = client.consumer(QUEUE, GROUP).build().await?;
        while self.ledger.borrow().is_behind() {
            let body = by_hand::take_bodies(&mut consumer, 1).await.context("a confirmed message is lost")?;
            self.ledger.send_modify(|ledger| ledger.consumed.extend(body));
        }
        let stored = client.get_queue(QUEUE).await?.next_offset.get();
        let confirmed = self.ledger.borrow().confirmed.len() as u64;
        ensure!(stored == confirmed, "{stored} messages are stored, and {confirmed} confirmed");
        Ok(())
    }

    /// Checks that every node warns in its log and in `skein cluster status`, or that none does.
    async fn expect_warnings(&self, are_expected: bool) -> Result<()> {
        let mut access = AccessClient::new(self.cluster().admin_channel(1)?);
        let warnings = access.get_security(GetSecurityRequest {}).await?.into_inner().warnings;
        let status = self.skein(&["cluster", "status"], "").await?;
        ensure!(warnings.iter().all(|warning| status.contains(&warning.text)), "{warnings:?} in {status}");
        let says =
            |text: &str| ["in plain text", "requires no authentication"].map(|words| text.contains(words));
        ensure!(says(&status) == [are_expected; 2], "{status}");
        for node_id in self.cluster().node_ids() {
            let warns = warnings.iter().any(|warning| warning.node_id == node_id);
            ensure!(warns == are_expected, "node {node_id}: {warnings:?}");
            let log = self.cluster().log_text(node_id)?;
            let warned: String = log.lines().filter(|line| line.contains("WARN")).collect();
            ensure!(says(&warned) == [are_expected; 2], "node {node_id}: {log}");
        }
        Ok(())
    }

    /// Writes a CA and the files of the nodes into a new directory.
    async fn init(&self, name: &str) -> Result<(PathBuf, Security)> {
        let host = |node_id| Ok(self.cluster().grpc_address(node_id)?.ip().to_string());
        let hosts = self.cluster().node_ids().into_iter().map(host).collect::<Result<Vec<_>>>()?.join(",");
        let out = self.cluster().dir().join(name);
        let mut init = Command::new(&self.programs.node);
        init.args(["init", "--existing", "--name", CLUSTER_NAME, "--hosts", &hosts, "--out"]).arg(&out);
        output(init, "").await?;
        let security = Security::written_by_init(&out)?;
        Ok((out, security))
    }

    /// Runs the command line, as the administrator if the cluster is already secured.
    async fn skein(&self, arguments: &[&str], input: &str) -> Result<String> {
        let mut skein = Command::new(&self.programs.command_line);
        skein.envs(self.cluster().security().into_iter().flat_map(Security::admin_variables));
        skein.args(["--servers", &self.cluster().addresses().join(",")]).args(arguments);
        output(skein, input).await
    }

    /// Changes a line in the configuration of every node.
    fn edit(&self, old: &str, new: &str) -> Result<()> {
        self.install("node.toml", |node_id| {
            let text = fs::read_to_string(self.cluster().config_file(node_id)?)?;
            ensure!(text.contains(old), "there is no {old} in {text}");
            Ok(text.replace(old, new))
        })
    }

    /// Replaces a file beside the configuration of every node.
    fn install(&self, name: &str, text: impl Fn(u64) -> Result<String>) -> Result<()> {
        let path =
            |node_id| self.cluster().config_file(node_id).map(|config: &Path| config.with_file_name(name));
        self.cluster()
            .node_ids()
            .into_iter()
            .try_for_each(|node_id| write_file(&path(node_id)?, &text(node_id)?))
    }

    /// Waits until every node admits a new connection with this CA and client certificate, or none does.
    async fn wait_admitted(&self, ca: &str, identity: &Identity, is_wanted: bool) -> Result<()> {
        let connector = Connector::new(ca, Some(identity))?;
        for node_id in self.cluster().node_ids() {
            wait::until(&format!("node {node_id} to read its files again"), STEP_LIMIT, async || {
                let channel = channel(self.cluster().grpc_address(node_id)?, Some(&connector))?;
                let answer = AccessClient::new(channel).who_am_i(WhoAmIRequest {}).await;
                ensure!(answer.is_ok() == is_wanted, "{answer:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn restart_all(&mut self) -> Result<()> {
        self.carries_on().await?;
        rolling_restart(&mut self.scenario.cluster, &self.scenario.recorder).await?;
        self.carries_on().await
    }

    /// Starts an application that logs in, and then stops the one before.
    async fn move_application(&mut self, name: &'static str, builder: ClientBuilder) -> Result<()> {
        let client = builder.password(USER, PASSWORD).connect().await?;
        let next = Application::start(name, client, &self.ledger).await?;
        std::mem::replace(&mut self.application, next).stop().await?;
        self.carries_on().await
    }

    async fn carries_on(&mut self) -> Result<()> {
        let mut ledger = self.ledger.subscribe();
        let target = ledger.borrow().consumed.len() + PROGRESS_MESSAGES;
        let consumed = async { ledger.wait_for(|ledger| ledger.consumed.len() >= target).await.map(drop) };
        let context = || format!("the application {}", self.application.name);
        tokio::select! {
            Some(ended) = self.application.tasks.join_next() => ended?.with_context(context),
            consumed = time::timeout(STEP_LIMIT, consumed) => Ok(consumed.context("the application stands still")??),
        }
    }

    fn cluster(&self) -> &Cluster {
        &self.scenario.cluster
    }
}

impl Application {
    async fn start(name: &'static str, client: Client, ledger: &Arc<watch::Sender<Ledger>>) -> Result<Self> {
        let (stop, mut tasks) = (watch::Sender::new(false), JoinSet::new());
        let consumer = client.consumer(QUEUE, GROUP).build().await?;
        tasks.spawn(consume(consumer, Arc::clone(ledger), stop.subscribe()));
        let producer = client.producer(QUEUE).build().await?;
        tasks.spawn(publish(name, producer, Arc::clone(ledger), stop.subscribe()));
        Ok(Self { name, stop, tasks })
    }

    async fn stop(self) -> Result<()> {
        self.stop.send_replace(true);
        let ended: Result<()> = self.tasks.join_all().await.into_iter().collect();
        ended.with_context(|| format!("the application {}", self.name))
    }
}

impl Ledger {
    fn is_behind(&self) -> bool {
        !self.confirmed.is_subset(&self.consumed)
    }
}

async fn publish(
    name: &str,
    producer: Producer,
    ledger: Arc<watch::Sender<Ledger>>,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    for number in (0_u64..).take_while(|_| !*stop.borrow()) {
        let body = format!("{name} {number}");
        producer.send(Message::new(body.clone())).await?.await?;
        ledger.send_modify(|ledger| ledger.confirmed.extend([body]));
        time::sleep(PUBLISH_EVERY).await;
    }
    Ok(producer.close().await?)
}

async fn consume(
    mut consumer: Consumer,
    ledger: Arc<watch::Sender<Ledger>>,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    loop {
        let delivery = tokio::select! {
            _ = stop.changed() => break,
            delivery = consumer.next() => delivery.context("the consumer has ended")??,
        };
        ledger.send_modify(|ledger| ledger.consumed.extend([by_hand::body(&delivery.message)]));
        delivery.ack().await?;
    }
    consumer.close().await;
    Ok(())
}

/// Runs a program that has to succeed, and returns all that it prints.
async fn output(mut command: Command, input: &str) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    child.stdin.take().context("it has an input")?.write_all(input.as_bytes()).await?;
    let output = child.wait_with_output().await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{:?}: {text}", command.as_std().get_args());
    Ok(text)
}
