//! Reads the counts and the messages of every replica, after all activity has stopped.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use skein_proto::broker::{
    BrowseRequest, BrowsedBatch, ListQueuesRequest, Queue, broker_client::BrokerClient,
    queues_client::QueuesClient,
};
use tonic::transport::Channel;

use crate::{
    cluster::Cluster,
    faults,
    history::{Counts, View},
    recorder::Recorder,
    stamp, wait,
};

/// Within this time, followers catch up with the leader's applied index.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(15);

/// Within this time, a node becomes the leader of a queue and serves a browse of it.
const SHOW_LIMIT: Duration = Duration::from_secs(60);

/// Records each node's counts, and a view of every retaining queue from two leaders and from the suspect, if there is
/// one. Nothing may be published or consumed meanwhile. This kills leaders; the cluster is healthy again afterwards.
///
/// # Errors
/// When a node does not answer, or the nodes do not catch up.
pub async fn compare(cluster: &mut Cluster, recorder: &Recorder, suspect: Option<u64>) -> Result<()> {
    wait_applied(cluster).await?;
    let queues: Vec<_> = recorder.with(|history| history.kept.iter().cloned().collect());
    for node_id in cluster.running() {
        let counts = counts(&cluster.admin_channel(node_id)?, node_id).await?;
        recorder.with(|history| history.counts.extend(counts));
    }

    let mut first_leaders = BTreeMap::new();
    for queue in &queues {
        first_leaders.insert(queue, view(cluster, recorder, queue).await?);
    }
    if let Some(suspect) = suspect {
        // The suspect is restarted, so that its view comes from its disk.
        faults::kill::kill(cluster, recorder, suspect)?;
        cluster.heal().await?;
        wait_applied(cluster).await?;
        for queue in &queues {
            view_on(cluster, recorder, queue, suspect).await?;
            first_leaders.insert(queue, suspect);
        }
    }
    for queue in &queues {
        let leader = cluster.leader_of(queue).await?;
        if first_leaders[queue] == leader {
            faults::kill::kill(cluster, recorder, leader)?;
        }
        view(cluster, recorder, queue).await?;
        cluster.heal().await?;
    }
    Ok(())
}

/// Records a view of every retaining queue from each replica that the history has no view from yet.
///
/// # Errors
/// When one of them cannot be made to lead.
pub async fn view_the_rest(cluster: &Cluster, recorder: &Recorder) -> Result<()> {
    for queue in recorder.with(|history| history.kept.clone()) {
        for node_id in cluster.replicas_of(&queue).await? {
            let is_own = |view: &View| view.queue == queue && view.node_id == node_id;
            if !recorder.with(|history| history.views.iter().any(is_own)) {
                view_on(cluster, recorder, &queue, node_id).await?;
            }
        }
    }
    Ok(())
}

/// Makes a node lead a queue, and records its view of the queue.
async fn view_on(cluster: &Cluster, recorder: &Recorder, queue: &str, node_id: u64) -> Result<()> {
    // Retried, because the cluster may rebalance its leaders right after the transfer.
    wait::until(&format!("node {node_id} to show {queue}"), SHOW_LIMIT, async || {
        cluster.make_leader(queue, node_id).await?;
        let shown_by = view(cluster, recorder, queue).await?;
        ensure!(shown_by == node_id, "node {shown_by} did");
        Ok(())
    })
    .await
}

/// Waits until, for each shard, all running nodes that should have a replica have the same applied index.
async fn wait_applied(cluster: &Cluster) -> Result<()> {
    wait::until("every node to have applied the same", CATCH_UP_LIMIT, async || {
        let topologies = cluster.topologies().await;
        ensure!(topologies.len() == cluster.running().len(), "only {} nodes answer", topologies.len());
        let mut applied: BTreeMap<u32, BTreeMap<u64, u64>> = BTreeMap::new();
        for topology in &topologies {
            let node_id = topology.answering_node_id;
            for shard in &topology.shards {
                let is_planned = !shard.wanted_node_ids.is_empty();
                let nodes = if is_planned { &shard.wanted_node_ids } else { &shard.replica_node_ids };
                if shard.shard_id == 0 || nodes.contains(&node_id) {
                    applied.entry(shard.shard_id).or_default().insert(node_id, shard.applied_index);
                }
            }
        }
        let is_same = |by_node: &BTreeMap<u64, u64>| by_node.values().collect::<BTreeSet<_>>().len() == 1;
        ensure!(applied.values().all(is_same), "by shard and node: {applied:?}");
        Ok(())
    })
    .await
}

