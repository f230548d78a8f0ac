//! Runs the [planner], and serves the calls that show and steer it.
//!
//! | module | job |
//! |---|---|
//! | [`driver`] | on the catalog's leader: surveys the nodes, plans, and stores the layout |
//! | [`status`], [`gauges`] | describe the placement for operators |
//! | [`tolerance`] | the failures that the cluster can survive |
//! | [`survey`] | combines the reports of all nodes |
//! | [`reporter`] | this node's report, with its timers of [`absence`], averages of [`load`] and [`disk_trend`] |

mod absence;
mod disk_trend;
mod driver;
mod gauges;
mod load;
mod reporter;
mod status;
mod survey;
mod tolerance;

use std::{sync::Arc, time::Duration};

use skein_node_config::PlacementConfig;
use skein_node_core::{broker::Layout, planner};
use skein_node_env::{tasks::boxed, telemetry::Metrics};
use skein_node_peer::forward::{NodeReport, NodeReportRequest};
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, RequestContext, errors, feature_levels::require_level, forwarding::Call,
    router::Router,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    limits::SHARDS_MAX,
    schema::node::{
        BalanceReplicasRequest, BalanceReplicasResponse, GetPlacementRequest, GetPlacementResponse,
        MoveReplicaRequest, MoveReplicaResponse, PausePlannerRequest, PausePlannerResponse, Reason,
        ResumePlannerRequest, ResumePlannerResponse, SetShardCountRequest, SetShardCountResponse,
    },
};
use tokio::{sync::Mutex, time::Instant};

pub use self::reporter::LogSize;
use self::{driver::PlannerDriver, gauges::Gauges, reporter::Reporter, survey::Survey};
use crate::catalog_writer::CatalogWriter;

/// Callers share a survey for this long, so that polling does not multiply the calls between nodes.
const SURVEY_AGE_MAX: Duration = Duration::from_millis(250);

/// How often a change is tried, since the planner may store a layout at the same moment.
const ATTEMPTS_MAX: usize = 3;

const PAUSE_MS_DEFAULT: u64 = 3_600_000;

/// Every pause ends, so that a forgotten one does not turn repair off for good.
const PAUSE_DAYS_MAX: u64 = 30;

/// The calls about the placement of replicas.
pub struct PlacementAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    reporter: Reporter,
    gauges: Gauges,
    /// The last survey for a client, and when it ended.
    survey: Mutex<Option<(Instant, Survey)>>,
}

