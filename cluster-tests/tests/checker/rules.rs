//! Tests the checks on timelines that are built event by event: a guarantee that is met is not flagged, and a violated
//! one is, by the right check only.

use std::{collections::BTreeSet, time::Duration};

use skein_cluster_tests::{
    checks::{Property, Verdict, judge},
    history::{
        Delivery, FaultEvent, History, Moment, Outcome, Publish, Reader, Seek, Settlement, SettlementKind,
        View,
    },
    rules::{MessageOptions, Rule},
    stamp::Identity,
};

/// A history that is built event by event. All messages come from one producer, and a message's number is its offset.
pub(crate) struct Timeline {
    rule: Rule,
    pub(crate) history: History,
}

pub(crate) const fn ms(ms: u64) -> Moment {
    Duration::from_millis(ms)
}

impl Timeline {
    pub(crate) fn of(rule: Rule) -> Self {
        let mut history = History { lease: Duration::from_secs(30), ..History::default() };
        history.rules.insert(rule.queue().to_owned(), rule);
        let graveyard = rule.dead_letter_queue().map(str::to_owned);
        history.dead_letter_queues.extend(graveyard.map(|graveyard| (rule.queue().to_owned(), graveyard)));
        let mut timeline = Self { rule, history };
        let reader = timeline.reader();
        timeline.history.readers.insert(reader);
        timeline
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader { queue: self.rule.queue().to_owned(), group: "work".to_owned() }
    }

    fn identity(&self, number: u64) -> Identity {
        let queue = self.rule.queue().to_owned();
        Identity { queue, producer: 1, sequence: number + 1, uuid: number + 1 }
    }

    /// Publishes a message at this moment, and confirms it ten milliseconds later.
    pub(crate) fn publish(mut self, number: u64, at_ms: u64, wishes: MessageOptions) -> Self {
        let (identity, outcome) = (self.identity(number), Outcome::Ok(number));
        let (invoked, returned) = (ms(at_ms), Some(ms(at_ms + 10)));
        self.history.publishes.push(Publish { identity, wishes, invoked, returned, outcome });
        self
    }

    /// Delivers a message at this moment.
    pub(crate) fn deliver(mut self, number: u64, at_ms: u64) -> Self {
        let (reader, identity) = (self.reader(), Ok(self.identity(number)));
        let before = self.history.deliveries.iter().filter(|delivery| delivery.offset == number);
        let attempt = before.fold(1, |attempt, _| attempt + 1);
        let received = ms(at_ms);
        self.history.deliveries.push(Delivery {
            reader,
            consumer: 1,
            offset: number,
            attempt,
            identity,
            received,
        });
        self
    }

    /// Makes the last delivery go to this consumer, and not to the first.
    pub(crate) fn to(mut self, consumer: u64) -> Self {
        self.history.deliveries.last_mut().expect("something was delivered").consumer = consumer;
        self
    }

    fn settle(mut self, number: u64, at_ms: u64, kind: SettlementKind) -> Self {
        let (reader, invoked, returned) = (self.reader(), ms(at_ms), Some(ms(at_ms + 1)));
        let (consumer, outcome) = (1, Outcome::Ok(()));
        let settlement = Settlement { reader, consumer, offset: number, kind, invoked, returned, outcome };
        self.history.settlements.push(settlement);
        self
    }

    /// Delivers a message and acks it.
    pub(crate) fn done(self, number: u64, at_ms: u64) -> Self {
        self.deliver(number, at_ms).settle(number, at_ms + 1, SettlementKind::Ack)
    }

    pub(crate) fn seek(mut self, to: u64, at_ms: u64) -> Self {
        let (reader, invoked, returned) = (self.reader(), ms(at_ms), Some(ms(at_ms + 10)));
        self.history.seeks.push(Seek { reader, to, invoked, returned, outcome: Outcome::Ok(()) });
        self
    }

    /// Adds views from two nodes that have these messages in the dead-letter queue.
    pub(crate) fn dead_letters(mut self, numbers: &[u64]) -> Self {
        let contents: Vec<_> = (0..).zip(numbers.iter().map(|number| Ok(self.identity(*number)))).collect();
        let graveyard = self.rule.dead_letter_queue().expect("the rule has a dead-letter queue");
        for node_id in [1, 2] {
            let queue = graveyard.to_owned();
            self.history.views.push(View {
                node_id,
                queue,
                invoked: Moment::MAX,
                contents: contents.clone(),
            });
        }
        self
    }

