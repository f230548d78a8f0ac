//! Starts openraft for a group, from this node's log and checkpoint.

use std::sync::Arc;

use openraft::{Config, SnapshotPolicy};
use skein_node_env::clock::millis;
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    adapter::{
        log_store::LogStore,
        state_machine::{Raft, StateMachine},
    },
    error::{GroupError, GroupFailure},
    replication::network::Network,
    state::store::ShardStore,
    timers::Timers,
};

/// Starts openraft, which applies the entries known to be committed and reads the rest of the log. If a damaged entry
/// can be dropped, openraft starts without it and its successors.
pub(crate) async fn open(
    node: NodeId,
    timers: Timers,
    store: &ShardStore,
    network: &Network,
) -> Result<Raft, GroupError> {
    let ShardStore { replica, log, repairs, .. } = store;
    let shard = replica.shard();
    let config = Arc::new(raft_config(shard, timers)?);
    loop {
        let log_store =
            LogStore::new(node, network.self_vote(), log.clone(), shard, repairs.clone()).without_lease();
        let log_store = if replica.is_rebuilding() { log_store.without_replay() } else { log_store };
        let blocked_on_lost_entry = log_store.blocked_on_lost_entry();
        let machine = StateMachine::new(store.clone());
        let index = tokio::select! {
            raft = Raft::new(node.get(), Arc::clone(&config), network.clone(), log_store, machine) => {
                return raft.map_err(|fatal| GroupFailure { shard, reason: fatal.to_string() }.into());
            }
            index = blocked_on_lost_entry => index,
        };
        // openraft has already noted where the log ends, so it begins again with the shorter one.
        if !repairs.drop_tail(log, shard, index) {
            return Err(GroupError::EntryLost { node, shard, index });
        }
    }
}

/// `docs/decisions/0001-openraft.md` explains these settings.
fn raft_config(shard: ShardId, timers: Timers) -> Result<Config, GroupError> {
    Config {
        cluster_name: format!("shard-{shard}"),
        heartbeat_interval: millis(timers.heartbeat),
        election_timeout_min: millis(timers.beyond_lease_min()),
        election_timeout_max: millis(timers.lease()),
        max_payload_entries: 256,
        max_append_entries: Some(256),
        api_channel_size: Some(1_024),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // Switched on once all groups of this node are open.
        enable_elect: false,
        // The node sends the heartbeats of all its shards at the same moments.
        enable_heartbeat: false,
        enable_tick: false,
        // A replica whose last write was damaged on disk restarts without it, although it had acknowledged it. With
        // this setting the leader sends the write again, instead of ending its own process. `recovery` makes that safe.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
    .validate()
    .map_err(|error| GroupError::Config(error.to_string()))
}
