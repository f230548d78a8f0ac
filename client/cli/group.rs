//! `skein group`: create, update, seek, list, show, delete.

use std::time::{Duration, SystemTime};

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use skein_client::{Client, Filter, GroupConsumer, Offset, Position};
use skein_proto::schema::broker::{ListBacklogsRequest, MessageAction};

use crate::{
    args, backlog,
    connections::GroupConnections,
    kafka_group,
    output::{Output, table},
    position,
    queue::{group_table, group_value, parked_note},
    unacked::{self, GroupArgs, MessageArgs},
    waits::{wait_sentence, wait_value},
};

const CREATE_EXAMPLES: &str = "\
Examples:
  skein group create orders mail --from next
  skein group create orders audit --from 2026-11-26T12:00:00Z
  skein group create orders europe --filter 'header.region ^= eu and not header.test exists'";

const UPDATE_EXAMPLES: &str = "\
Examples:
  skein group update orders mail --filter 'key ~ orders.*.created and header.region = eu'
  skein group update orders mail --no-filter";

const SEEK_EXAMPLES: &str = "\
Examples:
  skein group seek orders mail --from next      skip all existing messages
  skein group seek orders mail --from 10m       read the last ten minutes again
  skein group seek orders mail --from 4711

A Kafka group is moved in the same way, once its members have stopped.";

const UNACKED_EXAMPLES: &str = "\
Examples:
  skein group unacked payments charge           find the message that blocks a key
  skein group retry payments charge 7           deliver it again now
  skein group dead-letter payments charge 7     set it aside
  skein group ack payments charge 7             skip it for good";

const PAUSE_EXAMPLES: &str = "\
Examples:
  skein group pause orders mail
  skein group resume orders mail";

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// Create a consumer group; one that exists is left unchanged.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// The queue.
        queue: String,
        /// The consumer group.
        group: String,
        /// Start at first, last, next, an offset, a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago
        /// [default: first]
        #[arg(long = "from", alias = "start", value_name = "POSITION", value_parser = position::parse)]
        #[arg(conflicts_with_all = ["offset", "time"])]
        start: Option<Position>,
        #[command(flatten)]
        place: PositionArgs,
        /// Deliver only messages that match: `key` or `header.NAME` with = or ^= (starts with), key ~ PATTERN,
        /// header.NAME exists, combined with and, or, not and parentheses. All others count as acked.
        #[arg(long)]
        filter: Option<Filter>,
    },
    /// Change the filter of a consumer group.
    #[command(after_help = UPDATE_EXAMPLES)]
    Update {
        /// The queue.
        queue: String,
        /// The consumer group.
        group: String,
        /// Deliver only messages that match from now on; skein group create --help explains filters.
        #[arg(long, required_unless_present = "no_filter")]
        filter: Option<Filter>,
        /// Deliver all messages.
        #[arg(long, conflicts_with = "filter")]
        no_filter: bool,
    },
    /// Move a consumer group to another position; its consumers lose their leases.
    #[command(after_help = SEEK_EXAMPLES)]
    Seek {
        /// The queue.
        queue: String,
        /// The consumer group.
        group: String,
        /// Continue at first, last, next, an offset, a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago.
        #[arg(long = "from", alias = "to", value_name = "POSITION", value_parser = position::parse)]
        #[arg(required_unless_present_any = ["offset", "time"], conflicts_with_all = ["offset", "time"])]
        to: Option<Position>,
        #[command(flatten)]
        place: PositionArgs,
        /// Move the Kafka group of this name, even if the queue has a group of its own with the same name.
        #[arg(long)]
        kafka: bool,
    },
    /// List consumer groups, including those of Kafka clients, and say which are stuck.
    List {
        /// The queue [default: all queues, with fewer details]
        queue: Option<String>,
        /// List only the groups that are stuck.
        #[arg(long)]
        stuck: bool,
        /// How long a group's oldest message may go without an ack or a commit before the group is stuck.
        #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = args::duration)]
        stuck_after: Duration,
    },
    /// Show the progress of a consumer group, its consumers, and why its messages wait.
    Show {
        /// The queue.
        queue: String,
        /// The consumer group.
        group: String,
    },
    /// List a group's oldest unacked messages, with key, attempts, consumer and last error.
    #[command(after_help = UNACKED_EXAMPLES)]
    Unacked {
        #[command(flatten)]
        of: GroupArgs,
        /// The most messages to list, up to 100.
        #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
        count: u32,
    },
    /// Ack one message, so that the group does not get it again.
    #[command(after_help = UNACKED_EXAMPLES)]
    Ack(MessageArgs),
    /// Move one message to the dead-letter queue, or park it if there is none.
    #[command(after_help = UNACKED_EXAMPLES)]
    DeadLetter(MessageArgs),
    /// Deliver one message again now, even if a consumer holds it.
    #[command(after_help = UNACKED_EXAMPLES)]
    Retry(MessageArgs),
    /// Stop a group's deliveries; its consumers stay connected, and finish what they hold.
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(GroupArgs),
    /// Resume the deliveries of a paused group.
    #[command(after_help = PAUSE_EXAMPLES)]
    Resume(GroupArgs),
    /// Delete a consumer group.
    Delete {
        /// The queue.
        queue: String,
        /// The consumer group.
        group: String,
    },
}

