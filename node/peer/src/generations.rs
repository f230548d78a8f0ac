//! Notices that this node runs on an old copy of its data directory, before it votes with a peer that knows better.
//!
//! While its log grows, a node counts generations for each peer. It saves each number before it tells the peer, which
//! remembers the highest. A peer that remembers a number which the directory lacks has seen a newer directory. The
//! replicas then recover as from a lost write: they withhold their votes until they have caught up.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use skein_node_env::{
    disk::{self, Access, Disk},
    lock::Mutex,
    tasks,
};
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::RaftGroups;
use skein_node_storage::log::Log;
use skein_proto::ids::NodeId;
use tokio::{
    sync::{Notify, watch},
    time,
};

const FILE: &str = "generations.json";
const BLOCK_BYTES: usize = 4_096;

/// A copy that lacks less than this may go unnoticed, unless the node has started since it was made.
const ADVANCE_EVERY: Duration = Duration::from_secs(5);

/// How long the first votes wait for peers that they do not involve.
const FIRST_ROUND_MAX: Duration = Duration::from_secs(1);

/// How often to look whether the groups are open, once the directory is known to be old.
const GROUPS_POLL_EVERY: Duration = Duration::from_millis(50);

/// The transport for generations.
pub(crate) trait Peers: Sync {
    /// Returns the other members.
    fn others(&self) -> Vec<NodeId>;

    /// Returns the highest generation that a peer was told before; `None` if it does not answer.
    fn exchange(&self, peer: NodeId, generation: u64) -> impl Future<Output = Option<u64>> + Send;
}

/// The generations of this node's directory, and those of its peers.
pub(crate) struct Generations {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    state: Mutex<State>,
    gate: watch::Sender<Gate>,
    /// Ends the pause between two rounds.
    changed: Notify,
}

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// Whether the directory is an old copy, whose replicas have not caught up yet.
    outdated: bool,
    /// By peer: the newest generation of this directory.
    sent: BTreeMap<u64, u64>,
    /// By peer: the highest generation that it has told.
    received: BTreeMap<u64, u64>,
}

#[derive(Default)]
struct State {
    current: Record,
    /// Only saved numbers are told.
    saved: Record,
    /// The peers that have answered since the start, each with the generation that it was last told.
    told: BTreeMap<NodeId, u64>,
    /// By peer: the log's number of syncs when the generation last rose.
    advanced_at: BTreeMap<NodeId, u64>,
    /// The peers whose last call had no new generation, as the first one after a start.
    restarted: BTreeSet<NodeId>,
}

/// The conditions that hold back votes.
#[derive(Clone, Copy)]
struct Gate {
    has_asked_all: bool,
    /// The directory is old, and the replicas have not been told yet.
    must_distrust: bool,
}

