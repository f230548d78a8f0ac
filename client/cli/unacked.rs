//! `skein group unacked`, `ack`, `dead-letter`, `retry`, `pause` and `resume`.

use clap::Args;
use serde_json::{Value, json};
use skein_client::Client;
use skein_proto::schema::broker::{
    ListUnackedRequest, MessageAction, PauseGroupRequest, ResolveMessageRequest, UnackedMessage,
};

use crate::{
    output::{Output, age, bytes_value, enum_word, or_dash, titled, wall_time},
    text::{shortened, visible},
};

/// The most columns of a key, a consumer or an error in the table. JSON has the whole text.
const CELL_COLUMNS_MAX: usize = 60;

/// A consumer group.
#[derive(Debug, Args)]
pub(crate) struct GroupArgs {
    /// The queue.
    pub queue: String,
    /// The consumer group; `default` for a queue of AMQP clients.
    pub group: String,
}

/// One unacked message.
#[derive(Debug, Args)]
pub(crate) struct MessageArgs {
    #[command(flatten)]
    pub of: GroupArgs,
    /// The message's offset, as skein group unacked lists it.
    pub offset: u64,
    /// Its partition, if the queue has partitions.
    #[arg(long)]
    partition: Option<u32>,
}

pub(crate) async fn list(
    client: &Client,
    of: GroupArgs,
    messages_max: u32,
    output: &Output,
) -> anyhow::Result<()> {
    let listed =
        client.list_unacked(&ListUnackedRequest { queue: of.queue, group: of.group, messages_max }).await?;
    let cell = |text: &str| or_dash((!text.is_empty()).then(|| shortened(&visible(text), CELL_COLUMNS_MAX)));
    let first = usize::from(listed.messages.iter().all(|message| message.partition.is_none()));
    let heading = ["PARTITION", "OFFSET", "KEY", "AGE", "STATE", "ATTEMPTS", "CONSUMER", "ERROR"];
    let rows = listed.messages.iter().map(|message| {
        let row = [
            or_dash(message.partition),
            message.offset.to_string(),
            cell(&String::from_utf8_lossy(&message.key)),
            age(wall_time(message.published_at_ms)),
            state_word(message),
            message.attempts.to_string(),
            cell(&message.consumer),
            cell(&message.error),
        ];
        row[first..].to_vec()
    });
    output.list(&listed.messages, value, || titled(&heading[first..], rows))?;
    if listed.paused {
        output.note("the group is paused; continue with skein group resume");
    }
    Ok(())
}

pub(crate) async fn resolve(
    client: &Client,
    message: MessageArgs,
    action: MessageAction,
    output: &Output,
) -> anyhow::Result<()> {
    let MessageArgs { of: GroupArgs { queue, group }, offset, partition } = message;
    let request = ResolveMessageRequest {
        queue: queue.clone(),
        group: group.clone(),
        offset: Some(offset),
        partition,
        action: action.into(),
    };
    client.resolve_message(&request).await?;
    let word = enum_word(action.as_str_name(), "MESSAGE_ACTION_");
    let value =
        json!({ "queue": queue, "group": group, "partition": partition, "offset": offset, "action": word });
    let done = match action {
        MessageAction::Ack => "acked",
        MessageAction::Retry => "retried",
        _ => "gave up",
    };
    Ok(output.result(&value, || format!("{done} message {offset} for {group} of {queue}"))?)
}

pub(crate) async fn pause(
    client: &Client,
    GroupArgs { queue, group }: GroupArgs,
    is_paused: bool,
    output: &Output,
) -> anyhow::Result<()> {
    client
        .pause_group(&PauseGroupRequest { queue: queue.clone(), group: group.clone(), resume: !is_paused })
        .await?;
    let value = json!({ "queue": queue, "group": group, "paused": is_paused });
    Ok(output
        .result(&value, || format!("{} {group} of {queue}", if is_paused { "paused" } else { "resumed" }))?)
}

fn state_word(message: &UnackedMessage) -> String {
    enum_word(message.state().as_str_name(), "UNACKED_STATE_")
}

fn value(message: &UnackedMessage) -> Value {
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    json!({
        "partition": message.partition,
        "offset": message.offset,
        "key": bytes_value(&message.key),
        "message_id": text(&message.message_id),
        "published_at_ms": message.published_at_ms,
        "state": state_word(message),
        "attempts": message.attempts,
        "consumer": text(&message.consumer),
        "due_at_ms": (message.due_at_ms > 0).then_some(message.due_at_ms),
        "error": text(&message.error),
    })
}
