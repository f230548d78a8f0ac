//! Watches leaders, the routes between nodes and their health, and records every change. Each can explain why messages
//! are delivered again.

use std::{collections::BTreeMap, time::Duration};

use skein_proto::broker::{
    GetClusterRequest, GetHealthRequest, GetHealthResponse, Shard, Verdict, cluster_client::ClusterClient,
    health_client::HealthClient,
};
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

/// A node that takes this long to answer is starved of processor time, and its peers may give up on it.
const STALL_MIN: Duration = Duration::from_millis(200);

/// Polls nodes for their leaders and routes until it is dropped.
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
    let (mut client, mut health) = (ClusterClient::new(channel.clone()), HealthClient::new(channel));
    let (mut leaders, mut relays) = (BTreeMap::new(), BTreeMap::new());
    let mut looks = time::interval(POLL_INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut looked_at, mut was_sick) = (recorder.now(), false);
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
        // A stalled or sick node breaks streams, so these two excuse the groups whose stream broke, and no others.
        let took = recorder.now().saturating_sub(looks_at);
        if took >= STALL_MIN {
            recorder.disturbed_in(
                Scope::Nothing,
                changed_at,
                format!("node {reporter} answers after {took:.1?}"),
            );
        }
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
        // Earlier releases lack this call, and have no relays.
        if let Ok(answer) = health.get_health(GetHealthRequest {}).await {
            record_routes(answer.get_ref(), &mut relays, &recorder, changed_at);
            let mut nodes = answer.get_ref().nodes.iter();
            let sick = nodes.find(|node| node.node_id == reporter && node.verdict() == Verdict::Sick);
            if let Some(node) = sick.filter(|_| !was_sick) {
                let what = format!("node {reporter} is sick: {}", node.description);
                recorder.disturbed_in(Scope::Nothing, changed_at, what);
            }
            was_sick = sick.is_some();
        }
    }
}

/// A change of route breaks the streams that a node forwards to a peer. The change back to the direct link comes
/// seconds or minutes after the fault.
fn record_routes(
    health: &GetHealthResponse,
    relays: &mut BTreeMap<u64, u64>,
    recorder: &Recorder,
    at: Duration,
) {
    let reporter = health.answering_node_id;
    for link in health.nodes.iter().filter(|node| node.node_id == reporter).flat_map(|node| &node.links) {
        let (peer, relay) = (link.node_id, link.relay_node_id);
        if relays.insert(peer, relay).unwrap_or_default() != relay {
            let route = if relay == 0 { "directly".to_owned() } else { format!("through node {relay}") };
            let what = format!("node {reporter} calls node {peer} {route}");
            recorder.disturbed_in(Scope::Nodes(vec![peer]), at, what);
        }
    }
}
