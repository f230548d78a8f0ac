//! Formats the output of `skein top`.

use std::time::SystemTime;

use serde_json::{Value, json};
use skein_client::{MemberState, Topology};

use super::{
    fit::{self, Screen},
    rates::{GroupActivity, QueueActivity},
};
use crate::{
    backlog::label,
    output::{age, or_dash, rate, table, unix_ms},
    text::fitting,
};

/// The lines other than table rows: the cluster summary, a blank line, the heading, and the note on omitted queues.
const OTHER_LINES: usize = 4;

/// The released names, which scripts may look for.
const PIPED_HEADING: [&str; 9] =
    ["QUEUE", "PUBLISHED/S", "KEPT", "GROUP", "DONE/S", "UNACKED", "HELD", "CONSUMERS", "OLDEST"];

/// `left_out` queues are not in `queues`. With a screen, those that do not fit are left out too.
pub(super) fn text(
    topology: &Topology,
    queues: &[QueueActivity],
    left_out: usize,
    screen: Option<Screen>,
) -> String {
    let text = format!("{}\n\n{}", cluster(topology), queue_table(queues, left_out, screen));
    let Some(Screen { columns, rows }) = screen else { return text };
    text.lines().take(rows).map(|line| fitting(line.chars(), columns)).collect::<Vec<_>>().join("\n")
}

fn queue_table(queues: &[QueueActivity], left_out: usize, screen: Option<Screen>) -> String {
    let rows_max = screen.map_or(usize::MAX, |screen| screen.rows.saturating_sub(OTHER_LINES).max(1));
    let age = if screen.is_some() { short_age } else { age };
    let heading = if screen.is_some() { fit::HEADING } else { PIPED_HEADING };
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    let (mut queues_left_out, mut groups_left_out) = (left_out, 0);
    for queue in queues {
        let room = rows_max - (rows.len() - 1);
        if room == 0 {
            queues_left_out += 1;
            continue;
        }
        groups_left_out += queue.groups.len().saturating_sub(room);
        let of_queue = vec![queue.name.clone(), rate(queue.published_per_s), queue.messages.to_string()];
        let nothing = vec![String::new(); of_queue.len()];
        let mut groups = queue.groups.iter().take(room).map(|group| of_group(group, age));
        rows.push([of_queue, groups.next().unwrap_or_else(|| vec!["-".to_owned()])].concat());
        rows.extend(groups.map(|group| [nothing.clone(), group].concat()));
    }
    let more = match (groups_left_out, queues_left_out) {
        (0, 0) => String::new(),
        (0, queues) => format!("\n... and {queues} other queues"),
        (groups, 0) => format!("\n... and {groups} other groups"),
        (groups, queues) => format!("\n... and {groups} other groups, and {queues} other queues"),
    };
    if let Some(screen) = screen {
        rows = fit::narrowed(&rows, screen.columns);
    }
    format!("{}{more}", table(&rows))
}

/// Returns how long ago a time was, in its largest unit.
fn short_age(time: SystemTime) -> String {
    let seconds = time.elapsed().unwrap_or_default().as_secs();
    let larger = [(86_400, "d"), (3_600, "h"), (60, "m")].into_iter().find(|(length, _)| seconds >= *length);
    let (length, unit) = larger.unwrap_or((1, "s"));
    format!("{}{unit}", seconds / length)
}

/// Returns one line about the cluster and its faults.
fn cluster(topology: &Topology) -> String {
    let members: Vec<_> =
        topology.nodes.iter().filter(|node| node.standing != MemberState::Invited).collect();
    let up = members.iter().filter(|node| node.reachable).count();
    let leaderless = topology.shards.iter().filter(|shard| shard.leader.is_none()).count();
    let moving = topology.shards.iter().filter(|shard| !shard.activity.is_empty()).count();
    let mut line = format!("{up} of {} nodes up, {} shards", members.len(), topology.shards.len());
    let low_on_disk = members.iter().filter(|node| node.low_on_disk).count();
    let notes = [
        (leaderless, "without a leader"),
        (moving, "whose replicas change"),
        (low_on_disk, "nodes low on disk"),
    ];
    for (count, what) in notes.into_iter().filter(|(count, _)| *count > 0) {
        line = format!("{line}, {count} {what}");
    }
    line
}

