//! The service that answers the other nodes.

use std::{
    collections::{BTreeSet, btree_map::Entry},
    sync::{Arc, OnceLock},
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream, stream::BoxStream};
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{
    clock::{Clock, Trust},
    free_space::DiskState,
    tasks,
    watches::ReadWatch as _,
};
use skein_node_raft::{
    NeedsSnapshot, RaftGroup, RaftGroups, ReceiveError, RepairSource,
    wire::{AppendResult, LeaderStatus, ReplicaLag, SnapshotPiece},
};
use skein_proto::{
    ids::{NodeId, QueueId, ShardId},
    limits::CLUSTER_MEMBERS_MAX,
    schema::peer::{
        self, AppendEachRequest, AppendEachResponse, AppendRequest, AppendResponse, AttendRequest,
        AttendResponse, HelloRequest, HelloResponse, LookAtPartitionRequest, LookAtPartitionResponse,
        ReadIndexRequest, ReadIndexResponse, StandingsRequest, StandingsResponse, StandpointRequest,
        StandpointResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
        WaitAppliedRequest, WaitAppliedResponse, WaitOpenRequest, WaitOpenResponse, peer_server::Peer,
    },
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Connections, Identity, convert, heartbeats, identity_check, snapshots, status_reports::StatusReports,
    survivor::Survivor,
};

/// The peer service. It answers `hello` from the start, `fetch_entry` and status queries once the log is open, and
/// raft's calls once the groups are open.
#[derive(Clone)]
pub struct PeerService {
    identity: watch::Receiver<Identity>,
    repair_source: Arc<OnceLock<RepairSource>>,
    groups: Arc<OnceLock<Arc<RaftGroups>>>,
    disk: watch::Receiver<DiskState>,
    closed: CancellationToken,
    clock: Clock,
    reports: Arc<OnceLock<StatusReports>>,
    connections: Option<Arc<Connections>>,
    has_default_shards: bool,
}

impl PeerService {
    /// Reports `identity` and `disk`, and answers for `repair_source` and `groups` once they are set. Its streams end
    /// when `closed` is cancelled.
    pub fn with_token(
        identity: watch::Receiver<Identity>,
        repair_source: Arc<OnceLock<RepairSource>>,
        groups: Arc<OnceLock<Arc<RaftGroups>>>,
        disk: watch::Receiver<DiskState>,
        closed: CancellationToken,
        clock: Clock,
    ) -> Self {
        Self {
            identity,
            repair_source,
            groups,
            disk,
            closed,
            clock,
            reports: Arc::default(),
            connections: None,
            has_default_shards: false,
        }
    }

    /// Lets members that have joined while this node was down introduce themselves.
    #[doc(hidden)]
    #[must_use]
    pub fn with_connections(self, connections: &Arc<Connections>) -> Self {
        Self { connections: Some(Arc::clone(connections)), ..self }
    }

    /// Tells the other founders whether this node leaves `cluster.shards` unset.
    #[doc(hidden)]
    #[must_use]
    pub fn with_default_shards(self, has_default_shards: bool) -> Self {
        Self { has_default_shards, ..self }
    }

    /// Like [`with_token`](Self::with_token), until `closed` turns true. Must run within a tokio runtime.
    #[deprecated(note = "use `with_token`")]
    pub fn new(
        identity: watch::Receiver<Identity>,
        repair_source: Arc<OnceLock<RepairSource>>,
        groups: Arc<OnceLock<Arc<RaftGroups>>>,
        disk: watch::Receiver<DiskState>,
        mut closed: watch::Receiver<bool>,
        clock: Clock,
    ) -> Self {
        let token = CancellationToken::new();
        let cancel = token.clone().drop_guard();
        tasks::spawn(async move {
            // An error means that the node is gone, which is as good as closed.
            drop(closed.wait_for(|closed| *closed).await);
            drop(cancel);
        });
        Self::with_token(identity, repair_source, groups, disk, token, clock)
    }

