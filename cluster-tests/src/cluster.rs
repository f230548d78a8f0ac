//! Starts, heals and queries a cluster of real node processes on loopback.

mod addresses;
mod channels;
pub mod membership;
mod ready;
mod secure;
mod setup;
mod threads;
mod timers;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitStatus,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_proto::broker::{
    GetClusterRequest, GetQueueRequest, Topology, TransferLeaderRequest, cluster_client::ClusterClient,
    queues_client::QueuesClient,
};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::transport::Channel;

use self::{
    addresses::{free_addresses, links},
    channels::Channels,
};
pub use self::{
    channels::channel,
    ready::READY_LIMIT,
    setup::{HOLD_LEVEL, NO_PAGE_MEMORY, Setup},
};
use crate::{
    links::Links,
    machine::Machine,
    mount::{Freeze, Mount},
    network::{Host, Network},
    process::{Process, Surroundings, log_tail, node_binary},
    scenario,
    security::Security,
    wait,
};

/// How many tests run clusters at a time: two cores can run this many, with three nodes and their load each, without
/// elections caused by CPU starvation.
const CLUSTERS_MAX: usize = 2;
static CLUSTERS: Semaphore = Semaphore::const_new(CLUSTERS_MAX);

thread_local! {
    /// The clusters of one test share a permit. Otherwise two tests that each start a second one wait for each other.
    static PERMIT: RefCell<Weak<SemaphorePermit<'static>>> = const { RefCell::new(Weak::new()) };
}

/// A leader is elected within this time, as long as a majority is running.
pub const LEADER_LIMIT: Duration = Duration::from_secs(15);

/// A graceful shutdown takes at most this long.
pub const LEAVE_LIMIT: Duration = Duration::from_secs(20);

/// The name of the data directory, which is next to the configuration file.
const DATA_DIR: &str = "data";

/// Node processes with their directories. Dropping the cluster ends the processes and deletes everything.
#[derive(Debug)]
pub struct Cluster {
    /// The frozen disks, by node. Declared before `nodes`, so that they are thawed before the nodes are killed.
    frozen: Mutex<BTreeMap<u64, Freeze>>,
    nodes: BTreeMap<u64, Node>,
    links: Option<Links>,
    /// Declared after `nodes`, so that it is dropped after the processes that use it.
    network: Option<Network>,
    security: Option<Security>,
    dir: TempDir,
    /// Decides how many threads each node has.
    seed: u64,
    has_default_timers: bool,
    zones: Vec<&'static str>,
    _permit: Arc<SemaphorePermit<'static>>,
}

#[derive(Debug)]
struct Node {
    grpc: SocketAddr,
    http: SocketAddr,
    amqp: SocketAddr,
    kafka: SocketAddr,
    config: PathBuf,
    log: PathBuf,
    /// How long the log was when the node was last started.
    log_start: u64,
    channels: Channels,
    process: Option<Process>,
    host: Option<Host>,
    machine: Option<Machine>,
    variables: Vec<(&'static str, &'static str)>,
    /// The node program to run instead of this build's.
    program: Option<PathBuf>,
    /// The disk of the data directory. Declared after `process`, so that it is dropped after the process that uses it.
    mount: Option<Mount>,
}

impl Node {
    fn start(&mut self, token: Option<&str>) -> Result<()> {
        ensure!(self.process.is_none(), "it is running");
        self.log_start = fs::metadata(&self.log).map_or(0, |log| log.len());
        timers::fit(&self.config, self.program.as_deref().map_or_else(|| node_binary(), Ok)?)?;
        let around = Surroundings {
            host: self.host.as_ref(),
            machine: self.machine.as_ref(),
            variables: &self.variables,
            program: self.program.as_deref(),
        };
        self.process = Some(Process::start_node(&self.config, &self.log, around, token)?);
        Ok(())
    }
}

impl Cluster {
    /// Starts this many nodes and waits until every shard has a leader.
    ///
    /// # Errors
    /// When a node cannot be started, or the cluster does not become ready.
    pub async fn start(node_count: u64) -> Result<Self> {
        Self::start_with(&Setup { node_count, ..Setup::default() }).await
    }

    /// Starts a cluster of this kind and waits until every shard has a leader.
    ///
    /// # Errors
    /// When a node's disk cannot be mounted, a node cannot be started, or the cluster does not become ready.
    pub async fn start_with(setup: &Setup) -> Result<Self> {
        Self::start_seeded(setup, scenario::seed()).await
    }

