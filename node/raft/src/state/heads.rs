//! The heads and hashes of a checkpoint's full pages, kept as its summaries, so that a start need not read those pages.
//!
//! The hashes stand in for the pages in the checkpoint's digest. So a start notices heads that are outdated, after a
//! crash or a rollback, and each page is verified when it is read.

use std::collections::BTreeMap;

use skein_node_core::broker::{PAGE_BLOCKS, PageHead, QueuePart, Record, RecordKey};
use skein_node_storage::checkpoint::{Checkpoint, CheckpointError, Summaries};
use skein_proto::ids::QueueId;

use crate::codec::{
    self,
    digest::{EncodedChanges, Tally, hash},
};

/// How many consecutive pages share a summary, which is then a third as large as one page.
const SUMMARY_PAGES: u64 = 64;

/// The hash of a page's record, and its head.
type HashedHead = (u64, PageHead);
/// By the pages' numbers.
type Summary = BTreeMap<u64, HashedHead>;

/// All heads of a checkpoint.
#[derive(Default)]
pub(crate) struct Heads {
    pub queues: BTreeMap<QueueId, Vec<(u64, PageHead)>>,
    /// The share of their pages in the digest.
    pub tally: Tally,
}

impl Heads {
    pub(crate) fn read(summaries: &Summaries) -> Result<Self, CheckpointError> {
        let (mut heads, mut after) = (Self::default(), Vec::new());
        while let Some((key, value)) = summaries.after(&after)? {
            if let Some((queue, _)) = page_of(&key) {
                let of_queue = heads.queues.entry(queue).or_default();
                for (number, (hash, head)) in decode(&key, &value) {
                    heads.tally.add_hash(hash);
                    of_queue.push((number, head));
                }
            }
            after = key;
        }
        Ok(heads)
    }

    /// If the record with this key is a page with a head, returns the key of the last such page of its queue.
    pub(crate) fn skip(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (queue, number) = page_of(key)?;
        let &(last, _) = self.queues.get(&queue)?.last()?;
        (number <= last).then(|| page_key(queue, last))
    }
}

/// Collects changes of heads from records, which come in key order.
#[derive(Default)]
pub(crate) struct HeadChanges {
    /// The queue whose records come now, and how many pages it has filled.
    full: Option<(QueueId, u64)>,
    pages: Vec<(QueueId, u64, Option<HashedHead>)>,
}

impl HeadChanges {
    /// A queue's own record is saved whenever one of its pages is.
    pub(crate) fn of(changes: &EncodedChanges) -> Self {
        let mut heads = Self::default();
        for (key, value) in changes {
            let is_needed = match codec::decode_key(key) {
                Ok(RecordKey::Queue { queue, part: QueuePart::Page(number) }) => {
                    heads.pages.push((queue, number, None));
                    heads.is_full(queue, number)
                }
                key => matches!(key, Ok(RecordKey::Queue { part: QueuePart::Head, .. })),
            };
            if is_needed
                && let Some(value) = value
                && let Ok(record) = codec::decode_record(key, value)
            {
                heads.note(&record, value);
            }
        }
        heads
    }

    pub(crate) fn note(&mut self, record: &(RecordKey, Record), encoded: &[u8]) {
        let RecordKey::Queue { queue, part } = record.0 else { return };
        match (part, &record.1) {
            (_, Record::Queue(record)) => self.full = Some((queue, record.next_block / PAGE_BLOCKS)),
            (QueuePart::Page(number), Record::Page(page)) if self.is_full(queue, number) => {
                let hash = hash(&page_key(queue, number), encoded);
                self.pages.push((queue, number, PageHead::of(page).map(|head| (hash, head))));
            }
            _ => {}
        }
    }

    pub(crate) fn write(&self, summaries: &Summaries) -> Result<(), CheckpointError> {
        for pages in self
            .pages
            .chunk_by(|one, next| (one.0, one.1 / SUMMARY_PAGES) == (next.0, next.1 / SUMMARY_PAGES))
        {
            let key = summary_key(pages[0].0, pages[0].1);
            let before = read(summaries, &key)?;
            let mut summary = before.clone();
            for &(_, number, head) in pages {
                summary.remove(&number);
                summary.extend(head.map(|head| (number, head)));
            }
            if summary != before {
                let value = (!summary.is_empty()).then(|| encode(&key, &summary));
                summaries.set(key, value)?;
            }
        }
        Ok(())
    }

    fn is_full(&self, queue: QueueId, number: u64) -> bool {
        self.full.is_some_and(|(current, count)| current == queue && number < count)
    }
}

/// Whether a page is as it was saved. One without a head was verified at the start, or saved since.
pub(crate) fn is_intact(
    summaries: &Summaries,
    queue: QueueId,
    number: u64,
    stored: &[u8],
) -> Result<bool, CheckpointError> {
    let summary = read(summaries, &summary_key(queue, number))?;
    Ok(summary.get(&number).is_none_or(|(saved, _)| *saved == hash(&page_key(queue, number), stored)))
}

/// The result of verifying the pages of one summary.
pub(crate) struct Verified {
    pub key: Vec<u8>,
    pub bytes: usize,
    /// Also false if a save has changed the pages meanwhile.
    pub is_intact: bool,
}

