//! `skein publish`: publishes messages from the command line, a file or stdin.

mod input;
mod tally;

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum, error::ErrorKind};
use serde_json::json;
use skein_client::{
    Client, ConfirmError, Message, Offset, Producer, Provenance, Reason, TopicPublishResult, limits,
};
use tokio::{
    fs::File,
    io::{self, AsyncRead},
    time,
};

use self::{
    input::{Format, Input},
    tally::Tally,
};
use crate::{
    args,
    output::{Output, progress_bar},
};

/// How far ahead of its pace a publisher must be to pause. Coarser than a timer's resolution, finer than a user
/// notices.
const PACE_INTERVAL: Duration = Duration::from_millis(10);

/// How long confirms may take before the user is told what is missing. Longer than a change of leaders takes.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Examples:
  skein publish orders 'two geese' --key customer-7 --header source=shop
  skein publish orders --file orders.txt                  each line is a message
  skein publish orders --file picture.png --format whole
  skein browse orders --json | skein publish copy --format json
  seq 1000 | skein publish orders --rate 100
  skein publish prices --key geese --tombstone
  skein publish orders ping --count 1000
  skein publish orders 'wake up' --delay 10m --priority 9
  skein publish events 'order 7' --key orders.7.created --mandatory";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct PublishArgs {
    /// The queue or topic to publish to.
    queue: String,
    /// The message body. Without it, or if it is -, messages are read from --file or stdin.
    message: Option<String>,
    /// Read messages from this file.
    #[arg(long, conflicts_with = "message")]
    file: Option<PathBuf>,
    /// How --file or stdin is divided into messages.
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// How many times to publish MESSAGE, or the maximum number of lines to publish.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Maximum number of messages per second.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Key of the messages.
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
    /// Publish a message without a body, which deletes --key from a queue with --compaction.
    #[arg(long, requires = "key", conflicts_with_all = ["message", "file", "format"])]
    tombstone: bool,
    /// Header of the messages; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = args::header)]
    headers: Vec<(String, String)>,
    /// Id of the messages, for the application and for deduplication.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    message_id: String,
    /// Media type of the bodies, such as application/json.
    #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
    content_type: String,
    /// Queue for replies.
    #[arg(long, value_name = "QUEUE", default_value = "", hide_default_value = true)]
    reply_to: String,
    /// Id of the request that the messages reply to.
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    correlation_id: String,
    /// How long the messages may wait for a consumer before they are given up, such as 30s or 5m.
    #[arg(long, value_name = "TIME", value_parser = args::time_to_live)]
    ttl: Option<Duration>,
    /// Deliver the messages only after this time, such as 10m.
    #[arg(long, value_name = "TIME", value_parser = args::duration)]
    delay: Option<Duration>,
    /// Deliver the messages no earlier than this, such as 2026-11-26T12:00:00Z.
    #[arg(long, value_name = "WHEN", value_parser = args::time)]
    at: Option<SystemTime>,
    /// Priority from 0 to 9, or to 255 in a queue with --priority-max; messages with a higher one are delivered first.
    #[arg(long, default_value_t = 0)]
    priority: u8,
    /// Fail if no queue of the topic gets a message; otherwise such messages are dropped.
    #[arg(long)]
    mandatory: bool,
    /// Which is meant if a queue and a topic have the name [default: the older one]
    #[arg(long, value_enum, value_name = "KIND")]
    to: Option<To>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum To {
    Queue,
    Topic,
}

