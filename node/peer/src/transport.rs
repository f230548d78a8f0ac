//! Raft's calls to peers, over gRPC.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use skein_node_env::{lock::Mutex, watches::ReadWatch as _};
use skein_node_raft::{
    AppendRequests, AppendResults, PeerCondition, SnapshotAnswers, SnapshotPieces, Transport, TransportError,
    wire::{
        AppendRequest, AppendResult, LeaderStatus, ReplicaLag, ReplicaStatus, StateDigest, TransferRequest,
        VoteRequest, VoteResponse,
    },
};
use skein_node_storage::log::RetainedEntry;
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::peer,
};
use tokio::sync::oneshot;
use tonic::{Code, Request, Status};

use super::{
    Connections,
    connections::{CALL_TIMEOUT, Peer},
    convert,
    failure_detector::HEARTBEAT_INTERVAL,
    heartbeats::Heartbeats,
    snapshots,
};

/// The slowest transfer of entries that is waited for, in bytes per second. With a fixed timeout, a large message might
/// never arrive.
const SLOWEST_BYTES_PER_S: u64 = 2 << 20;

/// For how many of a peer's heartbeats an entry may be on its way from it: enough for the largest at that rate.
const FETCH_HEARTBEATS_MAX: usize = 20;

/// Raft's way to the other nodes.
pub struct PeerTransport {
    connections: Arc<Connections>,
    /// Handles for single appends, for the nodes that were sent any.
    heartbeats: Mutex<BTreeMap<NodeId, Heartbeats>>,
}

impl PeerTransport {
    /// Calls peers over these connections. Must run within a tokio runtime.
    pub fn new(connections: Arc<Connections>) -> Self {
        Self { connections, heartbeats: Mutex::default() }
    }

    /// Returns the handle for single appends to a member. Starting a new one drops those of former members.
    fn heartbeats(&self, node: NodeId) -> Option<Heartbeats> {
        let mut ways = self.heartbeats.lock();
        if let Some(way) = ways.get(&node) {
            return Some(way.clone());
        }
        let members = self.connections.members();
        let members = members.current();
        ways.retain(|known, _| members.contains_key(known));
        let start = || Heartbeats::start(node, Arc::clone(&self.connections));
        members.contains_key(&node).then(|| ways.entry(node).or_insert_with(start).clone())
    }

    /// Calls a peer with a deadline, and converts its error.
    fn call<T, F>(
        &self,
        node: NodeId,
        call: impl FnOnce(Peer) -> F,
    ) -> BoxFuture<'static, Result<T, TransportError>>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
        T: Send + 'static,
    {
        self.call_on(self.connections.peer(node), node, std::future::ready(()), call)
    }

    /// Calls a peer. The time for the answer begins when `asked` completes.
    fn call_on<T, F>(
        &self,
        client: Option<Peer>,
        node: NodeId,
        asked: impl Future<Output = ()> + Send + 'static,
        call: impl FnOnce(Peer) -> F,
    ) -> BoxFuture<'static, Result<T, TransportError>>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
        T: Send + 'static,
    {
        let Some(client) = client else {
            let reason = "it is not a member".to_owned();
            return std::future::ready(Err(TransportError::Unreachable { node, reason })).boxed();
        };
        let (call, connections) = (call(client), Arc::clone(&self.connections));
        async move {
            tokio::select! {
                result = call => result.map_err(|status| transport_error(node, &status)),
                () = asked.then(|()| connections.overdue(node, CALL_TIMEOUT)) => {
                    Err(TransportError::Broken { node, reason: format!("no answer within {CALL_TIMEOUT:?}") })
                }
            }
        }
        .boxed()
    }
}

impl Transport for PeerTransport {
    fn peers(&self) -> Vec<NodeId> {
        self.connections.members().current().keys().copied().collect()
    }

    fn heard_at(&self, node: NodeId) -> Option<Duration> {
        self.connections.heard_at(node)
    }

