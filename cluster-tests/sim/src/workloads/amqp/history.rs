//! The AMQP clients' history, and the checks on it. A message's body is its index among all publishes.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use crate::{clients::Clients, cluster::roster, network::Host, trace, world::Kind};

/// A node counts as healthy this long after its fault.
const RECOVERY: Duration = Duration::from_secs(5);

/// How long a commit may stay undecided once its connection is lost: its 5 s timeout, and time for the abort.
const ABORTED_WITHIN: Duration = Duration::from_secs(6);

#[derive(Default)]
pub(super) struct History {
    pub(super) channels: Vec<Channel>,
    /// The channel of each message.
    pub(super) published: Vec<usize>,
    pub(super) confirmed: BTreeSet<usize>,
    pub(super) deliveries: Vec<Delivery>,
    /// The unanswered commits, by channel.
    pub(super) open_commits: BTreeMap<usize, OpenCommit>,
}

pub(super) struct OpenCommit {
    /// How many messages were confirmed when it was sent. Later ones may be stored behind its messages.
    pub(super) confirmed_before: usize,
}

#[derive(Debug)]
pub(super) struct Channel {
    pub(super) node: Host,
    pub(super) during: Range<Duration>,
    pub(super) broken_by: Option<String>,
}

#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) message: usize,
    pub(super) channel: usize,
    pub(super) at: Duration,
    pub(super) is_redelivered: bool,
    pub(super) state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Held,
    Acked,
    Rejected,
    Requeued(Duration),
}

impl History {
    pub(super) fn messages(&self, state: State) -> BTreeSet<usize> {
        self.deliveries.iter().filter(|it| it.state == state).map(|it| it.message).collect()
    }

    /// Counts the confirmed messages that no undecided transaction can hold back.
    pub(super) fn deliverable_count(&self, now: Duration) -> usize {
        self.open_commits
            .iter()
            .filter(|(channel, _)| now.saturating_sub(self.channels[**channel].during.end) < ABORTED_WITHIN)
            .map(|(_, commit)| commit.confirmed_before)
            .fold(self.confirmed.len(), usize::min)
    }

    /// Checks that a queue has no duplicates, and has each channel's messages in the order of publishing.
    pub(super) fn check_stored(&self, stored: &[usize]) -> Result<()> {
        let mut last = BTreeMap::new();
        for &message in stored {
            let channel = self.published.get(message).context("a message was never published")?;
            if let Some(before) = last.insert(channel, message) {
                ensure!(before < message, "message {message} is stored after {before} of the same channel");
            }
        }
        Ok(())
    }

    /// Checks that first deliveries arrive in the queue's order. This needs a single active consumer: when a consumer
    /// leaves, its unsent messages are requeued without being flagged as redelivered.
    pub(super) fn check_order(&self, stored: &[usize]) -> Result<()> {
        let mut last = BTreeMap::new();
        for delivery in self.deliveries.iter().filter(|it| !it.is_redelivered) {
            // An unconfirmed message may have been stored after the queue was read.
            let Some(place) = stored.iter().position(|it| *it == delivery.message) else { continue };
            if last.insert(delivery.channel, place) >= Some(place) {
                let is_near = |it: &&Delivery| it.at.abs_diff(delivery.at) < Duration::from_secs(2);
                let near: Vec<_> = self.deliveries.iter().filter(is_near).collect();
                anyhow::bail!("out of order: {delivery:?}, among {near:?}");
            }
        }
        Ok(())
    }

    /// Checks that redeliveries are flagged, and that a channel survives another node's failure with its unacked
    /// messages and its acks.
    pub(super) fn check_channels(&self, cx: &Clients) -> Result<()> {
        let spared: Vec<_> = self.channels.iter().map(|channel| channel.is_spared(cx)).collect();
        for (channel, _) in self.channels.iter().zip(&spared).filter(|(_, is_spared)| **is_spared) {
            ensure!(channel.broken_by.is_none(), "a channel of a healthy node broke: {channel:?}");
            let met_fault = cx.faults.iter().any(|fault| channel.during.contains(&fault.during.start));
            trace::count("AMQP channels that outlived a fault", met_fault.into());
        }
        let mut by_message = BTreeMap::<_, Vec<&Delivery>>::new();
        for again in &self.deliveries {
            let earlier = by_message.entry(again.message).or_default();
            for first in &*earlier {
                // In any other case, the delivery that was sent first may have arrived last.
                let is_later = spared[again.channel] || first.channel == again.channel;
                let is_flagged = again.is_redelivered || (first.is_redelivered && !is_later);
                ensure!(is_flagged, "not flagged as redelivered: {again:?}, after {first:?}");
                let is_free = matches!(first.state, State::Requeued(at) if at <= again.at);
                ensure!(is_free || !is_later || !spared[first.channel], "{again:?} came despite {first:?}");
            }
            trace::count("AMQP redeliveries", (!earlier.is_empty()).into());
            earlier.push(again);
        }
        Ok(())
    }
}

impl Channel {
    /// Whether at most one node had faults while the channel was open, and it was not the channel's node.
    pub(super) fn is_spared(&self, cx: &Clients) -> bool {
        let mut faulty = BTreeSet::new();
        for fault in cx.faults.iter().filter(|fault| fault.during.start <= self.during.end) {
            let Some(unhealthy) = fault.unhealthy() else { continue };
            // Delays lengthen the nodes' timeouts, and leave a node marked as sick, long after they end.
            if matches!(fault.kind, Kind::SlowLinks(_) | Kind::SlowDisk(_)) {
                return false;
            }
            // A node whose torn write had to be discarded did not recover when its power returned.
            if fault.kind == Kind::PowerLoss && roster::with(|roster| roster.torn_write_given_up_at.is_some())
            {
                faulty.extend(&fault.nodes);
            }
            if self.during.start < unhealthy.end + RECOVERY {
                faulty.extend(fault.nodes.iter().copied());
                if let Kind::CutFrom(other) = fault.kind {
                    faulty.insert(other);
                }
            }
        }
        faulty.len() <= usize::from(cx.world.nodes >= 3) && !faulty.contains(&self.node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unanswered_commit_holds_back_only_later_messages_and_only_until_its_timeout() {
        let second = Duration::from_secs;
        let mut history = History { confirmed: (0..43).collect(), ..History::default() };
        history.channels.push(Channel { node: 3, during: second(1)..Duration::MAX, broken_by: None });
        assert_eq!(history.deliverable_count(second(2)), 43);

        history.open_commits.insert(0, OpenCommit { confirmed_before: 33 });
        assert_eq!(history.deliverable_count(second(10)), 33);

        history.channels[0].during.end = second(10);
        assert_eq!([15, 16].map(|at| history.deliverable_count(second(at))), [33, 43]);
    }
}
