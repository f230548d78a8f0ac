//! Kafka clients that share a queue with the library's producers and consumers, and follow its leader.
//!
//! Their publishes are recorded in the history, and checked like all others. Their reads are checked in `checks`.

mod checks;
mod producer;
mod reader;
mod route;

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use tokio::{sync::watch, task::JoinSet, time};

use self::producer::Producer;
pub use self::{checks::Observations, route::Route};
use super::logins::Secrets;
use crate::{cluster::Cluster, history::Outcome, recorder::Recorder, workload::join_all};

/// One of the queues whose leaders the faults target. It retains every message. For Kafka, it has one partition.
const TOPIC: &str = super::QUEUES[0];

/// Producing ends, and reading catches up, within this time once the cluster is healthy.
const END_LIMIT: Duration = Duration::from_secs(60);

const PAUSE: Duration = Duration::from_millis(100);

/// The running clients. Dropping this stops them at once.
pub struct KafkaWorkload {
    topic: &'static str,
    recorder: Recorder,
    notes: Notes,
    stop_producing: watch::Sender<bool>,
    /// The offset that the reader must reach, once it is known.
    end: watch::Sender<Option<i64>>,
    producers: JoinSet<Result<()>>,
    readers: JoinSet<Result<()>>,
}

/// The observations of all clients, shared between them.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Observations>>);

impl KafkaWorkload {
    /// Starts the clients. The queue must exist.
    pub(super) fn start(
        cluster: &Cluster,
        secrets: Option<&Secrets>,
        recorder: &Recorder,
        seed: u64,
    ) -> Result<Self> {
        Ok(Self::start_on(Route::new(cluster, secrets)?, recorder, PAUSE, seed))
    }

    /// Starts the clients on a route's topic, with a pause after each burst and each Fetch.
    pub fn start_on(route: Route, recorder: &Recorder, pause: Duration, seed: u64) -> Self {
        let (topic, notes) = (route.topic, route.notes.clone());
        let (stop_producing, end) = (watch::Sender::new(false), watch::Sender::new(None));
        let (mut producers, mut readers) = (JoinSet::new(), JoinSet::new());
        for is_idempotent in [true, false] {
            let producer = Producer::new(route.clone(), recorder, is_idempotent, seed);
            producers.spawn(producer.run(pause, stop_producing.subscribe()));
        }
        let (position, to_commit) = watch::channel(0);
        readers.spawn(reader::fetch(route.clone(), recorder.clone(), pause, position, end.subscribe()));
        readers.spawn(reader::commit(route, recorder.clone(), 2 * pause, to_commit));
        Self { topic, recorder: recorder.clone(), notes, stop_producing, end, producers, readers }
    }

    /// Returns the offset after the last confirmed record.
    pub fn confirmed_end(&self) -> i64 {
        self.recorder.with(|history| {
            let own = history.publishes.iter().filter(|publish| publish.identity.queue == self.topic);
            let ends = own.filter_map(|publish| match publish.outcome {
                Outcome::Ok(offset) => Some(offset.cast_signed() + 1),
                _ => None,
            });
            ends.max().unwrap_or(0)
        })
    }

    /// Stops producing, and reads and commits all records that are confirmed by then. The cluster must be healthy.
    ///
    /// # Errors
    /// When a client has failed, or does not end.
    pub async fn finish(mut self) -> Result<Observations> {
        self.stop_producing.send_replace(true);
        let produced = time::timeout(END_LIMIT, join_all(&mut self.producers)).await;
        produced.with_context(|| self.stuck("producers"))??;
        self.end.send_replace(Some(self.confirmed_end()));
        let read = time::timeout(END_LIMIT, join_all(&mut self.readers)).await;
        read.with_context(|| self.stuck("reader"))??;
        Ok(std::mem::take(&mut *self.notes.lock()))
    }

    fn stuck(&self, who: &str) -> String {
        format!("the {who} did not end; the last failure was: {}", self.notes.lock().last_failure)
    }
}

impl Notes {
    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an error code means success. Fails on an error that clients do not retry: no fault justifies one.
    fn is_success(&self, request: &str, code: i16) -> Result<bool> {
        let Some(error) = crate::kafka::ResponseError::try_from_code(code) else { return Ok(true) };
        // Clients retry this error too, although the codec does not mark it as retriable.
        let is_busy = error == crate::kafka::ResponseError::ConcurrentTransactions;
        ensure!(error.is_retriable() || is_busy, "{request} was answered with {error:?}");
        self.lock().last_failure = format!("{request}: {error:?}");
        Ok(false)
    }
}
