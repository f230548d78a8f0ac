//! Everything that this node stores of one shard, and how a checkpoint of it is saved.

use std::{io, sync::Arc};

use skein_node_storage::{
    checkpoint::{ChangeGuard, Checkpoint, CheckpointError, Staged},
    log::Log,
};
use skein_proto::{features::FeatureLevel, ids::ShardId};
use tokio::sync::oneshot;

use super::{
    damage::Repairs,
    heads::HeadChanges,
    load,
    pages::PageMemory,
    replica::{Changes, Replica},
};
use crate::codec::{
    digest::{EncodedChanges, encode_changes},
    metadata::{self, Position},
};

/// A shard's data on this node, from which snapshots are made. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ShardStore {
    pub checkpoint: Checkpoint,
    pub replica: Arc<Replica>,
    pub log: Log,
    pub memory: Arc<PageMemory>,
    pub repairs: Repairs,
}

/// The contents of a snapshot, as openraft passes them around.
pub(crate) enum SnapshotData {
    /// This node's checkpoint, to send.
    Local(ShardStore),
    /// Another node's state, complete and on disk, to be installed here.
    Received(Staged, ChangeGuard),
}

impl ShardStore {
    pub(crate) fn save(&self, changes: Changes) -> Result<(), CheckpointError> {
        let Changes { saved_digest, marked, records, position } = changes;
        let reader = self.checkpoint.reader();
        let mark_index = marked.as_ref().map(|marked| marked.index);
        let mut all = encode_changes(marked.unwrap_or_default().records);
        let at_mark = saved_digest.after(&reader, &EncodedChanges::new(), &all)?;
        let mut records = encode_changes(records);
        let digest = at_mark.after(&reader, &all, &records)?;
        all.append(&mut records);
        let position = metadata::encode_position(&Position { digest: Some(digest), ..position });
        if self.replica.own_feature_level() >= FeatureLevel::INCREMENTAL_SNAPSHOTS {
            self.checkpoint.allow_appends();
        }
        HeadChanges::of(&all).write(&self.checkpoint.summaries())?;
        self.checkpoint.save(&position, all.into_iter().collect())?;
        self.replica.note_saved(digest, mark_index.map(|index| (index, at_mark.replicated)));
        self.spill();
        Ok(())
    }

    /// Drops pages from memory that exceed the budget. No checkpoint may be in the middle of being saved: pages that
    /// are still to be written would count as written.
    pub(crate) fn spill(&self) {
        if self.replica.shard() != ShardId::CATALOG {
            self.memory.spill(&self.replica, &self.checkpoint);
        }
    }

    /// Waits until every entry applied so far is on this node's disk. An entry is applied once a quorum has it, which
    /// need not include this node; a checkpoint that is ahead of its own log would refer to bodies that a restart does
    /// not find.
    pub(crate) async fn wait_durable(&self) -> Result<(), io::Error> {
        let (done, durable) = oneshot::channel();
        // Appending nothing completes when everything appended before is durable.
        self.log.append(self.replica.shard(), Vec::new(), Box::new(move |result| drop(done.send(result))));
        durable.await.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Stages a copy of another checkpoint on this node. Message bodies are not copied, so a checkpoint that holds
    /// messages is refused.
    pub(crate) fn copy_without_messages(&self, other: &Self) -> Result<(Staged, ChangeGuard), io::Error> {
        let position = other.checkpoint.position().map_err(io::Error::other)?;
        // Read only once, so that the same records are checked and copied.
        let records = other.checkpoint.records().collect::<Result<Vec<_>, _>>().map_err(io::Error::other)?;
        let stored = records.iter().cloned().map(Ok);
        let loaded = load::machine_of(self.replica.shard(), position.as_deref(), stored, None);
        let (machine, _) = loaded.map_err(io::Error::other)?;
        if machine.holds_messages() {
            let message = "a checkpoint that holds messages was to be installed without them";
            return Err(io::Error::new(io::ErrorKind::Unsupported, message));
        }
        let busy = || io::Error::new(io::ErrorKind::ResourceBusy, "the checkpoint is being saved or sent");
        let changing = self.checkpoint.try_change().ok_or_else(busy)?;
        let staged = self.checkpoint.stage().map_err(io::Error::other)?;
        staged.add(&records).map_err(io::Error::other)?;
        staged.finish(&position.unwrap_or_default()).map_err(io::Error::other)?;
        Ok((staged, changing))
    }
}
