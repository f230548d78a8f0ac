//! The operator's part in one promotion: from the standby's start until the former primary has stopped.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::wait;
use skein_node_config::ArchiveConfig;
use skein_node_env::Env;
use skein_node_service_archive::{History, Promoted, PromotionMode, Report, Store, promote, standby_reports};
use skein_proto::schema::broker::{GetArchiveRequest, backups_client::BackupsClient};
use tokio::time;

use super::sites::{Site, Sites};
use crate::{
    archive::{
        self, BRISK_INTERVAL,
        bucket::{self, FaultyBucket},
        since_start,
    },
    clients::Clients,
    operator::time_until,
    system, trace,
    workloads::promoted::Workload,
    world::{Ending, Promotion},
};

/// Part of the problem of a standby whose digest is not the primary's.
pub(super) const DIFFERS: &str = "differs from the primary's";

/// A node that runs reports every 12 intervals.
const REPORT_AGE_MAX: Duration = BRISK_INTERVAL.saturating_mul(13);

const DOWN_TIME: Duration = Duration::from_millis(1_200);

/// It covers the faults that may keep a node of the former primary from the bucket.
const FENCE_LIMIT: Duration = Duration::from_secs(10);

const POLL_EVERY: Duration = Duration::from_millis(10);

pub(super) struct Operator<'a> {
    pub(super) sites: &'a Sites,
    pub(super) workload: &'a Workload,
    pub(super) primary: &'a Clients,
    pub(super) standby: &'a Site,
    pub(super) plan: Promotion,
}

