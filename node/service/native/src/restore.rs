//! Restores a backup: checks its pieces, and proposes each to the shards that it concerns.

mod offsets;
mod piece;
mod proposal;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use skein_node_core::broker::{
    BackupPiece, Catalog, CatalogCommand, QueueRestore, QueueSelection, RestoreHead, RestoreStage,
    RestoreStep,
};
use skein_node_env::tasks::{self, boxed};
use skein_node_peer::forward::ProposeRestoreResponse;
use skein_node_raft::ProposedCommand;
use skein_node_service_admin::catalog_writer::CatalogWriter;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors,
    feature_levels::require_level,
    resolver::{self, QueueRef, Resolver},
    retry::across_leaders,
    router::Router,
};
use skein_node_service_kafka::UnguardedCalls;
use skein_node_service_writer::WritePath;
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    limits, names,
    schema::node::{
        AbortRestoreRequest, AbortRestoreResponse, BeginQueueRestoreRequest, BeginQueueRestoreResponse,
        BeginRestoreRequest, BeginRestoreResponse, FinishRestoreRequest, FinishRestoreResponse, Reason,
        RestorePieceRequest, RestorePieceResponse,
    },
};
use tokio::time;

use self::proposal::{invalid, out_of_order};

/// The most sections that a restore is told of: more than a cluster has shards.
const SECTIONS_MAX: usize = 4_096;

/// How long the last call waits for the shards to open their queues. Its client has the time to repeat it.
const OPEN_WAIT_MAX: Duration = Duration::from_secs(10);

/// How many queues are waited for at once. Each takes a call if its shard has no replica here.
const OPEN_WAITS_MAX: usize = 64;

/// The most users that a note names.
const USERS_NAMED_MAX: usize = 100;

/// A restore, with its details if it is of one queue.
type Restore = (RestoreHead, Option<QueueRestore>);

/// The calls that restore a backup.
pub struct Restorer {
    handles: Arc<NodeHandles>,
    router: Router,
    path: Arc<WritePath>,
    kafka: UnguardedCalls,
}

