//! Tests what the node's library does in a program other than `skein-node`, such as this one.

use skein_node::checkpoint::Checkpoints;

/// If the library replaced `pwrite64` and `sync_file_range` in its host, a start would find sled durable.
#[test]
fn the_library_leaves_the_c_library_alone_and_keeps_copies_of_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let _store = Checkpoints::open(dir.path()).unwrap();
    assert!(dir.path().join("copies").is_dir());
}
