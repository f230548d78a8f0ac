//! Tests of an inbox whose streams are lost and continued.

use super::*;

fn batch(first_offset: u64, count: u32) -> node::DeliveryBatch {
    node::DeliveryBatch { first_offset, count, attempt: 1, ..Default::default() }
}

fn delivery(first_offset: u64, count: u32) -> node::ConsumeResponse {
    node::ConsumeResponse { deliveries: vec![batch(first_offset, count)], ..Default::default() }
}

fn lost() -> Cause {
    Cause::new(Code::Unavailable, Reason::Unspecified, "gone")
}

fn first_of_next(inbox: &mut Inbox) -> Option<u64> {
    match inbox.poll_batch(Waker::noop()) {
        Poll::Ready(Some(Ok(batch))) => Some(batch.first_offset),
        _ => None,
    }
}

fn next_sent(inbox: &mut Inbox, stream: u64) -> node::StreamSettle {
    match inbox.poll_send(stream, Waker::noop()) {
        Poll::Ready(Some(sent)) => sent,
        other => panic!("nothing sent: {other:?}"),
    }
}

#[tokio::test]
async fn leases_end_with_their_stream_for_good() {
    let mut inbox = Inbox::default();
    inbox.begin_stream();
    inbox.receive(delivery(0, 10)).0.publish();
    assert_eq!(first_of_next(&mut inbox), Some(0));
    inbox.receive(delivery(10, 10)).0.publish();
    inbox.lose(&lost()).0.publish();
    assert_eq!(first_of_next(&mut inbox), None, "what was not taken is delivered again");
    let (settled, _) = inbox.settle(Settle::Ack, Offset::ZERO, 1);
    assert!(matches!(settled.await, Err(SettleError::LeaseLost(_))));
}

#[tokio::test]
async fn resumed_messages_survive_a_lost_stream() {
    let mut inbox = Inbox::default();
    assert_eq!(inbox.begin_stream().1, None);
    let run = Some(node::GroupRun { queue_id: 1, group_id: 2, seek_count: 3 });
    let subscribed = Some(node::Subscribed { consumer_id: 7, run, ..Default::default() });
    let first = node::ConsumeResponse { subscribed, group_consumers: 2, ..Default::default() };
    inbox.receive(first).0.publish();
    for first in [0, 10, 20] {
        inbox.receive(delivery(first, 10)).0.publish();
    }
    assert_eq!(first_of_next(&mut inbox), Some(0));
    drop(inbox.suspend());
    let (stream, resume) = inbox.begin_stream();
    let held = vec![node::OffsetRange { first: 0, count: 30 }];
    assert_eq!(
        resume,
        Some(node::Resume { held, group_consumers: 2, consumer_id: 7, run, returned: Vec::new() })
    );
    let (acked, _) = inbox.settle(Settle::Ack, Offset::ZERO, 1);
    assert!(inbox.poll_send(stream, Waker::noop()).is_pending(), "the node has not said what goes on");

    // Only a part of the second batch is resumed.
    let resumed = vec![node::OffsetRange { first: 0, count: 15 }, node::OffsetRange { first: 20, count: 10 }];
    let subscribed = Some(node::Subscribed { resumed, ..Default::default() });
    inbox.receive(node::ConsumeResponse { subscribed, ..Default::default() }).0.publish();
    let left = [first_of_next(&mut inbox), first_of_next(&mut inbox), first_of_next(&mut inbox)];
    assert_eq!(left, [Some(10), Some(20), None]);
    let sent = next_sent(&mut inbox, stream);
    assert_eq!(sent.acks, [node::OffsetRange { first: 0, count: 1 }]);
    let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: Vec::new() }];
    inbox.receive(node::ConsumeResponse { settled, ..Default::default() }).0.publish();
    acked.await.unwrap();
}

#[test]
fn a_consumer_that_lost_everything_subscribes_as_a_new_one() {
    let mut inbox = Inbox::default();
    inbox.begin_stream();
    let subscribed = Some(node::Subscribed { consumer_id: 7, ..Default::default() });
    let first = node::ConsumeResponse { subscribed, group_consumers: 2, ..delivery(0, 10) };
    inbox.receive(first).0.publish();
    drop(inbox.suspend());
    assert!(inbox.begin_stream().1.is_some());
    inbox.lose(&lost()).0.publish();
    assert_eq!(inbox.begin_stream().1, None);
    drop(inbox.suspend());
    assert_eq!(inbox.begin_stream().1, Some(node::Resume::default()));
}

