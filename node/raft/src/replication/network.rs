//! openraft's network, on top of the [`Transport`] by which raft groups reach their peers.

use std::{
    iter,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _, Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture,
    stream::BoxStream,
};
use openraft::{
    OptionalSend, alias,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{
        Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
        RaftNetworkFactory,
    },
    raft::{
        self, AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest as RaftVoteRequest, VoteResponse as RaftVoteResponse,
    },
};
use skein_node_env::tasks;
#[cfg(feature = "planted-bugs")]
use skein_node_planted::{Bug, is_planted};
#[cfg(feature = "planted-bugs")]
use skein_node_storage::log::EntryId;
use skein_proto::ids::{NodeId, ShardId};
use tokio::{sync::watch, time};

use super::{log_ends::LogEnds, pacing::Pacer};
#[cfg(feature = "planted-bugs")]
use crate::transport::AppendResults;
use crate::{
    adapter::{heartbeat_acks::HeartbeatAcks, self_vote::SelfVote},
    snapshot::{OutgoingSnapshots, SnapshotSender},
    state::store::SnapshotData,
    transport::{
        AppendRequests, Transport, TransportError,
        appends::{Abandonments, AppendGuard, until_abandoned},
    },
    types::TypeConfig,
    wire::{AppendRequest, AppendResult, TransferRequest, VoteRequest},
};

/// How long a leader that keeps quiet delays openraft's attempts to send. Otherwise it would try again at once.
const QUIET_PAUSE: Duration = Duration::from_millis(100);

/// How long replication to a peer pauses after a failed call: at first, and at most. Short at first because a restarted
/// peer is back within milliseconds.
const BACKOFF_FIRST: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How long to wait before sending a snapshot again if this node's disk was too full for it. Space is not freed within
/// seconds.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(10);

/// The same if the receiver had no room. It refuses before anything is sent, so an attempt costs little.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// How long sending a snapshot's entries may pin the sender's checkpoint, and with it the log after that. After the
/// timeout, the remaining entries are sent, and the next snapshot brings a newer state and the entries added meanwhile.
/// Its timeout is longer by this factor, so that even a receiver that hardly keeps up finishes eventually.
const SNAPSHOT_PIN_FIRST: Duration = Duration::from_secs(30);
const SNAPSHOT_PIN_FACTOR: u32 = 4;

/// A peer whose write has waited this long is sent no snapshot.
const STOPPED_WRITE_AGE: Duration = Duration::from_secs(2);

/// Makes openraft's clients for one shard.
#[derive(Clone)]
pub(crate) struct Network {
    transport: Arc<dyn Transport>,
    shard: ShardId,
    snapshots: Arc<OutgoingSnapshots>,
    quiet: watch::Receiver<bool>,
    abandonments: Abandonments,
    self_vote: SelfVote,
    log_ends: LogEnds,
    pacer: Pacer,
    heartbeat_acks: HeartbeatAcks,
}

impl Network {
    /// Makes a network that sends no entries and no heartbeats while `quiet` is true.
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        shard: ShardId,
        snapshots: Arc<OutgoingSnapshots>,
        quiet: watch::Receiver<bool>,
        abandonments: Abandonments,
        self_vote: SelfVote,
    ) -> Self {
        let (log_ends, pacer, heartbeat_acks) = Default::default();
        Self { transport, shard, snapshots, quiet, abandonments, self_vote, log_ends, pacer, heartbeat_acks }
    }

    /// The answers to this network's heartbeats.
    pub(crate) fn heartbeat_acks(&self) -> HeartbeatAcks {
        self.heartbeat_acks.clone()
    }

    /// The pacer that delays this network's appends.
    pub(crate) fn pacer(&self) -> Pacer {
        self.pacer.clone()
    }

    /// The self-votes that the log store is still writing.
    pub(crate) fn self_vote(&self) -> SelfVote {
        self.self_vote.clone()
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, _: &openraft::BasicNode) -> PeerClient {
        self.client(target, AppendMode::Stream)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &openraft::BasicNode) -> PeerClient {
        self.client(target, AppendMode::OneByOne)
    }
}

