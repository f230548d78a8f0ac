//! `skein topic`: create, declare, update, list, show, bind, unbind and delete topics.

use std::collections::BTreeMap;

use anyhow::bail;
use clap::{
    Args, Subcommand,
    builder::{PossibleValuesParser, TypedValueParser as _},
};
use serde_json::{Value, json};
use skein_client::{Client, DeclaredBinding, Filter, Reason, Routing, Topic, TopicDeclaration};

use crate::{
    arguments::{self, ArgumentArgs},
    hints::RewordedError,
    output::{Output, bytes_value, table},
};

const BIND_EXAMPLES: &str = "\
Examples:
  skein topic bind events audit                                     all messages
  skein topic bind events mail --filter 'key ~ orders.*.created'
  skein topic bind events europe --filter 'header.region ^= eu'
  skein topic bind amq.topic mail --key 'orders.*.created'          as an AMQP client binds
  skein topic bind events archive --key '#' --to-topic";

#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic; one that exists is left unchanged.
    Create {
        /// The topic.
        topic: String,
        /// Queue for messages that match no binding; without one they are dropped.
        #[arg(long, value_name = "QUEUE")]
        alternate: Option<String>,
    },
    /// Declare a topic as an AMQP client declares an exchange. It may have the name of a queue.
    Declare(DeclareArgs),
    /// Change the queue for messages that match no binding.
    Update {
        /// The topic.
        topic: String,
        /// Queue for messages that match no binding.
        #[arg(long, value_name = "QUEUE", required_unless_present = "no_alternate")]
        alternate: Option<String>,
        /// Drop messages that match no binding.
        #[arg(long, conflicts_with = "alternate")]
        no_alternate: bool,
    },
    /// List topics.
    List,
    /// Show a topic and its bindings.
    Show {
        /// The topic.
        topic: String,
    },
    /// Bind a queue to a topic, to get its messages.
    #[command(after_help = BIND_EXAMPLES)]
    Bind(BindArgs),
    /// Remove a binding, given the options that it was made with.
    Unbind(BindArgs),
    /// Delete a topic but not its queues.
    Delete {
        /// The topic.
        topic: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct BindArgs {
    /// The topic.
    topic: String,
    /// The queue that gets its messages; with --to-topic, a topic.
    queue: String,
    /// Only messages that match: `key` or `header.NAME` with = or ^= (starts with), key ~ PATTERN, header.NAME exists,
    /// combined with and, or, not and parentheses [default: all messages]
    #[arg(long)]
    filter: Option<Filter>,
    /// Make it a declared binding with this routing key, which the topic matches according to its type.
    #[arg(long, conflicts_with = "filter")]
    key: Option<String>,
    /// Make it a declared binding to another topic, in place of the queue.
    #[arg(long, conflicts_with = "filter")]
    to_topic: bool,
    #[command(flatten)]
    arguments: ArgumentArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeclareArgs {
    /// The topic.
    topic: String,
    /// How messages are matched with declared bindings.
    #[arg(long = "type", value_name = "TYPE", default_value = "topic")]
    #[arg(value_parser = PossibleValuesParser::new(Routing::ALL.iter().map(|routing| routing.name()))
        .try_map(|name| routing(&name).ok_or("there is no such type")))]
    routing: Routing,
    /// Declare it as not durable, for clients that do so. It is replicated and on disk all the same.
    #[arg(long)]
    transient: bool,
    /// Delete the topic when its last binding is removed.
    #[arg(long)]
    auto_delete: bool,
    /// Refuse publishers: only other topics and dead letters reach it.
    #[arg(long)]
    internal: bool,
    /// Delay the messages of AMQP clients by their header x-delay.
    #[arg(long)]
    delayed: bool,
    #[command(flatten)]
    arguments: ArgumentArgs,
}

impl BindArgs {
    fn is_declared(&self) -> bool {
        self.key.is_some() || self.to_topic || !self.arguments.is_empty()
    }

    fn into_declared(self) -> anyhow::Result<DeclaredBinding> {
        anyhow::ensure!(self.filter.is_none(), "a binding has either a filter or arguments");
        let mut binding = DeclaredBinding::to_queue(self.topic, self.queue).key(self.key.unwrap_or_default());
        (binding.to_topic, binding.arguments) = (self.to_topic, self.arguments.into_arguments()?);
        Ok(binding)
    }
}

/// Returns the routing of an exchange type.
pub(crate) fn routing(name: &str) -> Option<Routing> {
    Routing::ALL.iter().copied().find(|routing| routing.name() == name)
}