    pub(crate) fn disturb(mut self, at_ms: u64) -> Self {
        self.history.disturbances.push(FaultEvent { at: ms(at_ms), what: "a leader dies".to_owned() });
        self
    }

    #[track_caller]
    fn expect_pass(&self) {
        assert!(judge(&self.history).is_pass(), "{}", judge(&self.history));
    }

    #[track_caller]
    fn expect(&self, expected: Property) {
        match judge(&self.history) {
            Verdict::Violated(violations) => {
                let broken: BTreeSet<_> = violations.iter().map(|violation| violation.property).collect();
                assert_eq!(broken, [expected].into(), "{violations:#?}");
            }
            verdict => panic!("{expected:?} was broken, and the checks say: {verdict}"),
        }
    }
}

pub(crate) fn plain() -> MessageOptions {
    MessageOptions::default()
}

#[test]
fn a_leased_message_goes_to_no_other_consumer() {
    let leased = || Timeline::of(Rule::Ids).publish(0, 0, plain()).deliver(0, 100);
    leased().deliver(0, 200).to(2).expect(Property::RedeliveryJustified);
    leased().settle(0, 150, SettlementKind::Nack).deliver(0, 200).to(2).expect_pass();
    leased().disturb(150).deliver(0, 200).to(2).expect_pass();
    leased().deliver(0, 30_100).to(2).expect_pass();
    // The message was nacked once, and came to two other consumers.
    let twice = leased().settle(0, 150, SettlementKind::Nack).deliver(0, 200).to(2).deliver(0, 210).to(3);
    twice.expect(Property::RedeliveryJustified);
    // An ack that is still in flight does not end the delivery yet.
    let acking = leased().settle(0, 199, SettlementKind::Ack).deliver(0, 200).to(2);
    acking.expect(Property::RedeliveryJustified);
}

#[test]
fn lower_offsets_are_delivered_first() {
    let timeline = || Timeline::of(Rule::Ids).publish(0, 0, plain()).publish(1, 0, plain()).done(1, 100);
    timeline().done(0, 110).expect(Property::DeliveredInOrder);
    timeline().done(0, 110).to(2).expect_pass();
    timeline().disturb(105).done(0, 110).expect_pass();
    // Message 0 went to another consumer first, which nacked it.
    let returned = Timeline::of(Rule::Ids).publish(0, 0, plain()).publish(1, 0, plain()).deliver(0, 50).to(2);
    returned.settle(0, 60, SettlementKind::Nack).done(1, 100).done(0, 110).expect_pass();
}

#[test]
fn a_publish_after_a_confirm_gets_a_higher_offset() {
    // Message 1 is confirmed after 10 ms.
    let timeline = |first_at_ms| {
        let timeline = Timeline::of(Rule::Urgent).publish(0, first_at_ms, plain()).publish(1, 0, plain());
        timeline.done(0, 200).done(1, 210)
    };
    timeline(11).expect(Property::BehindConfirmed);
    timeline(9).expect_pass();
    let mut unknown = timeline(11);
    unknown.history.publishes[0].outcome = Outcome::Unknown("reset".to_owned());
    unknown.expect(Property::BehindConfirmed);
    let mut late = timeline(11);
    late.history.publishes[1].outcome = Outcome::Unknown("reset".to_owned());
    late.expect_pass();
}

#[test]
fn a_message_may_come_when_it_is_due_and_no_earlier() {
    let timeline = || {
        let delayed = MessageOptions { delay: Some(ms(500)), ..plain() };
        Timeline::of(Rule::Timed).publish(0, 100, delayed).dead_letters(&[])
    };
    timeline().done(0, 600).expect_pass();
    timeline().done(0, 590).expect(Property::NotBeforeDue);
    let mut clock = timeline().done(0, 590);
    clock.history.clocks_set.push(ms(50));
    clock.expect_pass();
}

#[test]
fn an_expired_message_is_not_delivered() {
    let timeline = || {
        let brief = MessageOptions { delay: Some(ms(500)), ttl: Some(ms(200)), ..plain() };
        Timeline::of(Rule::Timed).publish(0, 0, plain()).done(0, 1).publish(1, 100, brief)
    };
    timeline().done(1, 800).dead_letters(&[]).expect_pass();
    timeline().done(1, 3_000).dead_letters(&[]).expect(Property::NotAfterExpiry);
    timeline().disturb(1_500).done(1, 3_000).dead_letters(&[]).expect_pass();
    timeline().dead_letters(&[1]).expect_pass();
}

