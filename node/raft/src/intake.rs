//! Decides what a replica takes from its leader while its disk is short of space.
//!
//! On a full disk, a replica refuses entries with messages, unless its shard has no quorum without it. It then falls
//! behind, and catches up by a snapshot as soon as one fits. That is also how it learns of purges, and frees their
//! space. [`space`] has the rules; this file applies them.

mod space;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use skein_node_core::broker::Queue;
use skein_node_env::{free_space::DiskState, lock::Mutex, tasks, watches::ReadWatch as _};
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::{NodeId, ShardId};
use tokio::{sync::watch, time};

pub(crate) use self::space::Floors;
use self::space::{Role, Space, Verdict};
use crate::{
    adapter::handle::RaftHandle,
    codec,
    transport::TransportError,
    wire::{AppendRequest, ReplicaLag},
};

/// How often a replica that refuses entries asks its leader what to do.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// For how long a replica takes entries after its leader has lacked a quorum.
const NEEDED_FOR: Duration = Duration::from_secs(5);

/// How long a snapshot must fit only in the place of the replica, before that is discarded. Compaction and the other
/// shards may free enough meanwhile.
const DISCARD_AFTER: Duration = Duration::from_secs(20);

/// For how long after a refusal the replica counts as lacking room: several times the pause of its leader.
const LACKING_FOR: Duration = Duration::from_secs(15);

/// Guards the disk against one shard's leader.
pub(crate) struct Intake {
    handle: Arc<RaftHandle>,
    disk: watch::Receiver<DiskState>,
    /// The bytes that the log has taken and not written.
    waiting_bytes: Arc<AtomicU64>,
    state: Mutex<State>,
}

/// All times are of the monotonic clock.
#[derive(Default)]
struct State {
    is_asking: bool,
    /// Whether the leader's last answer named this replica as a voter. Its own log may lack that entry.
    was_named_voter: bool,
    needed_until: Duration,
    /// Whether it lacked less than half a segment when its leader last needed it.
    is_nearly_current: bool,
    lacking_until: Duration,
    discard_at: Option<Duration>,
}

impl Intake {
    pub(crate) fn new(handle: Arc<RaftHandle>, disk: watch::Receiver<DiskState>) -> Arc<Self> {
        let waiting_bytes = handle.store.log.waiting_bytes();
        Arc::new(Self { handle, disk, waiting_bytes, state: Mutex::default() })
    }

    /// Whether the replica has lately refused something for lack of room.
    pub(crate) fn lacks_room(&self) -> bool {
        self.now() < self.state.lock().lacking_until
    }

    /// Whether the replica takes these entries.
    pub(crate) fn takes_entries(self: &Arc<Self>, request: &AppendRequest) -> bool {
        if request.entries.is_empty() || is_planted(Bug::FullDiskTakesEntries) {
            return true;
        }
        let Some(space) = self.space() else { return true };
        let space = space.less(self.waiting_bytes.load(Ordering::Relaxed));
        // This check is the strictest, and spares all others.
        if space.takes_entries(Role::Learner) {
            return true;
        }
        let is_needed = self.now() < self.state.lock().needed_until;
        let is_taken = if request.entries.iter().any(|entry| codec::has_messages(&entry.payload)) {
            self.takes_messages(space, is_needed)
        } else {
            // Acks and purges are small, but they too would fill the disk in the end.
            is_needed || space.takes_entries(Role::NeededVoter)
        };
        if is_taken {
            return true;
        }
        if !std::mem::replace(&mut self.state.lock().is_asking, true) {
            tasks::spawn(Arc::clone(self).ask(request.vote.node));
        }
        false
    }

    /// Decides on a snapshot that would continue after an entry. Returns the free space at which it must break off,
    /// or `None` if it does not fit.
    pub(crate) async fn admit_snapshot(&self, leader: NodeId, after_index: u64) -> Option<Floors> {
        if self.space().is_none() || is_planted(Bug::SnapshotSizeIgnored) {
            return Some(
                Space::new(*self.disk.current(), self.handle.store.log.segment_bytes()).usual_floors(),
            );
        }
        let lag = self.measure_lag(leader, after_index).await.ok().flatten();
        let space = self.space().expect("a disk that was measured stays so");
        // An older release does not answer, and a distant leader may not in time. Nor does the archive, whose next
        // base is how a full standby learns of acks.
        let Some(lag) = lag else { return Some(space.floors(self.role(false), self.is_standby())) };
        let size = |queue: &Queue| queue.live_size().disk_bytes();
        let held_bytes = self.handle.replica().with_messages(|shard| shard.stored_queues().map(size).sum());
        let verdict = space.judge_snapshot(self.role(lag.lacks_quorum), &lag, held_bytes);
        self.discard_if_due(verdict == Verdict::FitsInPlace);
        match verdict {
            Verdict::Fits(floors) => Some(floors),
            Verdict::FitsInPlace | Verdict::TooLarge => {
                self.note_refusal(lag.missing_bytes);
                None
            }
        }
    }