    fn hear(&self, node: NodeId) -> BoxFuture<'static, ()> {
        self.connections.next_heartbeat(node).boxed()
    }

    fn condition(&self, node: NodeId) -> PeerCondition {
        self.connections.condition(node)
    }

    fn conditions_changed(&self) -> BoxFuture<'static, ()> {
        let (connections, mut health) = (Arc::clone(&self.connections), self.connections.health());
        async move {
            // Cannot fail: the connections have the sender.
            let _ = health.changed().await;
            drop(connections);
        }
        .boxed()
    }

    fn append(
        &self,
        to: NodeId,
        requests: AppendRequests,
    ) -> BoxFuture<'static, Result<AppendResults, TransportError>> {
        // The peer answers once it has the first request. In a shard without writes, that may be long in coming.
        let (first, asked) = oneshot::channel();
        let mut first = Some(first);
        let requests = requests.map(move |request| {
            if let Some(first) = first.take() {
                let _ =
                    first.send(request.entries.iter().map(|entry| entry.payload.len() as u64).sum::<u64>());
            }
            convert::append_to_proto(request)
        });
        let asked = asked
            .then(|bytes| tokio::time::sleep(Duration::from_secs(bytes.unwrap_or(0) / SLOWEST_BYTES_PER_S)));
        self.call_on(self.connections.appends(to), to, asked, move |mut client| async move {
            let answers = client.append(requests).await?.into_inner();
            let answers = answers.map(move |answer| {
                answer
                    .and_then(|answer| convert::append_result_from_proto(answer).map_err(incomplete))
                    .map_err(|status| transport_error(to, &status))
            });
            Ok(answers.boxed())
        })
    }

    fn append_one(
        &self,
        to: NodeId,
        request: AppendRequest,
    ) -> BoxFuture<'static, Result<AppendResult, TransportError>> {
        let Some(heartbeats) = self.heartbeats(to) else {
            let reason = "it is not a member".to_owned();
            return std::future::ready(Err(TransportError::Unreachable { node: to, reason })).boxed();
        };
        let timeout = CALL_TIMEOUT + self.condition(to).grace;
        async move {
            tokio::time::timeout(timeout, heartbeats.send(to, request)).await.unwrap_or_else(|_| {
                Err(TransportError::Broken { node: to, reason: format!("no answer within {timeout:?}") })
            })
        }
        .boxed()
    }

    fn vote(
        &self,
        to: NodeId,
        request: VoteRequest,
    ) -> BoxFuture<'static, Result<VoteResponse, TransportError>> {
        let connections = Arc::clone(&self.connections);
        self.call(to, move |mut client| async move {
            if !request.is_status_query() && !connections.may_vote_with(to).await {
                return Err(Status::unavailable("the generation check with this peer has failed"));
            }
            let answer = client.vote(convert::vote_request_to_proto(request)).await?.into_inner();
            convert::vote_response_from_proto(answer).map_err(incomplete)
        })
    }

    fn standings(
        &self,
        to: NodeId,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'static, Result<Vec<(ShardId, ReplicaStatus)>, TransportError>> {
        self.call(to, move |mut client| async move {
            let shard_ids = shards.into_iter().map(ShardId::get).collect();
            let answer = client.standings(peer::StandingsRequest { shard_ids }).await?.into_inner();
            let standings = answer.standings.into_iter().map(convert::replica_status_from_proto);
            standings.collect::<Result<_, _>>().map_err(incomplete)
        })
    }

    fn snapshot(
        &self,
        to: NodeId,
        pieces: SnapshotPieces,
    ) -> BoxFuture<'static, Result<SnapshotAnswers, TransportError>> {
        self.call_on(self.connections.bulk(to), to, std::future::ready(()), move |mut client| async move {
            let answers = client.install_snapshot(pieces.map(snapshots::piece_to_proto)).await?.into_inner();
            let answers = answers.map(move |answer| {
                answer
                    .and_then(|answer| snapshots::answer_from_proto(answer).map_err(incomplete))
                    .map_err(|status| snapshot_error(to, &status))
            });
            Ok(answers.boxed())
        })
    }

    fn fetch_entry(
        &self,
        to: NodeId,
        shard: ShardId,
        index: u64,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<Option<RetainedEntry>, TransportError>> {
        // A repair would wait for its answer for ever.
        if self.connections.fenced().contains(&to) {
            return Box::pin(std::future::ready(Ok(None)));
        }
        // The size of the entry is not known, so a peer gets more time for as long as it is seen to be alive.
        let connections = Arc::clone(&self.connections);
        let while_alive = async move {
            for _ in 0..FETCH_HEARTBEATS_MAX {
                if tokio::time::timeout(HEARTBEAT_INTERVAL * 3 / 2, connections.next_heartbeat(to))
                    .await
                    .is_err()
                {
                    break;
                }
            }
        };
        self.call_on(self.connections.bulk(to), to, while_alive, move |mut client| async move {
            let request = peer::FetchEntryRequest { shard_id: shard.get(), index, committed_term: term };
            let entry = client.fetch_entry(request).await?.into_inner().entry;
            entry.map(snapshots::entry_from_proto).transpose().map_err(incomplete)
        })
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        request: TransferRequest,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        self.call(to, move |mut client| async move {
            client.transfer_leader(convert::transfer_to_proto(request)).await.map(drop)
        })
    }

    fn read_index(&self, to: NodeId, shard: ShardId) -> BoxFuture<'static, Result<u64, TransportError>> {
        self.call(to, move |mut client| async move {
            let request = Request::new(peer::ReadIndexRequest { shard_id: shard.get() });
            Ok(client.read_index(request).await?.into_inner().index)
        })
    }

    fn standpoint(
        &self,
        to: NodeId,
        shard: ShardId,
        asking_term: u64,
    ) -> BoxFuture<'static, Result<LeaderStatus, TransportError>> {
        self.call(to, move |mut client| async move {
            let request = Request::new(peer::StandpointRequest { shard_id: shard.get(), term: asking_term });
            let answer = client.standpoint(request).await?.into_inner();
            let vote = convert::required(answer.vote, "StandpointResponse", "vote").map_err(incomplete)?;
            Ok(LeaderStatus { vote: convert::vote_from_proto(vote), position: answer.position })
        })
    }

    fn wait_applied(
        &self,
        to: NodeId,
        shard: ShardId,
        index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        self.call(to, move |mut client| async move {
            let request = Request::new(peer::WaitAppliedRequest { shard_id: shard.get(), index });
            client.wait_applied(request).await.map(drop)
        })
    }

    fn digests(
        &self,
        to: NodeId,
        shards: Vec<ShardId>,
    ) -> BoxFuture<'static, Result<Vec<StateDigest>, TransportError>> {
        self.call(to, move |mut client| async move {
            let shard_ids = shards.into_iter().map(ShardId::get).collect();
            let digests = client.digests(peer::DigestsRequest { shard_ids }).await?.into_inner().digests;
            let convert = |peer::StateDigest { shard_id, index, digest }| StateDigest {
                shard: ShardId::new(shard_id),
                index,
                digest,
            };
            Ok(digests.into_iter().map(convert).collect())
        })
    }

    fn renew_snapshot(
        &self,
        to: NodeId,
        shard: ShardId,
        after_index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        self.call(to, move |mut client| async move {
            let request =
                peer::RenewSnapshotRequest { shard_id: shard.get(), after_index, skips_entries: false };
            client.renew_snapshot(request).await.map(drop)
        })
    }

    fn measure_lag(
        &self,
        to: NodeId,
        shard: ShardId,
        after_index: u64,
    ) -> BoxFuture<'static, Result<Option<ReplicaLag>, TransportError>> {
        self.call(to, move |mut client| async move {
            match client.measure_lag(peer::MeasureLagRequest { shard_id: shard.get(), after_index }).await {
                Ok(answer) => {
                    let peer::MeasureLagResponse { live_bytes, missing_bytes, lacks_quorum, voter_node_ids } =
                        answer.into_inner();
                    let voters = voter_node_ids.into_iter().map(NodeId::new).collect();
                    Ok(Some(ReplicaLag { live_bytes, missing_bytes, lacks_quorum, voters }))
                }
                Err(status) if status.code() == Code::Unimplemented => Ok(None),
                Err(status) => Err(status),
            }
        })
    }

    fn skip_entries(
        &self,
        to: NodeId,
        shard: ShardId,
        after_index: u64,
    ) -> BoxFuture<'static, Result<(), TransportError>> {
        self.call(to, move |mut client| async move {
            let request =
                peer::RenewSnapshotRequest { shard_id: shard.get(), after_index, skips_entries: true };
            client.renew_snapshot(request).await.map(drop)
        })
    }
}

fn incomplete(error: convert::MissingField) -> Status {
    Status::internal(error.to_string())
}

/// Converts the error of a snapshot call. The peer may lack the disk space for a snapshot.
fn snapshot_error(node: NodeId, status: &Status) -> TransportError {
    match status.code() {
        Code::ResourceExhausted => TransportError::NoRoom { node, reason: status.message().to_owned() },
        _ => transport_error(node, status),
    }
}

/// Converts the error of a call. A node that cannot be connected to is unreachable; any other call may have arrived.
fn transport_error(node: NodeId, status: &Status) -> TransportError {
    let reason = status.message().to_owned();
    match status.code() {
        Code::Unavailable => TransportError::Unreachable { node, reason },
        _ => TransportError::Broken { node, reason },
    }
}