pub(crate) async fn run(client: &Client, mut args: PublishArgs, output: &Output) -> anyhow::Result<()> {
    args::check_no_header_twice(&args.headers)?;
    args.message.take_if(|message| message == "-");
    if args.tombstone {
        ensure!(!args.key.is_empty(), "a tombstone deletes a key; give one with --key");
        args.message = Some(String::new());
    }
    if args.message.is_some() && args.format != Format::Lines {
        bail!("--format is for messages from --file or stdin, and the message is given as an argument");
    }
    check_priority(client, &args).await;
    let kind = kind_of(client, &args.queue, args.to).await?;
    let is_topic = kind == Kind::Topic;
    if is_topic
        && !args.tombstone
        && let Some(body) = &args.message
        && args.count.is_none_or(|count| count == 1)
    {
        return publish_one(client, &args, body, output).await;
    }
    // What comes after a message that failed must not be stored: whoever goes on from there would publish it twice.
    let producer = client.producer(&args.queue).until_failure();
    let producer = match args.to {
        Some(To::Queue) => producer.to_queue(),
        Some(To::Topic) => producer.to_topic(),
        None => producer,
    };
    let producer = if args.mandatory { producer.mandatory() } else { producer }.build().await?;
    let mut publisher = Publisher::new(&producer, &args);
    let sent = match (&args.message, &args.file) {
        (Some(body), _) => publisher.repeat(body, args.tombstone, args.count.unwrap_or(1)).await,
        (None, Some(path)) => {
            let file = File::open(path).await.with_context(|| format!("cannot read {}", path.display()))?;
            publisher.read(Input::new(file, args.format), args.count).await
        }
        (None, None) => publisher.read(Input::new(io::stdin(), args.format), args.count).await,
    };
    let mut tally = publisher.finish();
    let closed = flush(&producer, output).await;
    let unrouted_count = producer.unrouted_count();
    let kind = if producer.is_topic() { Kind::Topic } else { kind };
    // Every message is confirmed or has failed, so nothing is left to fail.
    let _ = producer.close().await;
    tally.finish().await;
    let unit = if args.message.is_some() { "message" } else { "line" };
    if let Some(error) = tally.take_error(unit) {
        return Err(error);
    }
    let sent_count = tally.confirmed;
    sent.with_context(|| match tally.sent {
        0 => "nothing was published".to_owned(),
        1 => "only one message is published".to_owned(),
        _ => format!("only the first {sent_count} messages are published"),
    })?;
    closed.context("not everything was published")?;
    let (Some(first), Some(last)) = (tally.first, tally.last) else {
        bail!("there was nothing to publish; give a message, --file, or lines on stdin");
    };
    let published = Published { count: sent_count, unrouted_count, first, last };
    published.report(&args.queue, kind, output)
}

/// Exits as for any invalid argument if the priority is too high for the destination.
async fn check_priority(client: &Client, PublishArgs { queue, priority, .. }: &PublishArgs) {
    if *priority <= limits::PRIORITY_MAX {
        return;
    }
    let is_allowed = match client.get_queue(queue).await {
        Ok(queue) => queue.priority_max.is_some(),
        // Publishing reports the other errors.
        Err(error) => error.reason() != Reason::QueueNotFound,
    };
    if !is_allowed {
        let why = format!(
            "invalid value '{priority}' for '--priority <PRIORITY>': {priority} is not in 0..=9\n\n\
             For more information, try '--help'.\n"
        );
        clap::Error::raw(ErrorKind::ValueValidation, why).exit();
    }
}

/// What was published.
struct Published {
    count: u64,
    unrouted_count: u64,
    first: Offset,
    last: Offset,
}

impl Published {
    fn report(&self, name: &str, kind: Kind, output: &Output) -> anyhow::Result<()> {
        let Self { count, unrouted_count, first, last } = self;
        match kind {
            Kind::Topic => {
                let value = json!({ "topic": name, "published": count, "unrouted": unrouted_count });
                output.result(&value, || {
                    let published = format!("published {count} messages to topic {name}");
                    match unrouted_count {
                        0 => published,
                        1 => format!("{published}; no queue wants one of them, so it is dropped"),
                        _ => format!(
                            "{published}; no queue wants {unrouted_count} of them, so they are dropped"
                        ),
                    }
                })?;
            }
            Kind::Partitioned { partitions } => {
                let value = json!({ "queue": name, "published": count, "partitions": partitions });
                output.result(&value, || match count {
                    1 => format!("published to one of {partitions} partitions"),
                    _ => format!("published {count} messages to {partitions} partitions"),
                })?;
            }
            Kind::Queue => {
                let value = json!({
                    "queue": name, "published": count, "first_offset": first.get(), "last_offset": last.get()
                });
                output.result(&value, || match count {
                    1 => format!("published at offset {first}"),
                    _ => format!("published {count} messages at offsets {first} to {last}"),
                })?;
            }
        }
        Ok(())
    }
}

/// Waits for all confirms, and tells the user what is missing if that takes long.
async fn flush(producer: &Producer, output: &Output) -> Result<(), ConfirmError> {
    let mut flushed = std::pin::pin!(producer.flush());
    if let Ok(flushed) = time::timeout(CONFIRMED_WITHIN, &mut flushed).await {
        return flushed;
    }
    output.note(
        "still waiting for confirms; skein cluster status shows whether all shards have leaders, and skein \
 user whoami and skein namespace list whether a quota limits the rate",
    );
    flushed.await
}

/// Returns a message without a body, with the properties that the arguments give to each message.
fn template(args: &PublishArgs) -> Message {
    Message {
        ttl: args.ttl,
        delay: args.delay,
        deliver_at: args.at,
        priority: args.priority,
        message_id: args.message_id.clone(),
        content_type: args.content_type.clone(),
        reply_to: args.reply_to.clone(),
        correlation_id: args.correlation_id.clone(),
        ..Message::new("").key(args.key.clone()).headers(args.headers.iter().cloned())
    }
}

