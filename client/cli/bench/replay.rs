//! Replays all messages of a measurement, to measure how fast one consumer per queue reads a backlog.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::{StreamExt as _, future, stream::FuturesUnordered};
use skein_client::{Client, Position};

/// The consumer group of the replay.
const GROUP: &str = "bench-replay";

/// The size and duration of a replay.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ReplayStats {
    pub(super) messages: u64,
    pub(super) body_bytes: u64,
    pub(super) took: Duration,
}

/// Reads all queues from their beginning, concurrently, and acks everything.
pub(super) async fn replay(client: &Client, queues: &[String], credit: u32) -> anyhow::Result<ReplayStats> {
    let started = Instant::now();
    let read = future::try_join_all(queues.iter().map(|queue| replay_queue(client, queue, credit))).await?;
    let mut replayed = ReplayStats { took: started.elapsed(), ..ReplayStats::default() };
    for (messages, body_bytes) in read {
        replayed.messages += messages;
        replayed.body_bytes += body_bytes;
    }
    Ok(replayed)
}

/// Reads one queue. Returns how many messages it has, and the bytes of their bodies.
async fn replay_queue(client: &Client, queue: &str, credit: u32) -> anyhow::Result<(u64, u64)> {
    client.create_group(queue, GROUP, Position::First).await?;
    let expected = client.get_group(queue, GROUP).await?.unacked_count;
    let mut consumer = client.consumer(queue, GROUP).credit_messages(credit).build().await?;
    let mut acks = FuturesUnordered::new();
    let (mut messages, mut body_bytes) = (0, 0);
    while messages < expected {
        tokio::select! {
            batch = consumer.next_batch() => {
                let batch = batch.context("the consumer ended")??;
                messages += u64::from(batch.message_count());
                for message in batch.messages() {
                    body_bytes += message?.body.len() as u64;
                }
                acks.push(batch.ack());
            }
            Some(acked) = acks.next(), if !acks.is_empty() => acked?,
        }
    }
    consumer.close().await;
    Ok((messages, body_bytes))
}
