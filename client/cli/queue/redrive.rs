//! `skein queue redrive`: moves dead letters back to where they came from, or delivers parked messages again.

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use serde_json::json;
use skein_client::{Client, DeadLetterReason, RedriveOptions};

use super::parked::{ParkedArgs, only_parks};
use crate::{
    args,
    output::{Output, progress_bar},
};

const EXAMPLES: &str = "\
Examples:
  skein queue redrive orders --parked                      the parked messages of all groups
  skein queue redrive orders.dead                          all, to the queues they came from
  skein queue redrive orders.dead --count 1                one message, to see what happens
  skein queue redrive orders.dead --reason expired --to orders.late
  skein queue redrive dead --header skein-dead-letter-queue=orders

A message goes back only to the consumer group that failed it, with its first exchange and routing key.
The dead-letter queue's own groups, other than default, still get it.
Messages that are not moved stay as they are. An interrupted redrive can be run again.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RedriveArgs {
    /// The dead-letter queue, or the queue with parked messages.
    queue: String,
    #[command(flatten)]
    parked: ParkedArgs,
    /// Move messages to this queue instead of the ones they came from.
    #[arg(long, value_name = "QUEUE", conflicts_with = "parked")]
    to: Option<String>,
    /// Move only messages with this header; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = args::header, conflicts_with = "parked")]
    headers: Vec<(String, String)>,
    /// Move only messages dead-lettered for this reason.
    #[arg(long, value_enum, conflicts_with = "parked")]
    reason: Option<ReasonArg>,
    /// Move at most this many messages.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ReasonArg {
    /// Delivered too many times.
    #[value(alias = "max_deliveries")]
    MaxDeliveries,
    /// Not consumed in time.
    Expired,
    /// Dropped from a full queue.
    Overflow,
    /// Rejected by a consumer.
    Rejected,
}

pub(crate) async fn run(client: &Client, args: RedriveArgs, output: &Output) -> anyhow::Result<()> {
    let is_plain = args.to.is_none() && args.headers.is_empty() && args.reason.is_none();
    if args.parked.parked || is_plain && only_parks(client, &args.queue).await? {
        return args.parked.redrive(client, &args.queue, args.count, output).await;
    }
    let waiting_count = client.get_queue(&args.queue).await?.message_count;
    let progress = progress_bar(Some(args.count.unwrap_or(u64::MAX).min(waiting_count)));
    let mut options = RedriveOptions::new();
    if let Some(to) = args.to {
        options = options.to(to);
    }
    if let Some(reason) = args.reason {
        options = options.reason(reason.into());
    }
    if let Some(count) = args.count {
        options = options.messages_max(count);
    }
    options = args.headers.into_iter().fold(options, |options, (name, value)| options.header(name, value));
    let mut moved_count = 0;
    let moved = client
        .redrive(&args.queue, options, |so_far| {
            moved_count = so_far.moved_count;
            progress.set_position(so_far.moved_count + so_far.duplicate_count + so_far.left_count);
        })
        .await;
    progress.finish_and_clear();
    let moved = moved.with_context(|| format!("stopped after {moved_count} messages were moved"))?;
    let value = json!({
        "queue": args.queue,
        "moved_count": moved.moved_count,
        "duplicate_count": moved.duplicate_count,
        "left_count": moved.left_count,
        "gone_count": moved.gone_count,
        "stopped_early": moved.stopped_early,
    });
    output.result(&value, || {
        let mut text = format!("moved {}, left {}", moved.moved_count, moved.left_count);
        if moved.duplicate_count > 0 {
            text += &format!("; {} had been moved before", moved.duplicate_count);
        }
        text
    })?;
    if moved.gone_count > 0 {
        output.note(&format!(
            "{} of those left came from queues or groups that no longer exist or want them; move them with --to",
            moved.gone_count
        ));
    }
    Ok(())
}

impl From<ReasonArg> for DeadLetterReason {
    fn from(arg: ReasonArg) -> Self {
        match arg {
            ReasonArg::MaxDeliveries => Self::MaxDeliveries,
            ReasonArg::Expired => Self::Expired,
            ReasonArg::Overflow => Self::Overflow,
            ReasonArg::Rejected => Self::Rejected,
        }
    }
}