/// Publishes one message to a topic, and reports how many queues got it.
async fn publish_one(client: &Client, args: &PublishArgs, body: &str, output: &Output) -> anyhow::Result<()> {
    let message = Message { body: body.to_owned().into(), ..template(args) };
    let topic = &args.queue;
    let TopicPublishResult { copies, .. } = match args.mandatory {
        true => client.publish_to_topic_mandatory(topic, vec![message]).await?,
        false => client.publish_to_topic(topic, vec![message]).await?,
    };
    output.result(&json!({ "topic": topic, "published": 1, "copies": copies }), || match copies {
        0 => format!("published to topic {topic}; no queue wants it, so it is dropped"),
        1 => format!("published to topic {topic}; one queue got it"),
        _ => format!("published to topic {topic}; {copies} queues got it"),
    })?;
    Ok(())
}

/// What messages are published to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A queue, which gives each message an offset.
    Queue,
    /// A queue whose partitions have offsets of their own.
    Partitioned { partitions: u32 },
    /// A topic, which has no offsets.
    Topic,
}

/// Looks for a queue first, since publishing to queues must not depend on whether topics can be looked up.
async fn kind_of(client: &Client, destination: &str, to: Option<To>) -> anyhow::Result<Kind> {
    if to == Some(To::Topic) {
        client.get_topic(destination).await?;
        return Ok(Kind::Topic);
    }
    let not_a_queue = match client.get_queue(destination).await {
        Ok(queue) if queue.is_partitioned() => {
            return Ok(Kind::Partitioned { partitions: queue.settings.partitions.unwrap_or_default() });
        }
        Ok(_) => return Ok(Kind::Queue),
        Err(error) if error.reason() == Reason::QueueNotFound && to.is_none() => error,
        Err(error) => return Err(error.into()),
    };
    match client.get_topic(destination).await {
        Ok(_) => Ok(Kind::Topic),
        Err(error) if error.reason() == Reason::TopicNotFound => Err(not_a_queue.into()),
        Err(error) => Err(error.into()),
    }
}

struct Publisher<'a> {
    producer: &'a Producer,
    template: Message,
    rate: Option<u32>,
    started: time::Instant,
    progress: indicatif::ProgressBar,
    tally: Tally,
}

impl<'a> Publisher<'a> {
    fn new(producer: &'a Producer, args: &PublishArgs) -> Self {
        let template = template(args);
        let takes_long = args.file.is_some() || args.count.is_some();
        let progress = if takes_long { progress_bar(args.count) } else { indicatif::ProgressBar::hidden() };
        let started = time::Instant::now();
        Self { producer, template, rate: args.rate, started, progress, tally: Tally::default() }
    }

    async fn repeat(&mut self, body: &str, is_tombstone: bool, count: u64) -> anyhow::Result<()> {
        let provenance = if is_tombstone { Provenance::tombstone() } else { Provenance::default() };
        for _ in 0..count {
            if self.tally.has_failed() {
                break;
            }
            let message = Message { body: body.to_owned().into(), ..self.template.clone() };
            self.send(message, &provenance).await?;
        }
        Ok(())
    }

    async fn read<R: AsyncRead + Unpin>(
        &mut self,
        mut input: Input<R>,
        count: Option<u64>,
    ) -> anyhow::Result<()> {
        while count.is_none_or(|count| self.tally.sent < count) && !self.tally.has_failed() {
            let line = input.lines + 1;
            let taken = match input.next(&self.template).await {
                Ok(Some((message, provenance))) => self.send(message, &provenance).await,
                Ok(None) => break,
                Err(error) => Err(error),
            };
            taken.with_context(|| format!("line {line} cannot be published"))?;
        }
        Ok(())
    }

    async fn send(&mut self, message: Message, provenance: &Provenance) -> anyhow::Result<()> {
        self.keep_pace().await;
        let confirm = self.producer.republish(message, provenance).await?;
        self.tally.add(confirm);
        self.progress.inc(1);
        Ok(())
    }

    async fn keep_pace(&self) {
        let Some(rate) = self.rate else { return };
        let due = self.started + Duration::from_secs(1).mul_f64(self.tally.sent as f64 / f64::from(rate));
        if due > time::Instant::now() + PACE_INTERVAL {
            time::sleep_until(due).await;
        }
    }

    fn finish(self) -> Tally {
        self.progress.finish_and_clear();
        self.tally
    }
}
