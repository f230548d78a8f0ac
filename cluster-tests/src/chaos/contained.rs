//! Measures how long publishers wait when their leader's container is killed, and checks that nothing is lost.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use skein_client::Client;
use tokio::{task, time};

use super::{AFTERMATH, Event, Fault, OVERHEAD, QUEUES, Report, probe::Probe};
use crate::{
    containers::{self, Containers, Programs},
    observer::Observer,
    recorder::Recorder,
    workload::{Plan, Workload},
};

/// How long a killed node stays down. The baseline without faults is measured for the same time.
const AWAY: Duration = Duration::from_secs(2);

/// The longest that killing one container takes, including the pauses before and after.
const TIME_MAX: Duration = Duration::from_secs(60);

/// Published messages are confirmed, and then acked, within this time.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);

/// The queue whose leader is killed.
const QUEUE: &str = QUEUES[0];

/// Kills the leader's container this many times, each time after measuring a period without faults, and checks the
/// clients' history. Returns a report even if the run failed.
///
/// # Errors
/// With the violations found, or the reason why the run was inconclusive.
pub async fn run(times: usize, seed: u64) -> Result<Report, (Report, String)> {
    let recorder = Recorder::start();
    let mut report = Report::default();
    let limit = OVERHEAD + TIME_MAX * u32::try_from(times).unwrap_or(u32::MAX);
    let ended = match time::timeout(limit, kill_and_judge(times, seed, &recorder, &mut report)).await {
        Ok(ended) => ended,
        Err(_) => Err(anyhow!("it took longer than {limit:?}")),
    };
    report.take_counts(&recorder, ended.is_ok());
    match ended {
        Ok(()) => Ok(report),
        Err(error) => Err((report, format!("{error:#}"))),
    }
}

async fn kill_and_judge(times: usize, seed: u64, recorder: &Recorder, report: &mut Report) -> Result<()> {
    if let Some(why) = containers::unavailable().await {
        bail!("there can be no containers here: {why}");
    }
    let programs = task::block_in_place(Programs::build)?;
    let containers = Containers::up(&programs).await?;
    let client = Client::connect(containers.addresses()).await?;
    let observer = Observer::start(containers.channels()?, recorder);
    let plan = Plan { queues: QUEUES.map(str::to_owned).into(), keeps: false, ..Plan::default() };
    let mut workload = Workload::start(client.clone(), recorder, &plan, seed).await?;
    let probe = Probe::start(&client, recorder, QUEUE).await?;
    for _ in 0..times {
        let killed = kill_the_leader(&containers, &client, recorder, &mut report.events).await;
        if let Err(error) = killed {
            return Err(error.context(containers.logs().await));
        }
    }
    report.take_waits(&[probe.confirmed()], recorder.now());
    drop(probe);
    workload.end(DRAIN_LIMIT).await?;
    drop(observer);
    recorder.judge()
}

async fn kill_the_leader(
    containers: &Containers,
    client: &Client,
    recorder: &Recorder,
    events: &mut Vec<Event>,
) -> Result<()> {
    let leader = containers.leader_of(client, QUEUE).await?;
    let begun = recorder.now();
    time::sleep(AWAY).await;
    events.push(Event::calm(begun, recorder.now()));

    let begun = recorder.now();
    recorder.node_disturbed(leader, format!("the container of node {leader} is killed"));
    containers.kill(leader).await?;
    time::sleep(AWAY).await;
    let lifted = recorder.now();
    recorder.node_disturbed(leader, format!("the container of node {leader} is started"));
    containers.start(leader).await?;
    containers.wait_ready().await?;
    let (fault, queue) = (Some(Fault::KillLeader), Some(0));
    events.push(Event { fault, second: None, queue, begun, lifted, ended: recorder.now() });
    time::sleep(AFTERMATH).await;
    Ok(())
}
