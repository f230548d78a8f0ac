//! Takes a backup of a running cluster.
//!
//! All shards are prepared, then frozen at nearly the same moment, and then read concurrently. After a failure the
//! whole backup restarts: a shard that was read again later could have moved dead letters to a shard that was not.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, SystemTime},
};

use futures::{StreamExt as _, future::try_join_all, stream};
use skein_proto::{
    ids::ShardId,
    limits::LARGE_GRPC_MESSAGE_BYTES_MAX,
    schema::broker::{
        BackupHead, PrepareBackupRequest, ReadShardRequest, ReadShardResponse, Reason,
        backups_client::BackupsClient,
    },
};
use tokio::time;
use tonic::{Code, Streaming};

use super::{
    error::{BackupError, blocking},
    summary::BackupSummary,
    writer::BackupWriter,
};
use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
    retry::Backoff,
    wire_time::unix_ms,
};

/// How often a backup may restart. The loss of a node may cost a few attempts, while its shards get new leaders.
const RESTARTS_MAX: u32 = 20;

/// How long a leader may take to freeze its shard. The shard does not stay prepared any longer than this.
const FREEZE_WAIT_MAX: Duration = Duration::from_secs(15);

/// How long to wait for a response from any shard. Each shard verifies its whole state first.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// The progress of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupProgress {
    /// How many bytes were read since it last started.
    pub read_bytes: u64,
    /// How many shards are complete.
    pub done_count: u32,
    /// How many shards there are, with the catalog.
    pub shard_count: u32,
    /// How often it has started over, because a node was lost.
    pub restart_count: u32,
}

/// One attempt at a backup.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    ticket: u64,
    /// The number of message shards.
    shard_count: u32,
    skipped: &'a [u32],
}

impl Attempt<'_> {
    /// Returns the shards to read, the catalog first.
    fn shards(self) -> std::vec::IntoIter<ShardId> {
        let ids = (0..=self.shard_count).filter(|id| !self.skipped.contains(id));
        ids.map(ShardId::new).collect::<Vec<_>>().into_iter()
    }
}

/// The writer, shared by consecutive blocking tasks.
#[derive(Clone)]
struct Output(Arc<Mutex<Option<BackupWriter>>>);

impl Client {
    /// Writes a backup of all namespaces, with everything that was confirmed before the call. Only for administrators.
    /// It starts over if a node that it reads from is lost. `on_progress` is called after each piece.
    ///
    /// ```no_run
    /// # async fn run(client: skein_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let file = skein_client::BackupWriter::create("monday.skein")?;
    /// println!("{} messages", client.backup(file, |_| {}).await?.message_count());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When a shard has no leader or another backup runs for longer than the request timeout, and when writing fails.
    pub async fn backup(
        &self,
        writer: BackupWriter,
        on_progress: impl FnMut(BackupProgress) + Send,
    ) -> Result<BackupSummary, BackupError> {
        self.backup_without(&[], writer, on_progress).await
    }

