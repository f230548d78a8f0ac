//! `skein-node run`: runs one node until it is told to stop or fails.

mod check;
mod client_ports;
mod collector;
mod machine_zone;
mod runtime;
mod self_invitation;
mod trace_export;

use std::{
    net::{SocketAddr, ToSocketAddrs as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use skein_node_config::{Guest, NodeConfig};
use skein_node_env::{Env, tasks};
use skein_node_storage::checkpoint::Checkpoints;
use skein_proto::ids::NodeId;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    client_ports::ClientPort, machine_zone::MachineZone, runtime::NodeRuntime, trace_export::TraceExport,
};
use super::unconfigured::UnconfiguredOptions;
use crate::node::{Node, NodeFailure, StartError};

/// The number of open files that the log of a large disk may need, with segments of the usual size.
const OPEN_FILES_DESIRED: u64 = 16_384;

/// The exit code after an error: once its cause is mended, the node can be started again.
const FAILURE_EXIT: u8 = 1;

/// The exit code of a node that was removed or fenced: starting it again in this data directory is of no use.
const REMOVED_EXIT: u8 = 3;

/// Returns the exit code of a process that ends with this error.
pub fn exit_code(error: &anyhow::Error) -> ExitCode {
    let is_removed =
        error.downcast_ref().is_some_and(|error: &StartError| error.is_removed() || error.is_fenced());
    ExitCode::from(if is_removed { REMOVED_EXIT } else { FAILURE_EXIT })
}

/// What `skein-node run` takes.
#[derive(clap::Args)]
pub struct RunOptions {
    /// The configuration, in TOML; deploy/node.example.toml documents every field. Not needed by a node that
    /// joins a cluster with TLS.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The number of this node in cluster.members, if nodes share a configuration that does not say it. For a node that
    /// joins a running cluster, the number that replaces {node_id} in its advertised addresses.
    #[arg(long, value_name = "ID", env = "SKEIN_NODE_ID", value_parser = node_id)]
    node_id: Option<NodeId>,
    /// The token with which this node joins a running cluster when it starts for the first time; skein cluster add
    /// prints one, which is valid for an hour. Ignored if the node has a data directory already.
    #[arg(long, value_name = "TOKEN", env = "SKEIN_JOIN_TOKEN", hide_env_values = true)]
    join_token: Option<String>,
    /// Without a token, a new node that cluster.members does not list invites itself, as this administrator. With TLS,
    /// it logs in with a certificate that it signs with tls.ca_key.
    #[arg(long, value_name = "USER", env = "SKEIN_JOIN_AS")]
    join_as: Option<String>,
    /// Overrides cluster.auto_raise_feature_level. With false, the cluster keeps its feature level after an upgrade,
    /// and can be downgraded, until skein cluster raise-level is run.
    #[arg(long, value_name = "BOOL", env = "SKEIN_AUTO_RAISE_FEATURE_LEVEL")]
    auto_raise_feature_level: Option<bool>,
    /// Ports that replace those of the `clients` addresses in the configuration, by node, as when a container's ports
    /// are published elsewhere. An empty port replaces nothing.
    #[arg(long, value_name = "ID=PORT,...", env = "SKEIN_CLIENT_PORTS", value_delimiter = ',')]
    client_ports: Vec<ClientPort>,
    /// Overrides listen.peer: where other nodes connect, apart from clients. An empty address overrides nothing.
    #[arg(long, value_name = "HOST:PORT", env = "SKEIN_LISTEN_PEER")]
    listen_peer: Option<String>,
    /// Overrides listen.amqp: where AMQP clients connect. An empty address overrides nothing.
    #[arg(long, value_name = "HOST:PORT", env = "SKEIN_LISTEN_AMQP")]
    listen_amqp: Option<String>,
    /// Overrides amqp.guest: from where AMQP clients may log in as guest/guest, as long as no login is required.
    #[arg(long, value_name = "WHERE", env = "SKEIN_AMQP_GUEST")]
    amqp_guest: Option<Guest>,
    /// Overrides listen.kafka: where Kafka clients connect. An empty address overrides nothing.
    #[arg(long, value_name = "HOST:PORT", env = "SKEIN_LISTEN_KAFKA")]
    listen_kafka: Option<String>,
    /// Overrides kafka.advertise: the address that Kafka clients are told for this node, unless it is empty.
    #[arg(long, value_name = "HOST:PORT", env = "SKEIN_KAFKA_ADVERTISE")]
    kafka_advertise: Option<String>,
    /// Overrides `advertise` of named listeners, as in kafka/outside=mq-1.example.org:9094.
    #[arg(
        long,
        value_name = "PROTOCOL/NAME=HOST:PORT,...",
        env = "SKEIN_ADVERTISE_LISTENERS",
        value_delimiter = ','
    )]
    advertise_listeners: Vec<String>,
    /// Overrides http.api: whether the node serves the HTTP API and the console. An empty value overrides nothing.
    #[arg(long, value_name = "BOOL", env = "SKEIN_HTTP_API")]
    #[arg(value_parser = ["true", "false", ""], hide_possible_values = true)]
    http_api: Option<String>,
    /// Also listens on ::1 with each port of 127.0.0.1. Set by skein-node dev.
    #[arg(long, hide = true)]
    ipv6_loopback: bool,
    /// Overrides node.zone: the rack or availability zone of this node. An empty name overrides nothing.
    #[arg(long, value_name = "NAME", env = "SKEIN_ZONE")]
    zone: Option<String>,
    /// Overrides cluster.dead_node_after_s: how long a node may be away before its replicas are rebuilt elsewhere.
    #[arg(long, value_name = "SECONDS", env = "SKEIN_DEAD_NODE_AFTER_S")]
    dead_node_after_s: Option<u64>,
    /// Overrides cluster.shards_per_node: how many shards a growing cluster gets for each node.
    #[arg(long, value_name = "COUNT", env = "SKEIN_SHARDS_PER_NODE")]
    shards_per_node: Option<u32>,
    /// Check the configuration with these options, the files that it names, and the join token.
    /// Start and write nothing.
    #[arg(long, requires = "config")]
    check: bool,
    #[command(flatten)]
    machine_zone: MachineZone,
    #[command(flatten)]
    unconfigured: UnconfiguredOptions,
}

