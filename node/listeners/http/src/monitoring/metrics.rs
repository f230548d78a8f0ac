//! Metrics of this node and of its shards.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    extract::{RawQuery, State},
    http::header::CONTENT_TYPE,
    response::IntoResponse,
};
use skein_node_env::{
    telemetry::{Metrics, profile},
    watches::ReadWatch as _,
};
use skein_node_peer::Symptom;
use skein_node_raft::{FollowerLag, RaftGroup};
use skein_node_service::{NodeHandles, Service};
use skein_proto::{
    ids::ShardId,
    names::{self, DEFAULT_NAMESPACE},
};
use tokio::time;

use super::{
    HttpState,
    health::add_health,
    kafka_groups, queues,
    scrape::{
        Kind::{self, Counter, Gauge},
        Scrape,
    },
};

/// How long a node with a stalled disk waits for the metrics of queues: a tenth of Prometheus's scrape timeout.
const STALLED_WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns all metrics in the Prometheus text format. `?queues=` gives the number of queues to report, those with the
/// longest backlog first, or `all`. As many Kafka groups are reported.
pub(super) async fn metrics(State(state): State<HttpState>, RawQuery(query): RawQuery) -> impl IntoResponse {
    let mut scrape = Scrape::default();
    add_node(&mut scrape, &state);
    let health = state.api.connections.health().current().clone();
    add_health(&mut scrape, &health, state.api.node);
    add_clients(&mut scrape, &state);
    add_tls(&mut scrape, &state);
    add_disk(&mut scrape, &state);
    let help = "How far the system clock is ahead of the cluster's time; 0 within a second.";
    let offset = state.api.clock.offset_ms() as f64 / 1_000.0;
    scrape.family("skein_clock_offset_seconds", Gauge, help, [(Vec::new(), offset)]);
    add_integrity(&mut scrape, &state);
    add_latencies(&mut scrape, &state);
    add_shards(&mut scrape, &state);
    let asked =
        query.as_deref().and_then(|query| query.split('&').find_map(|part| part.strip_prefix("queues=")));
    let queues_max = match asked {
        Some("all") => usize::MAX,
        asked => asked.and_then(|count| count.parse().ok()).unwrap_or(queues::QUEUES_DEFAULT),
    };
    let adding = Box::pin(async {
        queues::add_queues(&mut scrape, &state.api, queues_max).await;
        add_transactions(&mut scrape, &state);
        if let Some(service) = state.clients.as_ref().and_then(|clients| clients.service().ok()) {
            add_limits(&mut scrape, service);
            kafka_groups::add_kafka_groups(&mut scrape, service, queues_max).await;
        }
    });
    unless_stalled(&state.api, adding).await;
    (
        [(CONTENT_TYPE, Metrics::CONTENT_TYPE)],
        scrape.into_text() + &state.metrics.to_text() + &profile::to_text(),
    )
}

/// Waits for figures from tasks that may wait for the disk. They must not hold back the metrics that report a stall.
pub(super) async fn unless_stalled<T>(api: &NodeHandles, reading: impl Future<Output = T>) -> Option<T> {
    let is_stalled = api.connections.health().current().has(api.node, Symptom::DiskStalled);
    if is_stalled { time::timeout(STALLED_WAIT_MAX, reading).await.ok() } else { Some(reading.await) }
}

/// The leader of its home reports a transaction, so that each counts once. While the home has no quorum, the leaders of
/// its participants do.
fn add_transactions(scrape: &mut Scrape, state: &HttpState) {
    let open = state.api.open_transactions();
    let labels = |namespace: &str| match namespace {
        DEFAULT_NAMESPACE => Vec::new(),
        other => vec![("queue_namespace", other.to_owned())],
    };
    let counts = open.iter().map(|(namespace, (count, _))| (labels(namespace), *count));
    scrape.family(
        "skein_transactions_open",
        Gauge,
        "Unfinished transactions that this node decides.",
        counts,
    );
    let ages = open.iter().map(|(namespace, (_, age))| (labels(namespace), age.as_secs_f64()));
    let help = "Age of the oldest unfinished transaction that this node decides; 0 without any.";
    scrape.family("skein_transactions_oldest_age_seconds", Gauge, help, ages);
}

