//! Restores a backup into an empty cluster, or one of its queues into any cluster.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_proto::{
    features::FeatureLevel,
    ids::ShardId,
    schema::broker::{
        AbortRestoreRequest, BeginQueueRestoreRequest, BeginRestoreRequest, FinishRestoreRequest,
        RestorePieceRequest, backups_client::BackupsClient,
    },
};

use super::{
    error::{BackupError, blocking},
    file::BackupFile,
};
use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
};

/// How many shards are sent concurrently: enough that a piece is in flight while others are synced.
const SHARDS_AT_ONCE: usize = 4;

/// Time for a call beyond the usual timeouts. A piece may involve every shard, and the final call every queue.
const EXTRA_TIME: Duration = Duration::from_secs(30);

/// How often in a row the cluster may answer that it still lacks a piece that was sent.
const SETBACKS_MAX: u32 = 8;

/// The outcome of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// Whether an earlier call had restored all of this backup. Nothing was changed then.
    pub was_finished: bool,
    /// Whether an earlier call had restored a part of it.
    pub was_resumed: bool,
    /// Differences from the cluster that was backed up, in sentences for the operator.
    pub notes: Vec<String>,
}

impl Client {
    /// Restores a backup into a cluster without queues, topics and policies, of any size. Only for administrators.
    /// Nothing is visible before the end. After a failure, the same call continues where this one stopped.
    /// [`BackupFile::summary`] shows beforehand which messages have expired, and will not be delivered. `on_progress`
    /// gets how many of the [`BackupFile::piece_bytes`] the cluster has.
    ///
    /// # Errors
    /// When the cluster is not empty, refuses a piece or does not answer, and when the file cannot be read.
    pub async fn restore(
        &self,
        file: &BackupFile,
        on_progress: impl FnMut(u64) + Send,
    ) -> Result<Restored, BackupError> {
        self.require_level(FeatureLevel::BACKUPS, "restores").await?;
        let backup_id = &file.summary().id;
        let begin = |channel| {
            let request = BeginRestoreRequest { backup_id: backup_id.clone() };
            async move { BackupsClient::new(channel).begin_restore(request).await }
        };
        let begun =
            self.call_with_extra_time(EXTRA_TIME, Repeat::Always, Some(ShardId::CATALOG), begin).await?;
        if !begun.finished {
            self.send_shards(file, backup_id, on_progress).await?;
        }
        let notes = self.finish_restore(file, backup_id).await?;
        Ok(Restored { was_finished: begun.finished, was_resumed: begun.resumed, notes })
    }

    /// Restores one queue of this client's namespace under `name`, which may be its old one, while the cluster is in
    /// use. It has its partitions, offsets and groups, and the offsets of Kafka's groups. Otherwise like
    /// [`Self::restore`].
    ///
    /// # Errors
    /// When the name is taken, the backup lacks the queue, the cluster lacks its dead-letter queue or does not answer,
    /// another restore is unfinished, or the file cannot be read.
    pub async fn restore_queue(
        &self,
        file: &BackupFile,
        queue: &str,
        name: &str,
        on_progress: impl FnMut(u64) + Send,
    ) -> Result<Restored, BackupError> {
        self.require_level(FeatureLevel::QUEUE_RESTORE, "restores of one queue").await?;
        let summary = file.summary();
        let begin = |channel| {
            let (backup_id, queue, name) = (summary.id.clone(), queue.to_owned(), name.to_owned());
            let request = BeginQueueRestoreRequest { backup_id, queue, name, shard_ids: shard_ids(file) };
            async move { BackupsClient::new(channel).begin_queue_restore(request).await }
        };
        let begun =
            self.call_with_extra_time(EXTRA_TIME, Repeat::Always, Some(ShardId::CATALOG), begin).await?;
        // Any section may have Kafka's offsets for the queue.
        self.send_shards(file, &begun.restore_id, on_progress).await?;
        let mut notes = self.finish_restore(file, &begun.restore_id).await?;
        let missing: Vec<_> = summary.missing_shards().iter().map(ToString::to_string).collect();
        if !missing.is_empty() {
            let missing = missing.join(", ");
            notes.push(format!(
                "the backup lacks shards {missing}, and the offsets of any Kafka groups in them"
            ));
        }
        if let count @ 1.. = summary.damaged_count() {
            notes.push(format!(
                "{count} messages of the backup were damaged; any in this queue have no content"
            ));
        }
        Ok(Restored { was_finished: false, was_resumed: begun.resumed, notes })
    }

