//! `skein queue`: create, declare, update, list, show, delete, purge, redrive.

mod create;
mod extra;
mod parked;
mod ranking;
mod redrive;
mod settings;
mod view;

use anyhow::ensure;
use clap::{Args, Subcommand};
use serde_json::json;
use skein_client::{Client, QueueDeclaration};
use skein_proto::{partitions, schema::broker::ListBacklogsRequest};

pub(crate) use self::{
    create::CreateArgs,
    settings::{Cleared, deletion, limits, setting, written},
    view::{group_table, group_value, parked_note},
};
use self::{
    create::{create, update},
    parked::ParkedArgs,
    redrive::RedriveArgs,
    settings::SettingsArgs,
};
use crate::{arguments::ArgumentArgs, backlog, kafka_group, output::Output};

const CREATE_EXAMPLES: &str = "\
Examples:
  skein queue create orders --max-deliveries 5 --dead-letter-queue orders.dead
  skein queue create log --retention limits --max-age 7d --max-bytes 10GB";

const DECLARE_EXAMPLES: &str = "\
Examples:
  skein queue declare orders --argument x-queue-type=quorum --argument x-dead-letter-exchange=dead";

const UPDATE_EXAMPLES: &str = "\
Examples:
  skein queue update orders --max-deliveries 10 --redelivery-delay 1s
  skein queue update orders --clear message-ttl --clear dead-letter-queue";

#[derive(Debug, Subcommand)]
pub(crate) enum QueueCommand {
    /// Create a queue; one that exists with the same settings is left unchanged.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// Name of the queue: up to 255 bytes, without control characters.
        name: String,
        #[command(flatten)]
        args: CreateArgs,
    },
    /// Declare a queue as an AMQP client does: its settings follow from its arguments, and from policies.
    #[command(after_help = DECLARE_EXAMPLES)]
    Declare(DeclareArgs),
    /// Change the given settings of a queue.
    #[command(after_help = UPDATE_EXAMPLES)]
    Update {
        /// The queue.
        name: String,
        #[command(flatten)]
        settings: SettingsArgs,
        /// Reset a setting, such as max-age, to its default; may be repeated.
        #[arg(long, value_name = "SETTING", value_parser = settings::setting)]
        clear: Vec<Cleared>,
    },
    /// List queues.
    List {
        /// Only queues whose names start with this.
        #[arg(default_value = "")]
        prefix: String,
        /// Show unacked messages, publish rate, consumers and stuck groups, and sort by one of them, largest first.
        #[arg(long, value_enum, alias = "by", value_name = "COLUMN")]
        sort: Option<ranking::SortKey>,
        /// Only queues with unacked messages, with the columns of --sort.
        #[arg(long)]
        unacked: bool,
    },
    /// Show a queue, its settings and the progress of its consumer groups.
    Show {
        /// The queue.
        name: String,
    },
    /// Delete a queue with its consumer groups and messages.
    Delete {
        /// The queue.
        name: String,
    },
    /// Delete all messages of a queue, or its parked ones.
    Purge {
        /// The queue.
        name: String,
        #[command(flatten)]
        parked: ParkedArgs,
        /// Delete only the messages that are ready for the group default, as AMQP's purge does.
        #[arg(long, conflicts_with = "parked")]
        ready: bool,
    },
    /// Deliver parked messages again, or move dead letters back to the queues they came from.
    Redrive(RedriveArgs),
}

#[derive(Debug, Args)]
pub(crate) struct DeclareArgs {
    /// The queue.
    name: String,
    /// Declare it as not durable, for clients that do so. It is replicated and on disk all the same.
    #[arg(long)]
    transient: bool,
    /// Delete the queue when its last consumer has left.
    #[arg(long)]
    auto_delete: bool,
    #[command(flatten)]
    arguments: ArgumentArgs,
}

