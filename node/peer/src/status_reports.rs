//! This node's status for its peers' failure detectors: its disk, and the shards that it leads. One task gathers it
//! for all peers.

use std::{future::ready, sync::Arc};

use futures::{Stream, StreamExt as _, stream};
use skein_node_env::{
    free_space::DiskState,
    tasks, ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_raft::RaftGroups;
use skein_proto::schema::peer::AttendResponse;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{convert, failure_detector::HEARTBEAT_INTERVAL};

/// The source of status reports.
#[derive(Clone)]
pub(crate) struct StatusReports {
    groups: Arc<RaftGroups>,
    disk: watch::Receiver<DiskState>,
    newest: watch::Sender<AttendResponse>,
}

impl StatusReports {
    /// Starts the task, which runs until `closed` is cancelled.
    pub(crate) fn start(
        groups: Arc<RaftGroups>,
        disk: watch::Receiver<DiskState>,
        closed: &CancellationToken,
    ) -> Self {
        let reports = Self { groups, disk, newest: watch::Sender::default() };
        tasks::spawn(closed.child_token().run_until_cancelled_owned(reports.clone().run()));
        reports
    }

    /// Returns a report at once, then at each interval, and whenever it has changed at an election or on the disk.
    pub(crate) fn subscribe(&self) -> impl Stream<Item = AttendResponse> + use<> {
        let later = stream::unfold(self.newest.subscribe(), |mut newest| async {
            newest.changed().await.ok()?;
            let report = newest.current_and_update().clone();
            Some((report, newest))
        });
        stream::once(ready(self.gather())).chain(later)
    }

    async fn run(mut self) {
        let mut ticks = ticks::interval(HEARTBEAT_INTERVAL);
        let mut leaders = self.groups.leader_changes();
        loop {
            let is_due = tokio::select! {
                _ = ticks.tick() => true,
                Ok(()) = leaders.changed() => false,
                Ok(()) = self.disk.changed() => false,
            };
            // Most elections are those of other nodes.
            let report = self.gather();
            if is_due || report != *self.newest.current() {
                self.newest.send_replace(report);
            }
        }
    }

    fn gather(&self) -> AttendResponse {
        let led = self.groups.announcements().into_iter().map(convert::announcement_to_proto).collect();
        AttendResponse { low_on_disk: self.disk.current().is_low, led, ..AttendResponse::default() }
    }
}
