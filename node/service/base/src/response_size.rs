//! Keeps answers within the 4 MiB that gRPC clients accept by default. A larger answer fails at the client, after the
//! node has counted its messages as delivered. Only an answer with a single large message exceeds that.

use bytes::Bytes;
use prost::Message;
use skein_node_core::batch;
use skein_node_shard::dead_letters::DEAD_LETTER_BYTES_MAX;
use skein_proto::{ids::Offset, limits, schema::node::Queue};

/// The most bytes of an answer's items. The rest is room for its other fields, and for the partition that a forwarding
/// node adds to each of up to 10,000 received messages.
pub const ITEMS_BYTES_MAX: usize = limits::RESPONSE_BYTES_MAX - (128 << 10);

/// A response on a stream is sent once its items have this many bytes.
pub const STREAMED_BYTES: usize = 512 << 10;

/// The most bytes of answers to settlements that share a response with deliveries.
pub const SETTLED_BYTES: usize = 64 << 10;

/// The largest piece of a batch. It always fits after the items already gathered for a streamed response.
const PIECE_BYTES_MAX: usize = 3 << 20;

const _: () = assert!(DEAD_LETTER_BYTES_MAX < PIECE_BYTES_MAX);
const _: () = assert!(SETTLED_BYTES + STREAMED_BYTES + PIECE_BYTES_MAX < ITEMS_BYTES_MAX);

/// Messages that passed a filter, with consecutive offsets.
pub struct MatchedMessages {
    pub first: Offset,
    pub count: u32,
    pub batch: Bytes,
}

/// Divides batches among as few responses of a stream as fit.
pub struct Packer<B> {
    responses: Vec<Vec<B>>,
    bytes_in_last: usize,
    bytes: usize,
}

impl<B> Default for Packer<B> {
    fn default() -> Self {
        Self { responses: Vec::new(), bytes_in_last: STREAMED_BYTES, bytes: 0 }
    }
}

impl<B: Message> Packer<B> {
    /// Adds a batch that [`pieces`] returned.
    pub fn push(&mut self, batch: B) {
        let bytes = item_bytes(&batch);
        self.bytes += bytes;
        // A large message goes alone: a client that cannot take it still gets the earlier messages.
        let joins = self.bytes_in_last < STREAMED_BYTES
            && self.bytes_in_last + bytes <= ITEMS_BYTES_MAX - SETTLED_BYTES;
        match self.responses.last_mut().filter(|_| joins) {
            Some(last) => {
                last.push(batch);
                self.bytes_in_last += bytes;
            }
            None => {
                self.responses.push(vec![batch]);
                self.bytes_in_last = bytes;
            }
        }
    }

    /// Returns the bytes of all batches.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn into_responses(self) -> Vec<Vec<B>> {
        self.responses
    }
}

/// Returns how many bytes an item adds to a repeated field.
pub fn item_bytes(item: &impl Message) -> usize {
    prost::encoding::message::encoded_len(1, item)
}

/// Cuts a batch between messages, into batches that fit a response on a stream. Shares the batch's memory.
pub fn pieces(whole: MatchedMessages) -> impl Iterator<Item = MatchedMessages> {
    let mut left = Some(whole);
    std::iter::from_fn(move || {
        let mut rest = left.take()?;
        if rest.batch.len() <= PIECE_BYTES_MAX && rest.count as usize <= limits::BATCH_MESSAGES_MAX {
            return Some(rest);
        }
        let (count, length) = fitting(&rest.batch);
        let (first, batch) = (rest.first, rest.batch.split_to(length));
        (rest.first, rest.count) = (first.plus(count.into()), rest.count.saturating_sub(count));
        left = Some(rest).filter(|rest| count > 0 && rest.count > 0);
        Some(MatchedMessages { first, count, batch })
    })
}

/// Returns how many messages from the start of a batch fit a piece, and their length.
fn fitting(batch: &[u8]) -> (u32, usize) {
    let (mut count, mut length) = (0, 0);
    for (encoded, _) in batch::encoded_messages(batch).take(limits::BATCH_MESSAGES_MAX) {
        if count > 0 && length + encoded.len() > PIECE_BYTES_MAX {
            break;
        }
        (count, length) = (count + 1, length + encoded.len());
    }
    (count, length)
}

/// Cuts a page of a list where it would get too large, but not before its first item. Returns whether it did.
pub fn page<T: Message>(items: &mut Vec<T>) -> bool {
    let mut bytes = 0;
    let fit = items.iter().take_while(|item| {
        bytes += item_bytes(*item);
        bytes <= ITEMS_BYTES_MAX
    });
    let count = fit.count().max(1);
    let is_cut = count < items.len();
    items.truncate(count);
    is_cut
}

