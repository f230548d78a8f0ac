//! Large changes of a checkpoint, made in small steps that take effect together or not at all.
//!
//! sled frees replaced data little by little: in proportion to the number of calls, not to the amount of data. After a
//! batch with thousands of records most of the old data is never freed. So a large change is first written down as a
//! few large values, and then made in small batches. If that is cut off, the next start makes the whole change again.

use std::ops::Bound;

use skein_proto::ids::ShardId;

use super::{
    POSITION_KEY,
    durable::{Store, VALUE_BYTES_MAX},
    engine::{Change, Tree},
};

/// The most records changed in one batch. sled still frees everything after twice as many, but little after thousands.
pub(super) const BATCH_RECORDS_MAX: usize = 64;

/// The most values in which a large change is written down.
const CHUNKS_MAX: usize = 32;

/// The key of the number of these values. If any of them is missing, the change was not begun: after a power cut, a
/// value that is a separate file can be missing although the others are there.
const CHUNK_COUNT_KEY: &[u8] = b"count";

/// Opens the tree in which a shard's large changes are written down before they are made.
pub(super) fn notes_tree(store: &Store, shard: ShardId) -> sled::Result<Tree> {
    store.db.open_tree(&format!("shard-{shard}-changes"))
}

/// Makes a change, all or nothing, and waits until it is on disk.
pub(super) fn change(
    store: &Store,
    tree: &Tree,
    shard: ShardId,
    mut changes: Vec<Change>,
    position: &[u8],
) -> sled::Result<()> {
    // The position comes last, so that it is never there without the other changes.
    changes.push((POSITION_KEY.to_vec(), Some(position.to_vec())));
    let is_large = |(_, value): &Change| value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX);
    // After a power cut, a large value can be missing although the others are there.
    if changes.len() <= BATCH_RECORDS_MAX && !changes.iter().any(is_large) {
        tree.apply(&changes)?;
        return store.flush();
    }
    let notes = notes_tree(store, shard)?;
    note(&notes, &changes)?;
    store.flush()?;
    make(store, tree, &notes, &changes)
}

/// Makes a change again that was written down but may have been made only in part.
pub(super) fn finish(store: &Store, tree: &Tree, shard: ShardId) -> sled::Result<()> {
    let notes = notes_tree(store, shard)?;
    let (mut count, mut expected_count) = (0, None);
    let mut changes = Vec::new();
    for note in notes.range_from(Bound::Unbounded) {
        let (key, value) = note?;
        if key == CHUNK_COUNT_KEY {
            expected_count = value.first_chunk().map(|count| u64::from_be_bytes(*count));
        } else {
            changes.extend(decode(&value)?);
            count += 1;
        }
    }
    if expected_count.is_some_and(|expected| expected != count) {
        return notes.clear();
    }
    if changes.is_empty() { Ok(()) } else { make(store, tree, &notes, &changes) }
}

fn make(store: &Store, tree: &Tree, notes: &Tree, changes: &[Change]) -> sled::Result<()> {
    for changes in changes.chunks(BATCH_RECORDS_MAX) {
        tree.apply(changes)?;
    }
    store.flush()?;
    // This reaches the disk with the next flush, and so before any later change.
    notes.clear()
}

/// Writes a large change down, in one batch, so that it is there completely or not at all.
fn note(notes: &Tree, changes: &[Change]) -> sled::Result<()> {
    let chunks = changes.chunks(changes.len().div_ceil(CHUNKS_MAX));
    let mut batch = vec![(CHUNK_COUNT_KEY.to_vec(), Some((chunks.len() as u64).to_be_bytes().to_vec()))];
    batch.extend(
        (0_u32..).zip(chunks).map(|(number, chunk)| (number.to_be_bytes().to_vec(), Some(encode(chunk)))),
    );
    notes.apply(&batch)
}

/// Encodes each change as the lengths of key and value, the key, and the value. The length of the value is stored plus
/// one; 0 stands for no value.
pub(super) fn encode(changes: &[Change]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (key, value) in changes {
        let value_mark = value.as_ref().map_or(0, |value| value.len() as u64 + 1);
        bytes.extend((key.len() as u64).to_be_bytes());
        bytes.extend(value_mark.to_be_bytes());
        bytes.extend(key);
        bytes.extend(value.iter().flatten());
    }
    bytes
}

pub(super) fn decode(mut bytes: &[u8]) -> sled::Result<Vec<Change>> {
    let mut changes = Vec::new();
    while !bytes.is_empty() {
        let change = take_change(&mut bytes);
        changes.push(
            change.ok_or_else(|| sled::Error::Unsupported("a change is not written down whole".into()))?,
        );
    }
    Ok(changes)
}

