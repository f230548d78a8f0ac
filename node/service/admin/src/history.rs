//! Keeps the last hour of the cluster's numbers and events in memory.
//!
//! At each step, every node reads the shards that it leads and fetches the readings of the others. So each node has the
//! history of the whole cluster, and one that was down copies what it missed. Nothing is written to disk.

mod events;
mod frames;
mod reading;
mod shard_step;

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use skein_node_core::broker::{Permission, Role};
use skein_node_env::{lock::Mutex, tasks::boxed, ticks, watches::ReadWatch as _};
use skein_node_peer::forward::{
    CopyFramesRequest, CopyFramesResponse, LastReadingRequest, LastReadingResponse, NodeHistoryRequest,
    NodeReadingRequest, NodeReadingResponse, SeriesName,
};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, Origin, RequestContext,
    forwarding::Call,
    guard::{Action, Resource, Rights},
    router::Router,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    schema::node::{
        GetHistoryRequest, GetHistoryResponse, KafkaGroup, ListEventsRequest, ListEventsResponse, Reason,
    },
};
use tokio::{sync::Mutex as AsyncMutex, time};

use self::{
    events::{EventLog, View},
    frames::Frames,
    reading::Reader,
};
use super::{every_node::ask_others, kafka_readers::KafkaReaders};

/// How far back the history goes.
const SPAN_MS: u64 = 3_600_000;

/// The time between two points. Steps begin at its multiples on the wall clock, so that all nodes have the same ones.
const STEP_MS: u64 = 10_000;

/// How far into a step it is recorded, so that a node whose clock is a little behind has begun it too.
const SKEW_MS: u64 = 250;

/// How often leaders and health are compared. Changes of reachability are noticed at once.
const EVENTS_PERIOD: Duration = Duration::from_secs(1);

/// The pause between two attempts to copy what this node has missed. It begins short, because the next node of a
/// rolling restart may stop soon, and doubles.
const COPY_PAUSE_MIN: Duration = Duration::from_millis(100);
const COPY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long one node is copied from at a time: enough for a full hour at 20 Mbit/s. The next attempt gets the rest.
const COPY_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long a node that does not answer can delay a stop: a round trip around the world.
const HAND_OVER_WAIT_MAX: Duration = Duration::from_millis(500);

/// Returns up to so many of the Kafka groups that this node coordinates, greatest lag first.
type KafkaGroups = Box<dyn Fn(usize) -> BoxFuture<'static, Vec<KafkaGroup>> + Send + Sync>;

/// The calls about the last hour.
pub struct HistoryAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    /// Held during a reading, so that all nodes get the same one.
    reader: AsyncMutex<Reader>,
    frames: Mutex<Frames>,
    events: Mutex<EventLog>,
}

