//! `skein publish`: publishes messages from the command line, a file or stdin.

mod input;
mod json;
mod publisher;
mod report;
mod tally;

use std::{
    io::IsTerminal as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum, error::ErrorKind};
use serde_json::json;
use skein_client::{Client, ConfirmError, Message, Producer, Reason, TopicPublishResult, limits};
use tokio::time;

pub(crate) use self::input::read_whole;
use self::{
    input::{Format, Input},
    publisher::Publisher,
    report::PublishReport,
};
use crate::{
    args,
    interrupt::{self, interrupted},
    output::Output,
};

/// How long confirms may take before the user gets a note about the delay. Longer than a leader change takes.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Examples:
  skein publish orders 'two geese' --key customer-7 -H source=shop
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
    /// Read messages from this file, or from stdin if it is -.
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
    /// Like --header, and also takes 'NAME: VALUE' as curl does.
    // An option of its own, since the name in --header may contain a colon.
    #[arg(short = 'H', value_name = "NAME=VALUE", value_parser = header)]
    curl_headers: Vec<(String, String)>,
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
    /// How long the messages may wait for a consumer before they expire, such as 30s or 5m.
    #[arg(long, value_name = "TIME", value_parser = args::time_to_live)]
    ttl: Option<Duration>,
    /// Deliver the messages only after this time, such as 10m.
    #[arg(long, value_name = "TIME", value_parser = args::duration)]
    delay: Option<Duration>,
    /// Deliver the messages no earlier than this, such as 2026-11-26T12:00:00Z; a time without a zone is UTC.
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

/// `timeout` is how long to wait for a confirm.
pub(crate) async fn run(
    client: &Client,
    mut args: PublishArgs,
    timeout: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    args::check_no_header_twice(&[&args.headers[..], &args.curl_headers].concat())?;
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
    let producer = producer(client, &args, timeout).await?;
    let mut publisher = Publisher::new(&producer, template(&args), &args);
    let sent = tokio::select! {
        biased;
        () = interrupted() => None,
        sent = send_all(&mut publisher, &args, output) => Some(sent),
    };
    let mut tally = publisher.finish();
    let closed = flush(&producer, output).await;
    let (unrouted_count, discarded_count) = (producer.unrouted_count(), producer.discarded_count());
    let kind = if producer.is_topic() { Kind::Topic } else { kind };
    // Every message is confirmed or has failed, so nothing is left to fail.
    let _ = producer.close().await;
    tally.finish().await;
    let unit = if args.message.is_some() { "message" } else { "line" };
    if let Some(error) = tally.take_error(unit) {
        return Err(error);
    }
    let Some(sent) = sent else {
        let (so_far, next) = (tally.so_far(), tally.last_line + 1);
        output.failure(&format!("interrupted: {so_far}; go on from {unit} {next}"), None);
        interrupt::exit();
    };
    sent.with_context(|| tally.so_far())?;
    closed.context("not everything was published")?;
    let offsets = tally.first.zip(tally.last);
    PublishReport { count: tally.confirmed, unrouted_count, discarded_count, offsets }.report(
        &args.queue,
        kind,
        output,
    )
}

/// Reads `NAME=VALUE`, or `NAME: VALUE` as curl's `-H` takes it.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once(": ") {
        Some((name, value)) if !name.is_empty() && !name.contains('=') => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => args::header(text),
    }
}

async fn producer(
    client: &Client,
    args: &PublishArgs,
    timeout: Option<Duration>,
) -> anyhow::Result<Producer> {
    // Messages after a failed one must not be stored: resuming from the failure would publish them twice.
    let producer = client.producer(&args.queue).until_failure();
    let producer = match args.to {
        Some(To::Queue) => producer.to_queue(),
        Some(To::Topic) => producer.to_topic(),
        None => producer,
    };
    let producer = match timeout {
        Some(timeout) => producer.stall_timeout(timeout),
        None => producer,
    };
    Ok(if args.mandatory { producer.mandatory() } else { producer }.build().await?)
}

async fn send_all(publisher: &mut Publisher<'_>, args: &PublishArgs, output: &Output) -> anyhow::Result<()> {
    if let Some(body) = &args.message {
        return publisher.repeat(body, args.tombstone, args.count.unwrap_or(1)).await;
    }
    let file = args.file.as_deref().filter(|path| path.as_os_str() != "-");
    if file.is_none() && std::io::stdin().is_terminal() {
        let what = if args.format == Format::Whole { "the message" } else { "a message from each line" };
        output.note(&format!("reading {what} on stdin; Ctrl-D ends it"));
    }
    publisher.read(Input::open(file, args.format).await?, args.count, output).await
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

/// Waits for all confirms, and prints possible causes if that takes long.
async fn flush(producer: &Producer, output: &Output) -> Result<(), ConfirmError> {
    let mut flushed = std::pin::pin!(producer.flush());
    if let Ok(flushed) = time::timeout(CONFIRMED_WITHIN, &mut flushed).await {
        return flushed;
    }
    output.note(
        "still waiting for confirms; skein cluster status shows whether shards have leaders and disk space, and \
 skein user whoami and skein namespace list whether a quota limits the rate",
    );
    tokio::select! {
        flushed = &mut flushed => return flushed,
        () = interrupted() => output.note("Ctrl-C again ends the wait; the outcome of the rest is then unknown"),
    }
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
        ..Message::new("")
            .key(args.key.clone())
            .headers(args.headers.iter().chain(&args.curl_headers).cloned())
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

/// The kind of destination.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_also_read_as_curl_takes_them() {
        for (text, value) in [("a=b", "b"), ("a: b", "b"), ("a: b=c", "b=c"), ("a=b: c", "b: c")] {
            assert_eq!(header(text), Ok(("a".to_owned(), value.to_owned())));
        }
        assert!(header(": b").is_err() && header("a").is_err());
    }
}
