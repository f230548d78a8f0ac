//! Counts the cluster's Raft entries and durable writes, from metrics that released nodes have too.

use std::time::Duration;

use futures::future::join_all;
use http_body_util::Full;
use hyper::{Request, header::HOST};
use skein_client::Topology;
use tokio::{net::TcpStream, time};

use super::load::Counters;
use crate::dialer::send_http;

/// Only an entry's leader times it, so the sum over all nodes counts each entry once.
const ENTRIES: &str = "skein_confirm_seconds_count";
const WRITES: &str = "skein_log_syncs_total";

/// A node answers within milliseconds. The load goes on while it is awaited.
const SCRAPE_TIME_MAX: Duration = Duration::from_secs(2);

/// Metrics take about a kilobyte for each shard, and list a limited number of queues.
const SCRAPE_BYTES_MAX: usize = 16 << 20;

/// The metrics of all nodes at one moment.
#[derive(Debug)]
pub(super) struct Scrape {
    texts: Vec<String>,
    confirmed_count: u64,
}

/// The work for each confirmed message; `None` if it is not known for some node.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Replication {
    pub(super) entries: Option<f64>,
    pub(super) writes: Option<f64>,
}

impl Scrape {
    /// Returns `None` unless every node answers. No credentials are sent, because the connection is not encrypted.
    pub(super) async fn read(topology: Option<&Topology>, counters: &Counters) -> Option<Self> {
        let answers = join_all(topology?.nodes.iter().map(|node| metrics(&node.http_address)));
        let answers = time::timeout(SCRAPE_TIME_MAX, answers).await.ok()?;
        let texts = answers.into_iter().collect::<Option<Vec<_>>>()?;
        Some(Self { texts, confirmed_count: counters.snapshot().confirmed_count })
    }

    pub(super) fn since(&self, earlier: &Self) -> Replication {
        let confirmed_count = self.confirmed_count - earlier.confirmed_count;
        let per_message = |name: &str| {
            let nodes = self.texts.iter().zip(&earlier.texts);
            // A counter falls when its node restarts.
            let grown = nodes.map(|(now, then)| counter(now, name)?.checked_sub(counter(then, name)?));
            let sum = grown.sum::<Option<u64>>()?;
            (confirmed_count > 0).then_some(sum as f64 / confirmed_count as f64)
        };
        Replication { entries: per_message(ENTRIES), writes: per_message(WRITES) }
    }
}

async fn metrics(address: &str) -> Option<String> {
    let request = Request::get("/metrics").header(HOST, address).body(Full::default()).ok()?;
    let stream = TcpStream::connect(address).await.ok()?;
    let (status, body) = send_http(stream, request, SCRAPE_BYTES_MAX).await.ok()?;
    status.is_success().then(|| String::from_utf8_lossy(&body).into_owned())
}

fn counter(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scrape(confirmed_count: u64, nodes: [(u64, u64); 2]) -> Scrape {
        let texts = nodes.map(|(entries, writes)| format!("{ENTRIES} {entries}\n{WRITES} {writes}\n"));
        Scrape { texts: texts.to_vec(), confirmed_count }
    }

    #[test]
    fn counters_are_summed_over_all_nodes_or_absent() {
        let before = scrape(10, [(5, 50), (0, 50)]);
        let mut after = scrape(20, [(15, 70), (5, 70)]);
        assert_eq!(after.since(&before), Replication { entries: Some(1.5), writes: Some(4.0) });
        assert_eq!(scrape(20, [(15, 900), (5, 1)]).since(&before).writes, None, "a node has restarted");
        assert_eq!(before.since(&before), Replication::default(), "nothing was confirmed");
        after.texts[1] = format!("{WRITES} 70\n");
        assert_eq!(after.since(&before), Replication { entries: None, writes: Some(4.0) });
    }
}