fn add_limits(scrape: &mut Scrape, service: &Service) {
    let samples = service.limit_usage().into_iter().map(|usage| {
        let namespace = names::namespace(&usage.holder).map(|name| ("queue_namespace", name.to_owned()));
        let labels = [("limit", usage.limit.to_owned()), ("holder", names::local(&usage.holder).to_owned())];
        (labels.into_iter().chain(namespace).collect(), usage.ratio)
    });
    let help =
        "The used part of a limit or quota, for the queue, topic, user or namespace that is nearest to it.";
    scrape.family("skein_limit_usage_ratio", Gauge, help, samples);
}

type ScalarMetric = (&'static str, Kind, &'static str, u64);

fn add_node(scrape: &mut Scrape, state: &HttpState) {
    let groups = &state.api.groups;
    let admission = &state.api.admission;
    let repairs = groups.repairs().counts();
    let installed = groups.iter().map(|group| group.snapshots_installed()).sum();
    let moving = state.api.activities.current().len() as u64;
    let singles: [ScalarMetric; 10] = [
        (
            "skein_admission_in_flight_bytes",
            Gauge,
            "Bytes of published batches in flight.",
            admission.in_flight_bytes() as u64,
        ),
        (
            "skein_admission_limit_bytes",
            Gauge,
            "Bytes of published batches that may be in flight; publishers wait for more.",
            u64::from(admission.budget_bytes()),
        ),
        (
            "skein_page_memory_bytes",
            Gauge,
            "Bytes of memory for the positions of queued messages, as of the newest checkpoints.",
            groups.page_memory().taken_bytes(),
        ),
        (
            "skein_shards_moving",
            Gauge,
            "Shards led here whose replicas are not where they belong yet.",
            moving,
        ),
        (
            "skein_shard_replicas_wanted",
            Gauge,
            "Replicas that each shard is to have, where there are as many nodes.",
            u64::from(state.api.shard_replicas()),
        ),
        (
            "skein_snapshot_sent_bytes_total",
            Counter,
            "Bytes of snapshots sent to other nodes.",
            groups.snapshot_bytes_sent(),
        ),
        ("skein_snapshots_installed_total", Counter, "Snapshots installed from leaders.", installed),
        (
            "skein_log_damaged_entries",
            Gauge,
            "Entries of the log that are damaged on this node's disk.",
            repairs.damaged as u64,
        ),
        ("skein_log_lost_entries", Gauge, "Damaged entries that no replica has.", repairs.lost as u64),
        (
            "skein_log_repaired_entries_total",
            Counter,
            "Damaged entries that were fetched from another node.",
            repairs.repaired_total,
        ),
    ];
    add_all(scrape, &singles);
}

fn add_clients(scrape: &mut Scrape, state: &HttpState) {
    let Some(service) = state.clients.as_ref().and_then(|clients| clients.service().ok()) else { return };
    let (streams, deliveries) = (service.streams(), service.deliveries());
    let singles: [ScalarMetric; 6] = [
        (
            "skein_streams",
            Gauge,
            "Open streams and long polls, direct or forwarded.",
            streams.open_count() as u64,
        ),
        (
            "skein_streams_limit",
            Gauge,
            "Streams and long polls that may be open.",
            streams.streams_max() as u64,
        ),
        (
            "skein_streams_refused_total",
            Counter,
            "Streams and long polls refused at the limit.",
            streams.refused_total(),
        ),
        (
            "skein_delivery_bytes",
            Gauge,
            "Bytes of messages on their way to clients.",
            deliveries.used_bytes() as u64,
        ),
        (
            "skein_delivery_limit_bytes",
            Gauge,
            "Bytes of messages that may be on their way to clients.",
            deliveries.bytes_max() as u64,
        ),
        (
            "skein_evicted_clients_total",
            Counter,
            "Clients that did not read, and were evicted to free memory for deliveries.",
            deliveries.evicted_total(),
        ),
    ];
    add_all(scrape, &singles);
}

