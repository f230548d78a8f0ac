//! `skein kafka-group`: list, show and delete the consumer groups of Kafka clients.

use std::time::Duration;

use anyhow::ensure;
use clap::Subcommand;
use serde_json::{Value, json};
use skein_client::{
    Client, KafkaGroup, KafkaGroupDetails, KafkaMember, KafkaOffset, Offset, Position, Queue, gateway,
};
use skein_proto::broker::{KafkaOffsetReset, ResetKafkaGroupRequest};

use crate::{
    connections::GroupConnections,
    output::{Output, age, count_name, or_dash, titled, unix_ms},
};

/// How long a command waits for extras that need every node or shard, such as the Kafka groups of a queue.
pub(crate) const BESIDE_WAIT_MAX: Duration = Duration::from_secs(2);

/// The note that such a command prints when that wait times out.
pub(crate) const NOT_KNOWN: &str = "Kafka groups are not known at the moment; see skein kafka-group list";

#[derive(Debug, Subcommand)]
pub(crate) enum KafkaGroupCommand {
    /// List Kafka consumer groups with their unacked messages, which Kafka calls lag.
    List {
        /// Only groups that read this queue, with their unacked messages in it.
        #[arg(long)]
        queue: Option<String>,
    },
    /// Show the members of a Kafka consumer group, and its offset and unacked messages in each partition.
    Show {
        /// The Kafka consumer group.
        group: String,
    },
    /// Delete a Kafka consumer group that has no members, with its committed offsets.
    Delete {
        /// The Kafka consumer group.
        group: String,
    },
}

pub(crate) async fn run(client: &Client, command: KafkaGroupCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        KafkaGroupCommand::List { queue } => {
            let groups = client.list_kafka_groups(queue.as_deref()).await?;
            output.list(&groups, group_value, || group_table(&groups))?;
        }
        KafkaGroupCommand::Show { group } => {
            let details = client.get_kafka_group(&group).await?;
            let connections = GroupConnections::find(client, "", &group).await;
            // Show connections only on a terminal, because scripts parse the tables.
            let shown = output.terminal_size().map(|_| &connections);
            output.result(&details_value(&details, &connections), || details_text(&details, shown))?;
        }
        KafkaGroupCommand::Delete { group } => {
            let existed = client.delete_kafka_group(&group).await?;
            ensure!(existed, "there is no Kafka group {group:?}; see `skein kafka-group list`");
            let value = json!({ "kafka_group": group, "deleted": true });
            output.result(&value, || format!("deleted Kafka group {group}"))?;
        }
    }
    Ok(())
}

/// Whether a name stands for a Kafka group. A queue's own group of that name takes precedence.
pub(crate) async fn is_meant(client: &Client, queue: &Queue, group: &str) -> bool {
    let lacks_own = queue.has_counts && queue.groups.iter().all(|own| own.name != group);
    lacks_own && client.get_kafka_group(group).await.is_ok()
}

pub(crate) fn seek_request(queue: &str, group: &str, position: Position) -> ResetKafkaGroupRequest {
    let position = Some(gateway::position_to_wire(position));
    ResetKafkaGroupRequest { name: group.to_owned(), queue: queue.to_owned(), position, dry_run: false }
}

pub(crate) async fn seek(
    client: &Client,
    request: &ResetKafkaGroupRequest,
    output: &Output,
) -> anyhow::Result<()> {
    let offsets = client.reset_kafka_group(request).await?.offsets;
    let values = offsets.iter().map(|reset| {
        json!({
            "partition": reset.partition,
            "previous_offset": reset.previous_offset,
            "offset": reset.offset,
            "end_offset": reset.end_offset,
        })
    });
    let rows = offsets.iter().map(|KafkaOffsetReset { partition, previous_offset, offset, end_offset }| {
        vec![partition.to_string(), or_dash(*previous_offset), offset.to_string(), end_offset.to_string()]
    });
    let ResetKafkaGroupRequest { name, queue, .. } = request;
    let value = json!({ "queue": queue, "kafka_group": name, "offsets": values.collect::<Value>() });
    let table = titled(&["PARTITION", "FROM", "TO", "END"], rows);
    Ok(output.result(&value, || format!("moved Kafka group {name} in {queue}\n\n{table}"))?)
}

/// Returns the Kafka groups that read a queue; `None` unless the cluster answers promptly.
pub(crate) async fn of_queue(client: &Client, queue: &str) -> Option<Vec<KafkaGroup>> {
    tokio::time::timeout(BESIDE_WAIT_MAX, client.list_kafka_groups(Some(queue))).await.ok()?.ok()
}