fn of_group(group: &GroupActivity, age: fn(SystemTime) -> String) -> Vec<String> {
    let unknown = || "-".to_owned();
    let known = group.known.as_ref();
    vec![
        label(&group.name, group.kafka_consumers.is_some()),
        rate(group.done_per_s),
        group.unacked.to_string(),
        known.map_or_else(unknown, |known| known.leased_count.to_string()),
        or_dash(known.map(|known| known.consumer_count).or(group.kafka_consumers)),
        known.and_then(|known| known.oldest_unacked_at).map_or_else(unknown, age),
    ]
}

pub(super) fn value(topology: &Topology, queues: &[QueueActivity]) -> Value {
    let group = |group: &GroupActivity| {
        let known = group.known.as_ref();
        json!({
            "group": group.name,
            "done_per_s": group.done_per_s,
            "unacked_count": group.unacked,
            "leased_count": known.map(|known| known.leased_count),
            "consumer_count": known.map(|known| known.consumer_count).or(group.kafka_consumers),
            "oldest_unacked_at_ms": known.and_then(|known| known.oldest_unacked_at).map(unix_ms),
        })
    };
    let queue = |queue: &QueueActivity| {
        let (of_kafka, own): (Vec<_>, Vec<_>) =
            queue.groups.iter().partition(|group| group.kafka_consumers.is_some());
        json!({
            "queue": queue.name,
            "published_per_s": queue.published_per_s,
            "message_count": queue.messages,
            "message_bytes": queue.bytes,
            "groups": own.into_iter().map(group).collect::<Value>(),
            "kafka_groups": of_kafka.into_iter().map(group).collect::<Value>(),
        })
    };
    json!({
        "nodes_up": topology.nodes.iter().filter(|node| node.reachable).count(),
        "nodes": topology.nodes.len(),
        "shards_without_leader": topology.shards.iter().filter(|shard| shard.leader.is_none()).count(),
        "queues": queues.iter().map(queue).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::width;

    #[test]
    fn the_busiest_queues_stay_on_a_screen_of_any_size() {
        let group = |name: &str| GroupActivity {
            name: name.to_owned(),
            done_per_s: 1e6,
            unacked: 1 << 30,
            known: None,
            kafka_consumers: None,
        };
        let queue = |number: u32| QueueActivity {
            name: format!("{}-{number}", "注文".repeat(20)),
            published_per_s: 2e6,
            messages: 1 << 30,
            bytes: 0,
            groups: vec![group("mail"), group(&"audit\x1b".repeat(9)), group("bills")],
        };
        let queues: Vec<_> = (0..20).map(queue).collect();
        for (columns, rows) in [(200, 50), (80, 23), (50, 10)] {
            let text = queue_table(&queues, 5, Some(Screen { columns, rows }));
            let lines: Vec<_> = text.lines().collect();
            assert!(lines.len() + 2 == rows && lines.iter().all(|line| width(line) <= columns), "{text}");
            assert!(
                lines[0].contains("UNACKED") && lines[1].contains("-0 ") && lines[1].contains("2000000"),
                "{text}"
            );
        }
        let usual = queue_table(&queues, 5, Some(Screen { columns: 80, rows: 23 }));
        assert!(usual.ends_with("... and 2 other groups, and 18 other queues"), "{usual}");
        assert_eq!(queue_table(&queues, 0, None).lines().count(), 61);
    }

    #[test]
    fn small_rates_have_a_decimal() {
        assert_eq!([0.0, 0.04, 9.94, 10.4, 123_456.7].map(rate), ["0", "0.0", "9.9", "10", "123457"]);
    }
}
