//! Both ends of a link, with their frames carried by hand.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};

use super::{
    link::{Link, Role},
    *,
};

struct Pair {
    caller: Link,
    leader: Link,
    incoming: Vec<(CallHeader, CallSender, CallReceiver)>,
}

impl Pair {
    fn new() -> Self {
        Self { caller: Link::new(Role::Caller), leader: Link::new(Role::Leader), incoming: Vec::new() }
    }

    /// Carries frames both ways until there are none. Returns how many batches that took.
    fn exchange(&mut self) -> usize {
        let next = |link: &Link| link.frames().next().now_or_never().flatten();
        let mut batches = 0;
        loop {
            if let Some(frames) = next(&self.caller) {
                self.incoming.extend(self.leader.receive(frames).unwrap());
            } else if let Some(frames) = next(&self.leader) {
                self.caller.receive(frames).unwrap();
            } else {
                return batches;
            }
            batches += 1;
        }
    }

    /// Opens a call, and returns the caller's receiver and the leader's sender.
    fn call(&mut self) -> (CallReceiver, CallSender) {
        let (_, replies) = self.caller.open(CallHeader::default(), "first".into()).unwrap();
        self.exchange();
        (replies, self.incoming.pop().unwrap().1)
    }
}

fn now(receiver: &mut CallReceiver) -> Option<Result<CallEvent, ForwardError>> {
    receiver.next().now_or_never()
}

fn large() -> Bytes {
    vec![7; 1 << 20].into()
}

#[test]
fn calls_that_gather_cross_in_one_batch_with_their_context() {
    let mut pair = Pair::new();
    let header = CallHeader {
        method: "Broker/Send".to_owned(),
        principal: Some("billing".to_owned()),
        remote_addr: Some("[::1]:4711".parse().unwrap()),
        timeout: Some(Duration::from_millis(1_500)),
        dead_letter: true,
    };
    let _calls: Vec<_> = (0..1_000).map(|_| pair.caller.open(header.clone(), "x".into())).collect();
    assert_eq!((pair.exchange(), pair.incoming.len()), (1, 1_000));
    let (arrived, _, requests) = &mut pair.incoming[999];
    assert_eq!((&*arrived, now(requests)), (&header, Some(Ok(CallEvent::Message("x".into())))));
}

#[test]
fn a_call_that_is_not_read_stays_at_the_leader_and_holds_up_no_other() {
    let mut pair = Pair::new();
    let (mut stalled, to_stalled) = pair.call();
    to_stalled.send(large());
    let (mut other, to_other) = pair.call();
    to_other.send("confirm".into());
    drop(to_other);
    pair.exchange();
    assert_eq!(now(&mut other), Some(Ok(CallEvent::Message("confirm".into()))));
    assert_eq!(now(&mut other), Some(Ok(CallEvent::End)));
    assert!(to_stalled.ready(0).now_or_never().is_none());

    assert_eq!(now(&mut stalled), Some(Ok(CallEvent::Announced((1 << 20) + 32))));
    stalled.grant();
    pair.exchange();
    assert_eq!(now(&mut stalled), Some(Ok(CallEvent::Message(large()))));
    assert!(to_stalled.ready(0).now_or_never().is_some());
}

#[test]
fn a_small_answer_overtakes_large_ones_of_other_calls() {
    let mut pair = Pair::new();
    let mut browsers: Vec<_> = (0..8).map(|_| pair.call()).collect();
    let (mut small, to_small) = pair.call();
    browsers.iter().for_each(|(_, sender)| sender.send(large()));
    pair.exchange();
    browsers.iter_mut().for_each(|(receiver, _)| receiver.grant());
    let carry =
        |from: &Link, to: &Link| to.receive(from.frames().next().now_or_never().unwrap().unwrap()).unwrap();
    carry(&pair.caller, &pair.leader);
    to_small.send("confirm".into());
    carry(&pair.leader, &pair.caller);
    assert_eq!(now(&mut small), Some(Ok(CallEvent::Message("confirm".into()))));
    assert_eq!(now(&mut browsers[7].0), None);
}

