//! The reports that the nodes of standbys leave in the archive, from which a promotion learns of them.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use bytes::Buf as _;
use futures::{StreamExt as _, stream};
use ring::digest::{SHA256, digest};
use skein_node_config::ArchiveConfig;
use skein_node_env::{clock::millis, random::Random};

use crate::{
    format::{self, REPORTS, Report},
    participant::IDLE_INTERVALS,
    store::{DOWNLOADS_MAX, Store, if_readable},
};

/// How often a standby and a promotion look for news in the archive.
pub(crate) const POLLS_PER_INTERVAL: u32 = 10;

/// By this much, the clock of a report's reader may be ahead of its writer's.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);

/// Returns the newest report of each node, by standby and id.
pub async fn standby_reports(store: &Store) -> Result<Vec<Report>> {
    let read = |(_, name): (u64, String)| async move { store.read::<Report>(&name).await };
    let mut reads = stream::iter(store.list(REPORTS, 0).await?).map(read).buffered(DOWNLOADS_MAX);
    let mut reports = Vec::new();
    while let Some(read) = reads.next().await {
        // Its node may just have replaced it.
        reports.extend(if_readable(read)?);
    }
    reports.sort_by_key(|report| (report.time_ms, report.is_promoted));
    let newest: BTreeMap<_, _> =
        reports.into_iter().map(|it| ((it.standby.clone(), it.node_id), it)).collect();
    Ok(newest.into_values().collect())
}

/// Writes a node's report, and deletes its earlier ones.
pub(crate) async fn write(store: &Store, newest_cut: u64, report: &Report, random: &Random) -> Result<()> {
    let node = digest(&SHA256, format!("{}/{}", report.standby, report.node_id).as_bytes());
    let node = format!("{:016x}", node.as_ref().get_u64());
    let listed = store.list(REPORTS, 0).await?.into_iter();
    let earlier: Vec<_> = listed.map(|(_, name)| name).filter(|name| name.contains(&node)).collect();
    store
        .write(&format::object_name(REPORTS, newest_cut, &format!("{node}{:016x}", random.u64())), report)
        .await?;
    store.delete(&earlier).await
}

impl Report {
    /// Whether the node cannot call a majority of its standby.
    pub fn is_isolated(&self) -> bool {
        2 * self.unreachable.len() >= self.members.len()
    }

    /// Returns why a promotion cannot count on this node.
    pub fn obstacle(&self, config: &ArchiveConfig, now_ms: u64) -> Option<String> {
        let age_ms = now_ms.saturating_sub(self.time_ms);
        if self.is_promoted {
            Some("it has been promoted, and is no longer a standby".to_owned())
        } else if age_ms > millis(2 * IDLE_INTERVALS * config.interval + CLOCK_DIFFERENCE_MAX) {
            Some(format!("it has not reported for {} s", age_ms / 1_000))
        } else if self.is_isolated() {
            Some(format!("the nodes {:?} do not answer, or were promoted without it", self.unreachable))
        } else {
            Some(self.problem.clone()).filter(|problem| !problem.is_empty())
        }
    }
}