impl Generations {
    /// Reads the file. If it is damaged, the peers will take the directory for an old copy.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        let text = disk::read_text_from(disk.as_ref(), &dir.join(FILE)).unwrap_or_default();
        let saved: Record = serde_json::from_str(&text).unwrap_or_default();
        let gate = watch::Sender::new(Gate { has_asked_all: false, must_distrust: saved.outdated });
        let state = State { current: saved.clone(), saved, ..State::default() };
        Self { disk, dir: dir.to_owned(), state: Mutex::new(state), gate, changed: Notify::new() }
    }

    /// Whether the directory is an old copy, whose replicas have not caught up yet.
    pub(crate) fn is_outdated(&self) -> bool {
        self.state.lock().current.outdated
    }

    /// Notes a peer's generation, and returns the highest that it has told before.
    pub(crate) fn receive(&self, peer: NodeId, generation: u64) -> u64 {
        let State { current, restarted, .. } = &mut *self.state.lock();
        let highest = current.received.get(&peer.get()).copied().unwrap_or_default();
        if generation <= highest {
            restarted.insert(peer);
        } else {
            current.received.insert(peer.get(), generation);
            // Copies are made while a node is stopped, so the first generation after a start is saved at once.
            if restarted.remove(&peer) {
                self.changed.notify_one();
            }
        }
        highest
    }

    /// Waits until this node may ask a peer for its vote, or answer it. False if the peer does not say what it knows.
    pub(crate) async fn may_vote_with(&self, peers: &impl Peers, peer: NodeId) -> bool {
        let is_checked = self.state.lock().told.contains_key(&peer);
        // A candidate that has joined meanwhile cannot be asked, and this node may learn of it only from a leader.
        (is_checked || !peers.others().contains(&peer) || self.tell(peers, peer).await)
            && self.gate.subscribe().wait_for(|gate| gate.has_asked_all && !gate.must_distrust).await.is_ok()
    }

    /// Runs for the node's life.
    pub(crate) async fn run(&self, peers: &impl Peers, log: &Log, groups: &OnceLock<Arc<RaftGroups>>) {
        tokio::join!(
            self.advance_continually(peers, || log.stats().sync_count),
            self.recover_when_outdated(groups)
        );
    }

    async fn advance_continually(&self, peers: &impl Peers, sync_count: impl Fn() -> u64) {
        let _ = time::timeout(FIRST_ROUND_MAX, self.tell_all(peers)).await;
        self.gate.send_modify(|gate| gate.has_asked_all = true);
        loop {
            self.advance(sync_count());
            if let Err(error) = self.save().await {
                // The next round tries again.
                tracing::debug!(%error, "the generations of the data directory were not saved");
            }
            self.tell_all(peers).await;
            let _ = time::timeout(ADVANCE_EVERY, self.changed.notified()).await;
        }
    }

    async fn recover_when_outdated(&self, groups: &OnceLock<Arc<RaftGroups>>) {
        loop {
            // Cannot fail: the sender is borrowed.
            let _ = self.gate.subscribe().wait_for(|gate| gate.must_distrust).await;
            let recovered = loop {
                match groups.get() {
                    Some(groups) => break groups.mark_log_outdated(),
                    None => time::sleep(GROUPS_POLL_EVERY).await,
                }
            };
            self.gate.send_modify(|gate| gate.must_distrust = false);
            if !recovered.await {
                return;
            }
            tracing::info!("every replica has caught up with what the old copy of the data directory lacked");
            self.state.lock().current.outdated = false;
            self.changed.notify_one();
        }
    }

    /// Begins a generation for each peer that has answered, if the log has been written since its last one.
    fn advance(&self, sync_count: u64) {
        let State { current, told, advanced_at, .. } = &mut *self.state.lock();
        for peer in told.keys().filter(|peer| advanced_at.insert(**peer, sync_count) != Some(sync_count)) {
            *current.sent.entry(peer.get()).or_default() += 1;
        }
    }

    async fn save(&self) -> io::Result<()> {
        let changed = {
            let state = self.state.lock();
            (state.current != state.saved).then(|| state.current.clone())
        };
        let Some(record) = changed else { return Ok(()) };
        let (disk, dir, text) = (Arc::clone(&self.disk), self.dir.clone(), serde_json::to_string(&record)?);
        let saved = tasks::spawn_blocking(move || write(disk.as_ref(), &dir, &text));
        saved.await.map_err(io::Error::other)??;
        self.state.lock().saved = record;
        Ok(())
    }

    async fn tell_all(&self, peers: &impl Peers) {
        let due: BTreeSet<_> = {
            let state = self.state.lock();
            let is_due = |peer: &NodeId| state.told.get(peer) != Some(&state.saved.sent_to(*peer));
            peers.others().into_iter().filter(is_due).collect()
        };
        join_all(due.into_iter().map(|peer| self.tell(peers, peer))).await;
    }

    /// Returns whether the peer has answered.
    async fn tell(&self, peers: &impl Peers, peer: NodeId) -> bool {
        let generation = self.state.lock().saved.sent_to(peer);
        let Some(highest) = peers.exchange(peer, generation).await else { return false };
        let mut state = self.state.lock();
        if highest > state.current.sent_to(peer) && !is_planted(Bug::OldCopyTrusted) {
            state.current.sent.insert(peer.get(), highest);
            if !std::mem::replace(&mut state.current.outdated, true) {
                tracing::error!(
                    %peer,
                    "this data directory is an old copy: a peer has seen a newer one. Its replicas take full part \
                     again once the others have made up for it"
                );
                self.gate.send_modify(|gate| gate.must_distrust = true);
            }
        }
        if state.told.insert(peer, generation).is_none() {
            // So that a copy from before this start is noticed, however short the run is.
            self.changed.notify_one();
        }
        true
    }
}

impl Record {
    fn sent_to(&self, peer: NodeId) -> u64 {
        self.sent.get(&peer.get()).copied().unwrap_or_default()
    }
}