fn node_id(text: &str) -> Result<NodeId, String> {
    let number =
        text.parse().map_err(|_| "write the number that cluster.members has for this node, such as 1")?;
    Ok(NodeId::new(number))
}

/// Runs the node that a configuration describes.
///
/// # Errors
/// When the configuration or the data directory is refused, and when the node fails while it runs.
pub fn run(options: &RunOptions) -> anyhow::Result<()> {
    let config = configure(options)?;
    refuse_tilde(&config.base.data_dir)?;
    // The token is empty where one file sets the environment of several nodes.
    let join_token = options.join_token.as_deref().filter(|token| !token.is_empty());
    if let Some(warning) = config.memory_warning() {
        tracing::warn!("{warning}");
    }
    if let Some(archive) = &config.archive {
        skein_node_service_archive::Store::check_files(&Env::real(), archive)?;
    }
    if options.check {
        return check::report(config, join_token);
    }
    abort_on_panic();
    raise_file_limit();
    #[cfg(target_os = "linux")]
    let _teardown = super::teardown::start_if(config.base.defer_teardown);
    // These variables are often set for all programs of a site, so a wrong one does not keep a node from starting.
    let _traces = TraceExport::start(&config.base.advertised.grpc)
        .inspect_err(|error| tracing::warn!("traces are not exported: {error:#}"));
    let runtime = NodeRuntime::start(config.base.threads).context("the async runtime does not start")?;
    runtime.run(run_node(options, config, join_token))
}

/// Only a shell expands `~`. A node that has made a directory of that name keeps it.
fn refuse_tilde(data_dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !data_dir.starts_with("~") || data_dir.exists(),
        "data_dir is {data_dir:?}, and ~ is not expanded in it; write the whole path"
    );
    Ok(())
}

/// Reads the configuration, and applies the flags that override it.
fn configure(options: &RunOptions) -> anyhow::Result<NodeConfig> {
    let file = match &options.config {
        Some(file) => file.clone(),
        None => options.unconfigured.config_file(options.join_token.as_deref())?,
    };
    let mut config = NodeConfig::load(&file, options.node_id)?;
    if let Some(given) = options.auto_raise_feature_level {
        config.base.auto_raise_feature_level = given;
    }
    options.client_ports.iter().for_each(|port| port.apply(&mut config.base, options.node_id));
    let mut config = with_peer_port(config, options)?;
    config.http.api = options.http_api.as_deref().and_then(|given| given.parse().ok()).or(config.http.api);
    config.ipv6_loopback = options.ipv6_loopback;
    config.amqp.guest = options.amqp_guest.unwrap_or(config.amqp.guest);
    if let Some(given) = options.listen_amqp.as_deref().filter(|given| !given.is_empty()) {
        let address = resolve(given).with_context(|| {
            format!("--listen-amqp or SKEIN_LISTEN_AMQP, {given:?}, is refused: write host:port, such as 0.0.0.0:5672")
        })?;
        config.amqp.listen = Some(address);
    }
    if let Some(given) = options.listen_kafka.as_deref().filter(|given| !given.is_empty()) {
        let address = resolve(given).with_context(|| {
            format!("--listen-kafka or SKEIN_LISTEN_KAFKA, {given:?}, is refused: write host:port, such as [::]:9092")
        })?;
        config.kafka.listen = Some(address);
    }
    if let Some(given) = options.kafka_advertise.as_deref().filter(|given| !given.is_empty()) {
        let refused = |why| anyhow::anyhow!("--kafka-advertise or SKEIN_KAFKA_ADVERTISE {why}");
        config.kafka.set_advertise(given).map_err(refused)?;
    }
    if let Some(given) = options.zone.as_deref().filter(|given| !given.is_empty()) {
        config.placement.set_zone(given).map_err(|why| anyhow::anyhow!("--zone or SKEIN_ZONE {why}"))?;
    }
    if let Some(given) = options.dead_node_after_s {
        let refused = |why| anyhow::anyhow!("--dead-node-after-s or SKEIN_DEAD_NODE_AFTER_S {why}");
        config.placement.set_dead_node_after_s(given).map_err(refused)?;
    }
    if let Some(given) = options.shards_per_node {
        let refused = |why| anyhow::anyhow!("--shards-per-node or SKEIN_SHARDS_PER_NODE {why}");
        config.placement.set_shards_per_node(given).map_err(refused)?;
    }
    for given in options.advertise_listeners.iter().filter(|given| !given.is_empty()) {
        let refused = |why| anyhow::anyhow!("--advertise-listeners or SKEIN_ADVERTISE_LISTENERS: {why}");
        advertise_listener(&mut config, given).map_err(refused)?;
    }
    config.check_protocol_ports().map_err(anyhow::Error::msg)?;
    Ok(config)
}

