//! Tests that nothing is lost when a leader defers commit notices, and the entries for its spare follower.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_client::{Message, Producer, QueueSettings};
use skein_cluster_tests::{cluster::Setup, faults::kill, scenario, wait};
use skein_proto::broker::{GetQueueRequest, ListQueuesRequest, queues_client::QueuesClient};
use tokio::time::{self, Instant};

const LIMIT: Duration = Duration::from_secs(90);

/// A confirm comes within this time. The election timers take three times as long, so they cannot be the cause.
const CONFIRM_LIMIT: Duration = Duration::from_secs(6);

/// A node waits this long for a failover before it describes a queue from its own replica.
const FAILOVER_WAIT: Duration = Duration::from_millis(300);

/// A node waits this long for its replicas to catch up before it lists queues.
const CATCH_UP_WAIT: Duration = Duration::from_millis(500);

const QUEUE: &str = "orders";

/// Enough that one follower is late, and becomes the spare.
const MESSAGES: u64 = 100;

async fn publish_one_at_a_time(producer: &Producer) -> Result<()> {
    for _ in 0..MESSAGES {
        let confirm = producer.send(Message::new("goose")).await?;
        time::timeout(CONFIRM_LIMIT, confirm).await.context("nothing is confirmed")??;
    }
    Ok(())
}

#[tokio::test]
async fn confirms_go_on_whichever_follower_freezes_and_are_all_counted_just_after_the_leader_dies() {
    let settings = "[raft]\nelection_min_ms = 18000\nelection_max_ms = 27000\n".to_owned();
    scenario::run_with(&Setup { settings, ..Setup::default() }, LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let producer = client.producer(QUEUE).build().await?;
        let leader = scenario.cluster.leader_of(QUEUE).await?;
        let followers: Vec<_> = scenario.cluster.node_ids().into_iter().filter(|id| *id != leader).collect();
        // The follower that was frozen answers late, so the second one to freeze is the one that is not spare.
        for follower in &followers {
            publish_one_at_a_time(&producer).await?;
            kill::pause(&scenario.cluster, &scenario.recorder, *follower)?;
            publish_one_at_a_time(&producer).await?;
            kill::resume(&scenario.cluster, &scenario.recorder, *follower)?;
        }
        let mut queues = QueuesClient::new(scenario.cluster.channel(followers[0])?);
        let request = GetQueueRequest { name: QUEUE.to_owned() };
        queues.get_queue(request.clone()).await?;
        publish_one_at_a_time(&producer).await?;
        kill::kill(&mut scenario.cluster, &scenario.recorder, leader)?;
        let (queue, took) = wait::until("a description", CONFIRM_LIMIT, async || {
            let asked_at = Instant::now();
            let queue = queues.get_queue(request.clone()).await?.into_inner().queue.context("no queue")?;
            ensure!(queue.leader_node_id != 0 || asked_at.elapsed() < FAILOVER_WAIT, "the failover is slow");
            Ok((queue, asked_at.elapsed()))
        })
        .await?;
        let messages = queue.counts.as_ref().map(|counts| counts.messages);
        ensure!(queue.leader_node_id != 0 && messages == Some(5 * MESSAGES), "after {took:?}: {queue:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_list_from_a_follower_counts_what_was_just_confirmed() {
    scenario::run_with(&Setup::patient(), LIMIT, async |scenario| {
        let client = scenario.client().await?;
        client.create_queue(QUEUE, QueueSettings::default()).await?;
        let producer = client.producer(QUEUE).build().await?;
        let mut current_count = 0;
        for (round, node_id) in (1..).zip(scenario.cluster.node_ids()) {
            let mut queues = QueuesClient::new(scenario.cluster.channel(node_id)?);
            queues.list_queues(ListQueuesRequest::default()).await?;
            publish_one_at_a_time(&producer).await?;
            let asked_at = Instant::now();
            let listed = queues.list_queues(ListQueuesRequest::default()).await?.into_inner().queues;
            let messages = listed.first().and_then(|queue| Some(queue.counts.as_ref()?.messages));
            let has_waited = asked_at.elapsed() >= CATCH_UP_WAIT;
            ensure!(messages == Some(round * MESSAGES) || has_waited, "node {node_id} counts {messages:?}");
            current_count += u32::from(messages == Some(round * MESSAGES));
        }
        ensure!(current_count > 1, "no follower has caught up");
        Ok(())
    })
    .await;
}