    pub(crate) async fn start_seeded(setup: &Setup, seed: u64) -> Result<Self> {
        let mut cluster = Self::prepare_seeded(setup, seed).await?;
        for node_id in cluster.node_ids() {
            cluster.restart(node_id)?;
        }
        match cluster.wait_ready().await {
            Ok(()) => Ok(cluster),
            Err(error) => {
                let logs = cluster.log_tails();
                Err(error).context(logs)
            }
        }
    }

    /// Makes the directories, configurations and networks of a cluster of this kind, and starts no node.
    ///
    /// # Errors
    /// When a node's disk cannot be mounted, or another part of the setup fails.
    pub async fn prepare(setup: &Setup) -> Result<Self> {
        Self::prepare_seeded(setup, scenario::seed()).await
    }

    pub(crate) async fn prepare_seeded(setup: &Setup, seed: u64) -> Result<Self> {
        let permit = match PERMIT.with_borrow(Weak::upgrade) {
            Some(permit) => permit,
            None => Arc::new(CLUSTERS.acquire().await.context("the semaphore is never closed")?),
        };
        PERMIT.set(Arc::downgrade(&permit));
        let dir = tempfile::Builder::new().prefix("skein-").tempdir().context("cannot make a directory")?;
        let node_ids: Vec<_> = (1..=setup.node_count).collect();
        let network = setup.network.then(|| Network::new(&node_ids)).transpose()?;
        let addresses = free_addresses(4 * node_ids.len())?;
        let mut nodes = BTreeMap::new();
        for (node_id, free) in node_ids.into_iter().zip(addresses.chunks(4)) {
            let host = network.as_ref().and_then(|network| network.host(node_id)).cloned();
            let address = |free: SocketAddr| match &host {
                Some(host) => SocketAddr::from((host.address(), free.port())),
                None => free,
            };
            let [grpc, http, amqp, kafka] = [0, 1, 2, 3].map(|place| address(free[place]));
            let node_dir = dir.path().join(format!("node-{node_id}"));
            fs::create_dir(&node_dir).context("cannot make a node's directory")?;
            let (config, log) = (node_dir.join("node.toml"), node_dir.join("log"));
            let channels = Channels::new(node_id, grpc, None)?;
            let mount = setup.disk.mount(&node_dir.join(DATA_DIR))?;
            let machine = setup.machines.then(|| Machine::new(&node_dir)).transpose()?;
            let (log_start, process, variables) = (0, None, setup.variables.clone());
            let node = Node {
                grpc,
                http,
                amqp,
                kafka,
                config,
                log,
                log_start,
                channels,
                process,
                host,
                machine,
                variables,
                program: None,
                mount,
            };
            nodes.insert(node_id, node);
        }
        let links = setup.links.then(|| links(&nodes)).transpose()?;
        let (frozen, has_default_timers) = (Mutex::default(), setup.has_default_timers());
        let mut cluster = Self {
            frozen,
            nodes,
            links,
            network,
            security: None,
            dir,
            seed,
            has_default_timers,
            zones: setup.zones(),
            _permit: permit,
        };
        for node_id in cluster.node_ids() {
            fs::write(&cluster.node(node_id)?.config, cluster.config_of(node_id, setup)?)
                .context("cannot configure")?;
        }
        if setup.is_secure() {
            cluster.secure()?;
        }
        Ok(cluster)
    }

    /// Returns the ids of all nodes, running or not.
    pub fn node_ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the ids of the nodes whose process was not ended.
    pub fn running(&self) -> Vec<u64> {
        self.nodes.iter().filter(|(_, node)| node.process.is_some()).map(|(node_id, _)| *node_id).collect()
    }