    fn takes_messages(&self, space: Space, is_needed: bool) -> bool {
        let role = self.role(is_needed);
        // The leader admits no more, but acks and purges would wait behind the last publishes for ever.
        let is_last_resort = role == Role::NeededVoter && self.state.lock().is_nearly_current;
        let room_bytes = || self.handle.store.log.room_bytes(self.disk.current().free_bytes);
        space.takes_entries(role)
            || is_last_resort && room_bytes() > self.waiting_bytes.load(Ordering::Relaxed)
    }

    /// Finds out whether the leader needs this replica. If not, has it send a snapshot.
    async fn ask(self: Arc<Self>, leader: NodeId) {
        let RaftHandle { shard, transport, .. } = &*self.handle;
        let last_index = self.handle.last_log_index();
        // The leader sends its entries again, so whatever fails here is repeated.
        if let Ok(lag) = self.measure_lag(leader, last_index).await {
            let is_needed = lag.as_ref().is_none_or(|lag| lag.lacks_quorum);
            if is_needed {
                let little_bytes = self.handle.store.log.segment_bytes() / 2;
                let mut state = self.state.lock();
                state.needed_until = self.now() + NEEDED_FOR;
                state.is_nearly_current = lag.as_ref().is_some_and(|lag| lag.missing_bytes < little_bytes);
            }
            if self.space().is_some_and(|space| !self.takes_messages(space, is_needed)) {
                self.note_refusal(lag.map_or(0, |lag| lag.missing_bytes));
                let _ = transport.skip_entries(leader, *shard, last_index).await;
                time::sleep(ASK_EVERY).await;
            }
        }
        self.state.lock().is_asking = false;
    }

    async fn measure_lag(
        &self,
        leader: NodeId,
        after_index: u64,
    ) -> Result<Option<ReplicaLag>, TransportError> {
        let lag = self.handle.transport.measure_lag(leader, self.handle.shard, after_index).await?;
        self.state.lock().was_named_voter =
            lag.as_ref().is_some_and(|lag| lag.voters.contains(&self.handle.node));
        Ok(lag)
    }

    fn discard_if_due(&self, is_wanted: bool) {
        let (now, mut state) = (self.now(), self.state.lock());
        state.discard_at = is_wanted.then(|| state.discard_at.unwrap_or(now + DISCARD_AFTER));
        if state.discard_at.take_if(|at| *at <= now).is_some() {
            tracing::warn!(
                shard = %self.handle.shard,
                "the disk has no room for both this outdated replica and a current one, so the replica is discarded"
            );
            self.handle.replica().declare_wrong();
        }
    }

    fn note_refusal(&self, missing_bytes: u64) {
        let now = self.now();
        if std::mem::replace(&mut self.state.lock().lacking_until, now + LACKING_FOR) <= now {
            let (shard, free_bytes) = (self.handle.shard, self.disk.current().free_bytes);
            tracing::warn!(
                %shard, free_bytes, missing_bytes,
                "the disk has no room for this replica's new messages; it catches up when there is"
            );
        }
    }

    /// Returns `None` if nothing is refused: by the catalog, which is small, or on a disk of unknown size.
    fn space(&self) -> Option<Space> {
        let disk = *self.disk.current();
        let is_guarded = self.handle.shard != ShardId::CATALOG && disk != DiskState::default();
        is_guarded.then(|| Space::new(disk, self.handle.store.log.segment_bytes()))
    }

    fn role(&self, is_needed: bool) -> Role {
        let was_named_voter = self.state.lock().was_named_voter;
        match was_named_voter || self.is_standby() || self.handle.voters().contains(&self.handle.node) {
            false => Role::Learner,
            true if is_needed => Role::NeededVoter,
            true => Role::Voter,
        }
    }

    /// Only a replica that follows the archive has a state and no members.
    fn is_standby(&self) -> bool {
        self.handle.voters().is_empty()
            && self.handle.last_log_index() > 0
            && !self.handle.replica().is_hollow()
    }

    fn now(&self) -> Duration {
        self.handle.clock.monotonic()
    }
}
