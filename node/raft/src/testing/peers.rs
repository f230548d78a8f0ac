//! Fake peers that have entries, may take snapshots, and answer nothing else.

use std::{future, sync::Mutex, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use skein_node_storage::log::RetainedEntry;
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    transport::{AppendRequests, AppendResults, SnapshotAnswers, SnapshotPieces, Transport, TransportError},
    wire::{
        AppendRequest, AppendResult, LeaderStatus, ReplicaStatus, TransferRequest, VoteRequest, VoteResponse,
    },
};

/// Answers the pieces of a snapshot.
pub(crate) type TakeSnapshot = Box<dyn Fn(SnapshotPieces) -> SnapshotAnswers + Send + Sync>;

/// Two peers that have these entries, and answer nothing else but snapshots and requests for votes.
#[derive(Default)]
pub(crate) struct FakePeers {
    /// The log entries that the peers have.
    pub entries: Mutex<Vec<RetainedEntry>>,
    /// The handler for snapshots; `None` if the peers take none.
    pub take_snapshot: Option<TakeSnapshot>,
    /// The response to vote requests; `None` if the peers give none.
    pub vote: Mutex<Option<VoteResponse>>,
    /// The leader status that the peers report; `None` if they do not lead.
    pub leader_status: Option<LeaderStatus>,
}

impl FakePeers {
    /// Returns peers that take no snapshots.
    pub(crate) fn with_entries(entries: Vec<RetainedEntry>) -> Self {
        Self { entries: entries.into(), ..Self::default() }
    }

    /// Makes the peers report that their logs end with this entry.
    #[cfg(test)]
    pub(crate) fn end_logs_at(&self, last: Option<skein_node_storage::log::EntryId>) {
        let vote = crate::wire::Vote { term: 1, node: NodeId::new(2), committed: false };
        *self.vote.lock().unwrap() = Some(VoteResponse { vote, granted: false, last });
    }
}

fn unreachable<T>(node: NodeId) -> BoxFuture<'static, Result<T, TransportError>>
where
    T: Send + 'static,
{
    let reason = "it answers nothing but requests for entries".to_owned();
    future::ready(Err(TransportError::Unreachable { node, reason })).boxed()
}

impl Transport for FakePeers {
    fn peers(&self) -> Vec<NodeId> {
        [1, 2, 3].map(NodeId::new).into()
    }

    fn heard_at(&self, _: NodeId) -> Option<Duration> {
        None
    }

    fn hear(&self, _: NodeId) -> BoxFuture<'static, ()> {
        future::pending().boxed()
    }

    fn append(
        &self,
        to: NodeId,
        _: AppendRequests,
    ) -> BoxFuture<'static, Result<AppendResults, TransportError>> {
        unreachable(to)
    }

    fn append_one(
        &self,
        to: NodeId,
        _: AppendRequest,
    ) -> BoxFuture<'static, Result<AppendResult, TransportError>> {
        unreachable(to)
    }

    fn vote(&self, to: NodeId, _: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, TransportError>> {
        match *self.vote.lock().unwrap() {
            Some(vote) => future::ready(Ok(vote)).boxed(),
            None => unreachable(to),
        }
    }

    fn standings(
        &self,
        to: NodeId,
        _: Vec<ShardId>,
    ) -> BoxFuture<'static, Result<Vec<(ShardId, ReplicaStatus)>, TransportError>> {
        unreachable(to)
    }

    fn snapshot(
        &self,
        to: NodeId,
        pieces: SnapshotPieces,
    ) -> BoxFuture<'static, Result<SnapshotAnswers, TransportError>> {
        match &self.take_snapshot {
            Some(take) => future::ready(Ok(take(pieces))).boxed(),
            None => unreachable(to),
        }
    }

    fn fetch_entry(
        &self,
        _: NodeId,
        _: ShardId,
        index: u64,
        _: Option<u64>,
    ) -> BoxFuture<'static, Result<Option<RetainedEntry>, TransportError>> {
        let entry = self.entries.lock().unwrap().iter().find(|entry| entry.index == index).cloned();
        future::ready(Ok(entry)).boxed()
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        _: TransferRequest,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        unreachable(to)
    }

    fn read_index(&self, to: NodeId, _: ShardId) -> BoxFuture<'static, Result<u64, TransportError>> {
        unreachable(to)
    }

    fn standpoint(
        &self,
        to: NodeId,
        _: ShardId,
        _: u64,
    ) -> BoxFuture<'static, Result<LeaderStatus, TransportError>> {
        self.leader_status.clone().map_or_else(|| unreachable(to), |status| future::ready(Ok(status)).boxed())
    }

    fn wait_applied(&self, to: NodeId, _: ShardId, _: u64) -> BoxFuture<'static, Result<(), TransportError>> {
        unreachable(to)
    }
}
