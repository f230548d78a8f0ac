//! Tests of what is held back, for whom, and for how long.

use std::ops::Range;

use futures::{
    FutureExt as _,
    channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded},
};
use proptest::prelude::*;
use skein_node_env::tasks;
use skein_node_storage::log::Entry;
use skein_proto::ids::ShardId;

use super::*;
use crate::wire::Vote;

const FAST: NodeId = NodeId::new(2);
const SLOW: NodeId = NodeId::new(3);

/// A request's entry range and commit index.
type SentRequest = (Range<u64>, u64);

struct Link {
    source: UnboundedSender<AppendRequest>,
    paced: PacedRequests<UnboundedReceiver<AppendRequest>>,
}

fn id(index: u64) -> Option<EntryId> {
    Some(EntryId { term: 1, index })
}

fn request(indexes: Range<u64>, committed: u64, entry_bytes: usize) -> AppendRequest {
    let payload = bytes::Bytes::from(vec![0; entry_bytes]);
    AppendRequest {
        shard: ShardId::new(1),
        vote: Vote { term: 1, node: NodeId::new(1), committed: true },
        previous: id(indexes.start - 1),
        leader_commit: id(committed),
        entries: indexes.map(|index| Entry { index, term: 1, payload: payload.clone() }).collect(),
    }
}

fn sent(request: &AppendRequest) -> SentRequest {
    let first = request.previous.map_or(0, |id| id.index + 1);
    let indexes = first..first + request.entries.len() as u64;
    assert!(request.entries.iter().map(|entry| entry.index).eq(indexes.clone()));
    (indexes, request.leader_commit.map_or(0, |id| id.index))
}

impl Link {
    /// A link on which entry 1 has just been sent, as committed.
    fn new(pacer: &Pacer, follower: NodeId) -> Self {
        pacer.note_entry(true);
        let (source, requests) = unbounded();
        let mut link = Self { source, paced: pacer.pace(follower, requests) };
        assert_eq!(link.offer(1..2, 1), [(1..2, 1)]);
        link
    }

    fn spare(pacer: &Pacer) -> Self {
        let link = Self::new(pacer, SLOW);
        pacer.note_answer(SLOW, &AppendResult::Matched(id(1)));
        link
    }

    /// Returns the requests that are sent at once.
    fn offer(&mut self, indexes: Range<u64>, committed: u64) -> Vec<SentRequest> {
        self.offer_request(request(indexes, committed, 10))
    }

    fn offer_request(&mut self, request: AppendRequest) -> Vec<SentRequest> {
        self.source.unbounded_send(request).expect("the link has the receiver");
        self.due()
    }

