//! The cluster tests' publishers and consumers, whose history is judged at the end.
//!
//! Raft entries cost CPU time and messages hardly any, so bursts are few and large, and timed to coincide with faults.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail};
use skein_client::{Message, QueueSettings, Retention};
use skein_cluster_tests::{
    rules::Rule,
    workload::{Plan, Workload},
};
use tokio::time;

use crate::{
    clients::{Clients, STEP_LIMIT},
    meter, system,
};

/// The prefix of the queues that load the added shards, one each.
pub(crate) const ADDED: &str = "added-";

/// The most queues created to load added shards. It exceeds a lifetime's shards, and the other queues on any one shard.
const ADDED_QUEUES_MAX: u32 = 400;

/// Each period of this length has a burst, with or without faults.
const BURST_EVERY_MS: u64 = 600;

/// Most failovers and restarts end within this time.
const REACTION_TIME: Duration = Duration::from_millis(400);

/// The interval between filler messages. The first segment is rewritten once about eight segments are full.
const FILL_EVERY: Duration = Duration::from_millis(120);

/// The number of filler messages that fill a segment. Several attempts may share an entry, which must fit into half a
/// segment.
const FILLS_PER_SEGMENT: u64 = 12;

/// The largest segment size at which the log is filled unasked. Larger segments take too much CPU time.
const FILLED_SEGMENT_BYTES_MAX: u64 = 3 << 19;

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let mut workload = Workload::scheduled(cx.client.clone(), &cx.recorder, &draw_bursts(cx));
    let plain = Plan {
        queues: vec!["orders".to_owned()],
        groups: vec!["mail".to_owned()],
        burst_messages: 8,
        body_bytes_max: 500,
        ..Plan::default()
    };
    workload.add(&plain, rand::random()).await?;
    // If a clock is far off, a delayed message may become due long after the run.
    let is_clock_far_off = cx.faults.iter().any(|fault| fault.clock_error() > STEP_LIMIT / 4);
    for rule in cx.world.rules.iter().filter(|rule| **rule != Rule::Timed || !is_clock_far_off) {
        // Delivery order can be checked only among messages that are queued at the same time.
        let burst_messages = match rule {
            Rule::Keyed => 8,
            Rule::Urgent => 5,
            Rule::Timed => 1,
            _ => 2,
        };
        workload
            .add(
                &Plan { burst_messages, body_bytes_max: plain.body_bytes_max, ..rule.plan() },
                rand::random(),
            )
            .await?;
    }
    futures::try_join!(fill_segments(cx), load_added_shards(cx, &mut workload, &plain))?;
    workload.end(STEP_LIMIT).await.context("after the last fault")
}

/// Creates queues until each added shard has one, and runs the plan on that queue. Returns when the faults end.
async fn load_added_shards(cx: &Clients, workload: &mut Workload, plan: &Plan) -> Result<()> {
    let (mut loaded, mut layout): (BTreeSet<_>, _) = ((1..=cx.world.shards).collect(), cx.layout.subscribe());
    for queue in (1..=ADDED_QUEUES_MAX).map(|number| format!("{ADDED}{number}")) {
        tokio::select! {
            biased;
            _ = layout.wait_for(|layout| layout.shards as usize > loaded.len()) => {}
            () = cx.until_healed() => return Ok(()),
        }
        let create = async || {
            cx.client.create_queue(&queue, QueueSettings::default()).await?;
            Ok(cx.client.get_queue(&queue).await?.shard.get())
        };
        if loaded.insert(cx.retry("a queue for an added shard", create).await?) {
            let plan = Plan { queues: vec![queue], ..plan.clone() };
            workload.reschedule(&draw_bursts(cx));
            cx.retry("its clients", async || workload.add(&plan, rand::random()).await).await?;
        }
    }
    bail!("new queues use only the shards {loaded:?}")
}

/// Writes short-lived data until the faults end, so that segments are rewritten and replicas need snapshots.
async fn fill_segments(cx: &Clients) -> Result<()> {
    let is_costly = cx.world.segment_bytes > FILLED_SEGMENT_BYTES_MAX && cx.world.tuning.keep_segments == 0;
    if cx.world.is_metered || is_costly {
        return Ok(());
    }
    let max_messages = Some(1 + cx.world.tuning.keep_segments * FILLS_PER_SEGMENT);
    let settings = QueueSettings { retention: Retention::Limits, max_messages, ..QueueSettings::default() };
    cx.retry("the filler's queue", async || Ok(cx.client.create_queue("filler", settings.clone()).await?))
        .await?;
    let bytes = usize::try_from(cx.world.segment_bytes / FILLS_PER_SEGMENT)?;
    let until = cx.world.tuning.fill_until_s.map_or(Duration::MAX, Duration::from_secs);
    while cx.is_running() && system::now() < until {
        // Nothing is checked here, so failures do not matter.
        _ = cx.client.send("filler", vec![Message::new(vec![1_u8; bytes])]).await;
        time::sleep(FILL_EVERY).await;
    }
    Ok(())
}

fn draw_bursts(cx: &Clients) -> Vec<Duration> {
    if cx.world.is_metered {
        return meter::draw_bursts(&cx.world);
    }
    let up_to = |time| rand::random_range(Duration::ZERO..time);
    let steady = (0..cx.world.healed_at.as_millis() as u64 / BURST_EVERY_MS)
        .map(|period| Duration::from_millis(period * BURST_EVERY_MS + rand::random_range(0..BURST_EVERY_MS)));
    let flight = cx.world.flight_time();
    let aimed = cx.faults.iter().map(|fault| &fault.during).flat_map(|during| {
        let before = [during.start, during.start, during.end].map(|at| at.saturating_sub(up_to(flight)));
        before.into_iter().chain([during.start, during.end].map(|at| at + up_to(REACTION_TIME)))
    });
    let mut bursts: Vec<_> = steady.chain(aimed).collect();
    bursts.sort_unstable();
    bursts
}
