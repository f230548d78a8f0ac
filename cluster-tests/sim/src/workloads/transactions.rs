//! The cluster tests' transfers and pipeline, with transfers timed so that each fault can interrupt any step of a
//! commit.

use std::time::Duration;

use anyhow::Result;
use skein_cluster_tests::transactions::TransactionWorkload;
use tokio::time::Instant;

use crate::{
    clients::{Clients, STEP_LIMIT},
    system, trace,
};

const TRANSFERS_PER_FAULT: usize = 3;

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let commit_time = 2 * cx.world.flight_time();
    let starts = cx.faults.iter().flat_map(|fault| [fault.during.start; TRANSFERS_PER_FAULT]);
    let aim = |start: Duration| {
        Instant::now() + start.saturating_sub(system::now() + rand::random_range(Duration::ZERO..commit_time))
    };
    let aimed: Vec<_> = starts.map(aim).collect();
    let workload = cx
        .retry("creating queues", async || TransactionWorkload::start(cx.client.clone(), &aimed).await)
        .await?;
    cx.until_healed().await;
    for (name, count) in workload.finish(STEP_LIMIT).await? {
        trace::count(name, count);
    }
    Ok(())
}