    /// Returns the zone that [`Setup::in_zones`] gives a node.
    pub fn zone(&self, node_id: u64) -> Option<&'static str> {
        self.zones.iter().copied().cycle().nth(usize::try_from(node_id).ok()?.checked_sub(1)?)
    }

    /// Returns the gRPC addresses of all nodes, in the format that clients accept.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.values().map(|node| node.grpc.to_string()).collect()
    }

    /// Returns a channel to one node, which reconnects after a restart. It uses TLS if the cluster is secure, and has
    /// no credentials.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn channel(&self, node_id: u64) -> Result<Channel> {
        Ok(self.node(node_id)?.channels.anonymous.clone())
    }

    /// Returns the address of a node's AMQP listener.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn amqp_address(&self, node_id: u64) -> Result<SocketAddr> {
        Ok(self.node(node_id)?.amqp)
    }

    /// Returns the address of a node's Kafka listener.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn kafka_address(&self, node_id: u64) -> Result<SocketAddr> {
        Ok(self.node(node_id)?.kafka)
    }

    /// Returns the address of a node's gRPC listener.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn grpc_address(&self, node_id: u64) -> Result<SocketAddr> {
        Ok(self.node(node_id)?.grpc)
    }

    /// Ends a node as `kill -9` does.
    ///
    /// # Errors
    /// When it is not running.
    pub fn kill(&mut self, node_id: u64) -> Result<()> {
        self.take_process(node_id)?.kill()
    }

    /// Shuts a node down gracefully, and waits until it has exited.
    ///
    /// # Errors
    /// When it is not running, or does not exit within [`LEAVE_LIMIT`].
    pub async fn terminate(&mut self, node_id: u64) -> Result<ExitStatus> {
        let process = self.take_process(node_id)?;
        process.terminate(LEAVE_LIMIT).await.with_context(|| format!("node {node_id}"))
    }

    /// Starts a node that is not running, on the data it left.
    ///
    /// # Errors
    /// When it cannot be started, or is already running.
    pub fn restart(&mut self, node_id: u64) -> Result<()> {
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        node.start(None).with_context(|| format!("node {node_id}"))
    }

    /// Sets the program that a node runs from its next start on; `None` for this build's.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn set_program(&mut self, node_id: u64, program: Option<&Path>) -> Result<()> {
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        node.program = program.map(Path::to_owned);
        let Some(program) = program else { return Ok(()) };
        let help = std::process::Command::new(program).args(["run", "--help"]).output()?.stdout;
        // Versions without a listener refuse its setting.
        for (protocol, address) in [("amqp", node.amqp), ("kafka", node.kafka)] {
            if !String::from_utf8_lossy(&help).contains(&format!("--listen-{protocol}")) {
                let listens = format!("{protocol} = \"{address}\"\n");
                fs::write(&node.config, fs::read_to_string(&node.config)?.replace(&listens, ""))?;
            }
        }
        Ok(())
    }

    /// Sets the environment variables that a node has from its next start on.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn set_variables(&mut self, node_id: u64, variables: &[(&'static str, &'static str)]) -> Result<()> {
        self.nodes.get_mut(&node_id).context("no such node")?.variables = variables.to_vec();
        Ok(())
    }

    /// Makes a node lead a queue's shard.
    ///
    /// # Errors
    /// When the node is not the leader within [`LEADER_LIMIT`].
    pub async fn make_leader(&self, queue: &str, node_id: u64) -> Result<()> {
        let shard_id = self.shard_of(queue).await?;
        wait::until(&format!("node {node_id} to lead {queue}"), LEADER_LIMIT, async || {
            let request = TransferLeaderRequest { shard_id, node_id };
            ClusterClient::new(self.admin_channel(node_id)?).transfer_leader(request).await?;
            let leader = self.leader_of(queue).await?;
            ensure!(leader == node_id, "node {leader} leads");
            Ok(())
        })
        .await
    }

    /// Returns the links between the nodes.
    ///
    /// # Errors
    /// When the cluster was started without links.
    pub fn links(&self) -> Result<&Links> {
        self.links.as_ref().context("the cluster has no links")
    }

    /// Returns the network that connects the nodes' hosts.
    ///
    /// # Errors
    /// When the cluster was started without a network of its own.
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("the cluster has no network of its own")
    }

    /// Returns the machine of a node.
    ///
    /// # Errors
    /// When the cluster was started without machines.
    pub fn machine(&self, node_id: u64) -> Result<&Machine> {
        self.node(node_id)?.machine.as_ref().context("the cluster has no machines")
    }

    /// Returns the process of a running node, to stop and resume it.
    ///
    /// # Errors
    /// When it is not running.
    pub fn process(&self, node_id: u64) -> Result<&Process> {
        self.node(node_id)?.process.as_ref().with_context(|| format!("node {node_id} is not running"))
    }

    /// Starts every node that is not running, and waits until the cluster is ready.
    ///
    /// # Errors
    /// When a node cannot be started, or the cluster does not become ready.
    pub async fn heal(&mut self) -> Result<()> {
        for node_id in self.node_ids() {
            if self.node(node_id)?.process.is_none() {
                self.restart(node_id)?;
            }
        }
        self.wait_ready().await
    }

    /// Waits for a node to end by itself, and returns its exit status.
    ///
    /// # Errors
    /// When it is not running, or still runs after `limit`.
    pub async fn wait_ended(&mut self, node_id: u64, limit: Duration) -> Result<ExitStatus> {
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        let process = node.process.as_mut().with_context(|| format!("node {node_id} is not running"))?;
        let status = wait::until(&format!("the end of node {node_id}"), limit, async || {
            process.ended()?.context("it still runs")
        })
        .await?;
        node.process = None;
        Ok(status)
    }

    /// Returns a node's log output since it was last started.
    ///
    /// # Errors
    /// When its log cannot be read.
    pub fn log_text(&self, node_id: u64) -> Result<String> {
        let Node { log, log_start, .. } = self.node(node_id)?;
        let text = fs::read(log).context("cannot read a node's log")?;
        let text = text.get(usize::try_from(*log_start)?..).unwrap_or_default();
        Ok(String::from_utf8_lossy(text).into_owned())
    }

    /// Returns a metric of a running node, by its name in `/metrics`.
    ///
    /// # Errors
    /// When the node does not answer, or has no such metric.
    pub async fn metric(&self, node_id: u64, name: &str) -> Result<u64> {
        let figure = self.admin_http_caller()?.metric(self.node(node_id)?.http, name).await;
        figure.with_context(|| format!("{name} of node {node_id}"))
    }

    /// Returns all metrics of a running node, as `/metrics` shows them.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn metrics(&self, node_id: u64) -> Result<String> {
        self.admin_http_caller()?
            .metrics(self.node(node_id)?.http)
            .await
            .with_context(|| format!("node {node_id}"))
    }

    /// Sends a GET to a running node as the administrator, and returns the status and the text of the response.
    ///
    /// # Errors
    /// When the node does not answer.
    pub async fn get(&self, node_id: u64, path: &str) -> Result<(u16, String)> {
        self.admin_http_caller()?
            .get(self.node(node_id)?.http, path)
            .await
            .with_context(|| format!("{path} of node {node_id}"))
    }

    /// Returns the directory where a node keeps its data.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn data_dir(&self, node_id: u64) -> Result<PathBuf> {
        Ok(data_dir(&self.node(node_id)?.config))
    }

    /// Freezes a node's disk, so that its writes block, until [`Cluster::thaw_disk`]. Ending the node, dropping the
    /// cluster and the death of this process thaw it too. The node's log output is on another disk.
    ///
    /// # Errors
    /// When its disk is not of the kind [`Ext4`](crate::mount::DiskKind::Ext4), or is frozen already.
    pub fn freeze_disk(&self, node_id: u64) -> Result<()> {
        let mount = self.node(node_id)?.mount.as_ref();
        let freeze = mount.with_context(|| format!("node {node_id} has no disk of its own"))?.freeze()?;
        self.frozen().insert(node_id, freeze);
        Ok(())
    }

    /// Thaws a node's disk, if it is frozen.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn thaw_disk(&self, node_id: u64) -> Result<()> {
        self.node(node_id)?;
        self.frozen().remove(&node_id);
        Ok(())
    }

    /// Mounts a node's own disk again. The node must not be running.
    ///
    /// # Errors
    /// When it runs, has no disk of its own, or the disk cannot be mounted.
    pub fn remount(&mut self, node_id: u64) -> Result<()> {
        self.thaw_disk(node_id)?;
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        ensure!(node.process.is_none(), "node {node_id} is running");
        node.mount.as_mut().with_context(|| format!("node {node_id} has no disk of its own"))?.remount()
    }

    /// Returns the node that reports itself as the leader of a queue's shard, in the newest term that any node knows.
    ///
    /// # Errors
    /// When there is none within [`LEADER_LIMIT`].
    pub async fn leader_of(&self, queue: &str) -> Result<u64> {
        wait::until(&format!("a leader of {queue}"), LEADER_LIMIT, async || {
            let shard_id = self.shard_of(queue).await?;
            let mut newest = (0, 0);
            for topology in self.topologies().await {
                let shard = topology.shards.iter().find(|shard| shard.shard_id == shard_id);
                let shard = shard.with_context(|| format!("shard {shard_id} is unknown"))?;
                let says_so_itself = shard.leader_node_id == topology.answering_node_id;
                newest = newest.max((shard.term, if says_so_itself { shard.leader_node_id } else { 0 }));
            }
            let (term, leader) = newest;
            ensure!(leader != 0, "nobody leads shard {shard_id} in term {term}");
            Ok(leader)
        })
        .await
    }

    /// Returns the cluster as each running node that answers sees it.
    pub async fn topologies(&self) -> Vec<Topology> {
        let mut topologies = Vec::new();
        for node_id in self.running() {
            topologies.extend(self.topology(node_id).await.ok());
        }
        topologies
    }

    /// Returns the cluster as one node sees it.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn topology(&self, node_id: u64) -> Result<Topology> {
        let answer =
            ClusterClient::new(self.admin_channel(node_id)?).get_cluster(GetClusterRequest {}).await?;
        answer.into_inner().topology.context("an answer without a topology")
    }

    /// Returns the end of every node's log, to be shown when something has failed.
    pub fn log_tails(&self) -> String {
        let tails = self.nodes.iter().map(|(node_id, node)| {
            let state = if node.process.is_some() { "running" } else { "ended" };
            format!("--- node {node_id} ({state})\n{}\n", log_tail(&node.log))
        });
        tails.collect()
    }

    /// Ends everything, and returns the path of the directories, which are kept for inspection.
    #[must_use]
    pub fn keep(self) -> PathBuf {
        self.frozen().clear();
        let Self { nodes, dir, .. } = self;
        for Node { process, mount, .. } in nodes.into_values() {
            drop(process);
            // A failure only leaves less to inspect, and there is no caller to report it to.
            let _ = mount.map(Mount::keep);
        }
        dir.keep()
    }

    /// Returns a queue's shard.
    ///
    /// # Errors
    /// When no running node describes the queue.
    pub async fn shard_of(&self, queue: &str) -> Result<u32> {
        let mut last = None;
        for node_id in self.running() {
            let request = GetQueueRequest { name: queue.to_owned() };
            match QueuesClient::new(self.admin_channel(node_id)?).get_queue(request).await {
                Ok(answer) => {
                    return Ok(answer.into_inner().queue.context("an answer without a queue")?.shard_id);
                }
                Err(status) => last = Some(status),
            }
        }
        Err(last.context("no node is running")?.into())
    }

    fn node(&self, node_id: u64) -> Result<&Node> {
        self.nodes.get(&node_id).with_context(|| format!("there is no node {node_id}"))
    }

    fn frozen(&self) -> MutexGuard<'_, BTreeMap<u64, Freeze>> {
        self.frozen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a test's settings with those that the harness adds.
    fn settings_of(&self, node_id: u64, settings: &str) -> String {
        let settings = if self.has_default_timers { settings } else { &timers::configure(settings) };
        let zone = self.zone(node_id).map(|zone| format!("\n[node]\nzone = {zone:?}\n"));
        // Tests that read from the disk, or bound memory, must not depend on how much memory the machine has.
        let settings = &setup::add_setting(settings, "log", "cache_bytes = 33554432");
        threads::configure(settings, self.seed, node_id) + &zone.unwrap_or_default()
    }

    fn take_process(&mut self, node_id: u64) -> Result<Process> {
        self.thaw_disk(node_id)?;
        let node = self.nodes.get_mut(&node_id).context("no such node")?;
        node.process.take().with_context(|| format!("node {node_id} is not running"))
    }

    /// Returns the cluster's nodes as lines in the configuration of `lister`, which is one of them or joins them.
    fn members(&self, lister: u64) -> String {
        let nodes = self.nodes.iter();
        let lines = nodes.map(|(id, Node { grpc, http, .. })| {
            let link = self.links.as_ref().and_then(|links| links.address(lister, *id));
            let heard_at = link.unwrap_or(*grpc);
            let line =
                format!("node_id = {id}, grpc = \"{heard_at}\", http = \"{http}\", clients = \"{grpc}\"");
            format!("  {{ {line} }},\n")
        });
        lines.collect()
    }

    fn config_of(&self, node_id: u64, Setup { shards, settings, .. }: &Setup) -> Result<String> {
        let members = self.members(node_id);
        let Node { grpc, http, amqp, kafka, config, .. } = self.node(node_id)?;
        let (data_dir, settings) = (data_dir(config), self.settings_of(node_id, settings));
        let shards = if *shards == 0 { String::new() } else { format!("shards = {shards}\n") };
        Ok(format!(
            "node_id = {node_id}\ndata_dir = {data_dir:?}\n\n\
             [listen]\ngrpc = \"{grpc}\"\nhttp = \"{http}\"\namqp = \"{amqp}\"\nkafka = \"{kafka}\"\n\n\
             [cluster]\n{shards}members = [\n{members}]\n\n{settings}"
        ))
    }
}

fn data_dir(config: &Path) -> PathBuf {
    config.with_file_name(DATA_DIR)
}
