//! A worker without transactions: it publishes each input to another shard, awaits the confirm, and acks the input.
//!
//! The outputs stay for good, so their packs are reused. The inputs go bit by bit, so theirs are written anew.

use std::cell::RefCell;

use anyhow::{Context as _, Result};
use skein_client::{Message, Position, QueueSettings, Retention};
use tokio::sync::watch;

use super::ledger::{GROUP, INPUTS, Ledger, OUTPUTS};
use crate::clients::Clients;

/// About as many as the worker handles during a cut or two.
const INPUTS_AT_ONCE: usize = 60;

/// Queues that are created in a row go to different shards.
pub(super) async fn create_queues(cx: &Clients) -> Result<()> {
    cx.client
        .create_queue(INPUTS, QueueSettings { max_deliveries: Some(1_000), ..QueueSettings::default() })
        .await?;
    cx.client
        .create_queue(OUTPUTS, QueueSettings { retention: Retention::Limits, ..QueueSettings::default() })
        .await?;
    cx.client.create_group(INPUTS, GROUP, Position::First).await?;
    Ok(())
}

pub(super) async fn feed(cx: &Clients, ledger: &RefCell<Ledger>) {
    let new = |_| Message::new(format!("{:<200}", rand::random::<u64>()));
    let messages: Vec<_> = (0..INPUTS_AT_ONCE).map(new).collect();
    if cx.client.send(INPUTS, messages.clone()).await.is_ok() {
        ledger.borrow_mut().inputs.extend(messages.into_iter().map(|message| message.body));
    }
}

/// Works while `is_wanted` is true. Returns only with an error.
pub(super) async fn run(
    cx: &Clients,
    ledger: &RefCell<Ledger>,
    mut is_wanted: watch::Receiver<bool>,
) -> Result<()> {
    let mut consumer =
        cx.retry("subscribing", async || Ok(cx.client.consumer(INPUTS, GROUP).build().await?)).await?;
    let mut last_ack = None;
    loop {
        is_wanted.wait_for(|is_wanted| *is_wanted).await?;
        let delivery = consumer.next().await.context("the consumer ended")??;
        let body = delivery.message.body.clone();
        if let Ok(offset) = cx.client.send(OUTPUTS, vec![Message::new(body.clone())]).await {
            ledger.borrow_mut().outputs.push((offset.get(), body));
            // A dropped ack is deferred, and would then rarely overtake the publish in a faulty cut.
            last_ack.replace(delivery.ack());
        } else {
            drop(delivery.nack());
        }
    }
}
