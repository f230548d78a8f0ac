//! Decides which messages of a batch go to which queue.

use std::{collections::BTreeMap, ops::Range};

use bytes::{Bytes, BytesMut};
use skein_node_core::batch::{self, Fields};
use skein_proto::ids::QueueId;

/// A batch, divided among queues.
#[derive(Debug)]
pub(in crate::publish) struct FanOut {
    batch: Bytes,
    /// Where each message lies in the batch.
    messages: Vec<Range<usize>>,
    /// The indexes of the messages that each queue gets, in rising order.
    pub(in crate::publish) indexes: BTreeMap<QueueId, Vec<u32>>,
    /// How many messages no queue gets.
    pub(in crate::publish) unrouted: u32,
}

impl FanOut {
    /// Divides a checked batch among the queues of a topic. `route` sets the queues that get an encoded message.
    pub(in crate::publish) fn of(batch: Bytes, mut route: impl FnMut(&[u8], &mut Vec<QueueId>)) -> Self {
        let mut fan_out = Self { messages: Vec::new(), indexes: BTreeMap::new(), unrouted: 0, batch };
        let mut queues = Vec::new();
        let mut end = 0;
        for (index, (whole, message)) in (0..).zip(batch::encoded_messages(&fan_out.batch)) {
            route(message, &mut queues);
            fan_out.unrouted += u32::from(queues.is_empty());
            for queue in &queues {
                fan_out.indexes.entry(*queue).or_default().push(index);
            }
            fan_out.messages.push(end..end + whole.len());
            end += whole.len();
        }
        fan_out
    }

    /// Gives all messages of a checked batch to one queue.
    pub(in crate::publish) fn for_queue(batch: Bytes, queue: QueueId) -> Self {
        Self::of(batch, |_, queues| {
            queues.clear();
            queues.push(queue);
        })
    }

    /// Returns the size of the messages at these indexes.
    pub(in crate::publish) fn share_bytes(&self, indexes: &[u32]) -> usize {
        indexes.iter().map(|&index| self.messages[index as usize].len()).sum()
    }

    /// Returns the fields by which the message at an index is routed.
    pub(super) fn fields(&self, index: u32) -> Fields<'_> {
        let whole = &self.batch[self.messages[index as usize].clone()];
        let mut messages = batch::encoded_messages(whole).map(|(_, message)| message);
        Fields::of(messages.next().unwrap_or_default())
    }

    /// Returns a batch of just the messages at these indexes. For all indexes, that is the batch itself, uncopied.
    pub(in crate::publish) fn share(&self, indexes: &[u32]) -> Bytes {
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
        broker::{Message, MessageBatch},
        ids::TopicId,
        node::{self as wire, filter::Filter as Choice},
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
        let indexes: Vec<_> = fan_out.indexes.values().cloned().collect();
        assert_eq!(indexes, [vec![0, 3], vec![0, 1, 3]]);
        let share = MessageBatch::decode(fan_out.share(&indexes[1])).unwrap().messages;
        assert_eq!(share, [0, 1, 3].map(|index: usize| messages[index].clone()));
        assert_eq!(fan_out.share(&[0, 1, 2, 3]).as_ptr(), batch.as_ptr());
    }
}