    /// Resolves when the node closes, or is gone. Leaders do not end their streams before that.
    fn until_closed(&self) -> BoxFuture<'static, ()> {
        // Each poll locks the token, so each stream has one of its own.
        self.closed.child_token().cancelled_owned().boxed()
    }

    async fn append_one(self, request: AppendRequest) -> Option<AppendResponse> {
        let request = convert::append_from_proto(request).ok()?;
        let group = self.group(request.shard.get()).ok()?;
        group.handle_append_one(request).await.map(convert::append_result_to_proto)
    }

    /// Adds a new member while the groups are opening. The catalog gets no entries until they are open, and yet one
    /// may need that member for a repair.
    fn introduce(&self, node: NodeId, grpc: String) {
        let Some(connections) = self.connections.as_ref().filter(|_| self.groups.get().is_none()) else {
            return;
        };
        let mut members = connections.members().current().clone();
        if members.len() < CLUSTER_MEMBERS_MAX
            && let Entry::Vacant(unknown) = members.entry(node)
        {
            unknown.insert(NodeAddresses { grpc, ..NodeAddresses::default() });
            connections.set_members(members);
        }
    }

    /// Returns a check that the caller has not been declared lost since its stream began.
    fn member_check<T>(&self, request: &Request<T>) -> impl Fn() -> bool + Send + use<T> {
        let (identity, source) = (self.identity.clone(), identity_check::source(request));
        move || source.is_none_or(|node| !identity.current().has_removed(node))
    }

    fn survivor(&self) -> Result<Survivor<'_>, Status> {
        let (connections, groups) =
            self.connections.as_deref().zip(self.groups.get()).ok_or_else(starting)?;
        Ok(Survivor { connections, groups })
    }

    fn group(&self, shard_id: u32) -> Result<&Arc<RaftGroup>, Status> {
        let groups = self.groups.get().ok_or_else(starting)?;
        groups
            .get(ShardId::new(shard_id))
            .ok_or_else(|| Status::unavailable(format!("shard {shard_id} is not open on this node yet")))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AttendStream = BoxStream<'static, Result<AttendResponse, Status>>;
    type AppendStream = BoxStream<'static, Result<AppendResponse, Status>>;
    type AppendEachStream = BoxStream<'static, Result<AppendEachResponse, Status>>;
    type InstallSnapshotStream = BoxStream<'static, Result<peer::SnapshotAnswer, Status>>;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloResponse>, Status> {
        let identity = self.identity.current().clone();
        let HelloRequest { node_id, cluster_id: theirs, grpc_address, .. } = request.into_inner();
        if let Some(ours) = &identity.cluster_id
            && !theirs.is_empty()
            && *ours != theirs
        {
            return Err(Status::failed_precondition(format!(
                "node {} belongs to cluster {ours}, not to {theirs}; check cluster.members and data_dir",
                identity.node
            )));
        }
        if identity.cluster_id.is_some() && !grpc_address.is_empty() {
            self.introduce(NodeId::new(node_id), grpc_address);
        }
        let members = identity
            .members
            .iter()
            .map(|(id, member)| peer::Member { node_id: id.get(), grpc_address: member.grpc.clone() })
            .collect();
        Ok(Response::new(HelloResponse {
            node_id: identity.node.get(),
            cluster_id: identity.cluster_id.unwrap_or_default(),
            formed: identity.formed,
            shard_count: identity.shard_count,
            has_default_shards: self.has_default_shards,
            members,
            version: Some(identity.version.to_proto()),
            system_time_ms: Some(self.clock.system_ms()),
            confirmed_time_ms: (self.clock.trust() == Trust::Confirmed).then(|| self.clock.wall_ms()),
        }))
    }

    async fn attend(&self, request: Request<AttendRequest>) -> Result<Response<Self::AttendStream>, Status> {
        // A node that cannot answer for its replicas yet must not be counted on.
        let groups = self.groups.get().ok_or_else(starting)?;
        let source = identity_check::source(&request);
        let start = || StatusReports::start(Arc::clone(groups), self.disk.clone(), &self.closed);
        let heartbeats = self.reports.get_or_init(start).subscribe();
        let identity = self.identity.clone();
        let own = identity.current().node;
        let mut listeners =
            self.connections.as_ref().map(|connections| connections.listeners().to_proto(own));
        let heartbeats = heartbeats.map(move |heartbeat| {
            let listeners = listeners.take().unwrap_or_default();
            let identity = identity.current();
            let (version, level) = (Some(identity.version.to_proto()), identity.cluster_level);
            Ok(AttendResponse { version, cluster_feature_level: level.stored(), listeners, ..heartbeat })
        });
        let (closed, until_closed) = (self.closed.clone(), self.until_closed());
        let mut identity = self.identity.clone();
        // An error means that the node is gone, which ends the heartbeats as well. A removed peer learns of it when it
        // asks again.
        let ended = async move {
            tokio::select! {
                () = until_closed => {}
                _ = identity.wait_for(|identity| source.is_some_and(|node| identity.has_removed(node))) => {}
            }
        };
        let goodbye = stream::once(async move {
            closed.is_cancelled().then_some(Ok(AttendResponse { leaving: true, ..AttendResponse::default() }))
        });
        let goodbye = goodbye.filter_map(std::future::ready);
        Ok(Response::new(heartbeats.take_until(ended.boxed()).chain(goodbye).boxed()))
    }

    async fn standings(
        &self,
        request: Request<StandingsRequest>,
    ) -> Result<Response<StandingsResponse>, Status> {
        let mut standings = Vec::new();
        for shard_id in request.into_inner().shard_ids {
            let Ok(group) = self.group(shard_id) else { continue };
            if let Some(standing) = group.replica_status().await {
                standings.push(convert::replica_status_to_proto(group.shard(), standing));
            }
        }
        Ok(Response::new(StandingsResponse { standings }))
    }

    async fn append(
        &self,
        request: Request<Streaming<AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let is_member = self.member_check(&request);
        let mut requests = request.into_inner();
        let first = tokio::select! {
            first = requests.message() => first?,
            () = self.until_closed() => None,
        };
        let Some(first) = first else {
            return Ok(Response::new(stream::empty().boxed()));
        };
        let group = self.group(first.shard_id)?;
        // The leader sees the end of the answers when its requests break off or do not convert, and starts again.
        let requests = stream::once(std::future::ready(Ok(first)))
            .chain(requests)
            .map(|request| convert::append_from_proto(request.ok()?).ok())
            .take_while(move |request| std::future::ready(request.is_some() && is_member()))
            .filter_map(std::future::ready);
        let answers = group.handle_append(requests).map(append_answer);
        Ok(Response::new(answers.take_until(self.until_closed()).boxed()))
    }

    async fn append_each(
        &self,
        request: Request<Streaming<AppendEachRequest>>,
    ) -> Result<Response<Self::AppendEachStream>, Status> {
        let (service, is_member) = (self.clone(), self.member_check(&request));
        let requests = request
            .into_inner()
            .scan((), move |(), request| std::future::ready(request.ok().filter(|_| is_member())));
        let answers = heartbeats::answer_each(requests, move |append| service.clone().append_one(append));
        Ok(Response::new(answers.map(Ok).take_until(self.until_closed()).boxed()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotPiece>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let is_member = self.member_check(&request);
        let pieces = request.into_inner().take_while(move |_| std::future::ready(is_member()));
        let mut pieces = pieces.map(|piece| snapshots::piece_from_proto(piece?));
        let Some(SnapshotPiece::Begin(begin)) = pieces.next().await.transpose()? else {
            return Err(Status::invalid_argument("a snapshot begins with a begin"));
        };
        let group = self.group(begin.shard.get())?;
        let pieces = pieces.map(|piece| piece.map_err(|status| status.message().to_owned()));
        let answers = group.receive_snapshot(begin, pieces.boxed()).map(|answer| match answer {
            Ok(answer) => Ok(snapshots::answer_to_proto(answer)),
            Err(error @ ReceiveError::NoRoom { .. }) => Err(Status::resource_exhausted(error.to_string())),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn fetch_entry(
        &self,
        request: Request<peer::FetchEntryRequest>,
    ) -> Result<Response<peer::FetchEntryResponse>, Status> {
        let peer::FetchEntryRequest { shard_id, index, committed_term } = request.into_inner();
        let source = self.repair_source.get().ok_or_else(starting)?;
        let entry = source.entry(ShardId::new(shard_id), index, committed_term).await;
        let entry = entry.map_err(|unknown| Status::unavailable(unknown.to_string()))?;
        Ok(Response::new(peer::FetchEntryResponse { entry: entry.as_ref().map(snapshots::entry_to_proto) }))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        let request = convert::vote_request_from_proto(request.into_inner()).map_err(invalid)?;
        let of_group = async {
            let group = self.group(request.shard.get())?;
            if let Some(connections) = self.connections.as_ref().filter(|_| !request.is_status_query())
                && !connections.may_vote_with(request.vote.node).await
            {
                return Err(Status::unavailable("the generation check with the candidate has failed"));
            }
            group.handle_vote(request).await.ok_or_else(failed)
        };
        let of_log = || self.repair_source.get()?.answer_status_query(request);
        let response = of_group.await.or_else(|status| of_log().ok_or(status))?;
        Ok(Response::new(convert::vote_response_to_proto(response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let request = convert::transfer_from_proto(request.into_inner()).map_err(invalid)?;
        if self.group(request.shard.get())?.handle_transfer(request).await {
            Ok(Response::new(TransferLeaderResponse {}))
        } else {
            Err(Status::failed_precondition("the leader's vote or log is not what this replica has"))
        }
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        let group = self.group(request.into_inner().shard_id)?;
        let index = group
            .read_index()
            .await
            .ok_or_else(|| Status::failed_precondition("this node does not lead the shard"))?;
        Ok(Response::new(ReadIndexResponse { index }))
    }

    async fn standpoint(
        &self,
        request: Request<StandpointRequest>,
    ) -> Result<Response<StandpointResponse>, Status> {
        let StandpointRequest { shard_id, term } = request.into_inner();
        let standpoint = self.group(shard_id)?.leader_status(term).await;
        let LeaderStatus { vote, position } = standpoint.ok_or_else(|| {
            Status::failed_precondition(
                "this node does not lead the shard, or its replicas are being changed",
            )
        })?;
        Ok(Response::new(StandpointResponse { vote: Some(convert::vote_to_proto(vote)), position }))
    }

    async fn wait_open(
        &self,
        request: Request<WaitOpenRequest>,
    ) -> Result<Response<WaitOpenResponse>, Status> {
        let WaitOpenRequest { shard_id, queue_id, settings_revision } = request.into_inner();
        let (group, queue) = (self.group(shard_id)?, QueueId::new(queue_id));
        match settings_revision {
            Some(revision) => group.replica().wait_open(queue, revision).await,
            // Only the leader takes messages for a queue, and another replica may not even know it yet.
            None if !group.confirm_leadership().await => {
                return Err(Status::failed_precondition("this node does not lead the shard"));
            }
            None => group.replica().wait_closed(queue).await,
        }
        Ok(Response::new(WaitOpenResponse {}))
    }

    async fn look_at_partition(
        &self,
        request: Request<LookAtPartitionRequest>,
    ) -> Result<Response<LookAtPartitionResponse>, Status> {
        let LookAtPartitionRequest { shard_id, queue_id, newer, group: name } = request.into_inner();
        let group = self.group(shard_id)?;
        if !group.confirm_leadership().await {
            return Err(Status::failed_precondition("this node does not lead the shard"));
        }
        let now_ms = self.clock.wall_ms();
        let found = group.replica().with_messages(|shard| {
            let queue = shard.queue(QueueId::new(queue_id))?;
            let look = Some(convert::progress_to_proto(queue.progress_for(newer, &name, now_ms)));
            Some(LookAtPartitionResponse { look, paused_groups: queue.paused_groups() })
        });
        Ok(Response::new(found.unwrap_or_default()))
    }

    async fn wait_applied(
        &self,
        request: Request<WaitAppliedRequest>,
    ) -> Result<Response<WaitAppliedResponse>, Status> {
        let WaitAppliedRequest { shard_id, index } = request.into_inner();
        self.group(shard_id)?.replica().wait_applied(index).await;
        Ok(Response::new(WaitAppliedResponse {}))
    }

    async fn digests(
        &self,
        request: Request<peer::DigestsRequest>,
    ) -> Result<Response<peer::DigestsResponse>, Status> {
        let mut digests = Vec::new();
        for shard_id in BTreeSet::from_iter(request.into_inner().shard_ids) {
            let Ok(group) = self.group(shard_id) else { continue };
            let of_shard = group.replica().digests().into_iter();
            digests.extend(of_shard.map(|of| peer::StateDigest {
                shard_id,
                index: of.index,
                digest: of.digest,
            }));
        }
        Ok(Response::new(peer::DigestsResponse { digests }))
    }

    async fn renew_snapshot(
        &self,
        request: Request<peer::RenewSnapshotRequest>,
    ) -> Result<Response<peer::RenewSnapshotResponse>, Status> {
        let peer::RenewSnapshotRequest { shard_id, after_index, skips_entries } = request.into_inner();
        let group = Arc::clone(self.group(shard_id)?);
        // A checkpoint that has begun must be waited for, even if the caller gives up.
        let renewed = tasks::spawn(async move {
            match skips_entries {
                true => group.skip_entries(after_index).await,
                false => group.renew_snapshot_after(after_index).await,
            }
        });
        renewed.await.map_err(|_| failed())?.map_err(|_| failed())?;
        Ok(Response::new(peer::RenewSnapshotResponse {}))
    }

    async fn measure_lag(
        &self,
        request: Request<peer::MeasureLagRequest>,
    ) -> Result<Response<peer::MeasureLagResponse>, Status> {
        let peer::MeasureLagRequest { shard_id, after_index } = request.into_inner();
        let lag = self.group(shard_id)?.measure_lag(after_index).await;
        let ReplicaLag { live_bytes, missing_bytes, lacks_quorum, voters } =
            lag.ok_or_else(|| Status::failed_precondition("this node does not lead the shard"))?;
        let voter_node_ids = voters.iter().map(|node| node.get()).collect();
        Ok(Response::new(peer::MeasureLagResponse {
            live_bytes,
            missing_bytes,
            lacks_quorum,
            voter_node_ids,
        }))
    }

    async fn exchange_generation(
        &self,
        request: Request<peer::ExchangeGenerationRequest>,
    ) -> Result<Response<peer::ExchangeGenerationResponse>, Status> {
        // Only members are remembered, which bounds the record.
        let member = self.connections.as_ref().zip(identity_check::source(&request));
        let member = member.filter(|(connections, node)| connections.members().current().contains_key(node));
        let generation = request.into_inner().generation;
        let highest_generation =
            member.map_or(0, |(connections, node)| connections.receive_generation(node, generation));
        Ok(Response::new(peer::ExchangeGenerationResponse { highest_generation }))
    }

    async fn report_replicas(
        &self,
        request: Request<peer::ReportReplicasRequest>,
    ) -> Result<Response<peer::ReportReplicasResponse>, Status> {
        self.survivor()?.report(request.into_inner()).await.map(Response::new)
    }

    async fn recover_replica(
        &self,
        request: Request<peer::RecoverReplicaRequest>,
    ) -> Result<Response<peer::RecoverReplicaResponse>, Status> {
        self.survivor()?.recover(request.into_inner()).await.map(Response::new)
    }
}

fn append_answer(result: Result<AppendResult, NeedsSnapshot>) -> Result<AppendResponse, Status> {
    let needs_snapshot = |error: NeedsSnapshot| Status::failed_precondition(error.to_string());
    result.map(convert::append_result_to_proto).map_err(needs_snapshot)
}

fn invalid(error: convert::MissingField) -> Status {
    Status::invalid_argument(error.to_string())
}

fn starting() -> Status {
    Status::unavailable("the node is starting")
}

fn failed() -> Status {
    Status::unavailable("the shard has stopped on this node")
}