impl Network {
    fn client(&self, target: u64, append_mode: AppendMode) -> PeerClient {
        PeerClient {
            transport: Arc::clone(&self.transport),
            shard: self.shard,
            target: NodeId::new(target),
            append_mode,
            snapshots: Arc::clone(&self.snapshots),
            quiet: self.quiet.clone(),
            abandonments: self.abandonments.clone(),
            self_vote: self.self_vote.clone(),
            log_ends: self.log_ends.clone(),
            pacer: self.pacer.clone(),
            heartbeat_acks: self.heartbeat_acks.clone(),
            snapshots_outdated: 0,
            opens_failed: Arc::default(),
        }
    }
}

/// Whether appends go through a long-lived stream, or each as a call of its own. Heartbeats are calls: openraft opens a
/// stream for every single one, and a call costs a fraction of that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AppendMode {
    Stream,
    OneByOne,
}

/// One shard's client to one peer.
pub(crate) struct PeerClient {
    transport: Arc<dyn Transport>,
    shard: ShardId,
    target: NodeId,
    append_mode: AppendMode,
    snapshots: Arc<OutgoingSnapshots>,
    quiet: watch::Receiver<bool>,
    abandonments: Abandonments,
    self_vote: SelfVote,
    log_ends: LogEnds,
    pacer: Pacer,
    heartbeat_acks: HeartbeatAcks,
    /// How many snapshots have brought entries, but were outdated before the state could follow.
    snapshots_outdated: u32,
    /// How many attempts to open a stream of appends have failed in a row.
    opens_failed: Arc<AtomicU32>,
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl NetStreamAppend<TypeConfig> for PeerClient {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<raft::AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let shard = self.shard;
        let requests = input.map(move |request| AppendRequest::from_raft(shard, request)).fuse();
        Box::pin(async move {
            if self.append_mode == AppendMode::OneByOne {
                return self.append(AppendRequests::new(requests), option.hard_ttl()).await;
            }
            let paced = self.pacer.pace(self.target, requests);
            let opened = self.append(AppendRequests::new(paced), option.hard_ttl()).await;
            let failed = self.opens_failed.load(Ordering::Relaxed);
            self.opens_failed
                .store(if opened.is_ok() { 0 } else { failed.saturating_add(1) }, Ordering::Relaxed);
            opened
        })
    }
}

impl PeerClient {
    /// Sends requests to the peer, and returns its answers. A heartbeat fails if its answer takes `timeout`.
    async fn append(
        &mut self,
        (requests, awaited): (AppendRequests, AppendGuard),
        timeout: Duration,
    ) -> RpcResult<BoxStream<'static, RpcResult<raft::AppendResult<TypeConfig>>>> {
        let (transport, target) = (Arc::clone(&self.transport), self.target);
        let (mut quiet, mut abandoned) = (self.quiet.clone(), self.abandonments.next(target));
        // The only voter of a shard leads without an answer, and may have learners.
        self.self_vote.saved().await;
        // An error means that the group is stopping.
        let speaks = quiet.wait_for(|quiet| !quiet);
        if time::timeout(QUIET_PAUSE, speaks).await.is_err() {
            return Err(rpc_error(quiet_error(target)));
        }
        let answers = match self.append_mode {
            #[cfg(feature = "planted-bugs")]
            AppendMode::Stream if is_planted(Bug::FollowersNotWaitedFor) => {
                answer_for(transport, target, requests)
            }
            AppendMode::Stream => match tokio::select! {
                opened = transport.append(target, requests) => opened,
                error = &mut abandoned => return Err(rpc_error(error)),
                _ = quiet.wait_for(|quiet| *quiet) => return Err(rpc_error(quiet_error(target))),
            } {
                Ok(answers) => {
                    let answers = until_abandoned(answers, abandoned);
                    answers.inspect_ok(self.pacer.note_answers(target)).boxed()
                }
                Err(error) => {
                    drop(awaited);
                    let pause = pause(self.opens_failed.load(Ordering::Relaxed));
                    let _ = time::timeout(pause, transport.hear(target)).await;
                    return Err(rpc_error(error));
                }
            },
            AppendMode::OneByOne => {
                let acks = self.heartbeat_acks.clone();
                requests
                    .then(move |request| {
                        send_heartbeat(Arc::clone(&transport), target, request, acks.clone(), timeout)
                    })
                    .boxed()
            }
        };
        // A conflict in answer to a heartbeat starts no probe.
        let mut log_ends = (self.append_mode == AppendMode::Stream).then(|| self.log_ends.clone());
        let answers = answers.map(move |answer| {
            // Dropped with the answers, or with this call.
            let _awaited = &awaited;
            let answer = answer.map_err(rpc_error)?;
            let log_end = log_ends.take().and_then(|ends| ends.take(target));
            Ok(answer.into_raft(log_end))
        });
        // An error means that the group is stopping. The stream ends, and the next one is refused above.
        let falls_quiet = async move { drop(quiet.wait_for(|quiet| *quiet).await) };
        Ok(answers.take_until(falls_quiet.boxed()).boxed())
    }
}