/// The options that `--from` has replaced.
#[derive(Debug, Clone, Args)]
pub(crate) struct PositionArgs {
    /// The former option for an offset.
    #[arg(long, hide = true)]
    offset: Option<u64>,
    /// The former option for a time.
    #[arg(long, hide = true, value_name = "WHEN", value_parser = args::when, conflicts_with = "offset")]
    time: Option<SystemTime>,
}

impl PositionArgs {
    /// Returns the position that is given, or else `from`, which defaults to the first message.
    pub(crate) fn position_or(&self, from: Option<Position>) -> Position {
        let offset = self.offset.map(Offset::new).map(Position::Offset);
        offset.or(self.time.map(Position::Time)).or(from).unwrap_or_default()
    }
}

pub(crate) async fn run(client: &Client, command: GroupCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        GroupCommand::Create { queue, group, start, place, filter } => {
            let position = place.position_or(start);
            let created = match filter.clone() {
                Some(filter) => client.create_filtered_group(&queue, &group, position, filter).await?,
                None => client.create_group(&queue, &group, position).await?,
            };
            if !created {
                let existing = client.get_group(&queue, &group).await?.filter;
                if existing != filter {
                    let filter = existing.map_or_else(|| "no filter".to_owned(), |filter| filter.to_string());
                    bail!(
                        "{group} of {queue} exists already with another filter ({filter}); change it with skein group \
                         update"
                    );
                }
            }
            let value = json!({ "queue": queue, "group": group, "created": created });
            output.result(&value, || match created {
                true => format!("created {group} of {queue}"),
                false => format!("{group} of {queue} exists already"),
            })?;
        }
        GroupCommand::Update { queue, group, filter, no_filter: _ } => {
            let updated = client.set_filter(&queue, &group, filter).await?;
            output.result(&group_value(&updated), || format!("updated {group} of {queue}"))?;
        }
        GroupCommand::Seek { queue, group, to, place, kafka } => {
            seek(client, &queue, &group, place.position_or(to), kafka, output).await?;
        }
        GroupCommand::List { queue, stuck, stuck_after } => {
            let request = ListBacklogsRequest {
                queue: queue.clone().unwrap_or_default(),
                // On the wire, 0 stands for the default.
                stuck_after_ms: u64::try_from(stuck_after.as_millis())?.max(1),
                only_stuck: stuck,
                ..Default::default()
            };
            match queue {
                Some(queue) if !stuck => list(client, &queue, request, output).await?,
                _ => backlog::list_groups(client, request, output).await?,
            }
        }
        GroupCommand::Show { queue, group } => show(client, &queue, &group, output).await?,
        GroupCommand::Unacked { of, count } => unacked::list(client, of, count, output).await?,
        GroupCommand::Ack(it) => unacked::resolve(client, it, MessageAction::Ack, output).await?,
        GroupCommand::DeadLetter(it) => {
            unacked::resolve(client, it, MessageAction::DeadLetter, output).await?;
        }
        GroupCommand::Retry(it) => unacked::resolve(client, it, MessageAction::Retry, output).await?,
        GroupCommand::Pause(of) => unacked::pause(client, of, true, output).await?,
        GroupCommand::Resume(of) => unacked::pause(client, of, false, output).await?,
        GroupCommand::Delete { queue, group } => {
            client.delete_group(&queue, &group).await?;
            let value = json!({ "queue": queue, "group": group, "deleted": true });
            output.result(&value, || format!("deleted {group} of {queue}"))?;
        }
    }
    Ok(())
}

async fn seek(
    client: &Client,
    queue: &str,
    group: &str,
    position: Position,
    kafka: bool,
    output: &Output,
) -> anyhow::Result<()> {
    let found = client.get_queue(queue).await?;
    if kafka || kafka_group::is_meant(client, &found, group).await {
        let request = kafka_group::seek_request(queue, group, position);
        return kafka_group::seek(client, &request, output).await;
    }
    let offset = client.seek_group(queue, group, position).await?;
    // Each partition has its own offset.
    let offset = (!found.is_partitioned()).then_some(offset.get());
    let value = json!({ "queue": queue, "group": group, "offset": offset });
    output.result(&value, || match offset {
        Some(offset) => format!("{group} of {queue} goes on at offset {offset}"),
        None => format!("moved {group} in all partitions of {queue}"),
    })?;
    Ok(())
}

