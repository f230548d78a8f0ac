//! Counts the messages of queues at their leaders, and derives rates from earlier counts.

use std::{collections::BTreeMap, iter::Sum, sync::MutexGuard, time::Duration};

use futures::future;
use skein_node_env::{clock::Clock, lock::Mutex};
use skein_node_service::{ErrorKind, RequestContext, Service};
use skein_proto::{
    names::DEFAULT_GROUP,
    schema::node::{GetQueueRequest, Queue, QueueCounts},
};
use tokio::time;

use super::{listing::PAGE_ITEMS_MAX, refusal::Refusal};

/// How many queues are asked for at a time.
const AT_ONCE: usize = 64;

/// RabbitMQ's interval of statistics. Rates span at least this once there are samples, and listings of more than a page
/// reuse counts for as long, which bounds their cost however often they are asked for.
const INTERVAL: Duration = Duration::from_secs(5);

/// The shortest span of a rate. The first reader of a queue waits for it: an autoscaler would act on a rate of 0.
const SPAN_MIN: Duration = Duration::from_millis(500);

/// Older samples are of no use. Autoscalers ask every 15 or 30 s.
const AGE_MAX: Duration = Duration::from_secs(90);

/// The most queues with samples, at some 200 bytes each.
const QUEUES_MAX: usize = 200_000;

/// A queue without a leader is asked for again for this long: more than a failover takes, and less than KEDA waits.
const FAILOVER_WAIT_MAX: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The samples that this node has taken, by the id of the queue.
#[derive(Default)]
pub(super) struct Sampler {
    histories: Mutex<Histories>,
    /// Held while more than a page is counted, so that the next reader finds the samples.
    counting_many: tokio::sync::Mutex<()>,
}

/// Counts for one request.
pub(super) struct Counter<'a> {
    pub(super) sampler: &'a Sampler,
    pub(super) service: &'a Service,
    pub(super) clock: &'a Clock,
}

/// A queue to count, and the context of its namespace.
pub(super) struct QueueToCount<'a> {
    pub(super) context: &'a RequestContext,
    pub(super) name: String,
    pub(super) id: u64,
}

/// A queue as one group sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Counts {
    pub(super) ready: u64,
    pub(super) unacknowledged: u64,
    pub(super) consumers: u64,
    pub(super) published: u64,
    /// These two begin again with each leader.
    pub(super) delivered: u64,
    pub(super) acked: u64,
    /// Per second.
    pub(super) publish_rate: f64,
    pub(super) delivery_rate: f64,
    pub(super) ack_rate: f64,
}

#[derive(Default)]
struct Histories {
    by_queue: BTreeMap<u64, History>,
    swept_at: Duration,
}

#[derive(Clone, Copy)]
struct History {
    /// Where the span of rates begins.
    base: Sample,
    /// Becomes the base once it is old enough.
    next_base: Sample,
    latest: Sample,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Duration,
    counts: Counts,
}