    /// Discards an unfinished restore, of a cluster or of one queue. Returns whether there was one.
    ///
    /// # Errors
    /// When the caller is no administrator, or the cluster does not answer.
    pub async fn abort_restore(&self) -> Result<bool, Error> {
        self.require_level(FeatureLevel::BACKUPS, "restores").await?;
        let abort =
            |channel| async move { BackupsClient::new(channel).abort_restore(AbortRestoreRequest {}).await };
        Ok(self
            .call_with_extra_time(EXTRA_TIME, Repeat::Always, Some(ShardId::CATALOG), abort)
            .await?
            .aborted)
    }

    async fn finish_restore(&self, file: &BackupFile, id: &str) -> Result<Vec<String>, Error> {
        let finish = |channel| {
            let request = FinishRestoreRequest { backup_id: id.to_owned(), shard_ids: shard_ids(file) };
            async move { BackupsClient::new(channel).finish_restore(request).await }
        };
        Ok(self.call_with_extra_time(EXTRA_TIME, Repeat::Always, Some(ShardId::CATALOG), finish).await?.notes)
    }

    async fn send_shards(
        &self,
        file: &BackupFile,
        id: &str,
        on_progress: impl FnMut(u64) + Send,
    ) -> Result<(), BackupError> {
        let progress = Mutex::new((0, on_progress));
        let advance = |bytes: u64| {
            let (sent_bytes, on_progress) = &mut *progress.lock().unwrap_or_else(PoisonError::into_inner);
            *sent_bytes += bytes;
            on_progress(*sent_bytes);
        };
        // The catalog goes first, because it determines where the other shards' queues are placed.
        self.send_shard(file, id, ShardId::CATALOG, &advance).await?;
        let mut others = Vec::new();
        for shard in file.summary().shards.iter().filter(|shard| shard.id != ShardId::CATALOG) {
            others.push(self.send_shard(file, id, shard.id, &advance));
        }
        stream::iter(others).buffer_unordered(SHARDS_AT_ONCE).try_collect().await
    }

    /// Sends the pieces of a shard that the cluster lacks.
    async fn send_shard(
        &self,
        file: &BackupFile,
        id: &str,
        shard: ShardId,
        advance: &(dyn Fn(u64) + Sync),
    ) -> Result<(), BackupError> {
        let (mut next, mut reached, mut setback_count) = (0, 0, 0);
        while next < file.piece_count(shard) {
            let source = file.clone();
            let piece = blocking(self, move || source.piece(shard, next)).await?;
            let request = RestorePieceRequest { backup_id: id.to_owned(), piece };
            let send = |channel| {
                let request = request.clone();
                async move { BackupsClient::new(channel).restore_piece(request).await }
            };
            let stored = Box::pin(self.call_with_extra_time(EXTRA_TIME, Repeat::Always, None, send)).await?;
            let sent = next;
            next = usize::try_from(stored.next_piece).unwrap_or(usize::MAX);
            if next > reached {
                advance(file.bytes_between(shard, reached, next));
                (reached, setback_count) = (next, 0);
            }
            setback_count += u32::from(next <= sent);
            if setback_count > SETBACKS_MAX {
                let cause =
                    Cause::unavailable(format!("the cluster does not keep piece {sent} of shard {shard}"));
                return Err(Error::NotAccepted(cause).into());
            }
        }
        Ok(())
    }
}

fn shard_ids(file: &BackupFile) -> Vec<u32> {
    file.summary().shards.iter().map(|shard| shard.id.get()).collect()
}
