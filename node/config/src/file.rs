//! The configuration file: its fields, their defaults, and the checks for values that contradict each other.

use std::{
    collections::BTreeMap,
    num::NonZero,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use skein_node_core::broker::NodeAddresses;
use skein_node_peer::{Members, is_host_and_port};
use skein_node_raft::ScrubOptions;
use skein_proto::{ids::NodeId, limits};
use toml::Spanned;

use super::{
    Config, Limits, LogConfig, NodeConfig, PortConfig, ServiceLimits,
    amqp::AmqpFile,
    archive::ArchiveFile,
    http::HttpFile,
    kafka::KafkaFile,
    listeners::{self, ListenerFile},
    memory::Memory,
    paths::Paths,
    placement::{FORMER_DEFAULT_SHARDS, NodeFile, PlacementConfig},
    port::PortFile,
    raft::RaftFile,
    security::{AuthFile, TlsFile},
    values::{Contradiction, NODE_ID, address, refuse, unwritten},
};

/// The most shards. Each keeps a stream open to each peer, and all of them may share a connection.
const SHARDS_MAX: u32 = 256;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    node_id: Option<Spanned<u64>>,
    data_dir: Spanned<PathBuf>,
    #[serde(default)]
    node: NodeFile,
    listen: ListenFile,
    advertise: Option<Spanned<AdvertiseFile>>,
    #[serde(default)]
    cluster: ClusterFile,
    #[serde(default)]
    limits: LimitsFile,
    #[serde(default)]
    log: LogFile,
    #[serde(default)]
    raft: RaftFile,
    #[serde(default)]
    runtime: RuntimeFile,
    tls: Option<Spanned<TlsFile>>,
    auth: Option<Spanned<AuthFile>>,
    amqp: Option<Spanned<AmqpFile>>,
    kafka: Option<Spanned<KafkaFile>>,
    http: Option<Spanned<HttpFile>>,
    clients: Option<Spanned<PortFile>>,
    listeners: Option<Spanned<Vec<ListenerFile>>>,
    archive: Option<Spanned<ArchiveFile>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListenFile {
    grpc: Spanned<String>,
    http: Spanned<String>,
    peer: Option<Spanned<String>>,
    amqp: Option<Spanned<String>>,
    kafka: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AdvertiseFile {
    grpc: String,
    http: String,
    clients: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ClusterFile {
    shards: Spanned<u32>,
    members: Spanned<Vec<Spanned<MemberFile>>>,
    auto_raise_feature_level: Option<bool>,
    dead_node_after_s: Option<Spanned<u64>>,
    shards_per_node: Option<Spanned<u32>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberFile {
    node_id: u64,
    grpc: String,
    http: String,
    clients: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct LimitsFile {
    in_flight_bytes_max: Spanned<u32>,
    message_bytes_max: Spanned<usize>,
    disk_low_bytes: Spanned<u64>,
    connections_max: Spanned<usize>,
    streams_max: Option<Spanned<usize>>,
    delivery_bytes_max: Option<Spanned<usize>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct LogFile {
    segment_bytes: Spanned<u64>,
    cache_bytes: Spanned<usize>,
    direct_io: bool,
    lag_bytes_max: Spanned<u64>,
    snapshot_bytes_per_s: Spanned<u64>,
    scrub_bytes_per_s: u64,
    scrub_every_s: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RuntimeFile {
    threads: Spanned<usize>,
    memory_bytes: Option<Spanned<usize>>,
    page_memory_bytes: Option<u64>,
    defer_teardown: bool,
}

/// The least `runtime.memory_bytes`. Less is probably meant in another unit.
const MEMORY_BYTES_MIN: usize = 64 << 20;

/// The lowest speed for sending snapshots, in bytes a second: at this speed, a piece waits for a quarter of a second.
const SNAPSHOT_BYTES_PER_S_MIN: u64 = 1 << 20;

impl Default for ClusterFile {
    fn default() -> Self {
        Self {
            shards: unwritten(FORMER_DEFAULT_SHARDS),
            members: unwritten(Vec::new()),
            auto_raise_feature_level: None,
            dead_node_after_s: None,
            shards_per_node: None,
        }
    }
}

impl LimitsFile {
    fn check_service_limits(&self, memory: Memory) -> Result<ServiceLimits, Contradiction> {
        let at_least = |field: &str, given: Option<&Spanned<usize>>, min: usize, default: usize| match given {
            Some(given) if *given.get_ref() < min => {
                refuse(given, format!("limits.{field} must be at least {min}"))
            }
            given => Ok(given.map_or(default, |given| *given.get_ref())),
        };
        let default = ServiceLimits::default();
        // Several of the largest responses must fit.
        let delivery_bytes_min = 4 * limits::RESPONSE_BYTES_MAX;
        Ok(ServiceLimits {
            streams_max: at_least("streams_max", self.streams_max.as_ref(), 2, default.streams_max)?,
            delivery_bytes_max: at_least(
                "delivery_bytes_max",
                self.delivery_bytes_max.as_ref(),
                delivery_bytes_min,
                memory.budget_bytes(),
            )?,
        })
    }
}

impl Default for LimitsFile {
    fn default() -> Self {
        Self {
            in_flight_bytes_max: unwritten(0),
            message_bytes_max: unwritten(limits::MESSAGE_BYTES_MAX_DEFAULT),
            disk_low_bytes: unwritten(0),
            connections_max: unwritten(0),
            streams_max: None,
            delivery_bytes_max: None,
        }
    }
}

/// Half of the cores. The other half is left to the log's writer, the kernel's network and other programs. Fewer
/// threads also hand each other less work: with three nodes on two cores, one thread each took a third off the cost of
/// a message.
impl Default for RuntimeFile {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            threads: unwritten((cores / 2).max(1)),
            memory_bytes: None,
            page_memory_bytes: None,
            defer_teardown: true,
        }
    }
}

impl Default for LogFile {
    fn default() -> Self {
        Self {
            segment_bytes: unwritten(64 << 20),
            cache_bytes: unwritten(0),
            direct_io: true,
            lag_bytes_max: unwritten(1 << 30),
            // A quarter of a gigabit network. At twice as much, publishers waited up to three times as long as usual.
            snapshot_bytes_per_s: unwritten(32 << 20),
            // A hundredth of a slow disk's read rate; ten GiB take twenty minutes.
            scrub_bytes_per_s: 8 << 20,
            scrub_every_s: 3_600,
        }
    }
}

impl File {
    /// Checks the file. `given` is the id that the node was started with, if any; the file may leave it out.
    pub(super) fn check_all(
        mut self,
        dir: &Path,
        given: Option<NodeId>,
    ) -> Result<NodeConfig, Contradiction> {
        let (failure_timeout, entry_interval) = (self.raft.failure_timeout()?, self.raft.entry_interval()?);
        let (peer, connections_max) = (self.listen.peer.take(), *self.limits.connections_max.get_ref());
        let memory = self.runtime.check_memory()?;
        let service_limits = self.limits.check_service_limits(memory)?;
        let (tls, auth, archive) = (self.tls.take(), self.auth.take(), self.archive.take());
        let (listen_amqp, amqp) = (self.listen.amqp.take(), self.amqp.take());
        let (listen_kafka, kafka) = (self.listen.kafka.take(), self.kafka.take());
        let (http, clients, listeners) = (self.http.take(), self.clients.take(), self.listeners.take());
        let ClusterFile { dead_node_after_s, shards_per_node, .. } = &self.cluster;
        let mut placement =
            PlacementConfig::check(&self.node, dead_node_after_s.as_ref(), shards_per_node.as_ref())?;
        if self.cluster.shards.span().is_empty() {
            placement.size_for(*self.runtime.threads.get_ref());
        }
        let mut config = NodeConfig::from(self.check_base(given, memory)?);
        config.memory = memory;
        config.placement = placement;
        config.http = http.map(|http| http.into_inner().check()).transpose()?.unwrap_or_default();
        let paths = Paths { dir, node: config.base.node.or(given) };
        config.tls = tls.map(|tls| tls.get_ref().check(&paths)).transpose()?;
        config.archive = archive.map(|archive| archive.get_ref().check(&paths)).transpose()?;
        let auth = auth.map(|auth| auth.get_ref().check(&paths, &config.base.data_dir));
        config.auth = auth.transpose()?.unwrap_or_default();
        if let Some(clients) = clients {
            config.clients =
                clients.get_ref().check("clients.", &PortConfig::default(), &paths, &config.auth)?;
        }
        config.service_limits = service_limits;
        (config.failure_timeout, config.entry_interval) = (failure_timeout, entry_interval);
        config.connections_max = (connections_max > 0).then_some(connections_max);
        config.amqp = amqp.map(|amqp| amqp.into_inner().check()).transpose()?.unwrap_or_default();
        config.kafka = kafka.map(|kafka| kafka.into_inner().check()).transpose()?.unwrap_or_default();
        if let Some(peer) = peer {
            config = config
                .with_listen_peer(address("listen.peer", &peer)?)
                .or_else(|error| refuse(&peer, error.to_string()))?;
        }
        if let Some(listen) = listen_amqp {
            config.amqp.listen = Some(address("listen.amqp", &listen)?);
            config.check_protocol_ports().or_else(|message| refuse(&listen, message))?;
        }
        if let Some(listen) = listen_kafka {
            config.kafka.listen = Some(address("listen.kafka", &listen)?);
            config.check_protocol_ports().or_else(|message| refuse(&listen, message))?;
        }
        if let Some(listeners) = listeners {
            let at = Spanned::new(listeners.span(), ());
            config.listeners =
                listeners::check_all(listeners.into_inner(), &config.clients, &paths, &config.auth)?;
            config.check_protocol_ports().or_else(|message| refuse(&at, message))?;
        }
        Ok(config)
    }

    /// Checks a file that must have no settings beyond those of [`Config`].
    pub(super) fn check_base_only(self, given: Option<NodeId>) -> Result<Config, Contradiction> {
        let message = |field| format!("{field} needs NodeConfig and Node::start_in; Config cannot hold it");
        if let Some(tls) = &self.tls {
            return refuse(tls, message("[tls]"));
        }
        if let Some(archive) = &self.archive {
            return refuse(archive, message("[archive]"));
        }
        if let Some(auth) = &self.auth {
            return refuse(auth, message("[auth]"));
        }
        if let Some(peer) = &self.listen.peer {
            return refuse(peer, message("listen.peer"));
        }
        if let Some(amqp) = &self.listen.amqp {
            return refuse(amqp, message("listen.amqp"));
        }
        if let Some(amqp) = &self.amqp {
            return refuse(amqp, message("[amqp]"));
        }
        if let Some(kafka) = &self.listen.kafka {
            return refuse(kafka, message("listen.kafka"));
        }
        if let Some(kafka) = &self.kafka {
            return refuse(kafka, message("[kafka]"));
        }
        if let Some(http) = &self.http {
            return refuse(http, message("[http]"));
        }
        if let Some(clients) = &self.clients {
            return refuse(clients, message("[clients]"));
        }
        if let Some(listeners) = &self.listeners {
            return refuse(listeners, message("[[listeners]]"));
        }
        if let Some(zone) = &self.node.zone {
            return refuse(zone, message("node.zone"));
        }
        if let Some(seconds) = &self.cluster.dead_node_after_s {
            return refuse(seconds, message("cluster.dead_node_after_s"));
        }
        if let Some(count) = &self.cluster.shards_per_node {
            return refuse(count, message("cluster.shards_per_node"));
        }
        if *self.raft.entry_interval_ms.get_ref() > 0 {
            return refuse(&self.raft.entry_interval_ms, message("raft.entry_interval_ms"));
        }
        if let Some(timeout) = &self.raft.failure_timeout_ms {
            return refuse(timeout, message("raft.failure_timeout_ms"));
        }
        if *self.limits.connections_max.get_ref() > 0 {
            return refuse(&self.limits.connections_max, message("limits.connections_max"));
        }
        if let Some(limit) = self.limits.streams_max.as_ref().or(self.limits.delivery_bytes_max.as_ref()) {
            return refuse(limit, message("this limit"));
        }
        if let Some(bytes) = &self.runtime.memory_bytes {
            return refuse(bytes, message("runtime.memory_bytes"));
        }
        self.check_base(given, Memory::detect())
    }

    /// Fills in the defaults that follow the memory.
    fn size_for(&mut self, memory: Memory) {
        if self.limits.in_flight_bytes_max.span().is_empty() {
            self.limits.in_flight_bytes_max = unwritten(memory.budget_bytes() as u32);
        }
        if self.log.cache_bytes.span().is_empty() {
            self.log.cache_bytes = unwritten(memory.cache_bytes());
        }
    }

    fn check_base(mut self, given: Option<NodeId>, memory: Memory) -> Result<Config, Contradiction> {
        self.size_for(memory);
        let members = self.cluster.check_members()?;
        let is_listed = given.is_some_and(|given| members.contains_key(&given));
        let (node, advertised) = match &self.advertise {
            // If nodes share the file, this section is for those that join later.
            Some(advertise) if !is_listed => (None, self.check_advertise(advertise, given)?),
            _ if members.is_empty() => {
                let message = "cluster.members lists no node; list the nodes that form the cluster. A node that joins \
                               a running cluster says in [advertise] where it is reached";
                return refuse(&self.cluster.members, message);
            }
            _ => {
                let node = self.check_node(given, &members)?;
                self.cluster.check_founders(&members)?;
                (Some(node), members[&node].clone())
            }
        };
        if self.data_dir.get_ref().as_os_str().is_empty() {
            return refuse(
                &self.data_dir,
                "data_dir is empty; write the directory that this node keeps its data in",
            );
        }
        let shards = &self.cluster.shards;
        if !(1..=SHARDS_MAX).contains(shards.get_ref()) {
            return refuse(
                shards,
                format!("cluster.shards is {}; write 1 to {SHARDS_MAX}", shards.get_ref()),
            );
        }
        let limits = self.limits.check()?;
        let log = self.log.check(&limits)?;
        self.limits.check_disk_low(&log)?;
        let (listen_grpc, listen_http) =
            (address("listen.grpc", &self.listen.grpc)?, address("listen.http", &self.listen.http)?);
        if listen_grpc == listen_http && listen_grpc.port() != 0 {
            return refuse(
                &self.listen.http,
                "listen.http is the same address as listen.grpc; write another port",
            );
        }
        Ok(Config {
            node,
            advertised,
            data_dir: self.data_dir.into_inner(),
            listen_grpc,
            listen_http,
            shard_count: self.cluster.shards.into_inner(),
            members,
            auto_raise_feature_level: self.cluster.auto_raise_feature_level.unwrap_or(true),
            limits,
            log,
            drain: Duration::from_millis(self.raft.drain_ms),
            grace: Duration::from_millis(self.raft.grace_ms.into()),
            timers: self.raft.check()?,
            threads: self.runtime.check()?,
            page_memory_bytes: self.runtime.page_memory_bytes.unwrap_or(memory.budget_bytes() as u64 / 2),
            defer_teardown: self.runtime.defer_teardown,
        })
    }

    /// Returns where to reach a node that joins a cluster which others formed. `given` tells the node from others that
    /// share the file; the cluster gives it its real id.
    fn check_advertise(
        &self,
        advertise: &Spanned<AdvertiseFile>,
        given: Option<NodeId>,
    ) -> Result<NodeAddresses, Contradiction> {
        if let Some(written) = &self.node_id {
            let message = "advertise is for a node that joins a running cluster, which gives it its id; leave node_id \
                           out, or leave advertise out where cluster.members lists this node";
            return refuse(written, message);
        }
        let AdvertiseFile { grpc, http, clients } = advertise.get_ref();
        let clients = clients.as_ref().unwrap_or(grpc);
        let address = |written: &String| {
            let address = match given {
                Some(given) => written.replace(NODE_ID, &given.to_string()),
                None if written.contains(NODE_ID) => {
                    let message = format!(
                        "advertise has {NODE_ID} in {written:?}; start the node with --node-id or SKEIN_NODE_ID, and a \
                         number that no other node has"
                    );
                    return refuse(advertise, message);
                }
                None => written.clone(),
            };
            match is_host_and_port(&address) {
                true => Ok(address),
                false => refuse(advertise, format!("{address:?} is not an address; write host:port")),
            }
        };
        Ok(NodeAddresses { grpc: address(grpc)?, http: address(http)?, clients: address(clients)? })
    }

    fn check_node(&self, given: Option<NodeId>, members: &Members) -> Result<NodeId, Contradiction> {
        let written = match (&self.node_id, given) {
            (Some(written), _) => written.clone(),
            (None, Some(given)) => unwritten(given.get()),
            (None, None) => {
                let message = "node_id is missing; write it here, or start the node with --node-id or SKEIN_NODE_ID \
                               where nodes share this file. A node that joins a running cluster has none, and says in \
                               [advertise] where it is reached";
                return refuse(&unwritten(()), message);
            }
        };
        let node = NodeId::new(*written.get_ref());
        // Neither takes precedence: if the wrong one did, a node would run under another node's id.
        if let Some(given) = given.filter(|given| *given != node) {
            let message = format!(
                "node_id is {node} here, and {given} by --node-id or SKEIN_NODE_ID; leave one of them out"
            );
            return refuse(&written, message);
        }
        if !members.contains_key(&node) {
            let ids: Vec<_> = members.keys().map(ToString::to_string).collect();
            let by_whom = if self.node_id.is_none() { " by --node-id or SKEIN_NODE_ID" } else { "" };
            let message = format!(
                "node_id is {node}{by_whom}, which cluster.members does not list (it lists {}); add this node there, \
                 or write one of those. A node that joins a running cluster has no node_id here, and says in \
                 [advertise] where it is reached",
                ids.join(", ")
            );
            return refuse(&written, message);
        }
        Ok(node)
    }
}

impl ClusterFile {
    fn check_members(&self) -> Result<Members, Contradiction> {
        let mut members = Members::new();
        let mut addresses: BTreeMap<&str, u64> = BTreeMap::new();
        for member in self.members.get_ref() {
            let MemberFile { node_id, grpc, http, clients } = member.get_ref();
            if *node_id == 0 {
                return refuse(member, "node_id 0 stands for no node; number nodes from 1");
            }
            let clients = clients.as_ref().unwrap_or(grpc);
            let node = NodeAddresses { grpc: grpc.clone(), http: http.clone(), clients: clients.clone() };
            if members.insert(NodeId::new(*node_id), node).is_some() {
                return refuse(member, format!("node {node_id} is listed twice; give each node its own id"));
            }
            for address in [grpc, http, clients] {
                if !is_host_and_port(address) {
                    return refuse(member, format!("{address:?} is not an address; write host:port"));
                }
            }
            let own = [grpc, http].into_iter().chain((clients != grpc).then_some(clients));
            for address in own {
                if let Some(other) = addresses.insert(address, *node_id) {
                    return refuse(
                        member,
                        format!(
                            "{address} is listed for node {other} and for node {node_id}; give each its own"
                        ),
                    );
                }
            }
        }
        Ok(members)
    }

    /// Checks that the nodes that form a cluster are an odd number, and not too many.
    fn check_founders(&self, members: &Members) -> Result<(), Contradiction> {
        if members.len().is_multiple_of(2) {
            let message = format!(
                "cluster.members lists {} nodes; list an odd number (1, 3, 5 or 7): another one makes \
                the cluster no safer",
                members.len()
            );
            return refuse(&self.members, message);
        }
        if members.len() > limits::CLUSTER_NODES_MAX {
            return refuse(
                &self.members,
                "cluster.members lists more than 7 nodes; start with fewer, and add the others (skein cluster add)",
            );
        }
        Ok(())
    }
}

impl LimitsFile {
    fn check(&self) -> Result<Limits, Contradiction> {
        let message_bytes_max = *self.message_bytes_max.get_ref();
        if !(1..=limits::LARGE_MESSAGE_BYTES_MAX).contains(&message_bytes_max) {
            let message = format!(
                "limits.message_bytes_max is {message_bytes_max}; write 1 to {}",
                limits::LARGE_MESSAGE_BYTES_MAX
            );
            return refuse(&self.message_bytes_max, message);
        }
        let in_flight_bytes_max = *self.in_flight_bytes_max.get_ref();
        if (in_flight_bytes_max as usize) < 2 * limits::BATCH_BYTES_MAX {
            let message = format!(
                "limits.in_flight_bytes_max is {in_flight_bytes_max}; write at least {}, two of the \
                largest batches",
                2 * limits::BATCH_BYTES_MAX
            );
            return refuse(&self.in_flight_bytes_max, message);
        }
        Ok(Limits { in_flight_bytes_max, message_bytes_max, disk_low_bytes: *self.disk_low_bytes.get_ref() })
    }

    /// Checks the mark for a full disk. Below one segment, the log could come to a stop before publishes are refused.
    fn check_disk_low(&self, log: &LogConfig) -> Result<(), Contradiction> {
        let disk_low_bytes = *self.disk_low_bytes.get_ref();
        if disk_low_bytes != 0 && disk_low_bytes < log.segment_bytes {
            let message = format!(
                "limits.disk_low_bytes is {disk_low_bytes}, less than one segment; write at least {}, or 0 for \
                what suits the disk",
                log.segment_bytes
            );
            return refuse(&self.disk_low_bytes, message);
        }
        Ok(())
    }
}

impl LogFile {
    fn check(&self, limits: &Limits) -> Result<LogConfig, Contradiction> {
        let segment_bytes = *self.segment_bytes.get_ref();
        if !(16 << 20..=1 << 30).contains(&segment_bytes) || !segment_bytes.is_multiple_of(4_096) {
            let message = format!(
                "log.segment_bytes is {segment_bytes}; write a multiple of 4096 from 16777216 (16 MiB) \
                to 1073741824 (1 GiB)"
            );
            return refuse(&self.segment_bytes, message);
        }
        let cache_bytes = *self.cache_bytes.get_ref();
        if cache_bytes < limits.message_bytes_max {
            let message = format!(
                "log.cache_bytes is {cache_bytes}; write at least one message's worth, {}",
                limits.message_bytes_max
            );
            return refuse(&self.cache_bytes, message);
        }
        let lag_bytes_max = *self.lag_bytes_max.get_ref();
        if lag_bytes_max < segment_bytes {
            let message = format!(
                "log.lag_bytes_max is {lag_bytes_max}; write at least one segment's worth, {segment_bytes}: a replica \
                that restarts would be sent a snapshot every time"
            );
            return refuse(&self.lag_bytes_max, message);
        }
        let snapshot_bytes_per_s = *self.snapshot_bytes_per_s.get_ref();
        if (1..SNAPSHOT_BYTES_PER_S_MIN).contains(&snapshot_bytes_per_s) {
            let message = format!(
                "log.snapshot_bytes_per_s is {snapshot_bytes_per_s}; write at least {SNAPSHOT_BYTES_PER_S_MIN} \
                (1 MiB), or 0 for no limit: a node would hardly ever catch up"
            );
            return refuse(&self.snapshot_bytes_per_s, message);
        }
        let scrubbing = ScrubOptions {
            bytes_per_s: self.scrub_bytes_per_s,
            every: Duration::from_secs(self.scrub_every_s),
        };
        let direct_io = self.direct_io;
        Ok(LogConfig {
            segment_bytes,
            cache_bytes,
            direct_io,
            lag_bytes_max,
            snapshot_bytes_per_s,
            scrubbing,
        })
    }
}

impl RuntimeFile {
    fn check_memory(&self) -> Result<Memory, Contradiction> {
        match &self.memory_bytes {
            Some(bytes) if *bytes.get_ref() < MEMORY_BYTES_MIN => {
                refuse(bytes, format!("runtime.memory_bytes must be at least {MEMORY_BYTES_MIN}"))
            }
            Some(bytes) => Ok(Memory { bytes: *bytes.get_ref() }),
            None => Ok(Memory::detect()),
        }
    }

    fn check(&self) -> Result<usize, Contradiction> {
        let threads = *self.threads.get_ref();
        if !(1..=1_024).contains(&threads) {
            return refuse(&self.threads, format!("runtime.threads is {threads}; write 1 to 1024"));
        }
        Ok(threads)
    }
}
