//! Sends a shard's section of a backup, from the shard's leader.
//!
//! A shard is read by one backup at a time, and a piece only when the client asks for it. That bounds the memory.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream};
use skein_node_env::{
    blocking,
    tasks::{self, boxed},
};
use skein_node_raft::{FreezeError, FrozenError, Remedy, Repairs, Section};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, Responses, StreamLimit, errors,
    forwarding::{ConfirmPreparedRequest, ConfirmPreparedResponse, READ_SHARD},
    router::{Route, Router},
    shards::LocalShards,
    stopping::unless_stopping,
    stream::Responder,
    transactions::Transactions,
};
use skein_proto::{
    ids::ShardId,
    schema::node::{
        PrepareBackupRequest, PrepareBackupResponse, ReadShardRequest, ReadShardResponse, Reason,
        ShardSummary,
    },
};
use tokio::{runtime::Handle, sync::Semaphore, time};

/// How long a client may ask for no piece. Each shard of the cluster adds a second, since they take turns: so a client
/// that reads 1 MiB a second is always fast enough.
const STALL_MAX: Duration = Duration::from_secs(60);

/// How long a backup may keep a node whose disk is low from freeing space. A small one is done by then.
const LOW_DISK_HOLD_MAX: Duration = Duration::from_secs(60);

/// How long the frozen catalog waits for the leader of an added shard: enough for a failover.
const CONFIRM_WAIT_MAX: Duration = Duration::from_secs(5);

/// The most pieces that a node reads from its disk at once.
const READS_AT_ONCE: usize = 2;

/// Serves the reading side of backups.
pub struct BackupReads {
    handles: Arc<NodeHandles>,
    router: Router,
    shards: LocalShards,
    streams: StreamLimit,
    transactions: Transactions,
    reads: Arc<Semaphore>,
}

/// One shard on its way to a client.
struct ShardBackupSender {
    handles: Arc<NodeHandles>,
    shard: ShardId,
    repairs: Repairs,
    reads: Arc<Semaphore>,
    responder: Responder<ReadShardResponse>,
}

impl BackupReads {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        streams: &StreamLimit,
        transactions: &Transactions,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            shards: LocalShards::new(handles),
            streams: streams.clone(),
            transactions: transactions.clone(),
            reads: Arc::new(Semaphore::new(READS_AT_ONCE)),
        }
    }

    pub(super) fn prepare<'a>(
        &'a self,
        context: &'a RequestContext,
        request: PrepareBackupRequest,
    ) -> BoxFuture<'a, Result<PrepareBackupResponse, Error>> {
        Box::pin(async move {
            let shard = self.router.find_shard(request.shard_id).await?;
            let local = |request: PrepareBackupRequest| async move {
                let prepared = self.shards.group(shard)?.freezer().prepare(request.ticket);
                prepared.map_err(|error| refusal(shard, error))?;
                self.transactions.drain_for_backup(shard, request.ticket, &request.skipped_shard_ids).await?;
                Ok(PrepareBackupResponse {})
            };
            self.router.on_shard(context, shard, request, local).await
        })
    }

    pub(super) async fn read(
        &self,
        context: &RequestContext,
        request: ReadShardRequest,
    ) -> Result<Responses<ReadShardResponse>, Error> {
        let (shard, permit) = (self.router.find_shard(request.shard_id).await?, self.streams.admit(context)?);
        if let Route::Remote(leader) = self.router.route(context, shard).await? {
            let responses = leader.stream(context, READ_SHARD, (request, stream::empty().boxed())).await?;
            return Ok(permit.hold_for(responses));
        }
        let group = self.shards.group(shard)?;
        let state = group.freezer().freeze(request.ticket).await.map_err(|error| refusal(shard, error))?;
        if shard == ShardId::CATALOG {
            self.check_added_shards(context, &request).await?;
        }
        tracing::info!(%shard, index = state.last().index, "a backup reads the shard");
        let (responder, responses) = Responder::new();
        let (handles, reads) = (Arc::clone(&self.handles), Arc::clone(&self.reads));
        let sending =
            ShardBackupSender { handles, shard, repairs: group.repairs().clone(), reads, responder };
        tasks::spawn(sending.run(Section::new(state)));
        Ok(permit.hold_for(responses))
    }

    /// Refuses a backup that lacks an added shard with queues. Clients prepare the shards that they know, without gaps,
    /// so only the last one is asked.
    async fn check_added_shards(
        &self,
        context: &RequestContext,
        request: &ReadShardRequest,
    ) -> Result<(), Error> {
        let (initial, ticket) = (self.handles.shard_count, request.ticket);
        let last = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            (initial + 1..=catalog.formed_shard_count(initial)).rfind(|id| {
                catalog.shard_load(ShardId::new(*id)) > 0 && !request.skipped_shard_ids.contains(id)
            })
        });
        let Some(shard_id) = last else { return Ok(()) };
        let context = context.delegated().with_timeout(Some(CONFIRM_WAIT_MAX));
        self.confirm_prepared(&context, ConfirmPreparedRequest { shard_id, ticket }).await.map(drop)
    }

    #[boxed]
    pub(super) async fn confirm_prepared(
        &self,
        context: &RequestContext,
        request: ConfirmPreparedRequest,
    ) -> Result<ConfirmPreparedResponse, Error> {
        let shard = ShardId::new(request.shard_id);
        let local = |request: ConfirmPreparedRequest| async move {
            if self.shards.group(shard)?.freezer().was_prepared_for(request.ticket) {
                return Ok(ConfirmPreparedResponse {});
            }
            let message =
                format!("shard {shard} was added or changed its leader since the backup began; try again");
            Err(Error::new(ErrorKind::Unavailable, Reason::Busy, message))
        };
        self.router.on_shard(context, shard, request, local).await
    }
}