pub(crate) async fn run(client: &Client, command: TopicCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        TopicCommand::Create { topic, alternate } => {
            let created = client.create_topic(&topic, alternate.as_deref()).await?;
            output.result(&json!({ "topic": topic, "created": created }), || match created {
                true => format!("created {topic}"),
                false => format!("{topic} exists already"),
            })?;
        }
        TopicCommand::Declare(args) => declare(client, args, output).await?,
        TopicCommand::Update { topic, alternate, no_alternate: _ } => {
            let updated = client.update_topic(&topic, alternate.as_deref()).await?;
            let declared = declared_bindings(client, Some(&topic)).await?;
            output.result(&topic_value(&updated, &declared), || format!("updated {topic}"))?;
        }
        TopicCommand::List => {
            list(&client.list_topics().await?, declared_bindings(client, None).await?, output)?;
        }
        TopicCommand::Show { topic } => {
            let topic = client.get_topic(&topic).await?;
            let declared = declared_bindings(client, Some(&topic.name)).await?;
            output.result(&topic_value(&topic, &declared), || topic_text(&topic, &declared))?;
        }
        TopicCommand::Bind(args) => {
            let (topic, queue) = (args.topic.clone(), args.queue.clone());
            let changed = match args.is_declared() {
                true => client.declare_binding(args.into_declared()?).await?,
                false => client.bind(&topic, &queue, args.filter).await?,
            };
            let value = json!({ "topic": topic, "queue": queue, "changed": changed });
            output.result(&value, || match changed {
                true => format!("bound {queue} to {topic}"),
                false => format!("{queue} has this binding to {topic} already"),
            })?;
        }
        TopicCommand::Unbind(args) => {
            let (topic, queue) = (args.topic.clone(), args.queue.clone());
            let changed = unbind(client, args).await?;
            let value = json!({ "topic": topic, "queue": queue, "changed": changed });
            output.result(&value, || match changed {
                true => format!("unbound {queue} from {topic}"),
                false => format!("{queue} was not bound to {topic}"),
            })?;
        }
        TopicCommand::Delete { topic } => {
            match client.delete_topic(&topic).await {
                // The node's error would advise creating the topic.
                Err(error) if error.reason() == Reason::TopicNotFound => {
                    let sentence = format!("there is no topic {topic:?}; nothing was deleted");
                    return Err(RewordedError::new(sentence, error.reason()).into());
                }
                deleted => deleted?,
            }
            output.result(&json!({ "topic": topic, "deleted": true }), || format!("deleted {topic}"))?;
        }
    }
    Ok(())
}

async fn declare(client: &Client, args: DeclareArgs, output: &Output) -> anyhow::Result<()> {
    let DeclareArgs { topic, routing, transient, auto_delete, internal, delayed, arguments } = args;
    let mut declaration = TopicDeclaration::new(routing);
    (declaration.durable, declaration.auto_delete) = (!transient, auto_delete);
    (declaration.internal, declaration.delayed) = (internal, delayed);
    declaration.arguments = arguments.into_arguments()?;
    let created = client.declare_topic(&topic, declaration).await?;
    Ok(output.result(&json!({ "topic": topic, "created": created }), || match created {
        true => format!("created {topic}"),
        false => format!("{topic} exists already, with the same declaration"),
    })?)
}

async fn unbind(client: &Client, args: BindArgs) -> anyhow::Result<bool> {
    let (topic, queue, to_topic) = (client.get_topic(&args.topic).await?, args.queue.clone(), args.to_topic);
    let (changed, is_bound) = if args.is_declared() {
        let is_bound = !to_topic && topic.bindings.iter().any(|binding| binding.queue == queue);
        (client.remove_binding(args.into_declared()?).await?, is_bound)
    } else {
        check_bound(&topic, &queue, args.filter.as_ref())?;
        (client.unbind(&topic.name, &queue, args.filter).await?, false)
    };
    let is_its = |binding: &DeclaredBinding| binding.destination == queue && binding.to_topic == to_topic;
    if !changed && (is_bound || declared_bindings(client, Some(&topic.name)).await?.iter().any(is_its)) {
        bail!("{queue} has no such binding to {}, but others; `skein topic show` lists them", topic.name);
    }
    Ok(changed)
}

/// A cluster below feature level 4 has none.
async fn declared_bindings(client: &Client, topic: Option<&str>) -> anyhow::Result<Vec<DeclaredBinding>> {
    match client.list_bindings(topic).await {
        Err(error) if error.reason() == Reason::FeatureLevelTooLow => Ok(Vec::new()),
        listed => Ok(listed?),
    }
}