/// Replaces the file. A full disk takes no new file while the log still grows within its segments, so the file is then
/// overwritten. If that write is torn, the directory counts as an old copy, which is safe.
fn write(disk: &dyn Disk, dir: &Path, text: &str) -> io::Result<()> {
    // Spaces leave room for the numbers to grow.
    let padded = text.to_owned() + &" ".repeat(text.len().next_multiple_of(BLOCK_BYTES) - text.len());
    match disk::replace_text(disk, dir, FILE, &padded) {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            let file = disk.open(&dir.join(FILE), Access::Write { direct: false })?;
            if file.bytes()? != padded.len() as u64 {
                return Err(error);
            }
            file.write_cached(padded.as_bytes())?;
            file.sync_data()
        }
        replaced => replaced,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skein_node_env::{disk::faulty::FaultyDisk, watches::ReadWatch as _};

    use super::*;

    const THIS: NodeId = NodeId::new(1);
    const PEER: NodeId = NodeId::new(2);

    /// The only peer, or none while it is down.
    impl Peers for Option<&Generations> {
        fn others(&self) -> Vec<NodeId> {
            vec![PEER]
        }

        fn exchange(&self, _: NodeId, generation: u64) -> impl Future<Output = Option<u64>> + Send {
            std::future::ready(self.map(|peer| peer.receive(THIS, generation)))
        }
    }

    fn start(disk: &FaultyDisk) -> Generations {
        let started = Generations::open(Arc::new(disk.clone()), Path::new("data"));
        started.gate.send_modify(|gate| gate.has_asked_all = true);
        started
    }

    async fn round(node: &Generations, peer: Option<&Generations>, sync_count: u64) {
        node.tell_all(&peer).await;
        node.advance(sync_count);
        node.save().await.unwrap();
        node.tell_all(&peer).await;
    }

    #[tokio::test]
    async fn an_old_copy_holds_its_votes_however_often_it_has_started_alone() {
        let (disk, peer) = (FaultyDisk::new(1), start(&FaultyDisk::new(2)));
        round(&start(&disk), Some(&peer), 1).await;
        let copy = disk.duplicate();
        round(&start(&disk), Some(&peer), 1).await;
        assert_eq!(start(&disk).may_vote_with(&Some(&peer), PEER).now_or_never(), Some(true));

        for sync_count in 0..3 {
            round(&start(&copy), None, sync_count).await;
        }
        let old = start(&copy);
        assert_eq!(old.may_vote_with(&None, PEER).now_or_never(), Some(false));
        assert_eq!(old.may_vote_with(&Some(&peer), PEER).now_or_never(), None);
        old.save().await.unwrap();
        let text = disk::read_text_from(&copy, &Path::new("data").join(FILE)).unwrap();
        assert_eq!(text.trim_end(), r#"{"outdated":true,"sent":{"2":2},"received":{}}"#);
        assert!(start(&copy).gate.current().must_distrust, "a restart must not end the distrust");
    }

    #[tokio::test]
    async fn a_copy_is_noticed_although_the_disk_has_been_full_since() {
        let (disk, peer) = (FaultyDisk::new(1), start(&FaultyDisk::new(2)));
        round(&start(&disk), Some(&peer), 1).await;
        let copy = disk.duplicate();
        disk.refuse_creations(u64::MAX);
        round(&start(&disk), Some(&peer), 1).await;
        disk.restart();
        assert_eq!(start(&disk).may_vote_with(&Some(&peer), PEER).now_or_never(), Some(true));
        assert_eq!(start(&copy).may_vote_with(&Some(&peer), PEER).now_or_never(), None);
    }

    #[tokio::test]
    async fn an_idle_node_writes_nothing_and_tells_no_number_that_it_could_forget() {
        let (disk, peer) = (FaultyDisk::new(1), start(&FaultyDisk::new(2)));
        let node = start(&disk);
        round(&node, Some(&peer), 7).await;
        let changes = disk.change_count();
        round(&node, Some(&peer), 7).await;
        assert_eq!(disk.change_count(), changes);

        node.advance(8);
        node.tell(&Some(&peer), PEER).await;
        disk.restart();
        assert_eq!(start(&disk).may_vote_with(&Some(&peer), PEER).now_or_never(), Some(true));
    }
}
