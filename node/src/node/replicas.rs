//! Opens a node's log and raft groups when it starts.

use std::sync::Arc;

use skein_node_config::NodeConfig;
use skein_node_env::{
    free_space,
    tasks::{self, TaskGroup},
};
use skein_node_peer::{Connections, Identity, PeerTransport};
use skein_node_raft::{RaftGroups, RegistryDeps, RepairSource, Repairs, Transport};
use skein_node_storage::{
    checkpoint::OpenStore,
    log::{Log, LogFailure, LogOptions, OpenError},
};
use tokio::sync::{mpsc, watch};

use super::{LateParts, NodeFailure, StartError, local::LocalNode, removal, saved_members};
use crate::{
    bootstrap::{self, Bootstrap},
    datadir::{DataDir, NodeIdentity},
};

/// The parts of a node that exist before its log.
pub(super) struct ReplicaOpener<'a> {
    pub config: &'a NodeConfig,
    pub dir: &'a DataDir,
    pub store: &'a OpenStore,
    pub local: LocalNode,
    pub identity: watch::Sender<Identity>,
    pub connections: &'a Arc<Connections>,
    pub late: &'a LateParts,
    pub tasks: &'a TaskGroup,
    pub failed: mpsc::UnboundedSender<NodeFailure>,
}

/// The replicas of a member, which its peers can reach.
pub(super) struct OpenReplicas {
    pub owner: NodeIdentity,
    pub log: Log,
    pub groups: Arc<RaftGroups>,
    pub transport: Arc<dyn Transport>,
    pub origin: Origin,
}

/// How a node has come to run in its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// It has just formed it.
    Founded,
    /// It has joined it, or run in it before.
    Member,
    /// It has just been promoted, and the maintenance of its groups is already running.
    Promoted,
}

impl ReplicaOpener<'_> {
    /// Opens them for a member, which first forms its cluster if it has none.
    pub(super) async fn open(&self) -> Result<OpenReplicas, StartError> {
        let (&Self { dir, ref local, connections, late, .. }, config) = (self, &self.config.base);
        let mut owner = match local.owner.clone() {
            Some(owner) if owner.has_joined() => owner,
            owner => {
                let (node, identity) = (local.node, &self.identity);
                let default_shard_count = self.config.default_shard_count();
                let bootstrap = Bootstrap { config, default_shard_count, node, dir, connections, identity };
                bootstrap::run(bootstrap, owner).await?
            }
        };
        let origin = if owner.has_log || owner.has_joined() { Origin::Member } else { Origin::Founded };
        let unreadable = |source| OpenError::Io { path: dir.log(), action: "list", source };
        if owner.has_log
            && !Log::is_in(self.connections.env().disk().as_ref(), &dir.log()).map_err(unreadable)?
        {
            return Err(StartError::LostLog { dir: dir.log(), node: owner.node() });
        }
        let log = self.open_log()?;
        if !owner.has_log {
            owner.has_log = true;
            dir.claim(&owner)?;
        }
        let deps = self.registry_deps(&log, owner.shards);
        let transport = Arc::clone(&deps.transport);
        late.check_peers(connections, &owner, &log, self.tasks).await?;
        let groups =
            removal::open_groups(deps, self.store, connections, dir, &config.data_dir, &owner).await?;
        local.check_joined_addresses(self.config, &groups)?;
        groups.set_entry_interval(self.config.entry_interval);
        late.serve_groups(&groups, &owner).await?;
        Ok(OpenReplicas { owner, log, groups, transport, origin })
    }

    /// Opens or creates the log, and watches the disk's free space from then on.
    pub(super) fn open_log(&self) -> Result<Log, StartError> {
        let (config, failures) = (&self.config.base, self.failed.clone());
        let options = LogOptions {
            segment_bytes: config.log.segment_bytes,
            cache_bytes: config.log.cache_bytes,
            direct_io: config.log.direct_io,
            ..LogOptions::default()
        };
        // The receiver is gone if the node is already stopping.
        let on_failure = move |failure: LogFailure| drop(failures.send(failure.into()));
        let opened = Log::open_for_node(self.connections.env(), &self.dir.log(), options, on_failure)?;
        let watched = free_space::WatchedDisk {
            disk: Arc::clone(self.connections.env().disk()),
            dir: config.data_dir.clone(),
            disk_low_bytes: config.limits.disk_low_bytes,
            segment_bytes: config.log.segment_bytes,
        };
        let (log, state) = (opened.clone(), self.late.disk.clone());
        self.tasks.spawn(async move {
            free_space::watch_with(watched, || log.stats().spare_bytes, || log.allocated(), state).await;
        });
        Ok(opened)
    }

    /// Returns the dependencies of the raft groups, and offers the log for the repairs that peers need to open theirs.
    pub(super) fn registry_deps(&self, log: &Log, shard_count: u32) -> RegistryDeps {
        let (config, failures, repairs) = (&self.config.base, self.failed.clone(), Repairs::default());
        // It is set only here, so that cannot fail.
        let _ = self.late.repair_source.set(RepairSource::new(log, &repairs));
        let (group_failures, mut group_failure) = mpsc::unbounded_channel();
        tasks::spawn(async move {
            while let Some(failure) = group_failure.recv().await {
                let _ = failures.send(NodeFailure::Group(failure));
            }
        });
        RegistryDeps {
            node: self.local.node,
            shard_count,
            timers: config.timers,
            log: log.clone(),
            lag_bytes_max: config.log.lag_bytes_max,
            page_memory_bytes: config.page_memory_bytes,
            snapshot_bytes_per_s: config.log.snapshot_bytes_per_s,
            scrubbing: config.log.scrubbing,
            repairs,
            transport: Arc::new(PeerTransport::new(Arc::clone(self.connections))),
            on_catalog: Box::new(saved_members::introduce(self.dir, self.connections, &self.local.members)),
            clock: self.connections.env().clock().clone(),
            disk: self.late.disk.subscribe(),
            failures: group_failures,
        }
    }
}
