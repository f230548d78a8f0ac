//! Tests of backup files.

use std::fs::{self, File};

use skein_proto::{
    broker::{BackupHead, ShardSummary},
    ids::ShardId,
};

use super::{BackupError, BackupFile, BackupSummary, BackupWriter};

const SHARD: ShardId = ShardId::new(2);

fn head(backup_id: &str) -> BackupHead {
    BackupHead { backup_id: backup_id.to_owned(), shard_count: 2, ..BackupHead::default() }
}

/// Writes a backup that starts over once, and lacks shard 1.
fn write(mut writer: BackupWriter) -> BackupSummary {
    writer.begin(head("first")).expect("it is written");
    writer.add_piece(SHARD, &[7; 100]).expect("it is written");
    writer.begin(head("second")).expect("it is written");
    for (shard, piece) in [(SHARD, "one"), (ShardId::CATALOG, "queues"), (SHARD, "two")] {
        writer.add_piece(shard, piece.as_bytes()).expect("it is written");
    }
    writer.end_shard(SHARD, &ShardSummary { messages: 5, ..ShardSummary::default() }).expect("it is written");
    writer.end_shard(ShardId::CATALOG, &ShardSummary::default()).expect("it is written");
    writer.finish().expect("it is written")
}

#[test]
fn only_what_follows_the_last_start_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let (named, piped) = (dir.path().join("named"), dir.path().join("piped"));
    let writers =
        [BackupWriter::create(&named).unwrap(), BackupWriter::to_stream(File::create(&piped).unwrap())];
    let written = writers.map(write);
    assert!(written[0].file_bytes + 100 < written[1].file_bytes, "a file is cut back");
    for (path, written) in [named, piped].iter().zip(written) {
        let file = BackupFile::open(path, drop).unwrap();
        assert_eq!(file.summary(), &written);
        assert_eq!((written.id.as_str(), written.message_count(), file.piece_bytes()), ("second", 5, 12));
        assert_eq!(written.missing_shards(), [ShardId::new(1)]);
        assert_eq!([0, 1].map(|number| file.piece(SHARD, number).unwrap()), ["one", "two"]);
    }
}

#[test]
fn every_changed_lost_or_added_byte_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    write(BackupWriter::create(&path).unwrap());
    let whole = fs::read(&path).unwrap();
    let verify = |bytes: &[u8]| BackupFile::verify(bytes, drop);
    verify(&whole).unwrap();
    for place in 0..whole.len() {
        let mut changed = whole.clone();
        changed[place] ^= 4;
        assert!(verify(&changed).is_err() && verify(&whole[..place]).is_err(), "byte {place}");
    }
    assert!(matches!(verify(&[&whole[..], &b"\n"[..]].concat()), Err(BackupError::Damaged { .. })));
    assert!(matches!(verify(b"SKEINBAK\x02\0\0\0"), Err(BackupError::UnknownFormat(2))));
    assert!(matches!(verify(b"{\"queues\": []}"), Err(BackupError::NotABackup)));

    let file = BackupFile::open(&path, drop).unwrap();
    fs::write(&path, whole.iter().map(|byte| if *byte == b'w' { b'W' } else { *byte }).collect::<Vec<_>>())
        .unwrap();
    assert!(file.piece(SHARD, 1).is_err(), "it was changed after it was verified");
}

#[test]
fn a_file_appears_whole_and_replaces_only_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (path, other) = (dir.path().join("backup"), dir.path().join("notes"));
    let older = write(BackupWriter::create(&path).unwrap());
    let mut unfinished = BackupWriter::create(&path).unwrap();
    unfinished.begin(head("third")).unwrap();
    drop(unfinished);
    assert_eq!(BackupFile::open(&path, drop).unwrap().summary(), &older);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    #[cfg(unix)]
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(&path).unwrap()) & 0o777, 0o600);

    fs::write(&other, "two geese").unwrap();
    assert!(BackupWriter::create(&other).is_err() && BackupWriter::create(dir.path()).is_err());
}
