//! `skein consume`: takes messages, prints them, and acks them.

mod held;

use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use futures::future::OptionFuture;
use skein_client::{Client, Consumer, Delivery, Group, Reason, Received, Settlement};
use tokio::time;

use self::held::Held;
use crate::{
    interrupt::interrupted,
    output::{Output, Seen, progress_bar},
};

/// How long no message arrives before the group is asked whether anything is left.
const IDLE: Duration = Duration::from_millis(300);

/// After this many waits in vain, a command that holds messages takes it that the rest waits for these, as messages
/// with the same key do.
const IDLE_WHILE_HOLDING_MAX: u32 = 3;

/// The most messages that are held unacked.
const CREDIT_MESSAGES: u32 = 1_000;

const EXAMPLES: &str = "\
Examples:
  skein consume orders                              all messages, then exit
  skein consume orders --group mail --follow        wait for more until Ctrl-C
  skein consume orders --count 1 --json             one message with all its properties
  skein consume orders --count 1 --settle reject    reject one: it becomes a dead letter";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    /// The queue to consume from.
    queue: String,
    /// The consumer group to join; created if it does not exist.
    #[arg(long, default_value = "default")]
    group: String,
    /// Exit after this many messages; no others are fetched. Use this rather than a pipe to head: every message that is
    /// printed is acked, whether the next program reads it or not.
    #[arg(long, conflicts_with = "priority")]
    count: Option<u64>,
    /// Consumers with a higher priority are served first; the others only while those can take no more.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// Be the only consumer of the group; fails if there is another.
    #[arg(long, conflicts_with = "count")]
    exclusive: bool,
    /// What to do with each message once it is printed.
    #[arg(long, value_enum, default_value_t, value_name = "HOW")]
    settle: Settle,
    /// Wait for more messages when none are left.
    #[arg(long, short)]
    follow: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Settle {
    /// Acknowledge it.
    #[default]
    Ack,
    /// Return it when the command ends; requires --count. That counts towards the queue's max-deliveries: to look at
    /// messages without any effect, use skein browse.
    Nack,
    /// Reject it: it goes to the dead-letter queue, if there is one.
    Reject,
}

pub(crate) async fn run(client: &Client, args: ConsumeArgs, output: &Output) -> anyhow::Result<()> {
    if args.settle == Settle::Nack && args.count.is_none() {
        bail!(
            "messages are held until the end, so limit them with --count; to only look at them, use skein browse"
        );
    }
    match args.count {
        Some(count) => {
            let progress = progress_bar(Some(count));
            let held = (args.settle == Settle::Nack).then(|| Held::new(client, &args.queue, &args.group));
            let taken = take_so_many(client, &args, count, held.as_ref(), output, &progress).await;
            progress.finish_and_clear();
            // Return them even if printing failed.
            let returned = OptionFuture::from(held.map(Held::give_back)).await;
            taken?;
            returned.unwrap_or(Ok(())).context("the messages come back only when their leases end")
        }
        None => take_all(client, &args, output).await,
    }
}

/// Takes messages until there are none, or the user interrupts.
async fn take_all(client: &Client, args: &ConsumeArgs, output: &Output) -> anyhow::Result<()> {
    let consumer = client.consumer(&args.queue, &args.group);
    let consumer = if args.exclusive { consumer.exclusive() } else { consumer };
    let mut consumer = consumer.credit_messages(CREDIT_MESSAGES).priority(args.priority).build().await?;
    let printed = print_all(client, &mut consumer, args, output).await;
    // Close even if printing failed, so that messages that were not looked at go back as if they had never come.
    consumer.close().await;
    printed
}

async fn print_all(
    client: &Client,
    consumer: &mut Consumer,
    args: &ConsumeArgs,
    output: &Output,
) -> anyhow::Result<()> {
    let mut last_settled = None;
    while let Some(delivery) = next(client, consumer, args).await? {
        let Delivery { offset, published_at, attempt, partition, .. } = delivery;
        let provenance = delivery.provenance.clone();
        let seen = Seen { offset, published_at, attempt: Some(attempt), partition, provenance };
        output.message(&delivery.message, &seen)?;
        last_settled = Some(match args.settle {
            Settle::Ack => delivery.ack(),
            Settle::Nack => delivery.nack(),
            Settle::Reject => delivery.reject(),
        });
    }
    if let Some(settled) = last_settled {
        settled.await?;
    }
    Ok(())
}

/// Takes at most `count` messages, with single calls: a stream would have more messages on their way when it ends,
/// which would have to be given back. With `held`, they are kept there instead of being settled.
async fn take_so_many(
    client: &Client,
    args: &ConsumeArgs,
    count: u64,
    held: Option<&Held>,
    output: &Output,
    progress: &indicatif::ProgressBar,
) -> anyhow::Result<()> {
    let ConsumeArgs { queue, group, follow, .. } = args;
    let (mut left, mut idle_count) = (count, 0);
    while left > 0 {
        let messages_max = u32::try_from(left).unwrap_or(u32::MAX).min(CREDIT_MESSAGES);
        let mut received = tokio::select! {
            received = client.receive(queue, group, messages_max, IDLE) => received?,
            _ = interrupted() => return Ok(()),
        };
        if received.is_empty() {
            idle_count += u32::from(!follow && held.is_some_and(|held| !held.is_empty()));
            let is_blocked = idle_count >= IDLE_WHILE_HOLDING_MAX;
            if is_blocked || !follow && is_drained(client, args, Group::is_drained).await? {
                return Ok(());
            }
            continue;
        }
        idle_count = 0;
        if let Some(held) = held {
            received = held.hold(received).await?;
        }
        let mut settlement = Settlement::new();
        for Received { message, provenance, offset, partition, attempt, published_at, lease_token, .. } in
            received
        {
            let seen = Seen { offset, published_at, attempt: Some(attempt), partition, provenance };
            progress.suspend(|| output.message(&message, &seen))?;
            progress.inc(1);
            settlement = match args.settle {
                Settle::Ack => settlement.ack(lease_token),
                Settle::Nack => settlement,
                Settle::Reject => settlement.reject(lease_token),
            };
            left -= 1;
        }
        if held.is_none()
            && let Some(failure) = client.settle(queue, group, settlement).await?.first()
        {
            bail!("a message was not settled, and comes again: {}", failure.message);
        }
    }
    Ok(())
}

/// Returns the next message; `None` if the queue is drained or the user has interrupted.
async fn next(
    client: &Client,
    consumer: &mut Consumer,
    args: &ConsumeArgs,
) -> anyhow::Result<Option<Delivery>> {
    loop {
        let waited = tokio::select! {
            waited = time::timeout(IDLE, consumer.next()) => waited,
            _ = interrupted() => return Ok(None),
        };
        match waited {
            Ok(delivery) => return Ok(delivery.transpose()?),
            Err(_) if !args.follow && is_drained(client, args, |group| group.is_drained_for(0)).await? => {
                return Ok(None);
            }
            Err(_) => {}
        }
    }
}

/// Whether nothing is left for this group.
async fn is_drained(
    client: &Client,
    args: &ConsumeArgs,
    is_drained: impl Fn(&Group) -> bool,
) -> anyhow::Result<bool> {
    match client.get_group(&args.queue, &args.group).await {
        Ok(group) => Ok(is_drained(&group)),
        // The subscription that creates the group may still be on its way.
        Err(error) if error.reason() == Reason::GroupNotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}
