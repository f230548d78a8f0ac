//! Offers of checkpoint records. The sender names runs of records by their hashes. The receiver copies those that its
//! own checkpoint has, and asks for the others. Needs feature level 9.
//!
//! An offer is a piece of records with empty keys, which no checkpoint has: one for each run. The answer is a bit mask
//! of the runs that the receiver lacks.

use bytes::{Buf as _, BufMut as _};
use skein_node_storage::checkpoint::{Checkpoint, StoredRecord};

use super::{PIECE_BYTES, record_bytes};
use crate::codec::digest::Tally;

/// One for each bit of the answer.
const RUNS_MAX: usize = u64::BITS as usize;

/// A run ends once it has this many bytes. Naming it takes about 1 % of that.
const RUN_BYTES: usize = PIECE_BYTES / RUNS_MAX;

/// Records that are offered together.
pub(super) struct Offer {
    runs: Vec<Vec<StoredRecord>>,
}

impl Offer {
    /// Divides the records of one piece into runs.
    pub(super) fn new(records: Vec<StoredRecord>) -> Self {
        let (mut runs, mut bytes) = (Vec::<Vec<_>>::new(), 0);
        for record in records {
            let size = record.0.len() + record.1.len();
            match runs.last_mut().filter(|_| bytes < RUN_BYTES) {
                Some(run) => run.push(record),
                None => {
                    runs.push(vec![record]);
                    bytes = 0;
                }
            }
            bytes += size;
        }
        Self { runs }
    }

    /// Names each run by its size, the sum of its hashes, and the key before it. `after` is the key before the first.
    pub(super) fn encode<'a>(&'a self, mut after: &'a [u8]) -> Vec<StoredRecord> {
        let name = |run: &'a Vec<StoredRecord>| {
            let mut value = Vec::new();
            value.put_u64_le(record_bytes(run) as u64);
            value.put_u64_le(sum(run));
            value.put_slice(after);
            after = run.last().map_or(after, |(key, _)| key);
            (Vec::new(), value)
        };
        self.runs.iter().map(name).collect()
    }

    /// Returns the records that the receiver has asked for.
    pub(super) fn select(self, mask: u64) -> Vec<StoredRecord> {
        self.runs
            .into_iter()
            .zip(0..)
            .filter(|(_, bit)| mask & (1 << bit) != 0)
            .flat_map(|(run, _)| run)
            .collect()
    }
}

pub(super) fn is_offer(records: &[StoredRecord]) -> bool {
    records.first().is_some_and(|(key, _)| key.is_empty())
}

/// Returns the offered records that a checkpoint has, and the mask of the other runs. `None` if the offer is malformed.
/// Blocks.
pub(super) fn compare(offer: &[StoredRecord], checkpoint: &Checkpoint) -> Option<(Vec<StoredRecord>, u64)> {
    let (mut found, mut mask, mut offered_bytes) = (Vec::new(), 0, 0_usize);
    for (bit, (_, name)) in offer.iter().enumerate() {
        let mut rest = &name[..];
        let (bytes, offered_sum) =
            (usize::try_from(rest.try_get_u64_le().ok()?).ok()?, rest.try_get_u64_le().ok()?);
        offered_bytes = offered_bytes.saturating_add(bytes);
        // A record that is larger than a piece comes alone.
        if bit >= RUNS_MAX || (bit > 0 && offered_bytes > PIECE_BYTES) {
            return None;
        }
        match checkpoint.read_after(Some(rest), bytes.min(PIECE_BYTES)) {
            Ok(run) if record_bytes(&run) == bytes && sum(&run) == offered_sum => found.extend(run),
            _ => mask |= 1 << bit,
        }
    }
    Some((found, mask))
}

fn sum(records: &[StoredRecord]) -> u64 {
    let mut tally = Tally::default();
    records.iter().for_each(|(key, value)| tally.add(key, value));
    tally.sum
}

#[cfg(test)]
mod tests {
    use skein_node_storage::checkpoint::Checkpoints;
    use skein_proto::ids::ShardId;

    use super::*;

    #[test]
    fn only_runs_that_differ_are_sent_and_malformed_offers_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(ShardId::new(1)).unwrap();
        let mut records: Vec<_> = (0..=u8::MAX).map(|key| (vec![key], vec![key; 1_023])).collect();
        checkpoint
            .save(b"old", records.iter().cloned().map(|(key, value)| (key, Some(value))).collect())
            .unwrap();
        records.remove(9);
        records.insert(99, (vec![99, 0], vec![0; 1_022]));
        records[255].1[0] = 0;
        let offer = Offer::new(records.clone());
        let names = offer.encode(&[]);
        assert!(is_offer(&names) && names.len() == RUNS_MAX);
        let (mut all, mask) = compare(&names, &checkpoint).unwrap();
        assert_eq!(mask, 1 << 2 | 1 << 24 | 1 << 63);
        all.extend(offer.select(mask));
        all.sort();
        assert_eq!(all, records);

        for (name, count) in [(vec![0; 15], 1), (vec![0; 16], RUNS_MAX + 1), (vec![255; 16], 2)] {
            assert_eq!(compare(&vec![(Vec::new(), name); count], &checkpoint), None);
        }
    }
}