fn add_tls(scrape: &mut Scrape, state: &HttpState) {
    let (tls, ports) = (state.api.connections.tls(), &state.port_files);
    if tls.is_none() && ports.is_empty() {
        return;
    }
    let of_node =
        tls.iter().flat_map(|tls| tls.expiries()).map(|expiry| (expiry.file.to_owned(), expiry.at_s));
    let of_ports = ports.expiries().into_iter().map(|(path, at_s)| (path.display().to_string(), at_s));
    // One file may serve several purposes.
    let expiries: BTreeMap<_, _> = of_node.chain(of_ports).collect();
    scrape.family(
        "skein_tls_certificate_expiry_timestamp_seconds",
        Gauge,
        "When the first certificate in a file expires, in seconds since the Unix epoch.",
        expiries.into_iter().map(|(file, at_s)| (vec![("file", file)], at_s)),
    );
    let help = "Times that changed certificates or keys were refused, and the earlier ones stayed in use.";
    let failures = tls.map_or(0, |tls| tls.reload_failures()) + ports.reload_failures();
    scrape.single("skein_tls_reload_failures_total", Counter, help, failures);
}

fn add_disk(scrape: &mut Scrape, state: &HttpState) {
    let log = state.log.stats();
    let disk = *state.api.disk.current();
    let singles: [ScalarMetric; 11] = [
        ("skein_log_written_bytes_total", Counter, "Bytes written to the log.", log.bytes_written),
        (
            "skein_log_rewritten_bytes_total",
            Counter,
            "Bytes written to the log to move live entries out of nearly empty segments.",
            log.bytes_rewritten,
        ),
        ("skein_log_syncs_total", Counter, "Batches of records made durable.", log.sync_count),
        ("skein_log_entries", Gauge, "Raft entries of all shards that are not purged.", log.live_entry_count),
        ("skein_log_segments", Gauge, "Segment files with records.", log.segment_count as u64),
        (
            "skein_log_spare_segments",
            Gauge,
            "Segment files that wait to be used again.",
            log.spare_segment_count as u64,
        ),
        ("skein_log_cache_bytes", Gauge, "Bytes of log entries in memory.", log.cache_bytes as u64),
        (
            "skein_disk_free_bytes",
            Gauge,
            "Bytes the log can still take: free on its disk, or held by files that wait to be used again.",
            disk.free_bytes,
        ),
        ("skein_disk_low_mark_bytes", Gauge, "Free bytes needed to publish.", disk.mark_bytes),
        (
            "skein_disk_low",
            Gauge,
            "1 when publishes are refused because the disk is nearly full.",
            u64::from(disk.is_low),
        ),
        (
            "skein_disk_full",
            Gauge,
            "1 when this node stores no messages that other replicas have, because its disk is full.",
            u64::from(disk.free_bytes < disk.full_bytes()),
        ),
    ];
    add_all(scrape, &singles);
}

fn add_integrity(scrape: &mut Scrape, state: &HttpState) {
    let groups = &state.api.groups;
    let count = |is: fn(&RaftGroup) -> bool| groups.iter().filter(|group| is(group)).count() as u64;
    let singles: [ScalarMetric; 5] = [
        (
            "skein_replicas_recovering",
            Gauge,
            "Replicas that may have lost an acknowledged write, and wait for the others to make up for it.",
            count(RaftGroup::is_recovering),
        ),
        (
            "skein_replicas_rebuilding",
            Gauge,
            "Replicas that have discarded a damaged or wrong state, and wait for a snapshot.",
            count(RaftGroup::is_rebuilding),
        ),
        (
            "skein_checkpoints_damaged",
            Gauge,
            "1 when this node found its checkpoints damaged or missing when it started.",
            u64::from(groups.was_store_damaged()),
        ),
        (
            "skein_state_digests_agreed_total",
            Counter,
            "Comparisons in which a quorum had the same state as this node's replica.",
            groups.comparisons().agreed_count(),
        ),
        (
            "skein_state_digests_mismatched_total",
            Counter,
            "Comparisons in which other replicas had another state, and no quorum had this node's.",
            groups.comparisons().mismatched_count(),
        ),
    ];
    add_all(scrape, &singles);
}

