//! `skein search`: scans a queue for messages with an id, a key or a text.

use std::{io, time::SystemTime};

use clap::{ArgGroup, Args};
use skein_client::{Argument, Client, Message, Offset, gateway};
use skein_proto::schema::broker::{ReceivedMessage, SearchMessagesRequest};

use crate::{
    args, arguments,
    interrupt::{self, interrupted},
    output::{MessageMeta, Output, progress_bar, timestamp, unix_ms, wall_time},
    position,
    text::visible,
};

/// The most matches that a node returns in one call.
const PAGE_MAX: u32 = 1_000;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("condition").required(true).multiple(true), after_help = "\
Examples:
  skein search orders A-10333
  skein search orders --message-id m-333 --count 1 --json
  skein search orders --body refund --from 2h

A message must meet all conditions, which are case-sensitive. There is no index: the queue is read from its
oldest message on. Ctrl-C stops the search.")]
pub(crate) struct SearchArgs {
    /// The queue, or one partition.
    queue: String,
    /// Text that occurs in the message id, the correlation id, the key, a header's value or the body.
    #[arg(group = "condition")]
    text: Option<String>,
    /// The whole message id.
    #[arg(long, value_name = "ID", group = "condition")]
    message_id: Option<String>,
    /// The whole correlation id.
    #[arg(long, value_name = "ID", group = "condition")]
    correlation_id: Option<String>,
    /// The whole key.
    #[arg(long, group = "condition")]
    key: Option<String>,
    /// Text that occurs in the body.
    #[arg(long, value_name = "TEXT", group = "condition")]
    body: Option<String>,
    /// Skip messages published before a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "POSITION", value_parser = position::time)]
    from: Option<SystemTime>,
    /// The former option for a time.
    #[arg(long, hide = true, value_name = "WHEN", value_parser = args::when, conflicts_with = "from")]
    from_time: Option<SystemTime>,
    /// Stop after this many matches.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
}

pub(crate) async fn run(client: &Client, args: SearchArgs, output: &Output) -> anyhow::Result<()> {
    let mut request = SearchMessagesRequest {
        queue: args.queue,
        text: args.text.unwrap_or_default(),
        message_id: args.message_id.unwrap_or_default(),
        correlation_id: args.correlation_id.unwrap_or_default(),
        key: args.key.unwrap_or_default().into(),
        body_contains: args.body.unwrap_or_default(),
        from_time_ms: args.from.or(args.from_time).map_or(0, unix_ms),
        ..Default::default()
    };
    let (bar, mut found) = (progress_bar(Some(0)), 0);
    let conclude = |found: u32, ending: &str| {
        bar.finish_and_clear();
        output.progress_line(&format!("found {found} in {} messages{ending}", bar.position()))
    };
    while found < args.count {
        request.messages_max = PAGE_MAX.min(args.count - found);
        let page = tokio::select! {
            page = client.search(&request) => page?,
            () = interrupted() => {
                conclude(found, "; interrupted")?;
                interrupt::exit()
            }
        };
        bar.inc(page.scanned_messages);
        bar.set_length(bar.position() + page.remaining_messages);
        for message in page.messages {
            bar.suspend(|| print(message, output))?;
            found += 1;
        }
        if !page.more {
            return Ok(conclude(found, "")?);
        }
        request.cursor = page.cursor;
    }
    Ok(conclude(found, "; a higher --count searches further")?)
}

/// Prints a match. For people, its position and its properties come before its body.
fn print(found: ReceivedMessage, output: &Output) -> io::Result<()> {
    let wire = found.message.unwrap_or_default();
    let meta = MessageMeta {
        offset: Offset::new(found.offset),
        published_at: wall_time(found.published_at_ms),
        attempt: None,
        partition: found.partition,
        provenance: wire.clone().into(),
    };
    let message = Message::from(wire);
    if output.is_json() {
        return output.message(&message, &meta);
    }
    let partition = meta.partition.map(|partition| format!("partition {partition}, ")).unwrap_or_default();
    let place = format!("{partition}offset {}, {}", meta.offset, timestamp(found.published_at_ms));
    output.line(visible(&format!("{place}  {}", properties(&message, &meta))).trim_end())?;
    output.message(&message, &meta)?;
    output.line("")
}

fn properties(message: &Message, meta: &MessageMeta) -> String {
    let mut properties = gateway::amqp_properties(&meta.provenance).unwrap_or_default();
    let texts = [
        ("key", message.key.clone()),
        ("message_id", message.message_id.clone().into()),
        ("correlation_id", message.correlation_id.clone().into()),
    ];
    for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        properties.insert(name.to_owned(), Argument::Text(text));
    }
    if !message.headers.is_empty() {
        let headers =
            message.headers.iter().map(|(name, value)| (name.clone(), Argument::Text(value.clone())));
        // AMQP's own headers have types.
        properties.entry("headers".to_owned()).or_insert_with(|| Argument::Table(headers.collect()));
    }
    arguments::to_text(&properties)
}
