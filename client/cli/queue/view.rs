//! Formats queues and groups.

use serde_json::{Value, json};
use skein_client::{Group, NodeId, Parking, Queue};

use super::{
    extra::{add_extra, extra_text},
    settings::{add_settings, parking_text, settings_text},
};
use crate::{
    backlog::{Backlogs, whole_name},
    output::{age, count_name, table, unix_ms, wide_table},
    text::command_line,
};

/// Formats a table with one row for each group. Over several partitions, a group has no single offset.
pub(crate) fn group_table(groups: &[Group], is_partitioned: bool) -> String {
    let heading = [
        "GROUP",
        "UNACKED",
        "BYTES",
        "OLDEST",
        "READY",
        "LEASED",
        "DELAYED",
        "RETURNED",
        "CONSUMERS",
        "ACKED UP TO",
        "PARKED",
        "DEAD-LETTERED",
        "DROPPED",
        "FILTER",
    ];
    let row = |group: &Group| {
        vec![
            group.name.clone(),
            group.unacked_count.to_string(),
            group.unacked_bytes.to_string(),
            group.oldest_unacked_at.map_or_else(|| "-".to_owned(), age),
            group.ready_count.to_string(),
            group.leased_count.to_string(),
            group.delayed_count.to_string(),
            group.returned_count.to_string(),
            group.consumer_count.to_string(),
            if is_partitioned { "-".to_owned() } else { group.acked_floor.to_string() },
            group.parked_count.to_string(),
            match group.dead_letters_waiting_count {
                0 => group.dead_lettered_count.to_string(),
                waiting => format!("{} (+{waiting})", group.dead_lettered_count),
            },
            group.dropped_count.to_string(),
            match &group.filter {
                Some(filter) => filter.to_string(),
                None if group.is_filter_omitted => "(see skein group show)".to_owned(),
                None => "-".to_owned(),
            },
        ]
    };
    let rows: Vec<_> =
        std::iter::once(heading.map(str::to_owned).to_vec()).chain(groups.iter().map(row)).collect();
    wide_table(&rows)
}

/// Suggests commands for parked messages, after an empty line; nothing if there are none.
pub(crate) fn parked_note(queue: &str, groups: &[Group]) -> String {
    let Some(oldest) = groups.iter().filter_map(|group| group.oldest_parked_at).min() else {
        return String::new();
    };
    let [browse, redrive] =
        ["skein browse", "skein queue redrive"].map(|command| command_line(command, queue, "--parked"));
    format!("\n\nmessages are parked, the oldest for {}:\n  {browse}\n  {redrive}", age(oldest))
}

pub(crate) fn group_value(group: &Group) -> Value {
    json!({
        "group": group.name,
        "acked_floor": group.acked_floor.get(),
        "unacked_count": group.unacked_count,
        "unacked_bytes": group.unacked_bytes,
        "oldest_unacked_at_ms": group.oldest_unacked_at.map(unix_ms),
        "ready_count": group.ready_count,
        "leased_count": group.leased_count,
        "delayed_count": group.delayed_count,
        "returned_count": group.returned_count,
        "consumer_count": group.consumer_count,
        "dead_letters_waiting_count": group.dead_letters_waiting_count,
        "parked_count": group.parked_count,
        "oldest_parked_at_ms": group.oldest_parked_at.map(unix_ms),
        "dead_lettered_count": group.dead_lettered_count,
        "dropped_count": group.dropped_count,
        "filter": group.filter.as_ref().map(ToString::to_string),
        "filter_omitted": group.is_filter_omitted,
    })
}

pub(crate) fn queue_table(queues: &[Queue], backlogs: Option<&Backlogs>) -> String {
    let mut heading = ["QUEUE", count_name("STORED", "MESSAGES"), "BYTES", "GROUPS", "SHARD", "LEADER"]
        .map(str::to_owned)
        .to_vec();
    heading.extend(backlogs.map(|_| "UNACKED".to_owned()));
    let row = |queue: &Queue| {
        let mut row = vec![
            queue.name.clone(),
            counted(queue, &queue.message_count),
            counted(queue, &queue.message_bytes),
            counted(queue, &queue.groups.len()),
            queue.shard.to_string(),
            leader(queue),
        ];
        row.extend(backlogs.map(|backlogs| match backlogs.get(whole_name(queue)) {
            Some(whole) if whole.name == queue.name => whole.backlog_messages.to_string(),
            Some(whole) => format!("{} (whole queue)", whole.backlog_messages),
            None => "?".to_owned(),
        }));
        row
    };
    let rows: Vec<_> = std::iter::once(heading).chain(queues.iter().map(row)).collect();
    table(&rows)
}

