//! Watches which nodes lead, and records every change: a new leader explains why messages are delivered again.

use std::{collections::BTreeMap, time::Duration};

use skein_proto::broker::{GetClusterRequest, Shard, cluster_client::ClusterClient};
use tokio::{
    task::JoinSet,
    time::{self, MissedTickBehavior},
};
use tonic::transport::Channel;

use crate::{recorder::Recorder, scopes::Scope};

/// Often enough that a change is known before its effects are over, and rarely enough to cost almost nothing.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A change is dated to the previous poll, since its effects may show before the next one. If a node has not answered
/// for longer than this, the change is backdated by only this much.
const UNSEEN_MAX: Duration = Duration::from_secs(1);

/// Polls nodes for their leaders until it is dropped.
#[derive(Debug)]
pub struct Observer {
    recorder: Recorder,
    tasks: JoinSet<()>,
}

impl Observer {
    /// Starts polling these nodes.
    pub fn start(channels: Vec<Channel>, recorder: &Recorder) -> Self {
        let mut observer = Self { recorder: recorder.clone(), tasks: JoinSet::new() };
        channels.into_iter().for_each(|channel| observer.add(channel));
        observer
    }

    /// Polls another node as well.
    pub fn add(&mut self, channel: Channel) {
        self.tasks.spawn(watch(channel, self.recorder.clone()));
    }
}

async fn watch(channel: Channel, recorder: Recorder) {
    let mut client = ClusterClient::new(channel);
    let mut leaders = BTreeMap::new();
    let mut looks = time::interval(POLL_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut looked_at = recorder.now();
    loop {
        looks.tick().await;
        let looks_at = recorder.now();
        // A node that is down does not answer, but the others do.
        let Ok(answer) = client.get_cluster(GetClusterRequest {}).await else {
            continue;
        };
        let changed_at = looked_at.max(recorder.now().saturating_sub(UNSEEN_MAX));
        looked_at = looks_at;
        let topology = answer.into_inner().topology.unwrap_or_default();
        let reporter = topology.answering_node_id;
        for Shard { shard_id, leader_node_id, term, .. } in topology.shards {
            let known = leaders.insert(shard_id, (term, leader_node_id));
            let leader = Some(leader_node_id).filter(|node_id| *node_id != 0);
            let is_change =
                recorder.with_scopes(|scopes| scopes.observe(changed_at, reporter, shard_id, term, leader));
            let scope = if is_change { Scope::Shard(shard_id) } else { Scope::Nothing };
            if is_change || known.is_some_and(|known| known != (term, leader_node_id)) {
                let what =
                    format!("shard {shard_id}: term {term}, leader {leader_node_id}, says node {reporter}");
                recorder.disturbed_in(scope, changed_at, what);
            }
        }
    }
}