#[test]
fn the_sender_of_a_lost_stream_learns_of_its_end() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    assert!(inbox.poll_send(stream, Waker::noop()).is_pending());
    assert!(inbox.suspend().is_some(), "nobody else would wake it");
    assert!(matches!(inbox.poll_send(stream, Waker::noop()), Poll::Ready(None)));
}

#[test]
fn a_cancel_is_sent_once_on_each_stream() {
    let mut inbox = Inbox::default();
    let (first, _) = inbox.begin_stream();
    assert!(!inbox.take_cancel(first));
    inbox.cancel();
    assert_eq!([first, first].map(|stream| inbox.take_cancel(stream)), [true, false]);
    inbox.suspend();
    let (second, _) = inbox.begin_stream();
    assert_eq!([second, first, second].map(|stream| inbox.take_cancel(stream)), [true, false, false]);
}

#[test]
fn a_closed_consumer_sends_its_acks_before_the_end() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    inbox.receive(delivery(0, 1)).0.publish();
    let (_settled, _) = inbox.settle(Settle::Ack, Offset::ZERO, 1);
    inbox.close(None);
    let sent = next_sent(&mut inbox, stream);
    assert!(inbox.poll_send(stream, Waker::noop()).is_pending());
    let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: Vec::new() }];
    let (answers, [_, sender]) = inbox.receive(node::ConsumeResponse { settled, ..Default::default() });
    answers.publish();
    assert!(sender.is_some());
    assert!(matches!(inbox.poll_send(stream, Waker::noop()), Poll::Ready(None)));
    assert!(inbox.holds_nothing());
}

#[test]
fn a_closed_consumer_reports_which_messages_were_read() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    [0, 10, 20].into_iter().for_each(|first| inbox.receive(delivery(first, 10)).0.publish());
    assert_eq!(first_of_next(&mut inbox), Some(0));
    assert_eq!(first_of_next(&mut inbox), Some(10));
    let (_settled, _) = inbox.settle(Settle::Ack, Offset::ZERO, 4);
    assert_eq!(inbox.take_leave(stream), None, "it goes on");
    inbox.close(Some(node::OffsetRange { first: 13, count: 7 }));
    inbox.receive(delivery(30, 10)).0.publish();
    let sent = next_sent(&mut inbox, stream);
    assert_eq!(inbox.take_leave(stream), None, "its acks come first");
    let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: Vec::new() }];
    inbox.receive(node::ConsumeResponse { settled, ..Default::default() }).0.publish();
    // The unacked messages of the first batch, and three messages of the second.
    let seen = vec![node::OffsetRange { first: 4, count: 9 }];
    assert_eq!(inbox.take_leave(stream), Some(node::Leave { seen }));
    assert_eq!(inbox.take_leave(stream), None, "once");
}

#[tokio::test]
async fn a_nacked_message_may_be_redelivered_before_the_answer() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    inbox.receive(delivery(0, 1)).0.publish();
    let (given_back, _) = inbox.settle(Settle::Nack { delay: None, attempt: 1, error: "" }, Offset::ZERO, 1);
    let sent = next_sent(&mut inbox, stream);
    inbox.receive(delivery(0, 1)).0.publish();
    let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: Vec::new() }];
    inbox.receive(node::ConsumeResponse { settled, ..Default::default() }).0.publish();
    given_back.await.unwrap();
    inbox.settle(Settle::Ack, Offset::ZERO, 1);
    let sent = next_sent(&mut inbox, stream);
    assert_eq!(sent.acks, [node::OffsetRange { first: 0, count: 1 }]);
}

#[tokio::test]
async fn a_refused_ack_leaves_nothing_behind_and_takes_nothing_along() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    for comes_again in [false, true] {
        inbox.receive(delivery(0, 1)).0.publish();
        let (acked, _) = inbox.settle(Settle::Ack, Offset::ZERO, 1);
        let sent = next_sent(&mut inbox, stream);
        if comes_again {
            inbox.receive(delivery(0, 1)).0.publish();
        }
        let offsets = Some(node::OffsetRange { first: 0, count: 1 });
        let failure = node::SettleFailure { offsets, reason: Reason::LeaseLost.into(), ..Default::default() };
        let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: vec![failure] }];
        inbox.receive(node::ConsumeResponse { settled, ..Default::default() }).0.publish();
        assert!(matches!(acked.await, Err(SettleError::LeaseLost(_))));
        assert_eq!(inbox.holds_nothing(), !comes_again);
    }
}