/// Sends a heartbeat, and records its answer. This call ends after one interval, so that openraft sends the next
/// heartbeat. A task records the answer, so that a later one still counts for a read.
///
/// Under overload all answers are that late, and openraft would refuse proposals. So while late answers keep coming,
/// it is told in time that the follower has answered. That only renews its lease, on which no read or commit depends.
async fn send_heartbeat(
    transport: Arc<dyn Transport>,
    target: NodeId,
    request: AppendRequest,
    acks: HeartbeatAcks,
    timeout: Duration,
) -> Result<AppendResult, TransportError> {
    let (recorder, sent, previous) = (acks.clone(), acks.stamp(request.vote.term), request.previous);
    let broken = |reason: &str| TransportError::Broken { node: target, reason: reason.to_owned() };
    let answer = transport.append_one(target, request);
    let mut recorded = tasks::spawn(answer.inspect_ok(move |answer| recorder.record(target, sent, *answer)));
    let answered = match time::timeout(timeout / 2, &mut recorded).await {
        Ok(answered) => answered,
        Err(_) if acks.has_answered(target, sent.term, transport.condition(target).grace) => {
            return Ok(AppendResult::Matched(previous));
        }
        Err(_) => {
            time::timeout(timeout / 2, recorded).await.map_err(|_| broken("a heartbeat has timed out"))?
        }
    };
    answered.map_err(|_| broken("this node stops"))?
}

/// Waits until a peer's disk has stopped. One that is only slow must still get its snapshots.
async fn stalled(transport: &dyn Transport, node: NodeId) -> TransportError {
    loop {
        let condition = transport.condition(node);
        if condition.is_stalled && condition.write_age >= STOPPED_WRITE_AGE {
            return TransportError::Unreachable { node, reason: "its disk is stalled".to_owned() };
        }
        time::sleep(STOPPED_WRITE_AGE).await;
    }
}

impl NetVote<TypeConfig> for PeerClient {
    async fn vote(
        &mut self,
        request: RaftVoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<RaftVoteResponse<TypeConfig>> {
        self.ask_vote(&request, false).await
    }

    async fn pre_vote(
        &mut self,
        request: RaftVoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<RaftVoteResponse<TypeConfig>> {
        self.ask_vote(&request, true).await
    }
}

impl PeerClient {
    async fn ask_vote(
        &self,
        request: &RaftVoteRequest<TypeConfig>,
        pre_vote: bool,
    ) -> RpcResult<RaftVoteResponse<TypeConfig>> {
        let request = VoteRequest::from_raft(self.shard, request, pre_vote);
        self.log_ends.begin(&request);
        let response = self.transport.vote(self.target, request).await.map_err(rpc_error)?;
        self.log_ends.note(self.target, &request, &response);
        self.self_vote.saved().await;
        Ok(response.into_raft())
    }
}

impl NetTransferLeader<TypeConfig> for PeerClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = TransferRequest::from_raft(self.shard, &request);
        self.transport.transfer_leader(self.target, request).await.map_err(rpc_error)?;
        Ok(Ok(()))
    }
}

