//! Implements openraft's state machine: applies entries to a [`Replica`](crate::Replica) and checkpoints it.
//!
//! openraft's snapshot is our checkpoint: state only, for this node's restart. When it goes to another node, the
//! messages it refers to go with it (see [`crate::snapshot`]).

use std::io;

use futures::{Stream, TryStreamExt as _};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder, alias,
    storage::{EntryResponder, RaftStateMachine, Snapshot},
};
use skein_node_env::tasks;
use skein_node_planted::{Bug, is_planted};
use skein_node_storage::log::Entry;

use crate::{
    codec::metadata::{self, Position},
    state::{
        load,
        store::{ShardStore, SnapshotData},
    },
    types::{Outcomes, RaftLogId, SnapshotMeta, StoredMembership, TypeConfig},
    wire::{entry_id, log_id},
};

/// A running openraft instance.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Applies committed entries of one shard.
pub(crate) struct StateMachine {
    store: ShardStore,
}

/// Saves a checkpoint on openraft's behalf.
pub(crate) struct Checkpointer {
    store: ShardStore,
}

impl StateMachine {
    pub(crate) fn new(store: ShardStore) -> Self {
        Self { store }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Checkpointer;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        let (applied, membership) = self.store.replica.applied();
        Ok((applied.map(log_id), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let id = entry_id(&entry.log_id);
            let outcomes = match entry.payload {
                EntryPayload::Normal(body) => {
                    let entry = Entry { index: id.index, term: id.term, payload: body.0 };
                    self.store.replica.apply_commands(&entry).map_err(io::Error::other)?
                }
                EntryPayload::Blank => {
                    self.store.replica.apply_consensus(id, None);
                    Outcomes::None
                }
                EntryPayload::Membership(membership) => {
                    self.store.replica.apply_consensus(id, Some(membership));
                    Outcomes::None
                }
            };
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Checkpointer {
        Checkpointer { store: self.store.clone() }
    }

    /// Installs a state that was received, and whose messages are in the log. The group waits for this, so it must be
    /// short: the state is already on disk.
    async fn install_snapshot(&mut self, _: &SnapshotMeta, snapshot: SnapshotData) -> Result<(), io::Error> {
        // Earlier changes to the log, such as dropping entries that contradict the snapshot, must reach the disk first.
        self.store.wait_durable().await?;
        let store = self.store.clone();
        tasks::spawn_blocking(move || {
            let (staged, changing) = match snapshot {
                SnapshotData::Received(staged, changing) => (staged, changing),
                SnapshotData::Local(other) => store.copy_without_messages(&other)?,
            };
            store.checkpoint.adopt(staged, &changing).map_err(io::Error::other)?;
            let loaded = load::machine(store.replica.shard(), &store.checkpoint, &store.memory);
            let (machine, position) = loaded.map_err(io::Error::other)?;
            store.replica.replace(machine, position);
            Ok(())
        })
        .await
        .map_err(io::Error::other)?
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<alias::SnapshotOf<TypeConfig, SnapshotData>>, io::Error> {
        let position = self.store.checkpoint.position().map_err(io::Error::other)?;
        let position = position.map(|bytes| metadata::decode_position(&bytes)).transpose();
        Ok(position.map_err(io::Error::other)?.map(|position| snapshot(&position, self.store.clone())))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Checkpointer {
    type SnapshotData = SnapshotData;

    /// Saves a checkpoint. Takes the changes and notes the position under one lock, and only then writes to disk. A
    /// failure after that is final: the changes are gone from the dirty set, and openraft stops the node. The caller
    /// must have the right to [change](skein_node_storage::checkpoint::Checkpoint::try_change) the checkpoint.
    async fn build_snapshot(&mut self) -> Result<alias::SnapshotOf<TypeConfig, SnapshotData>, io::Error> {
        let mut changes = self.store.replica.take_changes();
        if is_planted(Bug::CheckpointLacks) {
            changes.records.pop_last();
        }
        self.store.wait_durable().await?;
        self.store.log.make_room_for_checkpoint().await;
        let position = changes.position.clone();
        let store = self.store.clone();
        // On a blocking thread, because there may be many records to encode.
        let save = tasks::spawn_blocking(move || store.save(changes));
        save.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        Ok(snapshot(&position, self.store.clone()))
    }
}

/// Returns openraft's description of a state at this position.
pub(crate) fn snapshot_meta(position: &Position) -> SnapshotMeta {
    let membership = StoredMembership::new(position.membership_id.map(log_id), position.membership.clone());
    SnapshotMeta { last_log_id: position.applied.map(log_id), last_membership: membership }
}

fn snapshot(position: &Position, store: ShardStore) -> alias::SnapshotOf<TypeConfig, SnapshotData> {
    Snapshot { meta: snapshot_meta(position), snapshot: SnapshotData::Local(store) }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use bytes::Bytes;
    use skein_node_core::broker::Shard;
    use skein_node_env::disk::faulty::{Fault, FaultyDisk};
    use skein_node_storage::{
        checkpoint::Checkpoints,
        log::{EntryId, Log, LogOptions},
    };
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::state::{
        damage::Repairs,
        pages::PageMemory,
        replica::{Machine, Replica},
    };

    /// An entry that a quorum has is applied even if this node's disk does not have it yet.
    #[tokio::test]
    async fn no_checkpoint_is_saved_ahead_of_the_nodes_own_log() {
        let dir = tempfile::tempdir().unwrap();
        let shard = ShardId::new(1);
        let disk = FaultyDisk::new(7);
        let log = Log::open(Arc::new(disk.clone()), Path::new("log"), LogOptions::default(), drop).unwrap();
        let checkpoint = Checkpoints::open(dir.path()).unwrap().shard(shard).unwrap();
        let replica = Arc::new(Replica::new(shard, Machine::Messages(Shard::new()), None));
        let memory = PageMemory::new(0);
        let store = ShardStore {
            checkpoint,
            replica: Arc::clone(&replica),
            log: log.clone(),
            memory,
            repairs: Repairs::default(),
        };
        let mut checkpointer = Checkpointer { store };

        // Whatever the log writes next fails, be it this entry or a segment that it prepares.
        for later in 0..100 {
            disk.inject(later, Fault::Io);
        }
        let entry = Entry { index: 0, term: 1, payload: Bytes::new() };
        log.append(shard, vec![entry], Box::new(drop));
        replica.apply_consensus(EntryId { term: 1, index: 0 }, None);

        assert!(checkpointer.build_snapshot().await.is_err());
        assert_eq!(checkpointer.store.checkpoint.position().unwrap(), None);
    }
}
