//! One suite for the real disk and checkpoint store, and for the simulated ones.

use std::io::ErrorKind;

use skein_node_env::disk::RealDisk;
use skein_proto::ids::ShardId;

use super::*;

#[repr(align(4096))]
struct Block([u8; 4_096]);

fn read(file: &dyn DiskFile, offset: u64) -> Result<[u8; 2], ErrorKind> {
    let mut bytes = [9; 2];
    file.read_at(&mut bytes, offset).map(|()| bytes).map_err(|error| error.kind())
}

fn behaves_like_a_file_system(disk: &dyn Disk, dir: &Path) {
    let [a, b] = ["a", "b"].map(|name| dir.join(name));
    disk.create_dir_all(dir).unwrap();
    for direct in [false, true] {
        disk.create(&a, 8_192).unwrap();
        assert_eq!(disk.create(&a, 1).unwrap_err().kind(), ErrorKind::AlreadyExists);
        let [reader, writer] =
            [Access::Read, Access::Write { direct }].map(|access| disk.open(&a, access).unwrap());
        assert!(direct || !writer.writes_are_durable());
        writer.write_at(&Box::new(Block([7; 4_096])).0, 4_096).unwrap();
        writer.sync_data().unwrap();
        assert_eq!(read(&*reader, 4_095), Ok([0, 7]));
        assert_eq!(read(&*reader, 8_191), Err(ErrorKind::UnexpectedEof));
        disk.open(&a, Access::Write { direct: false }).unwrap().write_cached(&[1]).unwrap();

        disk.create(&b, 4_096).unwrap();
        let replaced = disk.open(&b, Access::Read).unwrap();
        disk.rename(&a, &b).unwrap();
        disk.sync_dir(dir).unwrap();
        assert_eq!(disk.list(dir).unwrap(), ["b"]);
        disk.shorten(&b, 100).unwrap();
        assert_eq!((reader.bytes().unwrap(), read(&*reader, 99)), (100, Err(ErrorKind::UnexpectedEof)));
        disk.remove(&b).unwrap();
        assert_eq!(
            [read(&*reader, 0), read(&*replaced, 0)],
            [Ok([1, 0]), Ok([0, 0])],
            "handles outlive names"
        );
    }
    for missing in
        [disk.open(&a, Access::Read).map(drop), disk.rename(&a, &b), disk.remove(&a), disk.shorten(&a, 0)]
    {
        assert_eq!(missing.unwrap_err().kind(), ErrorKind::NotFound);
    }
    let held = disk.lock_dir(dir).unwrap().unwrap();
    assert!(disk.lock_dir(dir).unwrap().is_none());
    drop(held);
    assert!(disk.lock_dir(dir).unwrap().is_some());
    let space = disk.free_space(dir).unwrap();
    assert!((1..=space.total_bytes).contains(&space.free_bytes));
}

/// Checks that a store that was set aside is replaced by an empty one. `skein-node-storage` compares the engines.
fn replaces_its_store(provider: &dyn StoreProvider, dir: &Path) {
    for _ in 0..2 {
        let checkpoint = provider.open(dir).unwrap().shard(ShardId::CATALOG).unwrap();
        assert_eq!(checkpoint.position().unwrap(), None);
        checkpoint.save(b"here", Vec::new()).unwrap();
        assert_eq!(checkpoint.position().unwrap().unwrap(), b"here");
        drop(checkpoint);
        provider.set_aside(dir).unwrap();
    }
}

#[test]
fn the_real_storage_passes() {
    let dir = tempfile::tempdir().unwrap();
    behaves_like_a_file_system(&RealDisk, &dir.path().join("log"));
    replaces_its_store(&Checkpoints::open, &dir.path().join("checkpoint"));
}

#[test]
fn the_simulated_storage_passes() {
    system::take_over(1);
    let storage = Storage::new(1);
    behaves_like_a_file_system(&storage, Path::new("/log"));
    replaces_its_store(&storage, Path::new("/checkpoint"));
}