/// Leaves out the filters of as many groups as it takes for a queue to fit an answer, from the last group on.
pub fn queue(queue: &mut Queue) {
    let mut excess = item_bytes(queue).saturating_sub(ITEMS_BYTES_MAX);
    let groups = queue.counts.iter_mut().flat_map(|counts| counts.groups.iter_mut().rev());
    for group in groups {
        if excess == 0 {
            return;
        }
        if let Some(filter) = group.filter.take() {
            group.filter_omitted = true;
            excess = excess.saturating_sub(filter.encoded_len());
        }
    }
}

/// Clears the error texts of failures, last first, until all fit in an answer. The failures themselves stay: a message
/// that an answer does not list counts as settled.
pub fn failures<T: Message>(failures: &mut [T], sentence: fn(&mut T) -> &mut String) {
    let mut excess = failures.iter().map(item_bytes).sum::<usize>().saturating_sub(ITEMS_BYTES_MAX);
    for failure in failures.iter_mut().rev() {
        if excess == 0 {
            return;
        }
        excess = excess.saturating_sub(std::mem::take(sentence(failure)).len());
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::{Filter, Group, QueueCounts, TokenFailure, filter::Filter as Condition};

    use super::*;

    #[test]
    fn a_large_batch_is_cut_between_messages_and_nothing_is_lost() {
        let sizes = [1 << 20, 2 << 20, 10, 2 << 20, 1 << 19];
        let batch: Bytes = sizes.map(|size| batch::single(&vec![0; size], &[])).concat().into();
        let cut: Vec<_> =
            pieces(MatchedMessages { first: Offset::new(7), count: 5, batch: batch.clone() }).collect();
        let spans: Vec<_> = cut.iter().map(|piece| (piece.first.get(), piece.count)).collect();
        assert_eq!(spans, [(7, 1), (8, 2), (10, 2)]);
        assert!(cut.iter().all(|piece| batch::messages(&piece.batch).count() == piece.count as usize));
        assert!(cut.iter().flat_map(|piece| piece.batch.iter()).eq(batch.iter()));
        let batch = batch::single(&[], &[]).repeat(20_000).into();
        let counts =
            pieces(MatchedMessages { first: Offset::ZERO, count: 20_000, batch }).map(|piece| piece.count);
        assert!(counts.eq([16_384, 3_616]));
    }

    #[test]
    fn a_large_message_has_a_response_of_its_own() {
        let mut packer = Packer::default();
        for size in [10, 10, limits::RESPONSE_BYTES_MAX, 10] {
            packer.push(Bytes::from(vec![0; size]));
        }
        assert_eq!(packer.into_responses().iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1]);
    }

    fn with_filters(group_count: usize) -> Queue {
        let filter = Some(Filter { filter: Some(Condition::KeyEquals(vec![0; 100_000].into())) });
        let groups = vec![Group { filter, ..Group::default() }; group_count];
        Queue { counts: Some(QueueCounts { groups, ..QueueCounts::default() }), ..Queue::default() }
    }

    #[test]
    fn a_queue_keeps_its_groups_and_says_which_filters_it_leaves_out() {
        let mut large = with_filters(50);
        queue(&mut large);
        assert!(large.encoded_len() <= limits::RESPONSE_BYTES_MAX);
        let groups = large.counts.unwrap().groups;
        assert!(groups.iter().all(|group| group.filter.is_none() == group.filter_omitted));
        assert_eq!((groups.len(), groups.iter().filter(|group| group.filter_omitted).count()), (50, 10));
    }

    #[test]
    fn a_page_ends_where_it_would_get_too_large() {
        let mut queues = vec![with_filters(15); 3];
        assert!(page(&mut queues));
        assert_eq!(queues.len(), 2);
        assert!(!page(&mut queues));
    }

    #[test]
    fn every_failure_is_named_even_without_room_for_its_sentence() {
        let failure = TokenFailure { lease_token: "1.2.3".to_owned(), reason: 1, message: "x".repeat(300) };
        let mut all = vec![failure.clone(); limits::SETTLE_RANGES_MAX];
        failures(&mut all, |failure| &mut failure.message);
        assert!(all.iter().map(item_bytes).sum::<usize>() <= limits::RESPONSE_BYTES_MAX);
        assert_eq!(all[0], failure);
        assert_eq!(all[limits::SETTLE_RANGES_MAX - 1], TokenFailure { message: String::new(), ..failure });
    }
}