impl PlacementAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            reporter: Reporter::new(handles),
            gauges: Gauges::default(),
            survey: Mutex::default(),
        }
    }

    /// Sets the node's zone, the planner's settings, and how the log is measured.
    #[must_use]
    pub fn configured(mut self, config: PlacementConfig, log_size: LogSize) -> Self {
        (self.reporter.config, self.reporter.log_size) = (config, Some(log_size));
        self
    }

    pub fn register_metrics(&self, metrics: &Metrics) {
        self.gauges.register(metrics);
    }

    /// Measures, and plans whenever this node leads the catalog. Never returns.
    #[boxed]
    pub async fn run(&self) {
        let Self { handles, router, reporter, gauges, .. } = self;
        let driver = PlannerDriver { handles, router, reporter, blocked_count: &gauges.repairs_blocked };
        tokio::join!(reporter.run(), driver.run(), gauges.follow(handles, reporter));
    }

    /// Returns this node's report to another node.
    #[boxed]
    pub async fn report(
        &self,
        context: &RequestContext,
        request: NodeReportRequest,
    ) -> Result<NodeReport, Error> {
        self.reporter.adopt_traffic(request.traffic_bytes_per_s);
        context.until_deadline(async { Ok(self.reporter.report()) }).await
    }

    #[boxed]
    pub async fn get(
        &self,
        context: &RequestContext,
        request: GetPlacementRequest,
    ) -> Result<GetPlacementResponse, Error> {
        let GetPlacementRequest {} = request;
        let described = async {
            let mut last = self.survey.lock().await;
            let current = match last.take().filter(|(ended_at, _)| ended_at.elapsed() < SURVEY_AGE_MAX) {
                Some(recent) => recent,
                None => {
                    let survey = Survey::take(&self.handles, &self.router, &self.reporter).await;
                    (Instant::now(), survey)
                }
            };
            Ok(status::describe(&self.handles, &last.insert(current).1))
        };
        context.until_deadline(described).await
    }

    #[boxed]
    pub async fn set_shard_count(
        &self,
        context: &RequestContext,
        request: SetShardCountRequest,
    ) -> Result<SetShardCountResponse, Error> {
        let edit = |layout: &mut Layout| {
            let (current, desired) = (layout.shard_count(), request.shard_count);
            if !(current..=SHARDS_MAX).contains(&desired) {
                return Err(errors::invalid_setting(format!(
                    "the cluster cannot have {desired} shards; say {current} to {SHARDS_MAX}: shards are never removed"
                )));
            }
            layout.desired_shard_count = desired;
            Ok(SetShardCountResponse {})
        };
        self.change(context, request, "adding shards", edit).await
    }

    #[boxed]
    pub async fn pause(
        &self,
        context: &RequestContext,
        request: PausePlannerRequest,
    ) -> Result<PausePlannerResponse, Error> {
        let duration_ms = if request.duration_ms == 0 { PAUSE_MS_DEFAULT } else { request.duration_ms };
        if duration_ms > PAUSE_DAYS_MAX * 86_400_000 {
            return Err(errors::invalid_setting(format!(
                "a pause lasts at most {PAUSE_DAYS_MAX} days; to turn repair off, set cluster.dead_node_after_s to 0"
            )));
        }
        let edit = |layout: &mut Layout| {
            layout.paused_until_ms = self.handles.clock.wall_ms().saturating_add(duration_ms);
            Ok(PausePlannerResponse { paused_until_ms: layout.paused_until_ms })
        };
        self.change(context, request, "pausing the planner", edit).await
    }

    #[boxed]
    pub async fn resume(
        &self,
        context: &RequestContext,
        request: ResumePlannerRequest,
    ) -> Result<ResumePlannerResponse, Error> {
        let edit = |layout: &mut Layout| {
            layout.paused_until_ms = 0;
            Ok(ResumePlannerResponse {})
        };
        self.change(context, request, "resuming the planner", edit).await
    }

    #[boxed]
    pub async fn balance(
        &self,
        context: &RequestContext,
        request: BalanceReplicasRequest,
    ) -> Result<BalanceReplicasResponse, Error> {
        let edit = |layout: &mut Layout| {
            layout.needs_balance = true;
            Ok(BalanceReplicasResponse {})
        };
        self.change(context, request, "balancing replicas", edit).await
    }

    #[boxed]
    pub async fn move_replica(
        &self,
        context: &RequestContext,
        request: MoveReplicaRequest,
    ) -> Result<MoveReplicaResponse, Error> {
        let (shard, from, to) = (
            ShardId::new(request.shard_id),
            NodeId::new(request.from_node_id),
            NodeId::new(request.to_node_id),
        );
        let survey = Survey::take(&self.handles, &self.router, &self.reporter).await;
        let edit = |layout: &mut Layout| {
            let moved = self.handles.groups.catalog().replica().with_catalog(|catalog| {
                let observed = survey.observe(catalog, self.handles.clock.wall_ms());
                planner::move_replica(catalog, &observed, layout.clone(), (shard, from, to))
            });
            *layout = moved.map_err(|why| {
                errors::invalid_setting(format!(
                    "shard {shard} cannot move from node {from} to node {to}: {why}; see skein cluster plan"
                ))
            })?;
            Ok(MoveReplicaResponse {})
        };
        self.change(context, request, "moving a replica", edit).await
    }

    /// Edits the stored layout on the catalog's leader. The planner does the rest.
    async fn change<R: Call>(
        &self,
        context: &RequestContext,
        request: R,
        what: &str,
        edit: impl Fn(&mut Layout) -> Result<R::Response, Error>,
    ) -> Result<R::Response, Error> {
        require_level(&self.handles, FeatureLevel::PLACEMENT, what).await?;
        let local = |_| async {
            let (catalog, writer) = (self.handles.groups.catalog(), CatalogWriter::new(&self.handles));
            if !catalog.confirm_leadership().await {
                return Err(errors::no_leader(ShardId::CATALOG));
            }
            for _ in 0..ATTEMPTS_MAX {
                let Some(mut layout) = catalog.replica().with_catalog(|catalog| catalog.layout().cloned())
                else {
                    break;
                };
                layout.version += 1;
                let response = edit(&mut layout)?;
                if writer.set_layout(layout).await? {
                    writer.propagate().await;
                    return Ok(response);
                }
            }
            Err(Error::new(ErrorKind::Unavailable, Reason::Busy, "the placement is being planned; try again"))
        };
        self.router.on_catalog(context, request, local).await
    }
}