impl Restorer {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        path: &Arc<WritePath>,
        kafka: &UnguardedCalls,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            path: Arc::clone(path),
            kafka: kafka.clone(),
        }
    }

    pub(crate) async fn begin(
        &self,
        context: &RequestContext,
        BeginRestoreRequest { backup_id: backup }: BeginRestoreRequest,
    ) -> Result<BeginRestoreResponse, Error> {
        self.check_restore(&backup).await?;
        let begun = self.take_step(context, &backup, RestoreStep::Begin).await?;
        let finished = self.current_restore(context, &backup).await?.0.stage == RestoreStage::Finished;
        Ok(BeginRestoreResponse { finished, resumed: !finished && !begun.changed })
    }

    pub(crate) async fn begin_queue(
        &self,
        context: &RequestContext,
        BeginQueueRestoreRequest { backup_id: backup, queue, name, shard_ids }: BeginQueueRestoreRequest,
    ) -> Result<BeginQueueRestoreResponse, Error> {
        self.check_restore(&backup).await?;
        require_level(&self.handles, FeatureLevel::QUEUE_RESTORE, "restoring one queue").await?;
        resolver::check_new_queue_name(&name)?;
        if name != queue && names::local(&name).starts_with(names::RESERVED_PREFIX) {
            return Err(errors::reserved(
                "names that begin with amq. are reserved; choose another".to_owned(),
            ));
        }
        let selection = QueueSelection {
            queue,
            name,
            sections: sections(shard_ids)?,
            shard_count: self.handles.shard_count,
        };
        let begun = self.take_step(context, &backup, RestoreStep::BeginQueue(selection.clone())).await?;
        match self.latest_restore(context).await? {
            Some((head, Some(restore))) if restore.backup == backup && restore.selection == selection => {
                Ok(BeginQueueRestoreResponse { restore_id: head.backup, resumed: !begun.changed })
            }
            _ => Err(out_of_order("it was discarded")),
        }
    }

    pub(crate) async fn abort(
        &self,
        context: &RequestContext,
        _: AbortRestoreRequest,
    ) -> Result<AbortRestoreResponse, Error> {
        self.require_restore_level().await?;
        let aborted = self.take_step(context, "", RestoreStep::Abort).await?.changed;
        Ok(AbortRestoreResponse { aborted })
    }

    pub(crate) async fn store_piece(
        &self,
        context: &RequestContext,
        RestorePieceRequest { backup_id: backup, piece: payload }: RestorePieceRequest,
    ) -> Result<RestorePieceResponse, Error> {
        self.check_restore(&backup).await?;
        let _permit = self.handles.passing_on.admit(payload.len()).await.map_err(errors::from_over_budget)?;
        let to_read = payload.clone();
        let read = tasks::spawn_blocking(move || piece::read(&to_read)).await;
        let piece = read.map_err(|_| errors::shutting_down())?.map_err(|what| invalid(&what))?;
        let (source, number) = (piece.source, piece.number);
        let reached = match source {
            ShardId::CATALOG => self.take_step(context, &backup, RestoreStep::Define(piece)).await?,
            _ => self.store_in_shards(context, &backup, piece, &payload).await?,
        };
        if reached.next_piece <= number {
            return Err(out_of_order(&match reached.is_whole {
                true => format!("the section of shard {source} has ended before piece {number}"),
                false => format!("piece {} of shard {source} is missing", reached.next_piece),
            }));
        }
        Ok(RestorePieceResponse { next_piece: reached.next_piece })
    }

    async fn store_in_shards(
        &self,
        context: &RequestContext,
        backup: &str,
        mut piece: BackupPiece,
        payload: &Bytes,
    ) -> Result<ProposeRestoreResponse, Error> {
        let (head, _) = self.current_restore(context, backup).await?;
        let shard_count = self.handles.shard_count;
        let translated = self.with_restoring_catalog(|catalog| {
            // Ids belong to one attempt, which may have ended since it was looked up.
            let is_current = head.stage == RestoreStage::Defined && catalog.restore_head() == Some(&head);
            let target = catalog.shard_of_section(piece.source, shard_count);
            is_current.then(|| (target, piece::translate(&mut piece, catalog, &head, shard_count)))
        });
        let (target, offsets) =
            translated.ok_or_else(|| out_of_order("the catalog's pieces must come first"))?;
        // These come first: once the piece counts as stored, nobody sends it again.
        for (shard, offsets) in offsets {
            self.submit_restore(context, shard, &ProposedCommand::for_restore(0, &offsets, payload)).await?;
        }
        let proposed = ProposedCommand::for_restore(head.attempt, &piece, payload);
        self.submit_restore(context, target, &proposed).await
    }

    pub(crate) async fn finish(
        &self,
        context: &RequestContext,
        FinishRestoreRequest { backup_id: backup, shard_ids }: FinishRestoreRequest,
    ) -> Result<FinishRestoreResponse, Error> {
        self.check_restore(&backup).await?;
        let (mut sources, shard_count) = (sections(shard_ids)?, self.handles.shard_count);
        let (head, one_queue) = self.current_restore(context, &backup).await?;
        sources.extend(one_queue.iter().flat_map(|restore| &restore.selection.sections));
        // The catalog's last piece could arrive before the step below, which would then finish without any section.
        if head.stage == RestoreStage::Defining {
            return Err(out_of_order("pieces of the catalog are missing"));
        }
        if head.stage == RestoreStage::Defined {
            for source in sources.into_iter().filter(|source| *source != ShardId::CATALOG) {
                let probe = ProposedCommand::for_restore(head.attempt, &piece::probe(source), &Bytes::new());
                let shard =
                    self.with_restoring_catalog(|catalog| catalog.shard_of_section(source, shard_count));
                let reached = self.submit_restore(context, shard, &probe).await?;
                if !reached.is_whole {
                    return Err(out_of_order(&format!(
                        "piece {} of shard {source} is missing",
                        reached.next_piece
                    )));
                }
            }
            self.clamp_kafka_offsets(context, &head, one_queue.as_ref()).await?;
        }
        let finish =
            RestoreStep::Finish { attempt: head.attempt, shard_count, is_logged_in: context.login.is_some() };
        self.take_step(context, &backup, finish).await?;
        let (head, one_queue) = self.current_restore(context, &backup).await?;
        let opened = self.wait_for_restored_queues(one_queue.as_ref()).await;
        let Some(restore) = one_queue else {
            return opened.map(|()| FinishRestoreResponse { notes: access_notes(&head) });
        };
        // An error would suggest running the restore again, which would find the name taken.
        let mut notes = restore.notes;
        notes.extend(opened.err().map(|_| "the queue opens once all its shards have leaders".to_owned()));
        Ok(FinishRestoreResponse { notes })
    }

    /// Waits until all nodes know the queues, and the shards have opened them.
    async fn wait_for_restored_queues(&self, one_queue: Option<&QueueRestore>) -> Result<(), Error> {
        let writer = &CatalogWriter::new(&self.handles);
        writer.propagate().await;
        let only: Option<BTreeSet<_>> = one_queue.map(|restore| restore.ids.values().copied().collect());
        let is_restored = |id| only.as_ref().is_none_or(|only| only.contains(&id));
        let queues: Vec<_> = self.with_restoring_catalog(|catalog| {
            let restored = catalog.queues().filter(|(_, queue)| is_restored(queue.queue));
            restored.map(|(name, queue)| QueueRef::new(name, queue)).collect()
        });
        let opened = stream::iter(queues).for_each_concurrent(OPEN_WAITS_MAX, |queue: QueueRef| async move {
            writer.wait_open(&queue).await;
        });
        time::timeout(OPEN_WAIT_MAX, Box::pin(opened)).await.map_err(|_| {
            let message = "the backup is restored, but a shard has not opened all its queues yet; it does so by itself \
                           once it has a leader (skein cluster status), and skein restore waits for that if you run it \
                           again";
            Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
        })
    }

    async fn check_restore(&self, backup: &str) -> Result<(), Error> {
        if !limits::is_valid_name(backup) {
            return Err(invalid("its id must be 1 to 255 bytes without control characters"));
        }
        self.require_restore_level().await
    }

    async fn require_restore_level(&self) -> Result<(), Error> {
        require_level(&self.handles, FeatureLevel::BACKUPS, "restoring a backup").await
    }

    /// Returns the restore of this backup, with all steps that were confirmed before the call.
    async fn current_restore(&self, context: &RequestContext, backup: &str) -> Result<Restore, Error> {
        let restore = self.latest_restore(context).await?.filter(|(head, _)| head.backup == backup);
        restore.ok_or_else(|| out_of_order("it has not begun, or was discarded"))
    }

    #[boxed]
    async fn latest_restore(&self, context: &RequestContext) -> Result<Option<Restore>, Error> {
        let resolver = &Resolver::new(&self.handles);
        let catch_up = move || async move {
            resolver.catch_up_catalog().await.then_some(()).ok_or_else(|| errors::no_leader(ShardId::CATALOG))
        };
        across_leaders(&self.handles, context, catch_up).await?;
        Ok(self.with_restoring_catalog(|catalog| {
            Some((catalog.restore_head()?.clone(), catalog.queue_restore().cloned()))
        }))
    }

    async fn take_step(
        &self,
        context: &RequestContext,
        backup: &str,
        step: RestoreStep,
    ) -> Result<ProposeRestoreResponse, Error> {
        let proposed =
            ProposedCommand::for_catalog(&CatalogCommand::Restore { backup: backup.to_owned(), step });
        self.submit_restore(context, ShardId::CATALOG, &proposed).await
    }

    fn with_restoring_catalog<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.handles.groups.catalog().replica().with_catalog(read)
    }
}

fn sections(shard_ids: Vec<u32>) -> Result<BTreeSet<ShardId>, Error> {
    if shard_ids.len() > SECTIONS_MAX {
        return Err(invalid(&format!("it has more than {SECTIONS_MAX} sections")));
    }
    Ok(shard_ids.into_iter().map(ShardId::new).collect())
}

fn access_notes(head: &RestoreHead) -> Vec<String> {
    let users = &head.users_without_tokens;
    let named: Vec<_> = users.iter().take(USERS_NAMED_MAX).map(|user| format!("{user:?}")).collect();
    let others = match users.len() - named.len() {
        0 => String::new(),
        count => format!(" and {count} more users"),
    };
    let tokens = (!users.is_empty()).then(|| {
        format!(
            "the API tokens of {}{others} are not restored: in this cluster, their user has another id or a higher \
             role; create new ones with skein user token create",
            named.join(", ")
        )
    });
    let open = head.is_left_open.then(|| {
        "the cluster that was backed up required authentication, and this one does not, since you have not logged in; \
         log in as an administrator, and run skein cluster require-auth"
            .to_owned()
    });
    tokens.into_iter().chain(open).collect()
}
