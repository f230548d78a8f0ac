//! Kafka clients that share a queue with the library's producers and consumers, and follow its leader.
//!
//! What they produce is in the history, and is judged like every other publish. What they read is judged in `checks`.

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

pub(super) use self::checks::Observations;
use self::{producer::Producer, route::Route};
use crate::{cluster::Cluster, history::Outcome, recorder::Recorder, workload::join_all};

/// One of the queues whose leaders are hit. It keeps everything, and Kafka sees it as a topic with one partition.
const TOPIC: &str = super::QUEUES[0];

/// Producing ends, and reading catches up, within this time once the cluster is whole.
const END_LIMIT: Duration = Duration::from_secs(60);

/// Clients under way. Dropping this ends them at once.
pub(super) struct KafkaWorkload {
    recorder: Recorder,
    notes: Notes,
    stop_producing: watch::Sender<bool>,
    /// The offset up to which the reader must come, once that is known.
    end: watch::Sender<Option<i64>>,
    producers: JoinSet<Result<()>>,
    readers: JoinSet<Result<()>>,
}

/// The observations of all clients, shared between them.
#[derive(Clone, Default)]
struct Notes(Arc<Mutex<Observations>>);

impl KafkaWorkload {
    /// Starts the clients. The queue must exist.
    pub(super) async fn start(cluster: &Cluster, recorder: &Recorder, seed: u64) -> Result<Self> {
        let notes = Notes::default();
        let route = Route::new(cluster, &notes).await?;
        let (stop_producing, end) = (watch::Sender::new(false), watch::Sender::new(None));
        let (mut producers, mut readers) = (JoinSet::new(), JoinSet::new());
        for is_idempotent in [true, false] {
            let producer = Producer::new(route.clone(), recorder, is_idempotent, seed);
            producers.spawn(producer.run(stop_producing.subscribe()));
        }
        let (position, to_commit) = watch::channel(0);
        readers.spawn(reader::fetch(route.clone(), recorder.clone(), position, end.subscribe()));
        readers.spawn(reader::commit(route, recorder.clone(), to_commit));
        Ok(Self { recorder: recorder.clone(), notes, stop_producing, end, producers, readers })
    }

    /// Ends producing, and reads and commits all that is confirmed by then. The cluster must be whole.
    pub(super) async fn finish(mut self) -> Result<Observations> {
        self.stop_producing.send_replace(true);
        let produced = time::timeout(END_LIMIT, join_all(&mut self.producers)).await;
        produced.with_context(|| self.stuck("producers"))??;
        let last = self.recorder.with(|history| {
            let own = history.publishes.iter().filter(|publish| publish.identity.queue == TOPIC);
            let offsets = own.filter_map(|publish| match publish.outcome {
                Outcome::Ok(offset) => Some(offset),
                _ => None,
            });
            offsets.max()
        });
        self.end.send_replace(Some(i64::try_from(last.context("nothing was confirmed")?)? + 1));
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

    /// Whether an error code means success. No fault is a reason for an error that clients do not retry.
    fn is_success(&self, request: &str, code: i16) -> Result<bool> {
        let Some(error) = crate::kafka::ResponseError::try_from_code(code) else { return Ok(true) };
        ensure!(error.is_retriable(), "{request} was answered with {error:?}");
        self.lock().last_failure = format!("{request}: {error:?}");
        Ok(false)
    }
}
