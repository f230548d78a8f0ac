//! Applies what a node's data directory records about its peers: the [`Fence`] and the [`Generations`].

use std::{
    collections::BTreeSet,
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

use skein_node_env::watches::ReadWatch as _;
use skein_node_raft::RaftGroups;
use skein_node_storage::log::Log;
use skein_proto::{ids::NodeId, schema::peer::ExchangeGenerationRequest};
use tokio::sync::watch;
use tonic::Code;

use super::{CALL_TIMEOUT, Connections};
use crate::{
    Identity, MemberList,
    fence::Fence,
    generations::{Generations, Peers},
};

/// The records of a data directory.
pub(super) struct PeerRecords {
    fence: Fence,
    generations: Generations,
}

#[doc(hidden)]
impl Connections {
    /// Keeps the lost nodes and the generations in a data directory. `identity` is the one that calls are checked by.
    ///
    /// # Errors
    /// When the list of lost nodes cannot be read.
    pub fn with_directory(mut self, dir: &Path, identity: watch::Sender<Identity>) -> io::Result<Self> {
        let disk = || Arc::clone(self.env.disk());
        let (fence, generations) = (Fence::open(disk(), dir, identity)?, Generations::open(disk(), dir));
        self.records = Some(PeerRecords { fence, generations });
        self.drop_fenced_members();
        Ok(self)
    }

    /// Returns the nodes that a recovery has declared lost.
    pub fn fenced(&self) -> BTreeSet<NodeId> {
        self.records.as_ref().map(|records| records.fence.nodes()).unwrap_or_default()
    }

    /// Sets the nodes whose calls `identity` accepts, without the fenced ones.
    pub fn set_roster(&self, identity: &watch::Sender<Identity>, roster: MemberList) {
        match &self.records {
            Some(records) => records.fence.set_roster(Some(roster)),
            None => identity.send_modify(|identity| identity.roster = Some(roster)),
        }
    }

    /// Compares the directory's generations with the peers, for the node's life. No vote is exchanged without this.
    pub async fn compare_generations(self: Arc<Self>, log: Log, groups: Arc<OnceLock<Arc<RaftGroups>>>) {
        if let Some(records) = &self.records {
            records.generations.run(&*self, &log, &groups).await;
        }
    }

    /// Refuses these nodes and stops calling them, durably.
    pub(crate) async fn fence(&self, nodes: &BTreeSet<NodeId>) -> io::Result<()> {
        let records =
            self.records.as_ref().ok_or_else(|| io::Error::other("the node has no data directory"))?;
        records.fence.add(nodes).await?;
        self.drop_fenced_members();
        Ok(())
    }

    /// See [`Generations::may_vote_with`].
    pub(crate) async fn may_vote_with(&self, peer: NodeId) -> bool {
        match &self.records {
            Some(records) => records.generations.may_vote_with(self, peer).await,
            None => true,
        }
    }

    /// See [`Generations::is_outdated`].
    pub(crate) fn is_directory_outdated(&self) -> bool {
        self.records.as_ref().is_some_and(|records| records.generations.is_outdated())
    }

    /// See [`Generations::receive`].
    pub(crate) fn receive_generation(&self, peer: NodeId, generation: u64) -> u64 {
        self.records.as_ref().map_or(0, |records| records.generations.receive(peer, generation))
    }

    fn drop_fenced_members(&self) {
        let members = self.members.current().clone();
        self.set_members(members);
    }
}

impl Peers for Connections {
    fn others(&self) -> Vec<NodeId> {
        let this = self.node();
        self.members().current().keys().copied().filter(|node| *node != this).collect()
    }

    async fn exchange(&self, peer: NodeId, generation: u64) -> Option<u64> {
        let mut client = self.peer(peer)?;
        let answer = tokio::select! {
            biased;
            answer = Box::pin(client.exchange_generation(ExchangeGenerationRequest { generation })) => answer,
            () = self.overdue(peer, CALL_TIMEOUT) => return None,
        };
        match answer {
            Ok(answer) => Some(answer.into_inner().highest_generation),
            // An older release remembers nothing.
            Err(status) => (status.code() == Code::Unimplemented).then_some(0),
        }
    }
}
