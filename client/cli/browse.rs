//! `skein browse`: reads messages without consuming them.

use std::time::{Duration, SystemTime};

use clap::Args;
use futures::TryStreamExt;
use skein_client::{BrowseOptions, Client, Filter, Position};

use crate::{
    args,
    bodies::BodyArgs,
    connect::within,
    interrupt::interrupted,
    output::{MessageMeta, Output},
    position,
};

/// The positions of this many messages take a few megabytes for each partition that is being searched.
const LAST_MAX: i64 = 100_000;

const EXAMPLES: &str = "\
Examples:
  skein browse orders --last 10                   the newest ten
  skein browse orders --from 2h --until 1h        the hour before the last
  skein browse orders --from 100 --count 10 --json
  skein browse orders --from 10m --follow         the last ten minutes, then new messages
  skein browse pictures --count 1 --raw > a.png   a body, byte for byte
  skein browse orders --parked                    messages that exhausted their attempts
  skein browse orders --filter 'key ~ orders.*.failed and header.region = eu'";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BrowseArgs {
    /// The queue to read; messages of a partitioned one are ordered by the time they were published, or with --follow
    /// shown as they arrive.
    queue: String,
    /// Start at first, last, next, an offset, a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago; an
    /// offset needs one partition, such as orders/0 [default: first]
    #[arg(long, value_name = "POSITION", value_parser = position::parse)]
    from: Option<Position>,
    /// The former option for a time.
    #[arg(long, hide = true, value_name = "WHEN", value_parser = args::when, conflicts_with = "from")]
    from_time: Option<SystemTime>,
    /// Stop before this position.
    #[arg(long, value_name = "POSITION", value_parser = position::parse, conflicts_with = "follow")]
    until: Option<Position>,
    /// Read only the newest N of the selected messages, oldest first.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=LAST_MAX))]
    last: Option<u32>,
    /// Read only messages that match; skein group create --help explains filters.
    #[arg(long)]
    filter: Option<Filter>,
    /// Read at most this many messages.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Wait for new messages at the end of the queue.
    #[arg(long, short)]
    follow: bool,
    /// Read only parked messages: those that exhausted their attempts.
    #[arg(long, conflicts_with = "follow")]
    parked: bool,
    /// With --parked: only those of this consumer group [default: any group]
    #[arg(long, requires = "parked")]
    group: Option<String>,
    #[command(flatten)]
    bodies: BodyArgs,
}

pub(crate) async fn run(
    client: &Client,
    args: BrowseArgs,
    idle_max: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    args.bodies.check(output)?;
    // In these cases a healthy cluster may be silent for long.
    let idle_max = idle_max.filter(|_| !args.follow && args.filter.is_none());
    let mut messages = Box::pin(client.browse_with(&args.queue, options(&args))).await?;
    loop {
        let next = tokio::select! {
            next = within(idle_max, "message", messages.try_next()) => next??,
            _ = interrupted() => None,
        };
        let Some(browsed) = next else { return Ok(()) };
        let meta = MessageMeta {
            offset: browsed.offset,
            published_at: browsed.published_at,
            attempt: None,
            partition: browsed.partition,
            provenance: browsed.provenance,
        };
        args.bodies.print(&browsed.message, &meta, output)?;
    }
}

fn options(args: &BrowseArgs) -> BrowseOptions {
    let from = args.from.or(args.from_time.map(Position::Time)).unwrap_or(Position::First);
    let mut options = BrowseOptions::new().from(from);
    if let Some(until) = args.until {
        options = options.until(until);
    }
    if let Some(last) = args.last {
        options = options.last(last);
    }
    if let Some(filter) = &args.filter {
        options = options.filter(filter.clone());
    }
    if let Some(count) = args.count {
        options = options.messages_max(count);
    }
    if args.parked {
        options = options.parked_by(args.group.clone().unwrap_or_default());
    }
    if args.follow { options.follow() } else { options }
}