impl HistoryAdmin {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        kafka: Arc<dyn KafkaReaders>,
        kafka_groups: KafkaGroups,
    ) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            reader: AsyncMutex::new(Reader::new(handles, kafka, kafka_groups)),
            frames: Mutex::default(),
            events: Mutex::new(EventLog::new(handles.node, handles.clock.wall_ms())),
        }
    }

    /// Records. Never returns.
    #[boxed]
    pub async fn run(&self) {
        tokio::join!(self.record_frames(), self.record_events(), self.copy_missed());
    }

    /// Sends the others what this node has counted since its last reading, since it will be gone at the next.
    #[boxed]
    pub async fn hand_over(&self) {
        let send = async {
            let request = self.reader.lock().await.last(&self.handles);
            if !request.unled_shards.is_empty() {
                self.ask(&RequestContext::internal(), &request).await;
            }
        };
        // A node that does not get it marks the step as partial.
        let _ = time::timeout(HAND_OVER_WAIT_MAX, send).await;
    }

    /// Keeps the counts of a node that stops, until their step is recorded.
    #[boxed]
    pub async fn keep_last_reading(
        &self,
        context: &RequestContext,
        request: LastReadingRequest,
    ) -> Result<LastReadingResponse, Error> {
        self.frames.lock().keep_last_reading(request);
        context.until_deadline(async { Ok(LastReadingResponse {}) }).await
    }

    /// Returns some of the frames that another node lacks.
    #[boxed]
    pub async fn frames_to_copy(
        &self,
        context: &RequestContext,
        request: CopyFramesRequest,
    ) -> Result<CopyFramesResponse, Error> {
        let frames = self.frames.lock().export(&request);
        context.until_deadline(async { Ok(CopyFramesResponse { frames }) }).await
    }

    /// Returns the points of a series; none if the caller may not see it.
    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetHistoryRequest,
    ) -> Result<GetHistoryResponse, Error> {
        let (now_ms, after_ms) = (self.handles.clock.wall_ms(), request.after_ms);
        let series = series_of(&context.namespace, request)?;
        let access =
            self.handles.groups.catalog().replica().with_catalog(|catalog| Arc::clone(catalog.access()));
        if !may_see(Rights::of(context, &access), &series) {
            return Ok(GetHistoryResponse { points: Vec::new(), step_ms: STEP_MS, now_ms });
        }
        let after_ms = after_ms.max(now_ms.saturating_sub(SPAN_MS));
        let request = NodeHistoryRequest { series: Some(series), after_ms };
        let mut history = self.of_node(context, request.clone()).await?;
        if self.frames.lock().has_gaps(after_ms, now_ms) {
            for other in self.ask(context, &request).await {
                frames::fill_gaps(&mut history.points, other.points);
            }
        }
        Ok(history)
    }

    /// Returns the points that this node has recorded. The node that asks has checked the caller's rights.
    #[boxed]
    pub async fn of_node(
        &self,
        context: &RequestContext,
        request: NodeHistoryRequest,
    ) -> Result<GetHistoryResponse, Error> {
        let points = self.frames.lock().points(&request.series.unwrap_or_default(), request.after_ms);
        let history = GetHistoryResponse { points, step_ms: STEP_MS, now_ms: self.handles.clock.wall_ms() };
        context.until_deadline(async { Ok(history) }).await
    }

    /// Returns this step's numbers of the shards that this node leads.
    #[boxed]
    pub async fn reading(
        &self,
        context: &RequestContext,
        request: NodeReadingRequest,
    ) -> Result<NodeReadingResponse, Error> {
        let NodeReadingRequest {} = request;
        context.until_deadline(async { Ok(self.reader.lock().await.current(&self.handles).await) }).await
    }

    /// Lists the events of each time as one node saw them: merging the lists of several would repeat each event.
    #[boxed]
    pub async fn events(
        &self,
        context: &RequestContext,
        request: ListEventsRequest,
    ) -> Result<ListEventsResponse, Error> {
        let ListEventsRequest {} = request;
        if context.origin != Origin::Peer {
            self.copy_events(context).await;
        }
        let from_ms = self.handles.clock.wall_ms().saturating_sub(SPAN_MS);
        Ok(self.events.lock().list(from_ms))
    }

    async fn record_frames(&self) {
        let (context, clock) = (RequestContext::internal(), &self.handles.clock);
        loop {
            time::sleep(Duration::from_millis(STEP_MS - clock.wall_ms() % STEP_MS + SKEW_MS)).await;
            let (at_ms, request) = (clock.wall_ms() / STEP_MS * STEP_MS, NodeReadingRequest {});
            let (own, mut readings) =
                tokio::join!(self.reading(&context, request), self.ask(&context, &request));
            readings.extend(own);
            let shard_count = self.handles.groups.formed_shard_count();
            self.frames.lock().record(at_ms, shard_count, &readings);
        }
    }

    async fn record_events(&self) {
        let mut peers = self.handles.sightings.clone();
        loop {
            let view = View::of(&self.handles);
            self.events.lock().observe(&view, self.handles.clock.wall_ms());
            tokio::select! {
                biased;
                Ok(()) = peers.changed() => {}
                () = ticks::next(EVENTS_PERIOD) => {}
            }
        }
    }

    async fn copy_missed(&self) {
        let (context, mut peers) = (RequestContext::internal(), self.handles.sightings.clone());
        let mut pause = COPY_PAUSE_MIN;
        loop {
            let reachable = peers.current().reachable.clone();
            self.copy_events(&context).await;
            for &node in &reachable {
                if node != self.handles.node {
                    // What has arrived by then stays.
                    let _ = time::timeout(COPY_WAIT_MAX, self.copy_frames(&context, node)).await;
                }
            }
            tokio::select! {
                biased;
                Ok(_) = peers.wait_for(|now| !now.reachable.is_subset(&reachable)) => pause = COPY_PAUSE_MIN,
                () = time::sleep(pause) => pause = COPY_PAUSE_MAX.min(pause * 2),
            }
        }
    }

    #[boxed]
    async fn copy_events(&self, context: &RequestContext) {
        let since_ms = self.events.lock().since_ms();
        if since_ms > self.handles.clock.wall_ms().saturating_sub(SPAN_MS) {
            let others = self.ask(context, &ListEventsRequest {}).await;
            if let Some(oldest) = others.into_iter().min_by_key(|other| other.since_ms) {
                self.events.lock().add_earlier(oldest);
            }
        }
    }

    /// Copies until a node has nothing more to add. One of an older release refuses.
    #[boxed]
    async fn copy_frames(&self, context: &RequestContext, node: NodeId) {
        let remote = self.router.remote(node, ShardId::CATALOG);
        for _ in 0..frames::COPY_CALLS_MAX {
            let request = self.frames.lock().gaps(self.handles.clock.wall_ms());
            if request == CopyFramesRequest::default() {
                return;
            }
            let Ok(answer) = remote.call(context, request).await else { return };
            if answer.frames.is_empty() {
                return;
            }
            self.frames.lock().import(&answer.frames);
        }
    }

    async fn ask<R: Call + Clone>(&self, context: &RequestContext, request: &R) -> Vec<R::Response> {
        let answers = ask_others(&self.handles, &self.router, context, NodeId::new(0), request).await;
        answers.into_iter().filter_map(|(_, answer)| answer).collect()
    }
}

