//! Decides which messages of a batch go to which queue.

use std::{collections::BTreeMap, ops::Range};

use bit_set::BitSet;
use bytes::{Bytes, BytesMut};
use skein_node_core::batch::{self, Fields};
use skein_node_service_base::time_slice::TimeSlice;
use skein_proto::ids::QueueId;

/// A batch, divided among queues.
#[derive(Debug)]
pub(crate) struct FanOut {
    batch: Bytes,
    /// Where each message lies in the batch.
    messages: Vec<Range<usize>>,
    /// The messages that each queue gets.
    pub(crate) selections: BTreeMap<QueueId, Selection>,
    /// How many messages no queue gets.
    pub(crate) unrouted: u32,
}

/// Some messages of a batch, one bit for each. As lists of indexes, those of a full batch for all queues of a topic
/// would take 625 MiB.
#[derive(Debug, Default)]
pub(crate) struct Selection(BitSet);

impl Selection {
    pub(crate) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the indexes of the messages, in rising order.
    pub(crate) fn indexes(&self) -> Vec<u32> {
        self.0.iter().map(|index| u32::try_from(index).expect("a checked batch has few messages")).collect()
    }
}

impl FanOut {
    /// Divides a checked batch among the queues of a topic. `route` sets the queues that get an encoded message.
    pub(crate) fn of(batch: Bytes, mut route: impl FnMut(&[u8], &mut Vec<QueueId>)) -> Self {
        let (mut fan_out, mut queues) = (Self::undivided(batch), Vec::new());
        for (whole, message) in batch::encoded_messages(&fan_out.batch.clone()) {
            route(message, &mut queues);
            fan_out.add_next(whole.len(), &queues);
        }
        fan_out
    }

    /// Does the same without a bound on the number of copies, so other tasks run in between.
    pub(super) async fn in_slices(batch: Bytes, mut route: impl FnMut(&[u8], &mut Vec<QueueId>)) -> Self {
        /// So many copies share one look at the clock.
        const COPIES_PER_CHECK: usize = 1_024;
        let (mut fan_out, mut queues) = (Self::undivided(batch), Vec::new());
        let (mut slice, mut copies) = (TimeSlice::begin(), 0);
        for (whole, message) in batch::encoded_messages(&fan_out.batch.clone()) {
            route(message, &mut queues);
            fan_out.add_next(whole.len(), &queues);
            copies += queues.len().max(1);
            if copies >= COPIES_PER_CHECK {
                copies = 0;
                slice.yield_if_over().await;
            }
        }
        fan_out
    }

    fn undivided(batch: Bytes) -> Self {
        Self { batch, messages: Vec::new(), selections: BTreeMap::new(), unrouted: 0 }
    }

    fn add_next(&mut self, bytes: usize, queues: &[QueueId]) {
        self.unrouted += u32::from(queues.is_empty());
        for queue in queues {
            self.selections.entry(*queue).or_default().0.insert(self.messages.len());
        }
        let start = self.messages.last().map_or(0, |message| message.end);
        self.messages.push(start..start + bytes);
    }

    /// Gives all messages of a checked batch to one queue.
    pub(crate) fn for_queue(batch: Bytes, queue: QueueId) -> Self {
        Self::of(batch, |_, queues| {
            queues.clear();
            queues.push(queue);
        })
    }

    /// Returns the size of the messages at these indexes.
    pub(crate) fn share_bytes(&self, indexes: &[u32]) -> usize {
        indexes.iter().map(|&index| self.messages[index as usize].len()).sum()
    }

    /// Returns the fields by which the message at an index is routed.
    pub(super) fn fields(&self, index: u32) -> Fields<'_> {
        let whole = &self.batch[self.messages[index as usize].clone()];
        let mut messages = batch::encoded_messages(whole).map(|(_, message)| message);
        Fields::of(messages.next().unwrap_or_default())
    }

    /// Returns a batch of just the messages at these indexes. For all indexes, that is the batch itself, uncopied.
    pub(crate) fn share(&self, indexes: &[u32]) -> Bytes {
        if indexes.len() == self.messages.len() {
            return self.batch.clone();
        }
        let messages = || indexes.iter().map(|&index| &self.batch[self.messages[index as usize].clone()]);
        let mut share = BytesMut::with_capacity(messages().map(<[u8]>::len).sum());
        messages().for_each(|message| share.extend_from_slice(message));
        share.freeze()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use skein_node_core::broker::{Binding, Topic};
    use skein_node_service_base::topic_routing::RoutingTable;
    use skein_proto::{
        ids::TopicId,
        schema::{
            broker::{Message, MessageBatch},
            node::{self as wire, filter::Filter as Choice},
        },
    };

    use super::*;

    #[test]
    fn each_queue_gets_the_messages_that_match_its_bindings() {
        let wants = |key: &str| {
            let choice = Choice::KeyEquals(key.to_owned().into());
            wire::Filter { filter: Some(choice) }.encode_to_vec()
        };
        let binding = |queue, filter| Binding { queue: QueueId::new(queue), filter };
        let topic = Topic {
            id: TopicId::new(1),
            name: "t".into(),
            bindings: [binding(1, wants("a")), binding(2, wants("a")), binding(2, wants("b"))].into(),
            alternate: None,
            revision: 1,
        };
        let messages: Vec<_> = ["a", "b", "c", "a"]
            .into_iter()
            .map(|key| Message { key: key.into(), body: vec![7; 300].into(), ..Message::default() })
            .collect();
        let batch = Bytes::from(MessageBatch { messages: messages.clone() }.encode_to_vec());
        let table = RoutingTable::new(&topic);
        let fan_out =
            FanOut::of(batch.clone(), |message, queues| table.queues_of(&Fields::of(message), queues));
        assert_eq!(fan_out.unrouted, 1);
        let indexes: Vec<_> = fan_out.selections.values().map(Selection::indexes).collect();
        assert_eq!(indexes, [vec![0, 3], vec![0, 1, 3]]);
        let share = MessageBatch::decode(fan_out.share(&indexes[1])).unwrap().messages;
        assert_eq!(share, [0, 1, 3].map(|index: usize| messages[index].clone()));
        assert_eq!(fan_out.share(&[0, 1, 2, 3]).as_ptr(), batch.as_ptr());
    }

    #[tokio::test]
    async fn a_copy_takes_no_more_than_two_bits_until_it_is_sent() {
        const MESSAGES: usize = 4_096;
        let batch = MessageBatch { messages: vec![Message::default(); MESSAGES] }.encode_to_vec();
        let all: Vec<_> = (1..=20).map(QueueId::new).collect();
        let fan_out = FanOut::in_slices(batch.into(), |_, queues| queues.clone_from(&all)).await;
        assert!(fan_out.selections.keys().eq(&all));
        for selection in fan_out.selections.values() {
            assert_eq!(selection.count(), MESSAGES);
            assert!(selection.0.capacity() <= 2 * MESSAGES);
        }
    }
}