fn add_all(scrape: &mut Scrape, singles: &[ScalarMetric]) {
    for &(name, kind, help, value) in singles {
        scrape.single(name, kind, help, value);
    }
}

fn add_latencies(scrape: &mut Scrape, state: &HttpState) {
    scrape.histogram(
        "skein_log_sync_seconds",
        "How long a batch of log records took to be on this node's disk.",
        state.log.sync_times(),
    );
    scrape.histogram(
        "skein_confirm_seconds",
        "How long an entry took from being proposed by this leader to being on a quorum's disks and applied.",
        state.api.groups.confirm_times(),
    );
}

fn add_shards(scrape: &mut Scrape, state: &HttpState) {
    let mut by_shard = |name, help, value: &dyn Fn(&RaftGroup) -> u64| {
        let groups = state.api.groups.iter().filter(|group| group.is_here());
        let samples = groups.map(|group| (vec![("shard", group.shard().to_string())], value(group)));
        scrape.family(name, Gauge, help, samples);
    };
    by_shard("skein_shard_leader", "1 when this node leads the shard.", &|group| {
        u64::from(group.is_leader())
    });
    by_shard("skein_shard_term", "The shard's raft term.", &|group| group.leadership().current().term);
    by_shard("skein_shard_applied_index", "The newest raft entry applied on this node.", &|group| {
        *group.replica().applied_index().current()
    });
    by_shard("skein_shard_committed_index", "The newest raft entry known to be committed.", &|group| {
        group.committed_index().unwrap_or_default()
    });
    let changes = state.api.groups.leader_changes().current().clone();
    let changes = changes.into_iter().map(|(shard, count)| (vec![("shard", shard.to_string())], count));
    let help = "Times that this node saw the shard change or lose its leader.";
    scrape.family("skein_shard_leader_changes_total", Counter, help, changes);
    let leading = state.api.groups.iter().filter(|group| group.is_leader());
    let replicas = leading.map(|group| {
        (vec![("shard", group.shard().to_string())], group.known_replicas().voters.len() as u64)
    });
    let help = "Voting replicas of a shard that this node leads, whether or not they are up.";
    scrape.family("skein_shard_replicas", Gauge, help, replicas);
    let reachable = state.api.sightings.current().reachable.clone();
    let up = state.api.groups.iter().filter(|group| group.is_leader()).map(|group| {
        let count = group.known_replicas().voters.intersection(&reachable).count();
        (vec![("shard", group.shard().to_string())], count as u64)
    });
    scrape.family(
        "skein_shard_replicas_up",
        Gauge,
        "Reachable replicas of a shard that this node leads.",
        up,
    );
    let groups = state.api.groups.iter();
    let lags = groups.flat_map(|group| group.follower_lags().into_iter().map(|lag| (group.shard(), lag)));
    let lags: Vec<_> = lags.collect();
    let mut by_follower = |name, help, value: &dyn Fn(&FollowerLag) -> u64| {
        let labels = |shard: &ShardId, lag: &FollowerLag| {
            vec![("shard", shard.to_string()), ("node", lag.node.to_string())]
        };
        let samples = lags.iter().map(|(shard, lag)| (labels(shard, lag), value(lag)));
        scrape.family(name, Gauge, help, samples);
    };
    by_follower(
        "skein_shard_follower_lag_entries",
        "Raft entries that a follower lacks, reported by the leader.",
        &|lag| lag.entries,
    );
    by_follower(
        "skein_shard_follower_lag_bytes",
        "Approximate bytes of the log that a follower lacks.",
        &|lag| lag.bytes,
    );
}