impl ShardBackupSender {
    /// Goes on if another node becomes the leader: the frozen state is committed all the same.
    async fn run(mut self, section: Section) {
        let (gone, mut stopping) = (self.responder.closed(), self.handles.stopping.clone());
        let (mut disk, shard) = (self.handles.disk.clone(), self.shard);
        let disk_is_low = async {
            time::sleep(LOW_DISK_HOLD_MAX).await;
            let _ = disk.wait_for(|disk| disk.is_low).await;
        };
        let sent = tokio::select! {
            sent = unless_stopping(&mut stopping, self.send(section)) => {
                sent.unwrap_or_else(|| Err(errors::shutting_down()))
            }
            () = disk_is_low => Err(disk_low(shard)),
            () = gone => return,
        };
        if let Err(error) = sent {
            tracing::warn!(%shard, %error, "a backup stops reading the shard");
            self.responder.fail(error);
        }
    }

    async fn send(&mut self, mut section: Section) -> Result<(), Error> {
        let stall_max = STALL_MAX + Duration::from_secs(self.handles.groups.formed_shard_count().into());
        loop {
            let demand = time::timeout(stall_max, self.responder.demand()).await;
            demand.map_err(|_| stalled(stall_max))?;
            let (shard, repairs, runtime) = (self.shard, self.repairs.clone(), Handle::current());
            let permit = Arc::clone(&self.reads).acquire_owned().await;
            let read = tasks::spawn_blocking(move || {
                let _permit = permit;
                (
                    section.next_piece(&|index| blocking::block_on(&runtime, repair(&repairs, shard, index))),
                    section,
                )
            });
            let (piece, rest) = read.await.map_err(|_| errors::shutting_down())?;
            section = rest;
            if let Err(FrozenError::Cold { places, .. }) = &piece {
                let loaded = section.load(self.handles.shards.cold(), places).await;
                loaded.map_err(|error| unreadable(shard, &error))?;
                continue;
            }
            let Some(piece) = piece.map_err(|error| unreadable(shard, &error))? else { break };
            self.responder.send(ReadShardResponse { piece, end: None });
        }
        let skein_proto::schema::broker::ShardSummary {
            index,
            time_ms,
            queues,
            messages,
            message_bytes,
            damaged_messages,
        } = section.summary();
        // Before the client hears of the end, and begins its next backup.
        drop(section);
        let end = ShardSummary { index, time_ms, queues, messages, message_bytes, damaged_messages };
        self.responder.send(ReadShardResponse { piece: Bytes::new(), end: Some(end) });
        Ok(())
    }
}

/// Has an entry fetched from the other replicas.
async fn repair(repairs: &Repairs, shard: ShardId, index: u64) -> Remedy {
    repairs.report(shard, index);
    match repairs.wait(shard, index).await {
        true => Remedy::ReadAgain,
        false if repairs.is_lost(shard, index) => Remedy::Replace,
        false => Remedy::Fail,
    }
}

fn refusal(shard: ShardId, error: FreezeError) -> Error {
    match error {
        FreezeError::NotLeader => errors::no_leader(shard),
        FreezeError::Group(_) => errors::shutting_down(),
        FreezeError::Unreadable(error) => unreadable(shard, &error),
        FreezeError::InUse | FreezeError::BeingSent | FreezeError::NotPrepared => {
            let message = format!("shard {shard} cannot be backed up now: {error}; try again");
            Error::new(ErrorKind::Unavailable, Reason::Busy, message)
        }
    }
}

fn unreadable(shard: ShardId, error: &FrozenError) -> Error {
    match error {
        FrozenError::Body { .. } => {
            let message = format!("{error}; it is being repaired, for which the other replicas must be up");
            Error::new(ErrorKind::Unavailable, Reason::Busy, message)
        }
        FrozenError::Cold { .. } | FrozenError::Archive(_) => {
            Error::new(ErrorKind::Unavailable, Reason::Busy, error.to_string())
        }
        FrozenError::State(_) => {
            let message =
                format!("{error}; restart the leader of shard {shard}, which then rebuilds its state");
            Error::new(ErrorKind::DataLoss, Reason::MessageDamaged, message)
        }
    }
}

fn stalled(waited: Duration) -> Error {
    let message = format!("the backup was not read for {waited:?}; write it to a faster place");
    Error::new(ErrorKind::DeadlineExceeded, Reason::ConsumerStalled, message)
}

fn disk_low(shard: ShardId) -> Error {
    let message = format!(
        "the disk of the node that sends shard {shard} is nearly full, and the backup keeps it from freeing space; \
         make room there, and try again"
    );
    Error::new(ErrorKind::ResourceExhausted, Reason::DiskFull, message)
}
