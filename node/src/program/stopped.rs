//! Opens the data directory of a node that does not run, without writing to it.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context as _, bail};
use skein_node_core::broker::{CatalogQueueRecord, Record, RecordKey};
use skein_node_env::{
    disk::{DirLock, Disk as _, RealDisk},
    random::Random,
};
use skein_node_raft::{FrozenState, ReplayedShard, StoppedNode};
use skein_node_storage::{checkpoint::Checkpoints, log::LogReader};
use skein_proto::ids::{QueueId, ShardId};

use crate::datadir::NodeIdentity;

/// A data directory, in which no node can start while this lives.
pub(super) struct StoppedDir {
    pub identity: NodeIdentity,
    pub node: StoppedNode,
    _copy: ScratchDir,
    _lock: Option<DirLock>,
}

/// A private directory in TMPDIR, which is removed when this is dropped.
pub(super) struct ScratchDir(PathBuf);

impl StoppedDir {
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let lock = lock(dir)?;
        let no_data = || format!("{} has never been part of a cluster", dir.display());
        let identity = NodeIdentity::read(&RealDisk, dir)?.with_context(no_data)?;
        let log = LogReader::open(Arc::new(RealDisk), &dir.join("log"))?.with_context(no_data)?;
        let copy = ScratchDir::with_checkpoints_of(dir)?;
        let node = StoppedNode::open(copy.path(), log).context("the checkpoints cannot be read")?;
        Ok(Self { identity, node, _copy: copy, _lock: lock })
    }

    /// Returns the catalog, without which the other shards mean nothing.
    pub(super) fn catalog(&self) -> anyhow::Result<ReplayedShard> {
        let catalog = self.node.replay(ShardId::CATALOG).context("the catalog cannot be read")?;
        catalog.context("this node has no catalog: it had not joined yet, or was rebuilding its state")
    }
}

/// Returns the queues and partitions of a catalog.
pub(super) fn queues(catalog: &FrozenState) -> anyhow::Result<Vec<(QueueId, CatalogQueueRecord)>> {
    let (mut queues, mut after) = (Vec::new(), RecordKey::Catalog);
    while let Some((key @ RecordKey::CatalogQueue { queue }, Record::CatalogQueue(record))) =
        catalog.record_after(Some(after))?
    {
        queues.push((queue, record));
        after = key;
    }
    Ok(queues)
}

/// Locks the log, which a running node has locked. Without a lock file, no node ever ran here.
pub(super) fn lock(dir: &Path) -> anyhow::Result<Option<DirLock>> {
    let log_dir = dir.join("log");
    let names = RealDisk.list(&log_dir).with_context(|| {
        format!("{} has no log that can be read; name the data_dir of a node", dir.display())
    })?;
    if !names.iter().any(|name| name == "lock") {
        return Ok(None);
    }
    match RealDisk.lock_dir(&log_dir).context("the log's directory cannot be locked")? {
        Some(lock) => Ok(Some(lock)),
        None => bail!("{} is in use by a running node; stop it first", dir.display()),
    }
}

impl ScratchDir {
    pub(super) fn create() -> anyhow::Result<Self> {
        let path = std::env::temp_dir().join(format!("skein-dump-{:016x}", Random::real().u64()));
        // The catalog has password verifiers and join tokens, and all users share the directory around this one.
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        created.with_context(|| format!("{} cannot be created (TMPDIR)", path.display()))?;
        Ok(Self(path))
    }

    /// Copies a node's checkpoints, since the store writes when it is opened.
    pub(super) fn with_checkpoints_of(dir: &Path) -> anyhow::Result<Self> {
        let (copy, store) = (Self::create()?, dir.join("checkpoint"));
        // A node that finds no store begins with an empty one.
        let copied =
            store.try_exists().and_then(|exists| if exists { copy_files(&store, &copy.0) } else { Ok(()) });
        copied
            .with_context(|| format!("the checkpoints cannot be copied to {} (TMPDIR)", copy.0.display()))?;
        // sled panics on damage, which is reported like any other.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !Checkpoints::is_panic_caught() {
                report(panic);
            }
        }));
        Ok(copy)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Leftovers of the copy do no harm.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[expect(clippy::disallowed_methods, reason = "copies a stopped node's files, as a person would")]
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy_files(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