    fn due(&mut self) -> Vec<SentRequest> {
        std::iter::from_fn(|| self.paced.next().now_or_never()?).map(|request| sent(&request)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_notice_rides_along_with_the_next_entry_or_goes_alone_later() {
    let mut link = Link::new(&Pacer::default(), FAST);
    assert_eq!(link.offer(2..3, 1), [(2..3, 1)]);
    assert_eq!(link.offer(3..3, 2), []);
    assert_eq!(link.offer(3..4, 2), [(3..4, 2)]);
    assert_eq!(link.offer(4..4, 3), []);
    let held_at = Instant::now();
    assert_eq!(sent(&link.paced.next().await.unwrap()), (4..4, 3));
    assert_eq!(held_at.elapsed(), NOTICE_WAIT_MAX);
}

#[tokio::test(start_paused = true)]
async fn the_spare_gets_its_entries_in_one_request_but_the_first_after_a_pause_at_once() {
    let mut link = Link::spare(&Pacer::default());
    for index in 2..5 {
        assert_eq!(link.offer(index..index + 1, index - 1), []);
        assert_eq!(link.offer(index + 1..index + 1, index), []);
    }
    let held_at = Instant::now();
    assert_eq!(sent(&link.paced.next().await.unwrap()), (2..5, 4));
    assert_eq!(held_at.elapsed(), SPARE_WAIT_MAX);
    time::advance(SPARE_WAIT_MAX).await;
    assert_eq!(link.offer(5..6, 4), [(5..6, 4)]);
}

#[tokio::test(start_paused = true)]
async fn the_spare_gets_its_entries_early_when_commits_stall() {
    let mut link = Link::spare(&Pacer::default());
    for index in 2..5 {
        time::advance(HEDGE_AFTER / 2).await;
        assert_eq!(link.offer(index..index + 1, index - 1), []);
    }
    let stalled_at = Instant::now();
    time::advance(HEDGE_AFTER / 2).await;
    assert_eq!(link.offer(5..6, 3), []);
    assert_eq!(sent(&link.paced.next().await.unwrap()), (2..6, 3));
    assert_eq!(stalled_at.elapsed(), HEDGE_AFTER);
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_opens_a_queue_and_its_commit_go_at_once() {
    let pacer = Pacer::default();
    let mut link = Link::spare(&pacer);
    assert_eq!(link.offer(2..3, 1), []);
    pacer.note_entry(false);
    assert_eq!(link.offer(3..4, 2), [(2..4, 2)]);
    assert_eq!(link.offer(4..4, 3), [(4..4, 3)]);
}

#[tokio::test(start_paused = true)]
async fn only_a_follower_that_answers_after_the_commit_is_spare_and_only_one() {
    let pacer = Pacer::default();
    let (mut fast, mut slow) = (Link::new(&pacer, FAST), Link::new(&pacer, SLOW));
    pacer.note_answer(SLOW, &AppendResult::Matched(id(2)));
    pacer.note_answer(SLOW, &AppendResult::Conflict(EntryId { term: 1, index: 1 }));
    assert_eq!(slow.offer(2..3, 2), [(2..3, 2)]);
    pacer.note_answer(SLOW, &AppendResult::Matched(id(2)));
    pacer.note_answer(FAST, &AppendResult::Matched(id(1)));
    assert_eq!((fast.offer(2..4, 2), slow.offer(3..4, 2)), (vec![(2..4, 2)], vec![]));
}

#[tokio::test(start_paused = true)]
async fn the_answer_to_a_commit_notice_does_not_make_the_only_follower_spare() {
    let pacer = Pacer::default();
    let (mut link, mut note) = (Link::new(&pacer, FAST), pacer.note_answers(FAST));
    for index in 2..6 {
        assert_eq!(link.offer(index..index + 1, index - 1), [(index..index + 1, index - 1)]);
        note(&AppendResult::Matched(id(index)));
        time::advance(NOTICE_WAIT_MAX).await;
        assert_eq!(link.offer(index + 1..index + 1, index), [(index + 1..index + 1, index)]);
        note(&AppendResult::Matched(id(index)));
    }
    assert_eq!(link.offer(6..7, 6), [(6..7, 6)]);
    note(&AppendResult::Matched(id(6)));
    assert_eq!(link.offer(7..8, 6), []);
}

#[tokio::test(start_paused = true)]
async fn a_spare_that_the_quorum_needs_three_times_in_a_row_is_recalled() {
    let pacer = Pacer::default();
    let mut link = Link::spare(&pacer);
    assert_eq!(link.offer(2..3, 1), []);
    for (matched, due) in [(2, vec![]), (1, vec![]), (2, vec![]), (2, vec![]), (2, vec![(2..3, 1)])] {
        pacer.note_answer(SLOW, &AppendResult::Matched(id(matched)));
        assert_eq!(link.due(), due);
    }
}

#[tokio::test(start_paused = true)]
async fn the_spare_gets_its_entries_at_once_when_the_stream_to_another_follower_ends() {
    let pacer = Pacer::default();
    let (fast, mut slow) = (Link::new(&pacer, FAST), Link::spare(&pacer));
    assert_eq!(slow.offer(2..3, 1), []);
    let held_at = Instant::now();
    let waiting = tasks::spawn(async move { slow.paced.next().await });
    tokio::task::yield_now().await;
    drop(fast);
    assert_eq!(sent(&waiting.await.unwrap().unwrap()), (2..3, 1));
    assert_eq!(held_at.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn requests_that_do_not_continue_each_other_stay_apart() {
    let mut link = Link::spare(&Pacer::default());
    assert_eq!(link.offer(2..3, 1), []);
    assert_eq!(link.offer(7..8, 1), [(2..3, 1)]);
    let mut later_term = request(8..9, 1, 10);
    later_term.vote.term = 2;
    assert_eq!(link.offer_request(later_term), [(7..8, 1)]);
    link.source.close_channel();
    assert_eq!(link.due(), [(8..9, 1)]);
}

proptest! {
    #[test]
    fn the_spare_gets_every_entry_in_order_and_never_lacks_more_than_the_bounds(
        requests in prop::collection::vec((0..40_u64, prop_oneof![4 => 1..100_usize, 1 => 1..300_000_usize]), 1..20),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let _entered = runtime.enter();
        let mut link = Link::spare(&Pacer::default());
        let (mut sizes, mut received) = (vec![0, 0], 2);
        for (count, entry_bytes) in requests {
            let first = sizes.len() as u64;
            sizes.extend((0..count).map(|_| entry_bytes));
            for (indexes, _) in link.offer_request(request(first..first + count, first - 1, entry_bytes)) {
                prop_assert_eq!(indexes.start, received);
                received = indexes.end;
            }
            let lacking = &sizes[usize::try_from(received).unwrap()..];
            prop_assert!(lacking.len() < BUFFERED_ENTRIES_MAX && lacking.iter().sum::<usize>() < BUFFERED_BYTES_MAX);
        }
        link.source.close_channel();
        prop_assert_eq!(link.due().pop().map_or(received, |(indexes, _)| indexes.end), sizes.len() as u64);
    }
}