/// Returns a node's counts for each queue. A node without a replica asks another node, and may not know yet which.
///
/// # Errors
/// When the node does not have all counts in time.
pub async fn counts(channel: &Channel, node_id: u64) -> Result<Vec<Counts>> {
    wait::until(&format!("node {node_id} to know all counts"), CATCH_UP_LIMIT, async || {
        let mut queues = QueuesClient::new(channel.clone());
        let answer = queues.list_queues(ListQueuesRequest::default()).await;
        let answer = answer.with_context(|| format!("ListQueues on node {node_id}"))?.into_inner();
        ensure!(!answer.more, "more queues than fit a page");
        let counts = answer.queues.into_iter().map(|queue| {
            let figures = figures(&queue).with_context(|| format!("unknown for {}", queue.name))?;
            Ok(Counts { node_id, queue: queue.name, figures })
        });
        counts.collect()
    })
    .await
}

/// Returns the queue's replicated figures, if the node knew them. Leases and consumers are left out: only the leader
/// has them.
fn figures(queue: &Queue) -> Option<BTreeMap<String, u64>> {
    let counts = queue.counts.clone()?;
    let mut figures: BTreeMap<_, _> = [
        ("queue_id", queue.queue_id),
        ("shard_id", queue.shard_id.into()),
        ("first_offset", counts.first_offset),
        ("next_offset", counts.next_offset),
        ("messages", counts.messages),
        ("bytes", counts.bytes),
    ]
    .map(|(name, figure)| (name.to_owned(), figure))
    .into();
    for group in counts.groups {
        for (name, figure) in [
            ("acked_floor", group.acked_floor),
            ("unacked", group.unacked_messages),
            ("returned", group.returned_messages),
            ("dead_letters_waiting", group.dead_letters_waiting),
            ("dead_lettered", group.dead_lettered_total),
            ("parked", group.parked_messages),
            ("dropped", group.dropped_total),
        ] {
            figures.insert(format!("{} {name}", group.name), figure);
        }
    }
    Some(figures)
}

/// Browses a queue through its leader, records the view, and returns the leader's id.
pub(crate) async fn view(cluster: &Cluster, recorder: &Recorder, queue: &str) -> Result<u64> {
    let node_id = cluster.leader_of(queue).await?;
    record_view(cluster.admin_channel(node_id)?, node_id, recorder, queue).await?;
    Ok(node_id)
}

/// Browses a queue through the node that leads it, and records the view.
///
/// # Errors
/// When the queue cannot be read.
pub async fn record_view(channel: Channel, node_id: u64, recorder: &Recorder, queue: &str) -> Result<()> {
    let invoked = recorder.now();
    let request = BrowseRequest { queue: queue.to_owned(), ..BrowseRequest::default() };
    let mut client =
        BrokerClient::new(channel).max_decoding_message_size(skein_proto::limits::GRPC_MESSAGE_BYTES_MAX);
    let browse = async {
        let mut contents = Vec::new();
        let mut batches = client.browse(request).await?.into_inner();
        while let Some(answer) = batches.message().await? {
            for BrowsedBatch { first_offset, batch, .. } in answer.batches {
                let messages = batch.unwrap_or_default().messages;
                contents
                    .extend((first_offset..).zip(messages.iter().map(|message| stamp::open(&message.body))));
            }
        }
        anyhow::Ok(contents)
    };
    let contents = browse.await.with_context(|| format!("browsing {queue} on node {node_id}"))?;
    recorder.with(|history| history.views.push(View { node_id, queue: queue.to_owned(), invoked, contents }));
    Ok(())
}
