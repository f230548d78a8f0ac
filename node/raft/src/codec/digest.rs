//! Sums up the records of a checkpoint, so that damage shows and replicas can be compared.
//!
//! The sums do not depend on the order of the records, so each save updates them incrementally.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};
use skein_node_core::broker::{Record, RecordKey};
use skein_node_storage::checkpoint::{CheckpointError, CheckpointReader};

use crate::codec;

/// Encoded records by their keys; `None` for those that are deleted.
pub(crate) type EncodedChanges = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The digest of a checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    /// Covers every stored byte.
    pub stored: Tally,
    /// Covers the state that is identical on all replicas at one index.
    pub replicated: u64,
}

/// The number of some records, and the sum of their hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub count: u64,
    pub sum: u64,
}

impl Tally {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.add_hash(hash(key, value));
    }

    pub(crate) const fn add_hash(&mut self, hash: u64) {
        self.count = self.count.wrapping_add(1);
        self.sum = self.sum.wrapping_add(hash);
    }

    fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.count = self.count.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(hash(key, value));
    }
}

impl Digest {
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.stored.add(key, value);
        self.replicated = self.replicated.wrapping_add(replicated_hash(key, value));
    }

    fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.stored.remove(key, value);
        self.replicated = self.replicated.wrapping_sub(replicated_hash(key, value));
    }

    /// Returns the digest after `changes`. This one is that of the checkpoint after the `unsaved` changes.
    pub(crate) fn after(
        mut self,
        checkpoint: &CheckpointReader,
        unsaved: &EncodedChanges,
        changes: &EncodedChanges,
    ) -> Result<Self, CheckpointError> {
        for (key, value) in changes {
            let before = match unsaved.get(key) {
                Some(before) => before.clone(),
                None => checkpoint.get(key)?,
            };
            if let Some(before) = before {
                self.remove(key, &before);
            }
            if let Some(value) = value {
                self.add(key, value);
            }
        }
        Ok(self)
    }
}

pub(crate) fn encode_changes(
    changes: impl IntoIterator<Item = (RecordKey, Option<impl Into<Record>>)>,
) -> EncodedChanges {
    let records = changes.into_iter().map(|(key, record)| (key, record.map(Into::into)));
    records.map(|(key, record)| (codec::encode_key(key), record.as_ref().map(codec::encode_record))).collect()
}

/// Pages of blocks and of ids are not saved again when their first rows go. How many such rows they still have depends
/// on when a replica saved them, so only their last row is compared.
fn replicated_hash(key: &[u8], value: &[u8]) -> u64 {
    let last_row = match codec::decode_record(key, value) {
        Ok((_, Record::Page(mut page))) => {
            page.blocks.drain(..page.blocks.len().saturating_sub(1));
            Record::Page(page)
        }
        Ok((_, Record::Ids(mut page))) => {
            let dropped = page.ids.drain(..page.ids.len().saturating_sub(1)).count();
            page.first_number = page.first_number.wrapping_add(dropped as u64);
            Record::Ids(page)
        }
        _ => return hash(key, value),
    };
    hash(key, &codec::encode_record(&last_row))
}

