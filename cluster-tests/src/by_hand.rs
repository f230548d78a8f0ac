//! Consumes message by message, for tests that look at each one.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use skein_client::{Client, Consumer, Delivery, Message, NodeId, Offset, ShardId};
use tokio::time::{self, Instant};

/// A message that is due arrives within this time, even if a leader has just died.
pub const ARRIVES_WITHIN: Duration = Duration::from_secs(15);

/// How long to wait before concluding that no message comes.
pub const QUIET: Duration = Duration::from_millis(700);

/// The pause before a refused call is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Returns the next message.
///
/// # Errors
/// When none comes in time, or the consumer ends.
pub async fn next(consumer: &mut Consumer) -> Result<Delivery> {
    let next = time::timeout(ARRIVES_WITHIN, consumer.next()).await.context("nothing was delivered")?;
    Ok(next.context("the consumer ended")??)
}

/// Returns the bodies of the next messages. Acks each message before taking the next one.
///
/// # Errors
/// Like [`next`], and when an ack fails.
pub async fn take_bodies(consumer: &mut Consumer, count: usize) -> Result<Vec<String>> {
    let mut bodies = Vec::new();
    while bodies.len() < count {
        let delivery = next(consumer).await.with_context(|| format!("after {bodies:?}"))?;
        bodies.push(body(&delivery.message));
        delivery.ack().await?;
    }
    Ok(bodies)
}

/// Returns the bodies of all messages in a queue, without consuming them.
///
/// # Errors
/// When they cannot be read.
pub async fn stored_bodies(client: &Client, queue: &str) -> Result<Vec<String>> {
    let messages = client.browse(queue, Offset::ZERO, None).await?;
    Ok(messages.map_ok(|stored| body(&stored.message)).try_collect().await?)
}

/// Checks that no message comes within [`QUIET`].
///
/// # Errors
/// When a message comes, or the consumer ends.
pub async fn expect_nothing(consumer: &mut Consumer) -> Result<()> {
    if let Ok(delivery) = time::timeout(QUIET, consumer.next()).await {
        let delivery = delivery.context("the consumer ended")??;
        ensure!(false, "{:?} came at offset {}", delivery.message, delivery.offset);
    }
    Ok(())
}

/// Publishes messages with these bodies in one batch.
///
/// # Errors
/// When they are not confirmed.
pub async fn send(client: &Client, queue: &str, bodies: &[&str]) -> Result<()> {
    let messages = bodies.iter().map(|body| Message::new((*body).to_owned())).collect();
    client.send(queue, messages).await?;
    Ok(())
}

/// Transfers the leadership of a shard to a node, and retries while the node is not ready.
///
/// # Errors
/// When the transfer does not succeed within [`ARRIVES_WITHIN`].
pub async fn hand_over(client: &Client, shard: ShardId, to: u64) -> Result<()> {
    let deadline = Instant::now() + ARRIVES_WITHIN;
    loop {
        match client.transfer_leader(shard, NodeId::new(to)).await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= deadline => return Err(error.into()),
            Err(_) => time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// Returns the body as text.
pub fn body(message: &Message) -> String {
    String::from_utf8_lossy(&message.body).into_owned()
}