/// Formats everything about a queue, with each of its partitions if it has any.
pub(crate) fn queue_text(queue: &Queue, partitions: &[Queue]) -> String {
    let mut state = vec![
        ("queue", queue.name.clone()),
        (
            count_name("stored", "messages"),
            counted(queue, &format!("{} ({} bytes)", queue.message_count, queue.message_bytes)),
        ),
    ];
    if partitions.is_empty() {
        let offsets = match queue.message_count {
            0 => format!("none; the next is {}", queue.next_offset),
            _ => format!("{} up to, not including, {}", queue.first_offset, queue.next_offset),
        };
        state.push(("offsets", counted(queue, &offsets)));
        let led_by = match queue.leader {
            Some(node) => format!("led by node {node}"),
            None => "led by nobody: what is told here may be old".to_owned(),
        };
        state.push(("shard", format!("{}, {led_by}", queue.shard)));
    }
    let state = state.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    let settings = settings_text(&queue.settings).into_iter().map(|row| row.to_vec());
    let settings =
        settings.chain([vec!["parking".to_owned(), parking_text(queue.parking)]]).chain(extra_text(queue));
    let mut parts = vec![table(&state.chain(settings).collect::<Vec<_>>())];
    if !partitions.is_empty() {
        parts.push(queue_table(partitions, None));
    }
    if !queue.groups.is_empty() {
        parts.push(
            group_table(&queue.groups, queue.is_partitioned()) + &parked_note(&queue.name, &queue.groups),
        );
    }
    parts.join("\n\n")
}

pub(crate) fn queue_value(queue: &Queue) -> Value {
    let known = |value: Value| if queue.has_counts { value } else { Value::Null };
    // Each partition has its own id, shard and offsets.
    let is_one = !queue.is_partitioned();
    let of_one = |value: Value| if is_one { value } else { Value::Null };
    let mut value = json!({
        "queue": queue.name,
        "queue_id": of_one(queue.id.get().into()),
        "shard_id": of_one(queue.shard.get().into()),
        "leader_node_id": queue.leader.map(NodeId::get),
        "first_offset": of_one(known(queue.first_offset.get().into())),
        "next_offset": of_one(known(queue.next_offset.get().into())),
        "message_count": known(queue.message_count.into()),
        "message_bytes": known(queue.message_bytes.into()),
        "groups": known(queue.groups.iter().map(group_value).collect()),
    });
    add_settings(&mut value, &queue.settings);
    add_extra(&mut value, queue);
    value["parking_ms"] = match queue.parking {
        Parking::For(time) => u64::try_from(time.as_millis()).unwrap_or(u64::MAX).into(),
        _ => Value::Null,
    };
    value
}

/// Formats something that was counted, or a question mark if the counts are not known.
fn counted(queue: &Queue, value: &impl ToString) -> String {
    if queue.has_counts { value.to_string() } else { "?".to_owned() }
}

fn leader(queue: &Queue) -> String {
    queue.leader.map_or_else(|| "none".to_owned(), |node| node.to_string())
}

#[cfg(test)]
mod tests {
    use skein_proto::broker;

    use super::*;

    #[test]
    fn an_unknown_count_is_not_shown_as_zero() {
        let wire = broker::Queue { name: "orders".to_owned(), shard_id: 2, ..broker::Queue::default() };
        let mut queue = Queue::from(wire);
        let second_line = |queue: &Queue| {
            let listed = queue_table(std::slice::from_ref(queue), None);
            listed.lines().nth(1).unwrap().split_whitespace().map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(second_line(&queue), ["orders", "?", "?", "?", "2", "none"]);
        assert!(queue_text(&queue, &[]).contains("?"));
        assert_eq!(queue_value(&queue)["message_count"], Value::Null);
        queue.has_counts = true;
        assert_eq!(second_line(&queue), ["orders", "0", "0", "0", "2", "none"]);
        assert_eq!(queue_value(&queue)["message_count"], 0);
        assert!(queue_text(&queue, &[]).contains("none; the next is 0"));
    }
}