pub(crate) fn hash(key: &[u8], value: &[u8]) -> u64 {
    let hasher = Sha256::new().chain_update((key.len() as u64).to_le_bytes()).chain_update(key);
    let hash = hasher.chain_update(value).finalize();
    u64::from_le_bytes(*hash.first_chunk().expect("SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use skein_node_core::{
        broker::{BlockSpan, Command, EntryMeta, IdHash, MessageMeta, Position, Properties, Settings, Shard},
        offsets::OffsetRange,
    };
    use skein_node_storage::checkpoint::Checkpoints;
    use skein_proto::ids::{GroupId, Offset, QueueId, ShardId};

    use super::*;

    const QUEUE: QueueId = QueueId::new(1);

    fn of<'a>(records: impl IntoIterator<Item = (&'a Vec<u8>, &'a Option<Vec<u8>>)>) -> Digest {
        let mut digest = Digest::default();
        for (key, value) in records {
            value.iter().for_each(|value| digest.add(key, value));
        }
        digest
    }

    #[test]
    fn a_digest_that_follows_the_changes_is_that_of_the_records() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(ShardId::new(1)).unwrap();
        let changes = |pairs: &[(u8, Option<u8>)]| -> EncodedChanges {
            pairs.iter().map(|(key, value)| (vec![*key], value.map(|value| vec![value]))).collect()
        };
        let saved = changes(&[(1, Some(1)), (2, Some(2)), (3, Some(3))]);
        checkpoint.save(b"here", saved.clone().into_iter().collect()).unwrap();
        let first = changes(&[(1, None), (2, Some(20)), (4, Some(4)), (9, None)]);
        let second = changes(&[(1, Some(10)), (3, Some(30)), (4, None)]);
        let reader = checkpoint.reader();
        let digest = of(&saved).after(&reader, &EncodedChanges::new(), &first).unwrap();
        let digest = digest.after(&reader, &first, &second).unwrap();
        assert_eq!(digest, of(&changes(&[(1, Some(10)), (2, Some(20)), (3, Some(30))])));
        assert_ne!(digest, of(&changes(&[(1, Some(20)), (2, Some(10)), (3, Some(30))])));
    }

    fn publish(number: u64) -> Command {
        let id = Some(IdHash::from_halves(1, number));
        let message = MessageMeta { place: 0, length: 9, properties: Properties::default(), delay_ms: 0, id };
        let block = BlockSpan { position: 1, length: 9 };
        let (producer, routed) = (None, None);
        Command::PublishEach { queue: QUEUE, producer, block, messages: vec![message], routed, partitions: 0 }
    }

    fn ack(range: OffsetRange) -> Command {
        let (group, acks) = (GroupId::new(1), vec![range]);
        Command::Settle { queue: QUEUE, group, acks, returns: Vec::new(), expired: Vec::new(), seek_count: 0 }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn replicas_agree_whenever_each_of_them_saved_or_restarted(
            steps in vec((0..700_u64, 0..3_u64, 0..400_u64, 0..3_u8), 1..10),
        ) {
            let settings = Settings { dedup_window_ms: Some(2_500), ..Settings::default() };
            let mut entries = vec![(0, vec![
                Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 0 },
                Command::CreateGroup { queue: QUEUE, name: "a".into(), start: Position::First, filter: Vec::new() },
            ])];
            let (mut published, mut acked) = (0, 0);
            for (count, hole, acks, after) in steps {
                let mut commands: Vec<_> = (published..published + count).map(publish).collect();
                published += count;
                let range = OffsetRange::between(Offset::new(acked + hole / 2), Offset::new(published));
                commands.push(ack(OffsetRange::new(range.first, acks.min(range.count))));
                acked += if hole / 2 == 0 { acks.min(range.count) } else { 0 };
                entries.push((after, commands));
            }
            let (mut steady, mut saving) = (Shard::new(), Shard::new());
            let mut store = BTreeMap::new();
            for (index, (after, commands)) in (1..).zip(entries) {
                let meta = EntryMeta { index, leader_time_ms: index * 1_000, replicated_index: 0 };
                steady.apply_entry(meta, &commands);
                saving.apply_entry(meta, &commands);
                if after > 0 {
                    store.extend(saving.take_changed_records());
                }
                if after > 1 {
                    let records = store.iter().filter_map(|(key, record)| Some((*key, record.clone()?)));
                    saving = Shard::from_records(records).unwrap();
                }
            }
            store.extend(saving.take_changed_records());
            let whole = of(&encode_changes(steady.take_changed_records()));
            prop_assert_eq!(of(&encode_changes(store)).replicated, whole.replicated);
        }
    }
}
