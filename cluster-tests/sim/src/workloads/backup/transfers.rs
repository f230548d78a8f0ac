//! Transactions that move tokens around a ring of queues. A backup that contains half of a transaction has a token
//! twice, or not at all.

use std::cell::RefCell;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use skein_client::{Message, Position, QueueSettings};
use tokio::sync::watch;

use super::ledger::{ACCOUNTS, GROUP, Ledger, read_token};
use crate::clients::Clients;

pub(super) async fn create_accounts(cx: &Clients) -> Result<()> {
    for account in ACCOUNTS {
        let settings = QueueSettings { max_deliveries: Some(1_000), ..QueueSettings::default() };
        cx.client.create_queue(account, settings).await?;
        cx.client.create_group(account, GROUP, Position::First).await?;
    }
    Ok(())
}

/// Transfers tokens while `is_wanted` is true. Returns only with an error.
pub(super) async fn run(
    cx: &Clients,
    ledger: &RefCell<Ledger>,
    is_wanted: &watch::Sender<bool>,
) -> Result<()> {
    try_join_all((0..ACCOUNTS.len()).map(|from| pass_on(cx, ledger, is_wanted.subscribe(), from)))
        .await
        .map(drop)
}

async fn pass_on(
    cx: &Clients,
    ledger: &RefCell<Ledger>,
    mut is_wanted: watch::Receiver<bool>,
    from: usize,
) -> Result<()> {
    let (from, to) = (ACCOUNTS[from], ACCOUNTS[(from + 1) % ACCOUNTS.len()]);
    let new_token = || vec![Message::new(format!("{} 0", rand::random::<u64>()))];
    cx.retry("issuing a token", async || Ok(cx.client.send(from, new_token()).await?)).await?;
    let mut consumer =
        cx.retry("subscribing", async || Ok(cx.client.consumer(from, GROUP).build().await?)).await?;
    loop {
        is_wanted.wait_for(|is_wanted| *is_wanted).await?;
        let delivery = consumer.next().await.context("the consumer ended")??;
        let (token, hops) = read_token(&delivery.message.body)?;
        let moved = Message::new(format!("{token} {}", hops + 1));
        if cx.client.transaction().ack(&delivery).publish(to, moved).commit().await.is_ok() {
            let mut ledger = ledger.borrow_mut();
            let known = ledger.hops.entry(token).or_default();
            *known = (hops + 1).max(*known);
        } else {
            drop(delivery.nack());
        }
    }
}