/// Verifies the pages of the first summary after a key; `None` at the end.
pub(crate) fn verify_next(
    checkpoint: &Checkpoint,
    after: &[u8],
) -> Result<Option<Verified>, CheckpointError> {
    let Some((key, value)) = checkpoint.summaries().after(after)? else { return Ok(None) };
    let (reader, mut bytes, mut is_intact) = (checkpoint.reader(), value.len(), true);
    if let Some((queue, _)) = page_of(&key) {
        for (number, (saved, _)) in decode(&key, &value) {
            let key = page_key(queue, number);
            let stored = reader.get(&key)?.unwrap_or_default();
            bytes += stored.len();
            is_intact &= hash(&key, &stored) == saved;
        }
    }
    Ok(Some(Verified { key, bytes, is_intact }))
}

pub(crate) fn page_key(queue: QueueId, number: u64) -> Vec<u8> {
    codec::encode_key(RecordKey::Queue { queue, part: QueuePart::Page(number) })
}

fn summary_key(queue: QueueId, number: u64) -> Vec<u8> {
    page_key(queue, number - number % SUMMARY_PAGES)
}

fn page_of(key: &[u8]) -> Option<(QueueId, u64)> {
    match codec::decode_key(key) {
        Ok(RecordKey::Queue { queue, part: QueuePart::Page(number) }) => Some((queue, number)),
        _ => None,
    }
}

fn read(summaries: &Summaries, key: &[u8]) -> Result<Summary, CheckpointError> {
    Ok(summaries.get(key)?.map(|value| decode(key, &value)).unwrap_or_default())
}

/// Encodes the number, hash and head of each page, and then the hash of all that. Each word is stored as a varint of
/// the bits in which it differs from that of the page before.
fn encode(key: &[u8], summary: &Summary) -> Vec<u8> {
    let (mut bytes, mut before) = (Vec::new(), [0; 14]);
    for (number, (hash, head)) in summary {
        for (word, before) in [number, hash].into_iter().chain(head.0.as_flattened()).zip(&mut before) {
            prost::encoding::encode_varint(word ^ std::mem::replace(before, *word), &mut bytes);
        }
    }
    bytes.extend(hash(key, &bytes).to_le_bytes());
    bytes
}

/// A damaged summary counts as empty.
fn decode(key: &[u8], value: &[u8]) -> Summary {
    let intact = value.split_last_chunk().filter(|(bytes, saved)| hash(key, bytes).to_le_bytes() == **saved);
    let mut bytes = intact.map_or(&[][..], |(bytes, _)| bytes);
    let (mut number, mut hash, mut head) = (0, 0, PageHead(Default::default()));
    let next = || {
        for word in [&mut number, &mut hash].into_iter().chain(head.0.as_flattened_mut()) {
            *word ^= prost::encoding::decode_varint(&mut bytes).ok()?;
        }
        Some((number, (hash, head)))
    };
    std::iter::from_fn(next).collect()
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use skein_node_core::broker::{Command, EntryMeta, Overflow, Settings};
    use skein_node_storage::{checkpoint::Checkpoints, log::EntryId};
    use skein_proto::ids::Offset;

    use super::*;
    use crate::{
        state::{load, pages::PageMemory},
        testing::{QUEUE, SHARD, bodiless},
    };

    /// Enough for 140 pages and a half.
    const ENTRIES: u64 = 140 * 16 + 8;

    #[test]
    fn a_start_reads_no_full_pages_and_notices_outdated_heads_and_a_read_notices_damage() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(SHARD).unwrap();
        let store = bodiless::open(SHARD, &checkpoint);
        let settings = Settings {
            max_messages: Some(135 * PAGE_BLOCKS),
            overflow: Overflow::DropOldest,
            ..Settings::default()
        };
        let open = Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 1 };
        let entry = EntryMeta { index: 0, leader_time_ms: 1, replicated_index: 0 };
        store.replica.with_messages(|shard| shard.apply_entry(entry, &[open]));
        store.save(store.replica.take_changes()).unwrap();
        bodiless::extend(SHARD, &checkpoint, EntryId { term: 1, index: 0 }, ENTRIES);
        let heads = || Heads::read(&checkpoint.summaries()).unwrap().queues;
        let outdated = checkpoint.summaries().after(&[]).unwrap().unwrap();
        bodiless::extend(SHARD, &checkpoint, EntryId { term: 1, index: ENTRIES }, 16);
        let current = heads();
        assert!(current[&QUEUE].iter().map(|(number, _)| *number).eq(6..141));

        // As after a version without heads has dropped a page.
        checkpoint.summaries().set(outdated.0, Some(outdated.1)).unwrap();
        bodiless::open(SHARD, &checkpoint);
        assert_eq!(heads(), current);
        assert!(verify_next(&checkpoint, &[]).unwrap().unwrap().is_intact);

        let change = |number| {
            let key = page_key(QUEUE, number);
            let mut page = checkpoint.reader().get(&key).unwrap().unwrap();
            *page.last_mut().unwrap() ^= 2;
            assert!(codec::decode_record(&key, &page).is_ok());
            (key, Some(page))
        };
        checkpoint.save(&checkpoint.position().unwrap().unwrap(), (8..141).map(change).collect()).unwrap();
        let replica = bodiless::open(SHARD, &checkpoint).replica;
        let locate =
            |page| replica.with_messages(|shard| shard.locate(QUEUE, Offset::new(page * PAGE_BLOCKS), 1));
        assert_eq!(locate(7).unwrap().index, 7 * 16 + 1);
        assert!(!verify_next(&checkpoint, &[]).unwrap().unwrap().is_intact);
        assert!(!dir.path().join("suspect").exists());
        assert!(catch_unwind(AssertUnwindSafe(|| locate(8))).is_err());
        assert!(dir.path().join("suspect").exists());
        assert!(load::machine(SHARD, &checkpoint, &PageMemory::new(0)).is_err_and(|error| error.is_damage()));
    }
}