#[test]
fn a_dead_message_is_dead_lettered_once() {
    let failed = || {
        let timeline = Timeline::of(Rule::GivenUp).publish(0, 0, plain()).publish(1, 0, plain()).done(0, 20);
        timeline.deliver(1, 30).settle(1, 31, SettlementKind::Nack)
    };
    failed().dead_letters(&[1]).expect_pass();
    failed().dead_letters(&[1, 1]).expect(Property::GivenUpOnce);
    failed().dead_letters(&[]).expect(Property::GivenUpOnce);
    failed().dead_letters(&[1, 0]).expect(Property::GivenUpOnce);
    let rejected = || {
        let timeline = Timeline::of(Rule::GivenUp).publish(0, 0, plain()).deliver(0, 30);
        timeline.settle(0, 31, SettlementKind::Reject)
    };
    rejected().dead_letters(&[0]).expect_pass();
    rejected().dead_letters(&[]).expect(Property::GivenUpOnce);
    rejected().deliver(0, 90).dead_letters(&[0]).expect(Property::AckedStaysAcked);
    // The message was delivered, and neither nacked nor acked: there was no reason to dead-letter it.
    let taken = || Timeline::of(Rule::GivenUp).publish(0, 0, plain()).deliver(0, 30);
    taken().dead_letters(&[0]).expect(Property::GivenUpOnce);
}

#[test]
fn a_key_is_handled_in_order() {
    let timeline = || {
        let key = |key| MessageOptions { key: Some(key), ..plain() };
        let timeline =
            Timeline::of(Rule::Keyed).publish(0, 0, key(1)).publish(1, 0, key(2)).publish(2, 0, key(1));
        timeline.done(1, 20)
    };
    timeline().done(0, 30).done(2, 40).expect_pass();
    timeline().deliver(0, 30).done(2, 40).settle(0, 50, SettlementKind::Ack).expect(Property::KeysInOrder);
    timeline().done(2, 40).done(0, 50).expect(Property::KeysInOrder);
}

#[test]
fn duplicate_publishes_share_one_offset() {
    // The second publish is a duplicate, and is confirmed with an offset at which no message is stored.
    let timeline = || {
        let mut timeline = Timeline::of(Rule::Ids).publish(0, 0, plain()).publish(0, 50, plain());
        timeline.history.publishes[1].outcome = Outcome::Ok(1);
        timeline.done(0, 30)
    };
    timeline().expect_pass();
    let mut twice = timeline().done(0, 60);
    twice.history.deliveries[1].offset = 1;
    twice.history.settlements[1].offset = 1;
    twice.expect(Property::StoredOnce);
    let mut refused = timeline();
    refused.history.publishes[1].outcome = Outcome::Failed("no leader".to_owned());
    refused.expect_pass();
}

#[test]
fn the_most_urgent_that_waits_comes_first() {
    let timeline = || {
        let priority = |priority| MessageOptions { priority, ..plain() };
        let timeline = Timeline::of(Rule::Urgent).publish(0, 0, plain()).publish(1, 100, priority(2));
        timeline.publish(2, 120, priority(7)).done(0, 1_000)
    };
    timeline().done(2, 1_010).done(1, 1_020).expect_pass();
    timeline().done(1, 1_010).done(2, 1_020).expect(Property::MostUrgentFirst);
    timeline().disturb(900).done(1, 1_010).done(2, 1_020).expect_pass();
    // The more urgent message was published while the other one was in flight.
    let late = Timeline::of(Rule::Urgent).publish(0, 0, plain()).publish(1, 0, plain()).done(0, 30);
    late.publish(2, 30, MessageOptions { priority: 9, ..plain() }).done(1, 50).done(2, 60).expect_pass();
}

#[test]
fn a_group_goes_on_from_where_it_is_moved_to() {
    let timeline = || {
        let timeline =
            (0..4).fold(Timeline::of(Rule::Moved), |timeline, number| timeline.publish(number, 0, plain()));
        (0..4).fold(timeline, |timeline, number| timeline.done(number, 100 + number)).seek(2, 1_000)
    };
    timeline().done(2, 1_020).done(3, 1_030).expect_pass();
    timeline().done(2, 1_020).expect(Property::SeeksHonoured);
    timeline().expect(Property::SeeksHonoured);
    timeline().done(2, 1_020).done(3, 1_030).done(1, 2_500).expect(Property::SeeksHonoured);
    // Messages that were in flight still arrive, and deliveries after the next seek are not checked against this one.
    timeline().done(1, 1_200).done(2, 1_300).done(3, 1_310).expect_pass();
    let again = timeline().done(2, 1_020).seek(1, 5_000);
    again.done(1, 5_020).done(2, 5_030).done(3, 5_040).expect_pass();
}
