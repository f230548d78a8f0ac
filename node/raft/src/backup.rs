//! Freezes a shard's state on its leader, for a backup.
//!
//! A dead letter is stored in its new queue before it is removed from its old one. A backup that froze the new queue's
//! shard before both steps, and the old one's after both, would lose it. So a backup first prepares every shard, which
//! pauses the removals, and only then freezes any.
//!
//! The same pause keeps transactions whole. A home is prepared only once its commits so far are resolved everywhere,
//! so all frozen states have those. It holds later commits back until it is frozen. By then every participant is
//! prepared, and refuses them until it is frozen too, so no frozen state has those.

use std::{sync::Arc, time::Duration};

use skein_node_env::{
    tasks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant},
};

use super::{
    adapter::handle::RaftHandle,
    error::GroupFailure,
    state::frozen::{FrozenError, FrozenState},
};

/// How long removals pause for a backup that does not go on. Saving the checkpoints of all shards takes far less.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long to wait for a checkpoint that another task saves or sends, and how often to ask.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(2);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(10);

/// Why a shard was not prepared or frozen.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    /// This node does not lead the shard.
    #[error("this node does not lead it")]
    NotLeader,
    /// Another backup is reading the shard.
    #[error("another backup is reading it")]
    InUse,
    /// The shard's checkpoint is being sent to another node.
    #[error("its checkpoint is being sent to another node")]
    BeingSent,
    /// The shard is not prepared for this backup: time ran out, the leader changed, or another backup began.
    #[error(
        "it is not prepared for this backup: too much time has passed, its leader has changed, or another began"
    )]
    NotPrepared,
    /// The shard's Raft group failed.
    #[error(transparent)]
    Group(#[from] GroupFailure),
    /// The frozen state cannot be read.
    #[error(transparent)]
    Unreadable(#[from] FrozenError),
}

/// Freezes one shard, for one backup at a time.
pub struct Freezer {
    handle: Arc<RaftHandle>,
    pause: watch::Sender<Option<Pause>>,
    turn: Arc<Semaphore>,
    last_ticket: watch::Sender<Option<u64>>,
}

/// A pause of the removals of dead letters, and of resolving commits.
#[derive(Clone, Copy)]
struct Pause {
    ticket: u64,
    /// The term in which this node led. Another leader knows nothing of the pause.
    term: u64,
    until: Instant,
}

impl Freezer {
    pub(super) fn new(handle: Arc<RaftHandle>) -> Self {
        let (pause, last_ticket) = Default::default();
        Self { handle, pause, turn: Arc::new(Semaphore::new(1)), last_ticket }
    }

    /// Pauses the removals of dead letters until the shard is frozen for this backup.
    pub fn prepare(&self, ticket: u64) -> Result<(), FreezeError> {
        let leadership = *self.handle.leadership.current();
        if leadership.leader != Some(self.handle.node) {
            return Err(FreezeError::NotLeader);
        }
        if self.turn.available_permits() == 0 {
            return Err(FreezeError::InUse);
        }
        self.last_ticket.send_replace(Some(ticket));
        self.pause.send_replace(Some(Pause {
            ticket,
            term: leadership.term,
            until: Instant::now() + PAUSE_MAX,
        }));
        Ok(())
    }

    /// Returns the ticket of the backup for which the shard pauses now.
    pub fn prepared_for(&self) -> Option<u64> {
        self.pause.current().filter(|pause| Instant::now() < pause.until).map(|pause| pause.ticket)
    }

    /// Whether this backup is the last one for which this node has prepared the shard, even if its pause has ended.
    pub fn was_prepared_for(&self, ticket: u64) -> bool {
        *self.last_ticket.current() == Some(ticket)
    }

    /// Waits until dead letters that are stored in their new queues may be removed here.
    pub async fn allow_removal(&self) {
        let mut pauses = self.pause.subscribe();
        // A pause that begins later begins after these letters were stored, and is no reason to wait longer.
        let Some(pause) = *pauses.current_and_update() else { return };
        let _ = time::timeout_at(pause.until, pauses.changed()).await;
    }

    /// Returns a state with everything that was confirmed before the call. While it lives, the shard saves no
    /// checkpoint, and so this node retires no segment.
    pub async fn freeze(self: &Arc<Self>, ticket: u64) -> Result<FrozenState, FreezeError> {
        let this = Arc::clone(self);
        // In a task: a save that has begun must keep its right to the checkpoint, even if the caller is gone.
        let freezing = tasks::spawn(async move {
            let frozen = this.freeze_now().await;
            let mut ended = None;
            this.pause.send_if_modified(|pause| {
                ended = pause.take_if(|pause| pause.ticket == ticket);
                ended.is_some()
            });
            let frozen = frozen?;
            let has_lasted = |pause: Pause| pause.term == frozen.last().term && Instant::now() < pause.until;
            if ended.is_some_and(has_lasted) { Ok(frozen) } else { Err(FreezeError::NotPrepared) }
        });
        // The task is cancelled only when the node stops.
        freezing.await.unwrap_or(Err(FreezeError::NotLeader))
    }

    async fn freeze_now(&self) -> Result<FrozenState, FreezeError> {
        let turn = Arc::clone(&self.turn).try_acquire_owned().map_err(|_| FreezeError::InUse)?;
        let (store, deadline) = (&self.handle.store, Instant::now() + CHECKPOINT_WAIT_MAX);
        let index = self.handle.read_index().await.ok_or(FreezeError::NotLeader)?;
        time::timeout_at(deadline, store.replica.wait_applied(index))
            .await
            .map_err(|_| FreezeError::NotLeader)?;
        loop {
            if self.handle.checkpoint().await? {
                let frozen = FrozenState::of_running(store).await?;
                if frozen.last().index >= index {
                    return Ok(frozen.holding(turn));
                }
            }
            if Instant::now() >= deadline {
                return Err(FreezeError::BeingSent);
            }
            time::sleep(ASK_AGAIN_AFTER).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_node_core::broker::{Command, QueuePart, Record, RecordKey, Settings};

    use super::*;
    use crate::{
        codec::ProposedCommand,
        testing::{IsolatedNode, QUEUE},
    };

    #[tokio::test]
    async fn a_frozen_state_has_what_was_confirmed_before_and_keeps_it() {
        let node = IsolatedNode::start(None).await;
        node.lead().await;
        let (group, freezer) = (node.group(), node.group().freezer());
        let settings = Settings::default();
        let open = Command::OpenQueue { queue: QUEUE, name: "orders".into(), settings, revision: 1 };
        group.proposals().propose(ProposedCommand::for_shard(&open)).await.unwrap();
        group
            .proposals()
            .propose(ProposedCommand::publish(QUEUE, None, 1, "two geese".into(), &[], 0))
            .await
            .unwrap();

        freezer.prepare(1).unwrap();
        assert!(matches!(freezer.freeze(2).await, Err(FreezeError::NotPrepared)));
        let mut removal = Box::pin(freezer.allow_removal());
        assert!((&mut removal).now_or_never().is_none(), "another backup has ended the pause");
        let frozen = freezer.freeze(1).await.unwrap();
        assert!(removal.now_or_never().is_some() && freezer.allow_removal().now_or_never().is_some());
        assert!(matches!(freezer.prepare(3), Err(FreezeError::InUse)));

        group
            .proposals()
            .propose(ProposedCommand::publish(QUEUE, None, 1, "later".into(), &[], 0))
            .await
            .unwrap();
        group.checkpoint().await.unwrap();
        frozen.verify().unwrap();
        let page = frozen.record(RecordKey::Queue { queue: QUEUE, part: QueuePart::Page(0) }).unwrap();
        let Some(Record::Page(page)) = page else { panic!("{page:?}") };
        let bodies: Vec<_> =
            page.blocks.iter().map(|block| frozen.body(block.index, block.span).unwrap()).collect();
        assert_eq!(bodies, ["two geese"]);
        drop(frozen);
        freezer.prepare(3).unwrap();
    }
}