#[test]
fn a_refusal_comes_after_the_messages_before_it() {
    let mut pair = Pair::new();
    let (mut replies, mut sender) = pair.call();
    let failure = Failure { code: 8, reason: "QUEUE_FULL".to_owned(), message: "full".to_owned() };
    sender.send(large());
    sender.set_outcome(Err(failure.clone()));
    drop(sender);
    pair.exchange();
    assert!(matches!(now(&mut replies), Some(Ok(CallEvent::Announced(_)))));
    replies.grant();
    pair.exchange();
    assert_eq!(now(&mut replies), Some(Ok(CallEvent::Message(large()))));
    assert_eq!(now(&mut replies), Some(Err(ForwardError::Refused(failure))));
}

#[test]
fn the_leader_learns_that_a_client_is_gone() {
    let mut pair = Pair::new();
    let (replies, sender) = pair.call();
    assert!(sender.closed().now_or_never().is_none());
    drop(replies);
    pair.exchange();
    assert!(sender.closed().now_or_never().is_some());
}

#[test]
fn a_broken_link_tells_calls_that_were_sent_from_those_that_were_not() {
    let mut pair = Pair::new();
    let (mut sent, sender) = pair.call();
    let (_, mut unsent) = pair.caller.open(CallHeader::default(), Bytes::new()).unwrap();
    pair.caller.close("reset");
    pair.leader.close("reset");
    assert_eq!(now(&mut sent), Some(Err(ForwardError::Broken("reset".to_owned()))));
    assert_eq!(now(&mut unsent), Some(Err(ForwardError::Unreachable)));
    assert!(sender.closed().now_or_never().is_some());
}

#[test]
fn a_draining_link_takes_no_new_calls_and_ends_with_its_last() {
    let mut pair = Pair::new();
    let (replies, sender) = pair.call();
    pair.leader.drain();
    pair.exchange();
    assert!(pair.caller.open(CallHeader::default(), Bytes::new()).is_none());
    assert_eq!(pair.caller.frames().next().now_or_never(), None);
    drop(sender);
    pair.exchange();
    drop(replies);
    assert_eq!(pair.caller.frames().next().now_or_never(), Some(None));
}

#[test]
fn the_largest_requests_in_a_row_do_not_break_the_link() {
    let mut pair = Pair::new();
    let largest = Bytes::from(vec![7; LARGE_GRPC_MESSAGE_BYTES_MAX]);
    let (sender, _replies) = pair.caller.open(CallHeader::default(), largest.clone()).unwrap();
    let mut pump = Box::pin(client::pump(futures::stream::iter(vec![largest.clone(); 2]).boxed(), sender));
    for _ in 0..3 {
        assert!((&mut pump).now_or_never().is_none());
        pair.exchange();
        assert!(pair.incoming[0].2.message().now_or_never().is_none(), "it is granted, and not there yet");
        pair.exchange();
        assert_eq!(pair.incoming[0].2.message().now_or_never(), Some(Some(largest.clone())));
    }
}

#[test]
fn only_the_first_large_batch_of_a_publisher_waits_for_a_grant() {
    let mut pair = Pair::new();
    let batch = Bytes::from(vec![7; 100_000]);
    let (sender, _replies) = pair.caller.open(CallHeader::default(), batch.clone()).unwrap();
    pair.exchange();
    assert!(pair.incoming[0].2.message().now_or_never().is_none());
    for _ in 0..50 {
        pair.exchange();
        assert_eq!(pair.incoming[0].2.message().now_or_never(), Some(Some(batch.clone())));
        sender.send(batch.clone());
    }
    // A leader that takes no more is sent a bounded amount.
    (0..11).for_each(|_| sender.send(batch.clone()));
    pair.exchange();
    assert!(!sender.has_credit());
}
