//! Shuts out the nodes that a recovery has declared lost.
//!
//! They may still be a quorum of a shard's former voters, and would overwrite the recovered shard if they returned. The
//! catalog cannot shut them out: it may have lost its own quorum, and is not known yet when a node starts.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use skein_node_env::{
    disk::{self, Disk},
    lock::Mutex,
    tasks,
};
use skein_node_planted::{Bug, is_planted};
use skein_proto::ids::NodeId;
use tokio::sync::watch;

use crate::{Identity, MemberList};

/// A JSON array of node ids, in the data directory. It is missing until a recovery.
const FILE: &str = "lost-nodes.json";

/// The nodes that this one refuses permanently.
pub(crate) struct Fence {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: watch::Sender<Identity>,
    nodes: Mutex<BTreeSet<NodeId>>,
    /// Held while the file is written.
    saving: tokio::sync::Mutex<()>,
}

impl Fence {
    /// Reads the file, and makes `identity` refuse its nodes.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: watch::Sender<Identity>,
    ) -> io::Result<Self> {
        let ids: BTreeSet<u64> = match disk::read_text_from(disk.as_ref(), &dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
            text => serde_json::from_str(&text?)?,
        };
        let nodes = Mutex::new(ids.into_iter().map(NodeId::new).collect());
        let fence =
            Self { disk, dir: dir.to_owned(), identity, nodes, saving: tokio::sync::Mutex::default() };
        fence.set_roster(None);
        Ok(fence)
    }

    pub(crate) fn nodes(&self) -> BTreeSet<NodeId> {
        self.nodes.lock().clone()
    }

    /// Adds nodes, durably.
    pub(crate) async fn add(&self, lost: &BTreeSet<NodeId>) -> io::Result<()> {
        let _saving = self.saving.lock().await;
        let all = &self.nodes() | lost;
        if all == self.nodes() {
            return Ok(());
        }
        let text = serde_json::to_string(&all.iter().map(|node| node.get()).collect::<Vec<_>>())?;
        let (disk, dir) = (Arc::clone(&self.disk), self.dir.clone());
        let saved = tasks::spawn_blocking(move || disk::replace_text(disk.as_ref(), &dir, FILE, &text));
        saved.await.map_err(io::Error::other)??;
        tracing::warn!(nodes = ?lost, "a recovery has declared these nodes lost; they are refused from now on");
        *self.nodes.lock() = all;
        self.set_roster(None);
        Ok(())
    }

    /// Sets the nodes whose calls are accepted, without the fenced ones. `None` starts from the present list.
    pub(crate) fn set_roster(&self, roster: Option<MemberList>) {
        // Held throughout, so that the newest fence is applied last.
        let fenced = self.nodes.lock();
        self.identity.send_if_modified(|identity| {
            let mut roster = roster.or_else(|| identity.roster.clone());
            if !is_planted(Bug::LostNodeHeard) {
                roster = without(roster, &fenced);
            }
            std::mem::replace(&mut identity.roster, roster) != identity.roster
        });
    }
}

/// Returns a list by which these nodes are removed, and no others than before.
fn without(roster: Option<MemberList>, fenced: &BTreeSet<NodeId>) -> Option<MemberList> {
    let Some(highest) = fenced.last() else { return roster };
    let mut roster = roster.unwrap_or(MemberList { nodes: BTreeSet::new(), next: NodeId::new(1) });
    roster.nodes.extend((roster.next.get()..highest.get()).map(NodeId::new));
    roster.next = roster.next.max(NodeId::new(highest.get() + 1));
    roster.nodes.retain(|node| !fenced.contains(node));
    Some(roster)
}

#[cfg(test)]
mod tests {
    use skein_node_env::{disk::faulty::FaultyDisk, watches::ReadWatch as _};
    use skein_proto::features::FeatureLevel;

    use super::*;
    use crate::{Members, NodeVersion};

    fn start(disk: &FaultyDisk) -> io::Result<Fence> {
        let identity = Identity {
            node: NodeId::new(1),
            cluster_id: None,
            formed: true,
            shard_count: 1,
            members: Members::new(),
            roster: None,
            version: NodeVersion::own(false),
            cluster_level: FeatureLevel::FIRST,
        };
        Fence::open(Arc::new(disk.clone()), Path::new("data"), watch::Sender::new(identity))
    }

    fn refused(fence: &Fence) -> Vec<u64> {
        (1..10).filter(|id| fence.identity.current().has_removed(NodeId::new(*id))).collect()
    }

    #[tokio::test]
    async fn lost_nodes_are_refused_after_a_power_cut_and_whatever_the_catalog_says() {
        let disk = FaultyDisk::new(1);
        start(&disk).unwrap().add(&[3, 5].map(NodeId::new).into()).await.unwrap();
        disk.restart();
        assert_eq!(disk::read_text_from(&disk, &Path::new("data").join(FILE)).unwrap(), "[3,5]");
        let fence = start(&disk).unwrap();
        assert_eq!(refused(&fence), [3, 5]);
        fence.set_roster(Some(MemberList { nodes: [1, 3].map(NodeId::new).into(), next: NodeId::new(4) }));
        assert_eq!(refused(&fence), [2, 3, 5]);

        disk::replace_text(&disk, Path::new("data"), FILE, "[3,").unwrap();
        assert!(start(&disk).is_err(), "a node must not start without its fence");
    }
}
