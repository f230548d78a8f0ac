//! Computes the rates of queues and their groups from two samples.

use std::collections::BTreeMap;

use skein_client::{Group, Queue};
use skein_proto::schema::broker::GroupBacklog;
use tokio::time::Instant;

use super::SortKey;
use crate::backlog::{Backlogs, whole_name};

/// The counts of all queues at one time.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) at: Instant,
    queues: BTreeMap<String, QueueCounts>,
}

/// A queue, or all partitions of one.
#[derive(Debug, Default)]
struct QueueCounts {
    published: u64,
    messages: u64,
    bytes: u64,
    /// How many messages each group has not acked.
    groups: BTreeMap<String, u64>,
    kafka_groups: Vec<GroupBacklog>,
}

/// A queue, and how busy it was between two times.
#[derive(Debug, PartialEq)]
pub(super) struct QueueActivity {
    pub(super) name: String,
    pub(super) published_per_s: f64,
    /// The number of retained messages.
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) groups: Vec<GroupActivity>,
}

#[derive(Debug, PartialEq)]
pub(super) struct GroupActivity {
    pub(super) name: String,
    /// Messages that were acked or became dead, per second.
    pub(super) done_per_s: f64,
    pub(super) unacked: u64,
    /// Stats that only the queue's leader has; `None` if it was not asked or did not answer.
    pub(super) known: Option<Group>,
    /// The number of consumers if it is a Kafka group.
    pub(super) kafka_consumers: Option<u32>,
}

impl Sample {
    /// Counts the partitions of a queue together.
    pub(super) fn of(at: Instant, listed: Vec<Queue>, backlogs: Backlogs) -> Self {
        let mut queues: BTreeMap<String, QueueCounts> = BTreeMap::new();
        for queue in listed {
            let counts = queues.entry(whole_name(&queue).to_owned()).or_default();
            counts.published += queue.next_offset.get();
            counts.messages += queue.message_count;
            counts.bytes += queue.message_bytes;
            for group in queue.groups {
                *counts.groups.entry(group.name).or_default() += group.unacked_count;
            }
        }
        for (name, backlog) in backlogs {
            if let Some(counts) = queues.get_mut(&name) {
                counts.kafka_groups = backlog.groups.into_iter().filter(|group| group.kafka).collect();
            }
        }
        Self { at, queues }
    }
}

impl QueueActivity {
    /// Adds what the queue's leader reports about its groups.
    pub(super) fn take_in(&mut self, groups: &[Group]) {
        for busy in self.groups.iter_mut().filter(|busy| busy.kafka_consumers.is_none()) {
            busy.known = groups.iter().find(|group| group.name == busy.name).cloned();
        }
    }

    fn done_per_s(&self) -> f64 {
        self.groups.iter().map(|group| group.done_per_s).sum()
    }

    fn backlog(&self) -> u64 {
        self.groups.iter().map(|group| group.unacked).max().unwrap_or(self.messages)
    }
}

/// Returns how busy the queues of the later sample were. A new queue starts from zero.
pub(super) fn between(before: &Sample, after: &Sample) -> Vec<QueueActivity> {
    let seconds = after.at.saturating_duration_since(before.at).as_secs_f64().max(f64::EPSILON);
    let rate = |count: u64| count as f64 / seconds;
    let done = |counts: &QueueCounts, unacked: u64| counts.published.saturating_sub(unacked);
    let nothing = QueueCounts::default();
    let busy = after.queues.iter().map(|(name, now)| {
        let then = before.queues.get(name).unwrap_or(&nothing);
        let groups = now.groups.iter().map(|(name, &unacked)| {
            // A new group starts with everything unacked. A group that was moved back has done less than before.
            let unacked_then = then.groups.get(name).copied().unwrap_or(then.published);
            let done_meanwhile = done(now, unacked).saturating_sub(done(then, unacked_then));
            GroupActivity {
                name: name.clone(),
                done_per_s: rate(done_meanwhile),
                unacked,
                known: None,
                kafka_consumers: None,
            }
        });
        let of_kafka = now.kafka_groups.iter().map(|group| {
            let done_now = done(now, group.backlog_messages);
            // A sample may lack the Kafka groups, so one that appears need not be new.
            let earlier = then.kafka_groups.iter().find(|earlier| earlier.name == group.name);
            let done_then = earlier.map_or(done_now, |earlier| done(then, earlier.backlog_messages));
            GroupActivity {
                name: group.name.clone(),
                done_per_s: rate(done_now.saturating_sub(done_then)),
                unacked: group.backlog_messages,
                known: None,
                kafka_consumers: Some(group.consumers),
            }
        });
        QueueActivity {
            name: name.clone(),
            // A queue that was deleted and created again has published less than before.
            published_per_s: rate(now.published.saturating_sub(then.published)),
            messages: now.messages,
            bytes: now.bytes,
            groups: groups.chain(of_kafka).collect(),
        }
    });
    busy.collect()
}

/// Sorts queues by rate or by backlog, the largest first, and equal ones by name.
pub(super) fn sort(queues: &mut [QueueActivity], by: SortKey) {
    let rate = |queue: &QueueActivity| queue.published_per_s + queue.done_per_s();
    queues.sort_by(|one, other| {
        let by_rate = rate(other).total_cmp(&rate(one));
        let by_backlog = other.backlog().cmp(&one.backlog());
        let order = match by {
            SortKey::Rate => by_rate.then(by_backlog),
            SortKey::Unacked => by_backlog.then(by_rate),
        };
        order.then_with(|| one.name.cmp(&other.name))
    });
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// A queue, how much was published to it, and the unacked counts of its groups.
    type QueueInput<'a> = (&'a str, u64, &'a [(&'a str, u64)]);

    fn sample(at: Instant, queues: &[QueueInput<'_>]) -> Sample {
        let counts = queues.iter().map(|(name, published, groups)| {
            let groups = groups.iter().map(|(name, unacked)| ((*name).to_owned(), *unacked)).collect();
            (
                (*name).to_owned(),
                QueueCounts { published: *published, messages: *published, groups, ..Default::default() },
            )
        });
        Sample { at, queues: counts.collect() }
    }

    fn names(queues: &[QueueActivity]) -> Vec<&str> {
        queues.iter().map(|queue| queue.name.as_str()).collect()
    }

    #[test]
    fn rates_come_from_the_difference_between_samples() {
        let begin = Instant::now();
        let before = sample(begin, &[("a", 100, &[("mail", 40)]), ("b", 7, &[("all", 0)])]);
        let later = begin + Duration::from_secs(2);
        let after = sample(later, &[("a", 160, &[("mail", 20)]), ("b", 7, &[("all", 7)]), ("c", 5, &[])]);
        let mut busy = between(&before, &after);
        let rates = |queue: &QueueActivity| (queue.published_per_s, queue.done_per_s());
        assert_eq!(busy.iter().map(rates).collect::<Vec<_>>(), [(30.0, 40.0), (0.0, 0.0), (2.5, 0.0)]);
        sort(&mut busy, SortKey::Rate);
        assert_eq!(names(&busy), ["a", "c", "b"]);
        sort(&mut busy, SortKey::Unacked);
        assert_eq!(names(&busy), ["a", "b", "c"], "b was moved back");
    }
}