pub(crate) async fn run(client: &Client, command: QueueCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        QueueCommand::Create { name, args } => {
            let created = create(client, &name, &args).await?;
            output.result(&json!({ "queue": name, "created": created }), || match created {
                true => format!("created {name}"),
                false => format!("{name} exists already, with the same settings"),
            })?;
        }
        QueueCommand::Declare(args) => declare(client, args, output).await?,
        QueueCommand::Update { name, settings, clear } => {
            let names_one = settings != SettingsArgs::default() || !clear.is_empty();
            ensure!(names_one, "name a setting to change; `skein queue update --help` lists them");
            let queue = update(client, &name, &settings, &clear).await?;
            output.result(&view::queue_value(&queue), || format!("updated {name}"))?;
        }
        QueueCommand::List { prefix, sort: None, unacked: false } => list(client, &prefix, output).await?,
        QueueCommand::List { prefix, sort, unacked } => {
            ranking::list(client, &prefix, sort, unacked, output).await?;
        }
        QueueCommand::Show { name } => {
            let queue = client.get_queue(&name).await?;
            let mut partitions = Vec::new();
            for partition in
                0..queue.settings.partitions.filter(|_| queue.is_partitioned()).unwrap_or_default()
            {
                partitions.push(client.get_queue(&partitions::name(&name, partition)).await?);
            }
            let mut value = view::queue_value(&queue);
            if queue.is_partitioned() {
                value["each_partition"] = partitions.iter().map(view::queue_value).collect();
            }
            let of_kafka = kafka_group::of_queue(client, &name).await;
            let of_kafka = of_kafka.as_deref();
            value["kafka_groups"] =
                json!(of_kafka.map(|groups| groups.iter().map(kafka_group::group_value).collect::<Vec<_>>()));
            output
                .result(&value, || view::queue_text(&queue, &partitions) + &kafka_group::beside(of_kafka))?;
        }
        QueueCommand::Delete { name } => {
            client.delete_queue(&name).await?;
            output.result(&json!({ "queue": name, "deleted": true }), || format!("deleted {name}"))?;
        }
        QueueCommand::Purge { name, parked, .. } if parked.parked => {
            parked.purge(client, &name, output).await?;
        }
        QueueCommand::Purge { name, ready, .. } => {
            let purged =
                if ready { client.discard_ready(&name).await } else { client.purge_queue(&name).await }?;
            let value = json!({ "queue": name, "purged": purged });
            output.result(&value, || format!("deleted {purged} messages of {name}"))?;
        }
        QueueCommand::Redrive(args) => redrive::run(client, args, output).await?,
    }
    Ok(())
}

async fn list(client: &Client, prefix: &str, output: &Output) -> anyhow::Result<()> {
    let queues = client.list_queues_with_prefix(prefix).await?;
    // Scripts parse the table, so it has no backlog column.
    if !output.is_json() && output.terminal_size().is_none() {
        return Ok(output.line(&view::queue_table(&queues, None))?);
    }
    // The prefix may include part of a partition number.
    let contains = prefix.rsplit_once('/').map_or(prefix, |(whole, _)| whole).to_owned();
    let backlogs = backlog::if_known(client, ListBacklogsRequest { contains, ..Default::default() }).await;
    let value = |queue: &_| {
        let mut value = view::queue_value(queue);
        let whole = backlogs.get(backlog::whole_name(queue));
        value["queue_backlog_count"] = whole.map(|whole| whole.backlog_messages).into();
        value
    };
    Ok(output.list(&queues, value, || view::queue_table(&queues, Some(&backlogs)))?)
}

async fn declare(client: &Client, args: DeclareArgs, output: &Output) -> anyhow::Result<()> {
    let mut declaration = QueueDeclaration::new();
    (declaration.durable, declaration.auto_delete) = (!args.transient, args.auto_delete);
    declaration.arguments = args.arguments.into_arguments()?;
    let declared = client.declare_queue(&args.name, declaration).await?;
    let name = declared.name;
    Ok(output.result(&json!({ "queue": name, "created": declared.created }), || match declared.created {
        true => format!("created {name}"),
        false => format!("{name} exists already, with the same declaration"),
    })?)
}
