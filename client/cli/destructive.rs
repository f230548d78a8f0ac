//! Builds the confirmation prompt for a destructive command.

use skein_client::{Client, NodeId, Position, Queue, Reason, Retention};
use skein_proto::broker::ResetKafkaGroupRequest;

use crate::{
    Command,
    cluster::{ClusterCommand, last_holder_warning, tolerance},
    connections::{self, ConnectionsArgs, ConnectionsCommand},
    group::GroupCommand,
    kafka_group::{self, KafkaGroupCommand},
    namespace::NamespaceCommand,
    permission::PermissionCommand,
    policy::{self, PolicyCommand},
    queue::{QueueCommand, deletion},
    topic::TopicCommand,
    transaction::TransactionCommand,
    unacked::MessageArgs,
    user::{JwtCommand, TokenCommand, UserCommand},
};

const SKIPPED: &str = "Messages that it skips count as acked, and may be deleted.";

/// Returns `None` if the command destroys nothing.
pub(crate) async fn question(client: &Client, command: &Command) -> Option<String> {
    Some(match command {
        Command::Queue(command) => about_queue(client, command).await?,
        Command::Cluster(command) => about_cluster(client, command).await?,
        Command::Group(GroupCommand::Delete { queue, group, .. }) => {
            about_deletion(client, queue, group).await?
        }
        Command::Group(GroupCommand::Seek { queue, group, to, place, kafka }) => {
            about_seek(client, queue, group, place.position_or(*to), *kafka).await
        }
        Command::Group(GroupCommand::Ack(MessageArgs { of, offset, .. })) => {
            format!("Ack message {offset} of {:?} for {:?}? It may then be deleted.", of.queue, of.group)
        }
        Command::Connections(ConnectionsArgs {
            command: Some(ConnectionsCommand::Close { id, .. }), ..
        }) => {
            format!("Close connection {}?", connections::named(client, id).await)
        }
        Command::Group(GroupCommand::Update { queue, group, filter: Some(_), .. }) => {
            let found = deleting_acked(client, queue).await?;
            if found.has_counts {
                found.groups.iter().find(|each| each.name == *group && each.unacked_count > 0)?;
            }
            format!("Filter group {group:?} of {queue:?}? {SKIPPED}")
        }
        Command::Group(GroupCommand::Create { queue, group, start, place, filter })
            if filter.is_some() || place.position_or(*start) != Position::First =>
        {
            // A queue retains all its messages until it has a group. Only the first group can cause deletions; later
            // ones only make it retain more.
            deleting_acked(client, queue).await.filter(|found| found.groups.is_empty())?;
            format!("Create {group:?} as the first group of {queue:?}? {SKIPPED}")
        }
        Command::KafkaGroup(KafkaGroupCommand::Delete { group }) => {
            format!("Delete Kafka group {group:?} with its committed offsets?")
        }
        Command::Transaction(TransactionCommand::Abort { id, force }) => {
            let risk = if *force { " It may have committed in other shards." } else { "" };
            format!("Abort transaction {id:?}, and discard its messages?{risk}")
        }
        Command::Topic(TopicCommand::Delete { topic }) => {
            format!("Delete topic {topic:?} with its bindings?")
        }
        Command::Policy(PolicyCommand::Set { name, definition, apply_to, .. }) => {
            let existing = client.list_policies().await.unwrap_or_default();
            policy::may_delete(apply_to, definition, &existing).then(|| {
                format!("Set policy {name:?}? It may delete messages of the queues that it matches.")
            })?
        }
        Command::Policy(PolicyCommand::Delete { name }) => {
            format!("Delete policy {name:?}, and take back what it has set?")
        }
        Command::Namespace(NamespaceCommand::Delete { name }) => {
            format!("Delete namespace {name:?} with all permissions in it?")
        }
        Command::User(UserCommand::Delete { name }) => {
            format!("Delete user {name:?} with its password, tokens and permissions?")
        }
        Command::User(UserCommand::Token(TokenCommand::Revoke { user, name })) => {
            format!("Revoke token {name:?} of {user:?}, and end the streams that use it?")
        }
        Command::User(UserCommand::Jwt(JwtCommand::Remove { user, subject })) => {
            format!("Take the JWT subject {subject:?} from {user:?}, and end the streams that use it?")
        }
        Command::Permission(PermissionCommand::Clear { user }) => {
            format!("Take away all that {user:?} may do in this namespace?")
        }
        _ => return None,
    })
}

async fn about_seek(
    client: &Client,
    queue: &str,
    group: &str,
    position: Position,
    mut is_kafka: bool,
) -> String {
    if !is_kafka && let Ok(found) = client.get_queue(queue).await {
        is_kafka = kafka_group::is_meant(client, &found, group).await;
    }
    if !is_kafka {
        return format!("Move group {group:?} of {queue:?}? Messages that it skips count as acked.");
    }
    let request =
        ResetKafkaGroupRequest { dry_run: true, ..kafka_group::seek_request(queue, group, position) };
    let outcome = client.reset_kafka_group(&request).await.map(|planned| {
        let unacked: u64 =
            planned.offsets.iter().map(|reset| reset.end_offset.saturating_sub(reset.offset)).sum();
        format!(" It will have {unacked} unacked there.")
    });
    format!("Replace the offsets of Kafka group {group:?} in {queue:?}?{}", outcome.unwrap_or_default())
}