/// Fails if the queue has bindings, but none with this filter: the user would wrongly assume that it is now unbound.
fn check_bound(topic: &Topic, queue: &str, filter: Option<&Filter>) -> anyhow::Result<()> {
    let of_queue: Vec<_> = topic.bindings.iter().filter(|binding| binding.queue == queue).collect();
    if of_queue.is_empty() || of_queue.iter().any(|binding| binding.filter.as_ref() == filter) {
        return Ok(());
    }
    let filters = of_queue.iter().map(|binding| match &binding.filter {
        Some(filter) => format!("--filter {:?}", filter.to_string()),
        None => "no --filter".to_owned(),
    });
    let filters = filters.collect::<Vec<_>>().join(" and with ");
    bail!("{queue} has no such binding to {}; it is bound with {filters}", topic.name)
}

fn list(topics: &[Topic], declared: Vec<DeclaredBinding>, output: &Output) -> anyhow::Result<()> {
    let mut by_source: BTreeMap<String, Vec<DeclaredBinding>> = BTreeMap::new();
    for binding in declared {
        by_source.entry(binding.source.clone()).or_default().push(binding);
    }
    let declared = |topic: &Topic| by_source.get(&topic.name).map_or(&[][..], Vec::as_slice);
    let heading = ["TOPIC", "BINDINGS", "ALTERNATE", "DECLARED"].map(str::to_owned).to_vec();
    let row = |topic: &Topic| {
        let alternate = topic.alternate_queue.clone().unwrap_or_else(|| "none".to_owned());
        let count = topic.bindings.len() + declared(topic).len();
        let declaration = topic.declaration.as_ref().map_or_else(|| "no".to_owned(), declaration_text);
        vec![topic.name.clone(), count.to_string(), alternate, declaration]
    };
    let text = || table(&[heading].into_iter().chain(topics.iter().map(row)).collect::<Vec<_>>());
    Ok(output.list(topics, |topic| topic_value(topic, declared(topic)), text)?)
}

fn topic_value(topic: &Topic, declared: &[DeclaredBinding]) -> Value {
    let bindings = topic.bindings.iter().map(|binding| {
        json!({ "queue": binding.queue, "filter": binding.filter.as_ref().map(ToString::to_string) })
    });
    let mut value = json!({
        "topic": topic.name,
        "alternate_queue": topic.alternate_queue,
        "bindings": bindings.collect::<Vec<_>>(),
    });
    if let Some(declaration) = &topic.declaration {
        value["declaration"] = json!({
            "type": declaration.routing.name(),
            "durable": declaration.durable,
            "auto_delete": declaration.auto_delete,
            "internal": declaration.internal,
            "delayed": declaration.delayed,
            "arguments": arguments::to_json(&declaration.arguments),
        });
    }
    if topic.declaration.is_some() || !declared.is_empty() {
        let binding = |binding: &DeclaredBinding| {
            json!({
                "destination": binding.destination,
                "to_topic": binding.to_topic,
                "key": bytes_value(&binding.key),
                "arguments": arguments::to_json(&binding.arguments),
            })
        };
        value["declared_bindings"] = declared.iter().map(binding).collect();
    }
    value
}

fn topic_text(topic: &Topic, declared: &[DeclaredBinding]) -> String {
    let alternate = topic.alternate_queue.as_deref().unwrap_or("none");
    let mut rows = vec![["QUEUE", "GETS"].map(str::to_owned).to_vec()];
    rows.extend(topic.bindings.iter().map(|binding| {
        let filter = binding.filter.as_ref().map_or_else(|| "everything".to_owned(), ToString::to_string);
        vec![binding.queue.clone(), filter]
    }));
    rows.extend(declared.iter().map(|binding| {
        let kind = if binding.to_topic { " (topic)" } else { "" };
        let key = format!("key {}", bytes_value(&binding.key));
        let gets = arguments::declaration_text(&[(&key, true)], &binding.arguments);
        vec![format!("{}{kind}", binding.destination), gets]
    }));
    let declaration = topic.declaration.as_ref().map(|of| format!("\ndeclared   {}", declaration_text(of)));
    let declaration = declaration.unwrap_or_default();
    format!("topic      {}\nalternate  {alternate}{declaration}\n\n{}", topic.name, table(&rows))
}

fn declaration_text(declaration: &TopicDeclaration) -> String {
    let flags = [
        (declaration.routing.name(), true),
        ("transient", !declaration.durable),
        ("auto-delete", declaration.auto_delete),
        ("internal", declaration.internal),
        ("delayed", declaration.delayed),
    ];
    arguments::declaration_text(&flags, &declaration.arguments)
}