#[tokio::test]
async fn two_settlements_of_one_message_share_an_answer() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    inbox.receive(delivery(0, 1)).0.publish();
    let both = [(); 2].map(|()| inbox.settle(Settle::Ack, Offset::ZERO, 1).0);
    let sent = next_sent(&mut inbox, stream);
    let settled = vec![node::SettleResult { settle_id: sent.settle_id, failures: Vec::new() }];
    inbox.receive(node::ConsumeResponse { settled, ..Default::default() }).0.publish();
    for one in both {
        one.await.unwrap();
    }
    let (late, _) = inbox.settle(Settle::Ack, Offset::ZERO, 1);
    assert!(matches!(late.await, Err(SettleError::LeaseLost(_))));
}

#[test]
fn unanswered_settlements_are_resumed_and_resent() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    inbox.receive(delivery(0, 3)).0.publish();
    drop(inbox.settle(Settle::Ack, Offset::ZERO, 1));
    assert!(inbox.poll_send(stream, Waker::noop()).is_ready());
    drop(inbox.settle(Settle::Nack { delay: None, attempt: 1, error: "" }, Offset::new(1), 1));
    drop(inbox.suspend());
    let (stream, resume) = inbox.begin_stream();
    let resumed = resume.unwrap().held;
    assert_eq!(resumed, [node::OffsetRange { first: 0, count: 3 }]);
    let subscribed = Some(node::Subscribed { resumed, ..Default::default() });
    inbox.receive(node::ConsumeResponse { subscribed, ..Default::default() }).0.publish();
    let again = next_sent(&mut inbox, stream);
    assert_eq!(again.acks, [node::OffsetRange { first: 0, count: 1 }]);
    let next = next_sent(&mut inbox, stream);
    assert_eq!(next.nacks[0].offsets, Some(node::OffsetRange { first: 1, count: 1 }));
    assert!(!inbox.holds_nothing(), "the third message is neither");
}

#[test]
fn an_error_comes_once_and_ends_the_stream() {
    let mut inbox = Inbox::default();
    assert!(inbox.poll_batch(Waker::noop()).is_pending());
    assert!(inbox.fail(ConsumeError::NotAccepted(lost())).is_some());
    assert!(matches!(inbox.poll_batch(Waker::noop()), Poll::Ready(Some(Err(_)))));
    assert!(matches!(inbox.poll_batch(Waker::noop()), Poll::Ready(None)));
}

#[test]
fn leases_of_unread_messages_are_extended() {
    let mut inbox = Inbox::default();
    let (stream, _) = inbox.begin_stream();
    [0, 10, 30].into_iter().for_each(|first| inbox.receive(delivery(first, 10)).0.publish());
    assert_eq!(first_of_next(&mut inbox), Some(0));
    inbox.settle(Settle::Ack, Offset::new(5), 1);
    let mut extended = |all| {
        drop(inbox.extend_leases(4, all));
        let sent = next_sent(&mut inbox, stream);
        let ranges = sent.extends.into_iter().filter_map(|extend| extend.offsets);
        ranges.map(|range| (range.first, range.count)).collect::<Vec<_>>()
    };
    assert_eq!(extended(false), [(4, 1), (6, 14), (30, 10)]);
    assert_eq!(extended(true), [(0, 5), (6, 14), (30, 10)]);
}

#[test]
fn messages_that_come_again_are_there_once() {
    let mut inbox = Inbox::default();
    inbox.begin_stream();
    [0, 10].into_iter().for_each(|first| inbox.receive(delivery(first, 10)).0.publish());
    assert_eq!(first_of_next(&mut inbox), Some(0));
    assert!(!inbox.drop_older(&[batch(20, 5)]) && inbox.drop_older(&[batch(5, 10)]));
    inbox.receive(delivery(5, 10)).0.publish();
    // Two of them were taken before, and are settled now.
    inbox.settle(Settle::Ack, Offset::new(5), 2);
    let left: Vec<_> = std::iter::from_fn(|| first_of_next(&mut inbox)).collect();
    assert_eq!(left, [15, 7]);
}