async fn list(
    client: &Client,
    queue: &str,
    request: ListBacklogsRequest,
    output: &Output,
) -> anyhow::Result<()> {
    let described = client.get_queue(queue).await?;
    let (is_partitioned, groups) = (described.is_partitioned(), described.groups);
    let (of_kafka, backlogs) =
        tokio::join!(kafka_group::of_queue(client, queue), backlog::if_known(client, request));
    let of_kafka = of_kafka.as_deref();
    if of_kafka.is_none() && output.is_json() {
        output.note(kafka_group::NOT_KNOWN);
    }
    let kafka_values = of_kafka.unwrap_or_default().iter().map(kafka_group::group_value);
    let mut values: Vec<_> = groups.iter().map(group_value).chain(kafka_values).collect();
    let mut sentences = Vec::from_iter(
        backlogs.is_empty().then(|| "the cluster cannot tell which groups are stuck".to_owned()),
    );
    for group in backlogs.values().flat_map(|queue| &queue.groups) {
        if let Some(value) = values.iter_mut().find(|value| value[backlog::name_key(group)] == group.name) {
            value["stuck"] = backlog::stuck_word(group).into();
        }
        let name = backlog::label(&group.name, group.kafka);
        sentences.extend(backlog::stuck_text(group).map(|why| format!("{name} is stuck: {why}")));
    }
    output.list(&values, Value::clone, || {
        group_table(&groups, is_partitioned) + &kafka_group::beside(of_kafka)
    })?;
    if !output.is_json() {
        sentences.iter().for_each(|sentence| output.note(sentence));
    }
    Ok(())
}

async fn show(client: &Client, queue: &str, group: &str, output: &Output) -> anyhow::Result<()> {
    let group = client.get_group(queue, group).await?;
    let is_partitioned = client.get_queue(queue).await.is_ok_and(|queue| queue.is_partitioned());
    let connections = match group.consumers.is_empty() {
        true => GroupConnections::default(),
        false => GroupConnections::find(client, queue, &group.name).await,
    };
    let mut value = group_value(&group);
    value["consumers"] =
        group.consumers.iter().map(|consumer| consumer_value(consumer, &connections)).collect();
    value["delivery_waits"] = group.waits.iter().map(wait_value).collect();
    let sentences: Vec<_> = group.waits.iter().map(wait_sentence).collect();
    let is_terminal = output.terminal_size().is_some();
    output.result(&value, || {
        let groups = std::slice::from_ref(&group);
        let mut text = group_table(groups, is_partitioned)
            + &consumer_table(&group.consumers, &connections, is_terminal);
        if is_terminal && !sentences.is_empty() {
            text = format!("{text}\n\n{}", sentences.join("\n"));
        }
        text + &parked_note(queue, groups)
    })?;
    // Scripts parse the tables, so the sentences go to stderr.
    if !is_terminal && !output.is_json() {
        sentences.iter().for_each(|sentence| output.note(sentence));
    }
    Ok(())
}

fn consumer_value(consumer: &GroupConsumer, connections: &GroupConnections) -> Value {
    json!({
        "consumer": consumer.name,
        "leased_count": consumer.leased_count,
        "leased_bytes": consumer.leased_bytes,
        "credit_count": consumer.credit_count,
        "credit_bytes": consumer.credit_bytes,
        "priority": consumer.priority,
        "standby": consumer.is_standby,
        "connections": connections.ids(&consumer.name),
    })
}

/// Formats a table with one row for each consumer, after an empty line; nothing if there are none.
fn consumer_table(consumers: &[GroupConsumer], connections: &GroupConnections, is_terminal: bool) -> String {
    if consumers.is_empty() {
        return String::new();
    }
    let heading = ["CONSUMER", "LEASED", "PRIORITY", "CREDIT", "CONNECTION"].map(str::to_owned);
    let rows = consumers.iter().map(
        |GroupConsumer { name, leased_count, priority, credit_count, is_standby, .. }| {
            let credit = format!("{credit_count}{}", if *is_standby { " (standby)" } else { "" });
            [name.clone(), leased_count.to_string(), priority.to_string(), credit, connections.text(name)]
        },
    );
    let columns = if is_terminal { 5 } else { 3 };
    let rows: Vec<_> = [heading].into_iter().chain(rows).map(|row| row[..columns].to_vec()).collect();
    format!("\n\n{}", table(&rows))
}