impl Counter<'_> {
    /// Returns the counts of each queue; `None` for one that is gone. Fails rather than risk an undercount.
    pub(super) async fn count(&self, queues: &[QueueToCount<'_>]) -> Result<Vec<Option<Counts>>, Refusal> {
        if queues.len() > PAGE_ITEMS_MAX {
            let _alone = self.sampler.counting_many.lock().await;
            return Ok(counts_of(&self.sample_all(queues, INTERVAL).await?));
        }
        let mut histories = self.sample_all(queues, Duration::ZERO).await?;
        if let Some(missing) = histories.iter().flatten().filter_map(History::missing_span).max() {
            time::sleep(missing).await;
            histories = self.sample_all(queues, Duration::ZERO).await?;
        }
        Ok(counts_of(&histories))
    }

    /// Like [`Self::count`], where rates may be missing.
    pub(super) async fn total(&self, queues: &[QueueToCount<'_>]) -> Result<Counts, Refusal> {
        let _alone = self.sampler.counting_many.lock().await;
        let reuse = if queues.len() > PAGE_ITEMS_MAX { INTERVAL } else { Duration::ZERO };
        Ok(counts_of(&self.sample_all(queues, reuse).await?).into_iter().flatten().sum())
    }

    async fn sample_all(
        &self,
        queues: &[QueueToCount<'_>],
        reuse: Duration,
    ) -> Result<Vec<Option<History>>, Refusal> {
        let mut histories = Vec::with_capacity(queues.len());
        for chunk in queues.chunks(AT_ONCE) {
            let samples: Vec<_> = chunk.iter().map(|queue| self.sample(queue, reuse)).collect();
            histories.extend(future::try_join_all(samples).await?);
        }
        Ok(histories)
    }

    async fn sample(&self, queue: &QueueToCount<'_>, reuse: Duration) -> Result<Option<History>, Refusal> {
        let known = self.sampler.lock().by_queue.get(&queue.id).copied();
        if known.is_some_and(|known| self.clock.monotonic().saturating_sub(known.latest.at) < reuse) {
            return Ok(known);
        }
        let described = self.describe(queue.context, &queue.name).await?;
        let Some(Queue { queue_id, counts: Some(counts), .. }) = described else { return Ok(None) };
        let mut histories = self.sampler.lock();
        let sample = Sample { at: self.clock.monotonic(), counts: Counts::of(&counts) };
        Ok(Some(histories.record(queue_id, sample)))
    }

    /// Describes a queue as its leader sees it; `None` if there is none. A partitioned queue has no id and no leader.
    pub(super) async fn describe(
        &self,
        context: &RequestContext,
        name: &str,
    ) -> Result<Option<Queue>, Refusal> {
        let deadline = self.clock.monotonic() + FAILOVER_WAIT_MAX;
        loop {
            let answer =
                self.service.native().get_queue(context, GetQueueRequest { name: name.to_owned() }).await;
            let why = match answer.map(|answer| answer.queue) {
                Ok(Some(queue)) if queue.queue_id == 0 || queue.leader_node_id != 0 => {
                    return Ok(Some(queue));
                }
                // The answer of a follower, which knows no consumers and nothing that is ready.
                Ok(_) => format!("queue {name:?} has no leader, so its messages cannot be counted"),
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Unavailable => error.to_string(),
                Err(error) => return Err(error.into()),
            };
            if self.clock.monotonic() >= deadline {
                return Err(Refusal::unavailable(&why));
            }
            time::sleep(RETRY_AFTER).await;
        }
    }
}

impl Sampler {
    fn lock(&self) -> MutexGuard<'_, Histories> {
        self.histories.lock()
    }
}

impl Histories {
    fn record(&mut self, queue: u64, latest: Sample) -> History {
        let age = |sample: &Sample| latest.at.saturating_sub(sample.at);
        if latest.at.saturating_sub(self.swept_at) > AGE_MAX {
            self.by_queue.retain(|_, history| age(&history.latest) <= AGE_MAX);
            self.swept_at = latest.at;
        }
        let history = match self.by_queue.get(&queue).filter(|known| age(&known.next_base) <= AGE_MAX) {
            Some(known) if age(&known.next_base) >= INTERVAL => {
                History { base: known.next_base, next_base: latest, latest }
            }
            Some(known) => History { latest, ..*known },
            None => History { base: latest, next_base: latest, latest },
        };
        self.by_queue.insert(queue, history);
        if self.by_queue.len() > QUEUES_MAX {
            self.by_queue.pop_first();
        }
        history
    }
}

impl History {
    /// Returns how much longer it takes until rates can be told, unless they can.
    fn missing_span(&self) -> Option<Duration> {
        let missing = SPAN_MIN.saturating_sub(self.latest.at.saturating_sub(self.base.at));
        (!missing.is_zero() && self.latest.counts.published > 0).then_some(missing)
    }

    fn counts(&self) -> Counts {
        let (base, latest) = (self.base.counts, self.latest.counts);
        let span = self.latest.at.saturating_sub(self.base.at).max(SPAN_MIN);
        // A counter that has fallen has begun again.
        let rate = |from: u64, to: u64| to.checked_sub(from).unwrap_or(to) as f64 / span.as_secs_f64();
        Counts {
            publish_rate: rate(base.published, latest.published),
            delivery_rate: rate(base.delivered, latest.delivered),
            ack_rate: rate(base.acked, latest.acked),
            ..latest
        }
    }
}

impl Counts {
    /// By the group of AMQP consumers or, in a queue without it, the slowest one. Without any, all messages wait.
    fn of(queue: &QueueCounts) -> Self {
        let group =
            queue.groups.iter().max_by_key(|group| (group.name == DEFAULT_GROUP, group.unacked_messages));
        let all = Self { ready: queue.messages, published: queue.next_offset, ..Self::default() };
        group.map_or(all, |group| Self {
            ready: group.ready_messages,
            unacknowledged: group.leased_messages,
            consumers: group.consumers.into(),
            delivered: group.delivered_total,
            acked: group.acked_total,
            ..all
        })
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            ready: sum.ready + one.ready,
            unacknowledged: sum.unacknowledged + one.unacknowledged,
            consumers: sum.consumers + one.consumers,
            published: sum.published + one.published,
            delivered: sum.delivered + one.delivered,
            acked: sum.acked + one.acked,
            publish_rate: sum.publish_rate + one.publish_rate,
            delivery_rate: sum.delivery_rate + one.delivery_rate,
            ack_rate: sum.ack_rate + one.ack_rate,
        })
    }
}

fn counts_of(histories: &[Option<History>]) -> Vec<Option<Counts>> {
    histories.iter().map(|history| history.as_ref().map(History::counts)).collect()
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::Group;

    use super::*;

    #[test]
    fn rates_span_the_last_interval_and_survive_a_new_leader() {
        let mut histories = Histories::default();
        let mut record = |at_ms: u64, published: u64, delivered: u64| {
            let counts = Counts { published, delivered, ..Counts::default() };
            let history = histories.record(7, Sample { at: Duration::from_millis(at_ms), counts });
            (history.missing_span(), history.counts().publish_rate, history.counts().delivery_rate)
        };
        assert_eq!(record(0, 100, 100), (Some(SPAN_MIN), 0.0, 0.0));
        assert_eq!(record(500, 110, 105), (None, 20.0, 10.0));
        assert_eq!(record(10_000, 300, 200), (None, 20.0, 10.0));
        assert_eq!(record(12_500, 350, 225), (None, 20.0, 10.0), "a second reader does not shorten the span");
        assert_eq!(record(40_000, 600, 60), (None, 10.0, 2.0));
        assert_eq!(record(200_000, 900, 60), (Some(SPAN_MIN), 0.0, 0.0), "the last sample is too old");
    }

    #[test]
    fn the_default_group_counts_or_else_the_slowest() {
        let ready = |groups: &[(&str, u64)]| {
            let group = |(name, count): &(&str, u64)| Group {
                name: (*name).to_owned(),
                unacked_messages: *count,
                ready_messages: *count,
                ..Group::default()
            };
            let groups = groups.iter().map(group).collect();
            Counts::of(&QueueCounts { messages: 9, groups, ..QueueCounts::default() }).ready
        };
        assert_eq!(ready(&[("audit", 5), (DEFAULT_GROUP, 1), ("mail", 3)]), 1);
        assert_eq!(ready(&[("audit", 5), ("mail", 3)]), 5);
        assert_eq!(ready(&[]), 9);
    }
}