impl NetSnapshot<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    /// Sends a snapshot. There is no time limit, because the time it takes depends on the snapshot's size. The call
    /// ends if the receiver stops answering.
    async fn full_snapshot(
        &mut self,
        vote: alias::VoteOf<TypeConfig>,
        snapshot: alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let pin_max = SNAPSHOT_PIN_FIRST * SNAPSHOT_PIN_FACTOR.saturating_pow(self.snapshots_outdated);
        let sender = SnapshotSender::new(snapshot.snapshot, Arc::clone(&self.snapshots));
        let (transport, target) = (self.transport.as_ref(), self.target);
        let sent = async move { sender?.send(transport, target, vote.into(), pin_max).await };
        let mut cancel = pin!(cancel);
        let sent = tokio::select! {
            biased;
            // The snapshot would keep this node from reclaiming disk space, without making progress.
            error = stalled(transport, target) => return Err(StreamingError::Unreachable(Unreachable::new(&error))),
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            sent = sent => sent,
        };
        let error = match sent {
            Ok(vote) => return Ok(SnapshotResponse::new(vote.into())),
            Err(error) => error,
        };
        if error.is_outdated() {
            self.snapshots_outdated += 1;
            tracing::info!(shard = %self.shard, to = %self.target, %error, "a newer snapshot follows");
        } else if error.is_unreachable() || error.is_refused() && !self.snapshots.note_refusal(target) {
            tracing::debug!(shard = %self.shard, to = %self.target, %error, "no snapshot can be sent");
        } else {
            tracing::warn!(shard = %self.shard, to = %self.target, %error, "a snapshot was not installed");
        }
        let pause = if error.is_refused() { REFUSED_PAUSE } else { DISK_FULL_PAUSE };
        if (error.is_refused() || error.is_disk_full())
            && let Ok(closed) = time::timeout(pause, cancel).await
        {
            return Err(StreamingError::Closed(closed));
        }
        // Reported as unreachable whatever the error was: only then does openraft pause before it tries again.
        Err(StreamingError::Unreachable(Unreachable::new(&error)))
    }
}

impl NetBackoff<TypeConfig> for PeerClient {
    /// Pauses only for streams that fail once they are open. If one cannot be opened, this client has paused already,
    /// and for no longer than until the peer was back.
    fn backoff(&self) -> Option<Backoff> {
        let (opens_failed, mut pauses) = (Arc::clone(&self.opens_failed), 0_u32);
        Some(Backoff::new(iter::repeat_with(move || {
            pauses = if opens_failed.load(Ordering::Relaxed) > 0 { 0 } else { pauses.saturating_add(1) };
            pauses.checked_sub(1).map_or(Duration::ZERO, pause)
        })))
    }
}

/// How long to pause after a failed call, when `failed_before` calls in a row had failed before it.
fn pause(failed_before: u32) -> Duration {
    (BACKOFF_FIRST * 2_u32.saturating_pow(failed_before)).min(BACKOFF_MAX)
}

/// How much later a follower gets entries than this node claims.
#[cfg(feature = "planted-bugs")]
const SENT_LATER_BY: Duration = Duration::from_millis(2);

/// How many requests may be delayed at a time. More are lost, which is acceptable for a planted bug.
#[cfg(feature = "planted-bugs")]
const SENT_LATER_MAX: usize = 65_536;

/// Answers at once, in place of the follower, that it has everything. It gets everything a while later.
#[cfg(feature = "planted-bugs")]
fn answer_for(transport: Arc<dyn Transport>, target: NodeId, requests: AppendRequests) -> AppendResults {
    let (later, delayed) = tokio::sync::mpsc::channel::<AppendRequest>(SENT_LATER_MAX);
    let delayed = tokio_stream::wrappers::ReceiverStream::new(delayed).then(|request| async {
        time::sleep(SENT_LATER_BY).await;
        request
    });
    tasks::spawn(async move {
        let (delayed, _awaited) = AppendRequests::new(delayed);
        let Ok(answers) = transport.append(target, delayed).await else { return };
        answers.for_each(|_| async {}).await;
    });
    let answers = requests.map(move |request| {
        let last = request.entries.last().map(|entry| EntryId { term: entry.term, index: entry.index });
        let matched = AppendResult::Matched(last.or(request.previous));
        let _ = later.try_send(request);
        Ok(matched)
    });
    answers.boxed()
}

fn quiet_error(node: NodeId) -> TransportError {
    let reason =
        "this node has lost its quorum, and sends nothing so that the others elect a leader".to_owned();
    TransportError::Unreachable { node, reason }
}

fn rpc_error(error: TransportError) -> RPCError<TypeConfig> {
    match error {
        error @ TransportError::Unreachable { .. } => RPCError::Unreachable(Unreachable::new(&error)),
        error @ (TransportError::NoRoom { .. } | TransportError::Broken { .. }) => {
            RPCError::Network(NetworkError::new(&error))
        }
    }
}
