//! Decides which partition of a queue gets which messages of a batch that a topic routes.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::{
    partitions::{self, KeyHash},
    schema::node::RoutedBatch,
};

use super::fan_out::FanOut;

/// Spreads messages over the partitions of one queue.
#[derive(Debug)]
pub(crate) struct Partitioner {
    partitions: u32,
    hash: KeyHash,
    /// The indexes of the messages that the partitions have already, by the sequence of the batch. If there were fewer
    /// partitions then, one may have a message that would go to another one now.
    stored: BTreeMap<u64, BTreeSet<u32>>,
    /// The turn of the next message that may go anywhere and need not be found again.
    turn: u64,
}

/// The messages of a batch that the partitions get.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Shares {
    /// The indexes of the messages for each partition, in rising order.
    pub indexes: BTreeMap<u32, Vec<u32>>,
    /// How many messages a partition has already.
    pub stored: u32,
}

impl Partitioner {
    /// Creates a partitioner for this many partitions.
    pub(super) const fn over(partitions: u32, hash: KeyHash) -> Self {
        Self { partitions, hash, stored: BTreeMap::new(), turn: 0 }
    }

    /// Returns the number of partitions.
    pub(crate) const fn partitions(&self) -> u32 {
        self.partitions
    }

    /// Notes the messages that a partition has already.
    pub(super) fn note_stored(&mut self, batches: &[RoutedBatch]) {
        for RoutedBatch { sequence, places: indexes } in batches {
            self.stored.entry(*sequence).or_default().extend(indexes);
        }
    }

    /// Divides the messages at these indexes among the partitions. The same batch is always divided in the same way,
    /// except for the messages that a partition has already.
    pub(crate) fn share(&mut self, sequence: u64, indexes: &[u32], batch: &FanOut) -> Shares {
        let mut shares = Shares { indexes: BTreeMap::new(), stored: 0 };
        for &index in indexes {
            if self.stored.get(&sequence).is_some_and(|stored| stored.contains(&index)) {
                shares.stored += 1;
                continue;
            }
            let fields = batch.fields(index);
            let partition = match partitions::partition_key(fields.key(), fields.message_id()) {
                Some(key) => self.hash.partition(key, self.partitions),
                None => self.round_robin(sequence, index),
            };
            shares.indexes.entry(partition).or_default().push(index);
        }
        shares
    }

    fn round_robin(&mut self, sequence: u64, index: u32) -> u32 {
        let turn = if sequence == 0 {
            self.turn += 1;
            self.turn
        } else {
            sequence.wrapping_add(u64::from(index))
        };
        u32::try_from(turn % u64::from(self.partitions)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;
    use skein_proto::schema::broker::{Message, MessageBatch};

    use super::*;

    fn fan_out(keys: &[&str]) -> FanOut {
        let message = |key: &&str| Message { key: (*key).to_owned().into(), ..Message::default() };
        let messages = keys.iter().map(message).collect();
        FanOut::of(Bytes::from(MessageBatch { messages }.encode_to_vec()), |_, _| {})
    }

    #[test]
    fn keyed_messages_are_hashed_and_others_go_round_robin() {
        let batch = fan_out(&["customer-1", "", "customer-1", "", ""]);
        let mut partitioner = Partitioner::over(3, KeyHash::Jump);
        let Shares { indexes, stored } = partitioner.share(9, &[0, 1, 2, 3, 4], &batch);
        assert_eq!((indexes[&1].as_slice(), stored), ([0, 1, 2, 4].as_slice(), 0));
        assert_eq!(indexes[&0], [3]);
        assert_eq!(partitioner.share(9, &[0, 1, 2, 3, 4], &batch), Shares { indexes, stored }, "sent again");
        // Messages that need not be found again go to the partitions in turn.
        let turns: BTreeSet<_> =
            (0..3).flat_map(|_| partitioner.share(0, &[1], &batch).indexes.into_keys()).collect();
        assert_eq!(turns.len(), 3);
    }

    #[test]
    fn a_stored_message_is_not_sent_to_another_partition() {
        let batch = fan_out(&["customer-1", "customer-2", "customer-3"]);
        let mut partitioner = Partitioner::over(8, KeyHash::Jump);
        let all = partitioner.share(4, &[0, 1, 2], &batch);
        partitioner.note_stored(&[RoutedBatch { sequence: 4, places: vec![1] }]);
        let rest = partitioner.share(4, &[0, 1, 2], &batch);
        assert_eq!(rest.stored, 1);
        let indexes = |shares: &Shares| shares.indexes.values().flatten().copied().collect::<BTreeSet<_>>();
        assert_eq!((indexes(&all), indexes(&rest)), ([0, 1, 2].into(), [0, 2].into()));
        assert_eq!(partitioner.share(5, &[1], &batch).stored, 0, "that is another batch");
    }
}