impl Operator<'_> {
    /// Returns the time from which confirms may be lost, if the promotion is forced.
    pub(super) async fn run(&self) -> Result<Option<Duration>> {
        let Self { sites, workload, primary, standby, plan } = *self;
        let followed_until = Box::pin(self.prepare()).await?;
        if plan.ending == Ending::Dropped {
            Box::pin(self.drop_hand_over()).await?;
        }
        workload.hurry().await;
        if plan.ending == Ending::Destroyed {
            Box::pin(self.destroy_primary()).await?;
        }
        if let Some(node) = plan.down {
            sites.cut_power(standby.world.site, node, Some(DOWN_TIME));
        }
        let is_forced = matches!(plan.ending, Ending::Destroyed | Ending::Alive);
        let mode = if is_forced { PromotionMode::Forced } else { PromotionMode::HandOver };
        let promoted = primary.retry("the promotion", async || self.promote(mode).await).await?;
        let lost_after = promoted.lost_after_ms.map(since_start);
        ensure!(
            lost_after.is_some() == is_forced && lost_after.is_none_or(|at| at >= followed_until),
            "the standby had followed until {followed_until:?}, but the loss begins at {lost_after:?}"
        );
        trace::count(if is_forced { "forced promotions" } else { "hand-overs" }, 1);
        let is_missed = plan.down.is_some_and(|node| promoted.waiting_nodes.contains(&u64::from(node)));
        trace::count("promotions with a node down", is_missed.into());
        let reports = primary.retry("the reports", async || self.reports().await).await?;
        trace::count(
            "digests compared by standbys",
            reports.iter().map(|it| it.compared_count as usize).sum(),
        );
        sites.restore_power();
        until_fenced(sites, primary.world.site, 1).await?;
        Ok(lost_after)
    }

    /// Waits until the promotion is due, and would name every node. Returns the newest time that one of them has.
    async fn prepare(&self) -> Result<Duration> {
        let Self { sites, workload, primary, standby, plan } = *self;
        time::sleep(time_until(plan.not_before)).await;
        workload.check_cold(primary).await?;
        if plan.starts_late {
            sites.start(standby);
        }
        let followed_until = self.until_reported(Duration::ZERO).await?;
        let Some(node) = plan.emptied else { return Ok(followed_until) };
        sites.empty_directory(standby.world.site, node);
        trace::count("standby directories emptied", 1);
        self.until_reported(system::now() + system::TICK).await
    }

    async fn until_reported(&self, emptied_at: Duration) -> Result<Duration> {
        let is_current = |report: &Report| {
            let at = since_start(report.time_ms);
            let is_void = self.plan.emptied.map(u64::from) == Some(report.node_id) && at < emptied_at;
            report.cut > 0 && !is_void && system::now() < at + REPORT_AGE_MAX
        };
        let attempt = async || {
            let reports = self.reports().await?;
            ensure!(
                reports.len() == usize::from(self.plan.nodes) && reports.iter().all(is_current),
                "{reports:?}"
            );
            Ok(since_start(reports.iter().map(|report| report.cut_time_ms).fold(0, u64::max)))
        };
        self.primary.retry("every node of the standby to follow", attempt).await
    }

    /// Drops the command once the primary is read-only. Unless that was too late, the primary must serve again.
    async fn drop_hand_over(&self) -> Result<()> {
        let cx = self.primary;
        let read_only = async {
            let mut node = BackupsClient::new(cx.channel(1));
            loop {
                let status = node.get_archive(GetArchiveRequest {}).await;
                if status.is_ok_and(|status| status.get_ref().problem.contains("for a hand-over")) {
                    break;
                }
                time::sleep(POLL_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = read_only => trace::note("operator: drops the command"),
            _ = self.promote(PromotionMode::HandOver) => return Ok(()),
        }
        let promoted = async {
            while bucket::object_count("promotions") < usize::from(self.standby.world.site) {
                time::sleep(BRISK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = promoted => return Ok(()),
            served = self.workload.until_served(cx) => served.context("after a dropped hand-over")?,
        }
        trace::count("dropped hand-overs outlived", 1);
        Ok(())
    }

    /// Lets the remaining nodes take a cut after each loss, which then lacks shards. Node 1 usually takes the cuts.
    async fn destroy_primary(&self) -> Result<()> {
        let world = &self.primary.world;
        until_next_cut().await;
        time::sleep(BRISK_INTERVAL * 2 / 3).await;
        for node in (1..=world.nodes).rev() {
            self.sites.cut_power(world.site, node, None);
            if 2 * (node - 1) > world.nodes {
                until_next_cut().await;
            }
        }
        let open = async || Box::pin(History::open(self.store().await?)).await;
        let history = self.primary.retry("the newest cut", open).await?;
        trace::count("promotions after a partial cut", usize::from(!history.newest.is_whole()));
        Ok(())
    }

    async fn promote(&self, mode: PromotionMode) -> Result<Promoted> {
        let (env, config) = self.command()?;
        trace::note(format!("operator: promotes site {}: {mode:?}", self.standby.world.site));
        let outcome = Box::pin(promote(&env, &config, &self.standby.world.site_name(), mode)).await;
        trace::note(format!("operator: {:?}", outcome.as_ref().map_err(|error| format!("{error:#}"))));
        let promoted = outcome?;
        ensure!(promoted.is_complete, "{promoted:?}");
        Ok(promoted)
    }

    async fn reports(&self) -> Result<Vec<Report>> {
        let mut reports = Box::pin(standby_reports(&self.store().await?)).await?;
        reports.retain(|report| report.standby == self.standby.world.site_name());
        if let Some(report) = reports.iter().find(|report| report.problem.contains(DIFFERS)) {
            trace::fail(format!("a standby has another digest: {report:?}"));
        }
        Ok(reports)
    }

    async fn store(&self) -> Result<Store> {
        let (env, config) = self.command()?;
        Box::pin(Store::open(&env, &config)).await
    }

    /// Returns the surroundings of one run of `skein-node archive`.
    fn command(&self) -> Result<(Env, ArchiveConfig)> {
        let config = self.standby.world.config(1)?.archive.context("a standby has an archive")?;
        Ok((archive::command_env(Arc::new(FaultyBucket), rand::random())?, config))
    }
}

/// Waits until each node of a site has exited so often because it is fenced.
pub(super) async fn until_fenced(sites: &Sites, site: u8, count: u32) -> Result<()> {
    wait::until("the former primary to stop", FENCE_LIMIT, async || {
        let exits = sites.fenced_exits(site);
        ensure!(exits.iter().all(|exits| *exits >= count), "its nodes have exited {exits:?} times");
        Ok(())
    })
    .await
}

async fn until_next_cut() {
    let (count, deadline) = (bucket::cut_count(), system::now() + 3 * BRISK_INTERVAL);
    while bucket::cut_count() == count && system::now() < deadline {
        time::sleep(POLL_EVERY).await;
    }
}
