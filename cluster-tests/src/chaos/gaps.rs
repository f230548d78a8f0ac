//! Measures how long the clients of each protocol go unserved during one gray failure, on a fresh cluster.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use skein_client::QueueSettings;
use skein_proto::broker::{GetClusterRequest, cluster_client::ClusterClient};
use tokio::time::{self, Instant};

use crate::{
    cluster::{self, Cluster},
    faults::gray::{self, GrayFault},
    probes::{CLIENT_TIMEOUT, Probes, Protocol},
    recorder::Recorder,
};

/// The queue whose leader is the victim.
const QUEUE: &str = "orders";

/// Long enough for the failure detector to learn what is normal.
const WARM_UP: Duration = Duration::from_secs(5);

/// The last part of a fault, during which service should be as in a healthy cluster.
const TAIL: Duration = Duration::from_secs(3);

/// 200 messages a second, for [`GrayFault::Latency`].
const SEND_EVERY: Duration = Duration::from_millis(5);

/// The number of calls that measure the round trip of a link.
const PINGS: usize = 21;

/// Returns the header of the table whose rows [`measure`] returns.
pub fn heading() -> String {
    let protocols = Protocol::ALL.map(|protocol| format!("{:>17}", format!("{protocol:?}").to_lowercase()));
    format!(
        "The longest gap in confirms or deliveries, in ms: clients that began on the victim / on other nodes / all, in \
         the last {TAIL:?}.\nClients other than the library wait {CLIENT_TIMEOUT:?} for a silent node. \
         calm: the longest gap before the fault. leads: the victim's shards at its end.\n\n\
         {:12}{}  calm elections leads",
        "fault",
        protocols.concat()
    )
}

/// Injects a fault for the time `hold`, and returns a row of the table. The nodes run `program`, or else this build's.
/// Their logs, and the errors that clients saw, are written to the directory `logs`.
///
/// # Errors
/// When the cluster does not serve before the fault, or the fault cannot be injected.
pub async fn measure(
    fault: GrayFault,
    hold: Duration,
    seed: u64,
    program: Option<&Path>,
    logs: Option<&Path>,
) -> Result<String> {
    let mut cluster = Cluster::prepare_seeded(&gray::setup(&[fault]), seed).await?;
    for node_id in cluster.node_ids() {
        cluster.set_program(node_id, program)?;
    }
    let mut transcript = String::new();
    let measuring = async {
        cluster.heal().await?;
        cluster.admin_client().await?.create_queue(QUEUE, QueueSettings::default()).await?;
        match fault {
            GrayFault::Latency => round_trips(&mut cluster, hold).await,
            _ => gaps(&mut cluster, fault, hold, seed, &mut transcript).await,
        }
    };
    let row = Box::pin(measuring).await;
    if let Some(dir) = logs {
        fs::create_dir_all(dir)?;
        fs::write(dir.join("clients.txt"), transcript)?;
        for node_id in cluster.node_ids() {
            fs::write(dir.join(format!("node-{node_id}.log")), cluster.log_text(node_id)?)?;
        }
    }
    Ok(format!("{fault:12}{}", row?))
}

async fn gaps(
    cluster: &mut Cluster,
    fault: GrayFault,
    hold: Duration,
    seed: u64,
    transcript: &mut String,
) -> Result<String> {
    let clock = Recorder::start();
    let probes = Probes::start(cluster, &clock, QUEUE).await?;
    time::sleep(WARM_UP).await;
    let (victim, all) = (cluster.leader_of(QUEUE).await?, cluster.node_ids());
    let others: Vec<_> = all.iter().copied().filter(|node_id| *node_id != victim).collect();
    let (terms_before, _) = leadership(cluster, &others).await?;
    let begun = clock.now();
    let _injected = fault.inject(cluster, victim, QUEUE, seed).await?;
    probes.set_fault(Some((fault, victim)));
    let (now, utc) = (clock.now(), ::time::OffsetDateTime::now_utc().time());
    time::sleep(hold).await;
    let ended = clock.now();
    *transcript =
        format!("{fault} of node {victim} at {now:.3?}, {utc} UTC\n{}", probes.transcript([begun, ended]));
    let (terms, leaders) = leadership(cluster, &others).await?;
    let cells = Protocol::ALL.map(|protocol| {
        let gap = |homes: &[u64], from| probes.longest_gap(protocol, homes, [from, ended]).as_millis();
        format!(
            "{:>17}",
            format!("{}/{}/{}", gap(&[victim], begun), gap(&others, begun), gap(&all, ended - TAIL))
        )
    });
    let calm = Protocol::ALL.map(|protocol| probes.longest_gap(protocol, &all, [begun - TAIL, begun]));
    let calm = calm.into_iter().max().unwrap_or_default().as_millis();
    let leads = leaders.iter().filter(|leader| **leader == victim).count();
    Ok(format!("{}{calm:6}{:10}{leads:6}", cells.concat(), terms.saturating_sub(terms_before)))
}

/// Publishes without waiting for confirms, and compares the median confirm latency with the round trip between nodes.
async fn round_trips(cluster: &mut Cluster, hold: Duration) -> Result<String> {
    let producer = cluster.admin_client().await?.producer(QUEUE).build().await?;
    let (terms_before, _) = leadership(cluster, &cluster.node_ids()).await?;
    let _injected = GrayFault::Latency.inject(cluster, 1, QUEUE, 0).await?;
    time::sleep(WARM_UP).await;
    // The links' timers add a little to the delay.
    let link = cluster.links()?.address(1, 2).context("nodes 1 and 2 have no link")?;
    let (mut node, mut pings) = (ClusterClient::new(cluster::channel(link, None)?), Vec::new());
    for _ in 0..PINGS {
        let sent = Instant::now();
        node.get_cluster(GetClusterRequest {}).await?;
        pings.push(sent.elapsed());
    }
    let sends = (0..).map(|number| SEND_EVERY * number).take_while(|due| *due < hold).map(async |due| {
        time::sleep(due).await;
        let sent = Instant::now();
        producer.send("probe").await?.await?;
        anyhow::Ok(sent.elapsed())
    });
    let mut confirms = try_join_all(sends).await?;
    confirms.sort_unstable();
    let median = confirms.get(confirms.len() / 2).context("nothing was sent")?;
    let round_trip = pings.into_iter().min().unwrap_or_default();
    let (terms, _) = leadership(cluster, &cluster.node_ids()).await?;
    Ok(format!(
        "  the median confirm takes {median:.1?}, or {:.2} round trips of {round_trip:.1?}; {} elections",
        median.div_duration_f64(round_trip),
        terms.saturating_sub(terms_before)
    ))
}

/// Returns the sum of all shards' terms, and their leaders, using the newest term that any of these nodes reports.
async fn leadership(cluster: &Cluster, node_ids: &[u64]) -> Result<(u64, Vec<u64>)> {
    let mut newest = BTreeMap::new();
    for node_id in node_ids {
        for shard in cluster.topology(*node_id).await?.shards {
            let known = newest.entry(shard.shard_id).or_default();
            *known = (shard.term, shard.leader_node_id).max(*known);
        }
    }
    Ok((newest.values().map(|(term, _)| term).sum(), newest.values().map(|(_, leader)| *leader).collect()))
}