fn take_change(bytes: &mut &[u8]) -> Option<Change> {
    let (key_len, rest) = bytes.split_first_chunk()?;
    let (value_mark, rest) = rest.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(usize::try_from(u64::from_be_bytes(*key_len)).ok()?)?;
    let value_mark = usize::try_from(u64::from_be_bytes(*value_mark)).ok()?;
    let (value, rest) = rest.split_at_checked(value_mark.saturating_sub(1))?;
    *bytes = rest;
    Some((key.to_vec(), (value_mark > 0).then(|| value.to_vec())))
}

#[cfg(test)]
mod tests {
    use super::{super::Checkpoints, *};

    const SHARD: ShardId = ShardId::new(3);

    fn puts(count: u32, value: &[u8]) -> Vec<Change> {
        (0..count).map(|key| (key.to_be_bytes().to_vec(), Some(value.to_vec()))).collect()
    }

    #[test]
    fn changes_come_back_as_they_were_written_down() {
        let changes = vec![
            (b"a".to_vec(), Some(b"one".to_vec())),
            (b"b".to_vec(), None),
            (b"c".to_vec(), Some(Vec::new())),
        ];
        let encoded = encode(&changes);
        assert_eq!(decode(&encoded).unwrap(), changes);
        for cut in [1, 8, 16, encoded.len() - 1] {
            assert!(decode(&encoded[..cut]).is_err(), "{cut}");
        }
    }

    #[test]
    fn a_large_change_that_was_cut_off_is_made_whole_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        {
            let store = Checkpoints::open(dir.path()).unwrap();
            let checkpoint = store.shard(SHARD).unwrap();
            checkpoint.save(b"old", puts(500, b"old")).unwrap();
            let mut changes = puts(400, b"new");
            changes.push((450_u32.to_be_bytes().to_vec(), None));
            changes.push((POSITION_KEY.to_vec(), Some(b"new".to_vec())));
            // The change was written down and begun.
            note(&notes_tree(&store.store, SHARD).unwrap(), &changes).unwrap();
            checkpoint.tree().apply(&changes[..BATCH_RECORDS_MAX]).unwrap();
            store.store.flush().unwrap();
        }
        for _ in 0..2 {
            let (position, records) = Checkpoints::reopen(dir.path()).shard(SHARD).unwrap().load();
            assert_eq!(position.as_deref(), Some(&b"new"[..]));
            let count = |value: &[u8]| records.iter().filter(|record| record.1 == value).count();
            assert_eq!((count(b"new"), count(b"old")), (400, 99));
        }
    }

    #[test]
    fn a_change_that_is_not_written_down_whole_was_not_begun() {
        let dir = tempfile::tempdir().unwrap();
        {
            let store = Checkpoints::open(dir.path()).unwrap();
            store.shard(SHARD).unwrap().save(b"old", puts(5, b"old")).unwrap();
            let notes = notes_tree(&store.store, SHARD).unwrap();
            note(&notes, &puts(100, &[1; 10_000])).unwrap();
            notes.apply(&[(1_u32.to_be_bytes().to_vec(), None)]).unwrap();
            store.store.flush().unwrap();
        }
        for _ in 0..2 {
            let (position, records) = Checkpoints::reopen(dir.path()).shard(SHARD).unwrap().load();
            assert_eq!((position.as_deref(), records.len()), (Some(&b"old"[..]), 5));
        }
    }

    #[test]
    fn a_large_value_is_written_down_first() {
        let dir = tempfile::tempdir().unwrap();
        {
            let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(SHARD).unwrap();
            checkpoint.save(b"large", puts(2, &[1; 2 * VALUE_BYTES_MAX])).unwrap();
        }
        let (position, records) = Checkpoints::reopen(dir.path()).shard(SHARD).unwrap().load();
        assert_eq!((position.as_deref(), records.len()), (Some(&b"large"[..]), 2));
        assert!(records.iter().all(|(_, value)| *value == [1; 2 * VALUE_BYTES_MAX]));
    }

    #[test]
    fn a_change_that_was_made_is_not_made_again() {
        let dir = tempfile::tempdir().unwrap();
        {
            let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(SHARD).unwrap();
            checkpoint.save(b"large", puts(500, b"large")).unwrap();
            checkpoint.save(b"small", puts(1, b"small")).unwrap();
        }
        let (position, records) = Checkpoints::reopen(dir.path()).shard(SHARD).unwrap().load();
        assert_eq!((position.as_deref(), records.len()), (Some(&b"small"[..]), 500));
        assert_eq!(records[0].1, b"small");
    }
}