async fn about_deletion(client: &Client, queue: &str, group: &str) -> Option<String> {
    let unacked = match client.get_group(queue, group).await {
        Ok(group) => format!(", which has {} unacked messages", group.unacked_count),
        Err(error) if matches!(error.reason(), Reason::GroupNotFound | Reason::QueueNotFound) => {
            return None;
        }
        Err(_) => String::new(),
    };
    Some(format!("Delete group {group:?} of {queue:?}{unacked}?"))
}

async fn about_queue(client: &Client, command: &QueueCommand) -> Option<String> {
    let (QueueCommand::Delete { name }
    | QueueCommand::Purge { name, .. }
    | QueueCommand::Update { name, .. }) = command
    else {
        return None;
    };
    let queue = match client.get_queue(name).await {
        // The command itself reports this error.
        Err(error) if error.reason() == Reason::QueueNotFound => return None,
        found => found.ok(),
    };
    let count = queue.as_ref().filter(|queue| queue.has_counts).map(|queue| queue.message_count);
    let messages = match count {
        None => "messages".to_owned(),
        Some(1) => "1 message".to_owned(),
        Some(count) => format!("{count} messages"),
    };
    match command {
        QueueCommand::Delete { .. } => {
            let consumers = queue.as_ref().map_or(0, consumer_count);
            let connected = (consumers > 0).then(|| format!(" Consumers connected: {consumers}."));
            Some(format!("Delete queue {name:?} with its {messages}?{}", connected.unwrap_or_default()))
        }
        _ if count == Some(0) => None,
        QueueCommand::Purge { parked, .. } if parked.parked => {
            Some(format!("Delete parked messages of {name:?}?"))
        }
        QueueCommand::Purge { ready: true, .. } => Some(format!("Delete the ready messages of {name:?}?")),
        QueueCommand::Purge { .. } if count == Some(1) => Some(format!("Delete the {messages} of {name:?}?")),
        QueueCommand::Purge { .. } => Some(format!("Delete all {messages} of {name:?}?")),
        QueueCommand::Update { settings, clear, .. }
            if queue.is_none_or(|queue| deletion::may_delete(&queue, settings, clear)) =>
        {
            Some(format!("Update {name:?}? The new settings may delete some of its {messages}."))
        }
        _ => None,
    }
}

/// Returns a queue if it may have messages, and deletes those that its groups have acked.
async fn deleting_acked(client: &Client, name: &str) -> Option<Queue> {
    let queue = client.get_queue(name).await.ok()?;
    let may_have_messages = !queue.has_counts || queue.message_count > 0;
    (queue.settings.retention == Retention::UntilAcked && may_have_messages).then_some(queue)
}

fn consumer_count(queue: &Queue) -> u32 {
    queue.groups.iter().map(|group| group.consumer_count).sum()
}

async fn about_cluster(client: &Client, command: &ClusterCommand) -> Option<String> {
    match *command {
        ClusterCommand::Remove { node, undo: false } => {
            let warning = last_holder_warning(client, NodeId::new(node)).await;
            let warning = warning.map(|warning| format!(" Warning: {warning}.")).unwrap_or_default();
            Some(format!("Remove {} for good?{warning}", named(client, node).await?))
        }
        ClusterCommand::Replace { node, .. } => {
            Some(format!("Invite a node that replaces {} for good?", named(client, node).await?))
        }
        ClusterCommand::Replicas { count } if count % 2 == 1 => {
            let now = client.topology().await.map_or(u32::MAX, |topology| topology.shard_replicas);
            (count < now).then(|| format!("Delete replicas, so that {}?", tolerance(count as usize)))
        }
        ClusterCommand::Shards { count } => {
            Some(format!("Grow to {count} shards? Shards cannot be removed."))
        }
        ClusterCommand::RaiseLevel => {
            Some("Raise the feature level? Older versions cannot run in the cluster afterwards.".to_owned())
        }
        ClusterCommand::RequireAuth { undo: true } => {
            Some("Let clients without credentials do everything?".to_owned())
        }
        _ => None,
    }
}

/// Names a node with its address, since ids need not match the numbers in host names. `None` if there is no such node.
async fn named(client: &Client, id: u64) -> Option<String> {
    let Ok(topology) = client.topology().await else { return Some(format!("node {id}")) };
    let node = topology.node(NodeId::new(id))?;
    let address =
        node.peer_address.as_ref().or(Some(&node.grpc_address)).filter(|address| !address.is_empty());
    Some(format!("node {id}{}", address.map(|address| format!(" at {address}")).unwrap_or_default()))
}