    /// Like [`backup`](Self::backup), and leaves out some message shards, such as those without a quorum. Their queues
    /// are restored empty.
    ///
    /// # Errors
    /// See [`backup`](Self::backup).
    pub async fn backup_without(
        &self,
        skipped: &[ShardId],
        writer: BackupWriter,
        mut on_progress: impl FnMut(BackupProgress) + Send,
    ) -> Result<BackupSummary, BackupError> {
        let skipped: Vec<_> = skipped.iter().map(|shard| shard.get()).filter(|id| *id != 0).collect();
        let (output, mut backoff) = (Output(Arc::new(Mutex::new(Some(writer)))), Backoff::default());
        loop {
            // The cluster refuses an attempt that lacks a shard which was added meanwhile.
            let topology = self.topology().await?;
            let shard_count = topology.shards.iter().map(|shard| shard.id.get()).max().unwrap_or(0);
            let (ticket, time_ms) = (rand::random(), unix_ms(SystemTime::now()));
            let backup_id = format!("{time_ms}-{ticket:016x}");
            let cluster_id = topology.cluster_id;
            let head = BackupHead { backup_id, cluster_id, time_ms, shard_count, stopped_node_id: 0 };
            // These calls wait for leaders by themselves.
            let attempt = Attempt { ticket, shard_count, skipped: &skipped };
            let call_counts =
                try_join_all(attempt.shards().map(|shard| self.prepare(shard, attempt))).await?;
            let restart_count = backoff.attempt();
            let mut report = |progress| on_progress(BackupProgress { restart_count, ..progress });
            // A lost prepare call may still arrive between two freezes, so that only the shard that is frozen later
            // includes a commit.
            let read = match call_counts.iter().all(|count| *count == 1) {
                true => Box::pin(self.read_shards(head, attempt, &output, &mut report)).await,
                false => {
                    Err(failed(Cause::unavailable("a shard was not prepared at the first attempt")).into())
                }
            };
            match read {
                Ok(()) => return output.finish(self).await,
                Err(BackupError::Cluster(error)) if may_pass(&error) && restart_count < RESTARTS_MAX => {
                    tracing::debug!(%error, "the backup starts over");
                    time::sleep(backoff.next_delay(rand::random())).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Prepares a shard for the backup. Returns how many calls that took.
    async fn prepare(&self, shard: ShardId, attempt: Attempt<'_>) -> Result<u32, Error> {
        let Attempt { ticket, skipped, .. } = attempt;
        let call_count = AtomicU32::new(0);
        let call = |channel| {
            call_count.fetch_add(1, Ordering::Relaxed);
            let request =
                PrepareBackupRequest { shard_id: shard.get(), ticket, skipped_shard_ids: skipped.to_vec() };
            async move { BackupsClient::new(channel).prepare_backup(request).await }
        };
        match self.call(Repeat::Reads, Some(shard), call).await {
            Err(error) if error.cause().code == Code::Unimplemented => {
                let sentence = "a node is too old to take part in a backup; upgrade every node";
                Err(Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::Unspecified, sentence)))
            }
            prepared => prepared.map(|_| call_count.load(Ordering::Relaxed)),
        }
    }

    async fn read_shards(
        &self,
        head: BackupHead,
        attempt: Attempt<'_>,
        output: &Output,
        report: &mut (dyn FnMut(BackupProgress) + Send),
    ) -> Result<(), BackupError> {
        let shards = attempt.shards();
        let mut opened =
            try_join_all(shards.clone().skip(1).map(|shard| self.open_shard(shard, attempt))).await?;
        // The catalog is frozen last: shards follow it, so it then includes every change that they have applied.
        opened.insert(0, self.open_shard(ShardId::CATALOG, attempt).await?);
        let shard_count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        let mut progress = BackupProgress { shard_count, ..BackupProgress::default() };
        // All streams are read together: unread ones would use up the flow-control window of their shared connection.
        let tagged = shards.zip(opened).map(|(shard, pieces)| stream::repeat(shard).zip(pieces));
        let mut responses = stream::select_all(tagged);
        output.write(self, move |writer| writer.begin(head)).await?;
        while progress.done_count < progress.shard_count {
            let next = time::timeout(SILENCE_MAX, responses.next()).await.ok().flatten();
            let (shard, response) =
                next.ok_or_else(|| failed(Cause::unavailable("a shard was not sent whole")))?;
            let ReadShardResponse { piece, end } =
                response.map_err(|status| failed(Cause::from_status(&status)))?;
            progress.read_bytes += piece.len() as u64;
            progress.done_count += u32::from(end.is_some());
            let write = move |writer: &mut BackupWriter| match end {
                Some(end) => writer.end_shard(shard, &end),
                None => writer.add_piece(shard, &piece),
            };
            output.write(self, write).await?;
            report(progress);
        }
        Ok(())
    }

    /// Returns once the shard is frozen.
    async fn open_shard(
        &self,
        shard: ShardId,
        attempt: Attempt<'_>,
    ) -> Result<Streaming<ReadShardResponse>, Error> {
        let route = self.router().route_call(Some(shard), 0).await;
        let mut backups =
            BackupsClient::new(route.channel).max_decoding_message_size(LARGE_GRPC_MESSAGE_BYTES_MAX);
        let request = ReadShardRequest {
            shard_id: shard.get(),
            ticket: attempt.ticket,
            skipped_shard_ids: attempt.skipped.to_vec(),
        };
        match time::timeout(FREEZE_WAIT_MAX, backups.read_shard(request)).await {
            Ok(Ok(pieces)) => Ok(pieces.into_inner()),
            Ok(Err(status)) => Err(failed(Cause::of_node(&route.address, &status))),
            Err(_) => Err(failed(Cause::no_answer(&route.address))),
        }
    }
}

impl Output {
    async fn write(
        &self,
        client: &Client,
        write: impl FnOnce(&mut BackupWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        let this = self.clone();
        blocking(client, move || {
            let mut writer = this.0.lock().unwrap_or_else(PoisonError::into_inner);
            Ok(write(writer.as_mut().expect("only `finish` takes the writer"))?)
        })
        .await
    }

    async fn finish(self, client: &Client) -> Result<BackupSummary, BackupError> {
        let writer = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        blocking(client, move || Ok(writer.expect("a backup is finished once").finish()?)).await
    }
}

/// A read has no effect, so its outcome is never unknown.
fn failed(cause: Cause) -> Error {
    Error::NotAccepted(cause)
}

/// Whether a restart may succeed. A backup that fills a node's disk would do so again.
fn may_pass(error: &Error) -> bool {
    error.is_retryable() && error.reason() != Reason::DiskFull
}