fn series_of(namespace: &str, request: GetHistoryRequest) -> Result<SeriesName, Error> {
    let GetHistoryRequest { queue, group, kafka_group, .. } = request;
    let (group, stray) = if queue.is_empty() { (kafka_group, group) } else { (group, kafka_group) };
    if !stray.is_empty() {
        let message = "name a queue, a queue and its group, or only a kafka_group";
        return Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidSetting, message));
    }
    Ok(SeriesName { namespace: namespace.to_owned(), queue, group })
}

/// A sum cannot be taken apart afterwards, so it needs a permission for every name that a queue may have had.
fn may_see(rights: Rights<'_>, SeriesName { namespace, queue, group }: &SeriesName) -> bool {
    if !group.is_empty() && rights.is_denied(Resource::Group, Action::Describe, namespace, group) {
        return false;
    }
    if !queue.is_empty() {
        return rights.may(Action::Describe, namespace, queue);
    }
    (rights.has(Role::Monitor) || rights.permission(namespace).is_some_and(covers_all_names))
        && !rights.is_denied_some(Resource::Queue, Action::Describe, namespace)
}

fn covers_all_names(permission: &Permission) -> bool {
    let universal: &[&str] = if permission.regex { &[".*", "^.*", "^.*$"] } else { &["*"] };
    let mut patterns = permission.configure.iter().chain(&permission.publish).chain(&permission.consume);
    patterns.any(|pattern| universal.contains(&pattern.as_str()))
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::Access;
    use skein_node_service_base::Principal;

    use super::*;

    #[test]
    fn only_a_permission_for_all_names_shows_the_sums_of_a_namespace() {
        let covers = |pattern: &str, regex| {
            covers_all_names(&Permission {
                consume: vec![pattern.to_owned()],
                regex,
                ..Permission::default()
            })
        };
        assert!(covers("*", false) && covers(".*", true));
        assert!(!covers("orders*", false) && !covers(".*", false) && !covers("^[^s].*", true));
        for queue in ["", "orders"] {
            let series = SeriesName { queue: queue.to_owned(), ..SeriesName::default() };
            let may =
                |who| may_see(Rights::of(&RequestContext::client(who, None), &Access::default()), &series);
            assert!(may(Principal::Anonymous) && !may(Principal::User("deleted".into())));
        }
    }
}