fn advertise_listener(config: &mut NodeConfig, given: &str) -> Result<(), String> {
    let (id, address) =
        given.split_once('=').ok_or_else(|| format!("{given:?} is not PROTOCOL/NAME=HOST:PORT"))?;
    let listener = config.listeners.iter_mut().find(|listener| listener.id() == id);
    let listener = listener.ok_or_else(|| format!("the configuration has no listener {id:?}"))?;
    listener.set_advertise(address).map_err(|why| format!("the address of {id} {why}"))
}

fn with_peer_port(config: NodeConfig, options: &RunOptions) -> anyhow::Result<NodeConfig> {
    let Some(given) = options.listen_peer.as_deref().filter(|given| !given.is_empty()) else {
        // Checked again, since the clients' port may have changed.
        let Some(peer) = config.listen_peer() else { return Ok(config) };
        return config.with_listen_peer(peer).context("--client-ports or SKEIN_CLIENT_PORTS is refused");
    };
    let refused = || format!("--listen-peer or SKEIN_LISTEN_PEER, {given:?}, is refused");
    let peer = resolve(given).context("write host:port, such as 127.0.0.1:7301").with_context(refused)?;
    config.with_listen_peer(peer).with_context(refused)
}

fn resolve(address: &str) -> Option<SocketAddr> {
    address.to_socket_addrs().ok()?.next()
}

/// Raises the limit of open files. A node has a file open for each segment of its log, and a connection for each
/// client; a shell's default limit is reached within some 60 GiB.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
    if let Some(files) = getrlimit(Resource::Nofile).current.filter(|files| *files < OPEN_FILES_DESIRED) {
        tracing::warn!(
            files,
            "few files may be open: raise the limit (ulimit -Hn), or let segments be larger"
        );
    }
}

/// Aborts the process when a task panics: the task has left its part of the node half done, and tasks that wait for it
/// would not know.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if Checkpoints::is_panic_caught() {
            return tracing::warn!(%panic, "reading the checkpoints has failed");
        }
        report(panic);
        std::process::abort();
    }));
}

async fn run_node(options: &RunOptions, config: NodeConfig, join_token: Option<&str>) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM cannot be handled")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT cannot be handled")?;
    let mut stop_signal = async move || {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let mut node = tokio::select! {
        started = Box::pin(start_node(options, config, join_token)) => started?,
        () = stop_signal() => return Ok(()),
    };
    tokio::select! {
        failure = node.failed() => fail(&failure),
        () = stop_signal() => {}
    }
    tracing::info!("told to stop; leaving gracefully");
    let stopping = tasks::spawn(node.stop());
    tokio::select! {
        stopped = stopping => stopped.context("stopping went wrong"),
        () = stop_signal() => bail!("told to stop twice; stopped at once"),
    }
}

async fn start_node(
    options: &RunOptions,
    mut config: NodeConfig,
    join_token: Option<&str>,
) -> anyhow::Result<Node> {
    let env = Env::real();
    if config.placement.zone().is_none()
        && let Some(zone) = options.machine_zone.read(&env, &config.base.data_dir).await?
    {
        config.placement.set_zone(&zone).map_err(|why| anyhow::anyhow!("the machine's zone {why}"))?;
    }
    let own_token = match options.join_as.as_deref().filter(|user| !user.is_empty() && join_token.is_none()) {
        Some(user) => {
            self_invitation::join_token(&env, &config, user, options.node_id).await.context("--join-as")?
        }
        None => None,
    };
    Ok(Node::start_in(env, config, join_token.or(own_token.as_deref())).await?)
}

/// Ends the process at once, without another write: the state in memory may be ahead of the disk, and the other nodes
/// have all confirmed entries.
fn fail(failure: &NodeFailure) -> ! {
    if matches!(failure, NodeFailure::Removed { .. }) || failure.is_fenced() {
        tracing::error!(%failure, "the node stops");
        std::process::exit(REMOVED_EXIT.into())
    }
    tracing::error!(%failure, "the node failed and stops at once; start it again once the cause is mended");
    std::process::exit(FAILURE_EXIT.into())
}
