//! A node's part in the archive as a whole: its tasks, its calls and its metrics.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::Result;
use skein_node_config::ArchiveConfig;
use skein_node_env::{
    clock::millis,
    lock::Mutex,
    tasks::{TaskGroup, boxed},
    telemetry::Metrics,
    watches::UpdateWatch as _,
};
use skein_node_raft::archive::ArchiveSource;
use skein_node_service_base::{Error, ErrorKind, NodeHandles, RequestContext, router::Router};
use skein_proto::schema::node::{GetArchiveRequest, GetArchiveResponse};
use tokio::time::{self, Instant};

use crate::{
    bases,
    calls::{ArchiveRequest, ArchiveResponse},
    cold::ReopeningStore,
    collector,
    coordinator::Coordinator,
    fence,
    history::History,
    participant::{IDLE_INTERVALS, Participant},
    store::Store,
};

/// How often a node without an archive looks for shards that a hand-over has left read-only.
const WRITABLE_CHECK_EVERY: Duration = Duration::from_secs(5);

/// The archive's calls, on a node with or without `[archive]`.
#[derive(Default)]
pub struct NodeArchive(OnceLock<Arc<Archiver>>);

/// A node that has `[archive]`.
pub struct Archiver {
    node: Participant,
    router: Router,
    started_at: Instant,
}

impl NodeArchive {
    /// Call it once, before the log is first purged. `on_fenced` is called if a standby has been promoted.
    pub fn start(
        &self,
        archiver: Archiver,
        metrics: &Metrics,
        tasks: &TaskGroup,
        on_fenced: Box<dyn FnOnce() + Send>,
    ) {
        let archiver = Arc::clone(self.0.get_or_init(|| Arc::new(archiver)));
        let (lagging, failing) = (Arc::clone(&archiver), Arc::clone(&archiver));
        metrics.register_reading(
            "skein_archive_lag_seconds",
            "The age of the newest state that the archive can restore. Only on nodes with an archive.",
            move || lagging.status().lag_ms / 1_000,
        );
        metrics.register_reading(
            "skein_archive_problem",
            "1 while the archive has a problem, which skein cluster status names.",
            move || (!failing.status().problem.is_empty()).into(),
        );
        let cold = archiver.node.handles.shards.cold().clone();
        metrics.register_reading(
            "skein_archive_cold_read_problem",
            "1 while readers on this node wait for cold messages that the archive does not give.",
            move || cold.problem().is_some().into(),
        );
        let watching = Arc::clone(&archiver);
        tasks.spawn(async move {
            Box::pin(watching.wait_fenced()).await;
            on_fenced();
        });
        let stopping = tasks.token().clone();
        tasks.spawn_graceful(async move {
            stopping.run_until_cancelled(Box::pin(archiver.run())).await;
            archiver.node.stop();
        });
    }

    /// Runs on a node without `[archive]`. Removing that section ends a hand-over whose bucket is gone for good.
    pub async fn keep_writable(handles: Arc<NodeHandles>) {
        loop {
            time::sleep(WRITABLE_CHECK_EVERY).await;
            let mut led: Vec<_> = handles.groups.iter().filter_map(ArchiveSource::of).collect();
            led.retain(|source| source.read_only_since().is_some());
            for source in led {
                source.set_read_only("", 0, false).await;
            }
        }
    }

    pub async fn get(&self, _: &RequestContext, _: GetArchiveRequest) -> Result<GetArchiveResponse, Error> {
        Ok(self.0.get().map(|archiver| archiver.status()).unwrap_or_default())
    }

    /// Serves a step of a cut for the catalog's leader.
    #[boxed]
    pub async fn serve(
        &self,
        _context: &RequestContext,
        request: ArchiveRequest,
    ) -> Result<ArchiveResponse, Error> {
        let refused = |why: String| Error::without_reason(ErrorKind::FailedPrecondition, why);
        let archiver =
            self.0.get().ok_or_else(|| refused("its configuration has no [archive]".to_owned()))?;
        archiver.node.serve(request).await.map_err(|error| refused(format!("{error:#}")))
    }
}

impl Archiver {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        config: ArchiveConfig,
        segment_bytes: u64,
    ) -> Self {
        handles.shards.cold().connect(ReopeningStore::new(handles.connections.env(), &config));
        let node = Participant::new(handles, config, segment_bytes);
        Self { node, router: router.clone(), started_at: Instant::now() }
    }

    fn status(&self) -> GetArchiveResponse {
        let (announcement, announced_at) = self.node.announced.lock().clone();
        let mut status = GetArchiveResponse { enabled: true, ..announcement.status };
        status.lag_ms = match status.restorable_at_ms {
            0 => millis(self.started_at.elapsed()),
            at_ms => self.node.handles.clock.wall_ms().saturating_sub(at_ms),
        };
        if status.problem.is_empty() && announced_at.elapsed() > self.node.config.interval * IDLE_INTERVALS {
            status.problem =
                "no cut is completed: the store is slow, or the catalog has no leader with [archive]".into();
        }
        status
    }

    /// Coordinates and collects whenever this node leads the catalog.
    async fn run(&self) {
        let handles = &self.node.handles;
        let mut leadership = handles.groups.catalog().leadership();
        loop {
            let leads = leadership.current_and_update().leader == Some(handles.node);
            let problem = Mutex::default();
            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() { return },
                () = Coordinator::new(&self.node, &self.router, &problem).run(), if leads => {}
                () = self.collect_continually(&problem), if leads => {}
            }
        }
    }

    /// Asks the bucket whenever the catalog's leader has not just found the cluster to be the primary.
    async fn wait_fenced(&self) {
        let Participant { handles, config, announced, .. } = &self.node;
        loop {
            // Each round reads the keys and the credentials again.
            let mut store = None;
            for _ in 0..5 * IDLE_INTERVALS {
                time::sleep(config.interval / 5).await;
                if matches!(&*announced.lock(), (last, at) if last.is_primary && at.elapsed() < 2 * config.interval)
                {
                    continue;
                }
                if store.is_none() {
                    store = Store::open(handles.connections.env(), config).await.ok();
                }
                if let Some(store) = &store
                    && fence::is_fenced(store, &handles.connections.cluster_id()).await.unwrap_or(false)
                {
                    return;
                }
            }
        }
    }

    async fn collect_continually(&self, problem: &Mutex<Option<String>>) {
        let period = bases::period(self.node.config.window, 0);
        let soon = period.min(self.node.config.interval * IDLE_INTERVALS);
        // A leader may change more often than a period lasts.
        let mut pause = soon;
        loop {
            time::sleep(pause).await;
            let failure = self.collect().await.err().map(|error| format!("{error:#}"));
            pause = if failure.is_some() { period.min(5 * soon) } else { period };
            *problem.lock() = failure;
        }
    }

    async fn collect(&self) -> Result<()> {
        let Participant { handles, config, .. } = &self.node;
        let history = History::open(Store::open(handles.connections.env(), config).await?).await?;
        if history.newest.cluster_id != handles.connections.cluster_id() {
            return Ok(());
        }
        collector::collect(&history, config, handles.clock.wall_ms()).await
    }
}