/// Formats the result of [`of_queue`], after an empty line; nothing if there are no groups.
pub(crate) fn beside(groups: Option<&[KafkaGroup]>) -> String {
    match groups {
        Some([]) => String::new(),
        Some(groups) => format!("\n\n{}", group_table(groups)),
        None => format!("\n\n{NOT_KNOWN}"),
    }
}

pub(crate) fn group_value(group: &KafkaGroup) -> Value {
    json!({
        "kafka_group": group.name,
        "state": group.state,
        "protocol": group.protocol,
        "protocol_type": group.protocol_type,
        "member_count": group.member_count,
        "lag": group.lag,
        "coordinator_node_id": group.coordinator.get(),
    })
}

fn details_value(details: &KafkaGroupDetails, connections: &GroupConnections) -> Value {
    let member =
        |KafkaMember { member_id, instance_id, client_id, client_host, assignments, .. }: &KafkaMember| {
            json!({
                "member_id": member_id,
                "instance_id": instance_id,
                "client_id": client_id,
                "client_host": client_host,
                "assignments": assignments,
                "connections": connections.ids(member_id),
            })
        };
    let offset = |offset: &KafkaOffset| {
        json!({
            "queue": offset.queue,
            "partition": offset.partition,
            "committed_offset": offset.committed.map(Offset::get),
            "committed_at_ms": offset.committed_at.map(unix_ms),
            "end_offset": offset.end.map(Offset::get),
            "lag": offset.lag,
        })
    };
    let mut value = group_value(&details.group);
    value["members"] = details.members.iter().map(member).collect();
    value["offsets"] = details.offsets.iter().map(offset).collect();
    value["truncated"] = details.is_truncated.into();
    value
}

fn details_text(details: &KafkaGroupDetails, connections: Option<&GroupConnections>) -> String {
    let mut parts = vec![group_table(std::slice::from_ref(&details.group))];
    if !details.offsets.is_empty() {
        let heading = ["QUEUE", "PARTITION", "OFFSET", "END", count_name("UNACKED", "LAG"), "COMMITTED"];
        parts.push(titled(&heading, details.offsets.iter().map(offset_row)));
    }
    if !details.members.is_empty() {
        let heading = ["MEMBER", "INSTANCE", "CLIENT", "HOST", "PARTITIONS"];
        parts.push(titled(&heading, details.members.iter().map(member_row)));
    }
    if let Some(connections) = connections.filter(|_| !details.members.is_empty()) {
        let row = |member: &KafkaMember| vec![member.member_id.clone(), connections.text(&member.member_id)];
        parts.push(titled(&["MEMBER", "CONNECTION"], details.members.iter().map(row)));
    }
    if details.is_truncated {
        parts.push("the group has more members or offsets than fit into one answer".to_owned());
    }
    parts.join("\n\n")
}

fn group_table(groups: &[KafkaGroup]) -> String {
    let row = |group: &KafkaGroup| {
        vec![
            group.name.clone(),
            group.lag.to_string(),
            group.member_count.to_string(),
            group.state.clone(),
            group.protocol.clone(),
            group.coordinator.to_string(),
        ]
    };
    titled(
        &["KAFKA GROUP", count_name("UNACKED", "LAG"), "MEMBERS", "STATE", "PROTOCOL", "COORDINATOR"],
        groups.iter().map(row),
    )
}

fn offset_row(offset: &KafkaOffset) -> Vec<String> {
    vec![
        offset.queue.clone(),
        offset.partition.to_string(),
        or_dash(offset.committed),
        or_dash(offset.end),
        or_dash(offset.lag),
        or_dash(offset.committed_at.map(|at| format!("{} ago", age(at)))),
    ]
}

fn member_row(member: &KafkaMember) -> Vec<String> {
    let assigned = member.assignments.iter().map(|(queue, partitions)| {
        format!("{queue}:{}", partitions.iter().map(u32::to_string).collect::<Vec<_>>().join(","))
    });
    vec![
        member.member_id.clone(),
        or_dash(member.instance_id.as_ref()),
        member.client_id.clone(),
        member.client_host.clone(),
        assigned.collect::<Vec<_>>().join(" "),
    ]
}

#[cfg(test)]
mod tests {
    use skein_proto::broker;

    use super::*;

    #[test]
    fn a_partition_without_a_commit_has_no_lag_and_a_queue_without_groups_no_table() {
        let wire =
            broker::KafkaOffset { queue: "orders".to_owned(), end_offset: Some(7), ..Default::default() };
        assert_eq!(offset_row(&wire.into()), ["orders", "0", "-", "7", "-", "-"]);
        assert_eq!(beside(Some(&[])), "");
        let group = broker::KafkaGroup { name: "mail".to_owned(), lag: 5, ..Default::default() };
        assert!(beside(Some(&[group.into()])).lines().last().unwrap().starts_with("mail         5"));
    }
}
