//! `skein request`: sends one request, and prints its answer.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::anyhow;
use clap::Args;
use skein_client::{Client, ErrorReply, Message, Offset, Provenance};

use crate::{
    args,
    bodies::BodyArgs,
    interrupt::{self, interrupted},
    output::{MessageMeta, Output, message_value},
    publish,
};

/// How long the answer may take without `--timeout`: as long as any other call.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  skein request tax 'two geese'
  skein request tax 'two geese' -H country=de --timeout 30s --json
  skein request thumbnails --file picture.png --raw > small.png

The request has a reply queue and a correlation id. Whoever serves it publishes the answer to that queue, with that id.
After --timeout, 5s by default, the command fails, and a request that nobody has taken expires.
An answer with the header skein-error is an error: the command prints it on stderr, and fails.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RequestArgs {
    /// The queue or topic that is served.
    queue: String,
    /// The body of the request. Without it, or if it is -, the body is all of --file or stdin.
    message: Option<String>,
    /// Read the body from this file, or from stdin if it is -.
    #[arg(long, conflicts_with = "message")]
    file: Option<PathBuf>,
    /// Key of the request.
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
    /// Header of the request; may be repeated.
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE", value_parser = publish::header)]
    headers: Vec<(String, String)>,
    /// Media type of the body, such as application/json.
    #[arg(long, value_name = "TYPE", default_value = "", hide_default_value = true)]
    content_type: String,
    #[command(flatten)]
    bodies: BodyArgs,
}

pub(crate) async fn run(
    client: &Client,
    args: RequestArgs,
    timeout: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    let RequestArgs { queue, message, file, key, headers, content_type, bodies } = args;
    args::check_no_header_twice(&headers)?;
    bodies.check(output)?;
    let file = file.filter(|path| path.as_os_str() != "-");
    let body = match message.filter(|message| message != "-") {
        Some(body) => body.into_bytes(),
        None => {
            if file.is_none() && io::stdin().is_terminal() {
                output.note("reading the request on stdin; Ctrl-D ends it");
            }
            publish::read_whole(file.as_deref()).await?
        }
    };
    let request = Message { content_type, ..Message::new(body).key(key).headers(headers) };
    let requester = client.requester().await?;
    let answer = tokio::select! {
        answer = Box::pin(requester.request(&queue, request, timeout.unwrap_or(ANSWER_TIMEOUT))) => Some(answer),
        () = interrupted() => None,
    };
    requester.close().await;
    let Some(answer) = answer else { interrupt::exit() };
    let answer =
        ErrorReply::check(answer?).map_err(|error| anyhow!("{queue} answered with an error: {error}"))?;
    Ok(print(&answer, &bodies, output)?)
}

fn print(answer: &Message, bodies: &BodyArgs, output: &Output) -> io::Result<()> {
    let (offset, provenance) = (Offset::new(0), Provenance::default());
    let meta = MessageMeta { offset, published_at: UNIX_EPOCH, attempt: None, partition: None, provenance };
    if !output.is_json() {
        return bodies.print(answer, &meta, output);
    }
    // The reply queue is deleted, so leave out the answer's offset and publish time.
    let mut value = message_value(answer, &meta);
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|name, _| name != "offset" && name != "published_at_ms");
    }
    output.line(&value.to_string())
}
