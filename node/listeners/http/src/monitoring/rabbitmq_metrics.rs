//! The metrics that RabbitMQ's standard dashboard and common alerts use, wherever Skein has the figure.
//!
//! A figure that Skein lacks is left out: a zero would look like a measurement.

use axum::{extract::State, http::header::CONTENT_TYPE, response::IntoResponse};
use skein_node_env::{process, tasks, telemetry::Metrics, watches::ReadWatch as _};
use skein_node_service::{NodeHandles, QueueStats};
use skein_proto::names::{self, DEFAULT_GROUP, DELAY_QUEUE_PREFIX};

use super::{
    HttpState,
    metrics::unless_stalled,
    scrape::{
        Kind::{Counter, Gauge},
        Scrape,
    },
};
use crate::rabbitmq::objects::{RABBITMQ_VERSION, node_name};

/// A queue as its AMQP consumers see it.
struct QueueFigures<'a> {
    name: &'a str,
    ready: u64,
    unacked: u64,
    consumers: u64,
    bytes: u64,
}

/// Returns the sums over the queues that this node leads, as RabbitMQ's `/metrics` does.
pub(super) async fn aggregated(State(state): State<HttpState>) -> impl IntoResponse {
    scrape(&state, false).await
}

/// Returns series for each queue, as RabbitMQ's `/metrics/per-object` does.
pub(super) async fn per_object(State(state): State<HttpState>) -> impl IntoResponse {
    scrape(&state, true).await
}

async fn scrape(state: &HttpState, is_per_object: bool) -> impl IntoResponse + use<> {
    let (mut scrape, api) = (Scrape::default(), &*state.api);
    add_identity(&mut scrape, api, if is_per_object { "per-object" } else { "aggregated" });
    add_node(&mut scrape, api);
    if let Ok(Some(count)) = tasks::spawn_blocking(process::open_file_count).await {
        scrape.single("rabbitmq_process_open_fds", Gauge, "Open files and sockets.", count as u64);
    }
    if let Some(queues) = unless_stalled(api, api.busiest_queues(usize::MAX)).await {
        add_queues(&mut scrape, &queues, is_per_object);
    }
    ([(CONTENT_TYPE, Metrics::CONTENT_TYPE)], scrape.into_text() + &state.rabbitmq_metrics.to_text())
}

/// The dashboard joins every series with these, and selects by their labels.
fn add_identity(scrape: &mut Scrape, api: &NodeHandles, endpoint: &str) {
    let identity = vec![
        ("rabbitmq_node", node_name(api.node.get())),
        ("rabbitmq_cluster", api.cluster_id.clone()),
        ("rabbitmq_cluster_permanent_id", api.cluster_id.clone()),
        ("rabbitmq_endpoint", endpoint.to_owned()),
    ];
    scrape.family("rabbitmq_identity_info", Gauge, "The node and its cluster.", [(identity, 1_u64)]);
    let build = [
        ("rabbitmq_version", RABBITMQ_VERSION),
        ("product_name", "Skein"),
        ("product_version", env!("CARGO_PKG_VERSION")),
    ];
    let build = build.map(|(label, value)| (label, value.to_owned())).to_vec();
    scrape.family("rabbitmq_build_info", Gauge, "The node's version.", [(build, 1_u64)]);
}

fn add_node(scrape: &mut Scrape, api: &NodeHandles) {
    let disk = *api.disk.current();
    let reachable = api.sightings.current().reachable.clone();
    let members = api.connections.members().current().clone();
    let unreachable = members.keys().filter(|node| **node != api.node && !reachable.contains(node)).count();
    let is_over_budget = api.admission.in_flight_bytes() >= api.admission.budget_bytes() as usize;
    let gauges = [
        ("rabbitmq_erlang_uptime_seconds", "How long the node has run.", api.clock.monotonic().as_secs()),
        ("rabbitmq_process_max_fds", "Files and sockets that may be open.", process::files_max() as u64),
        ("rabbitmq_disk_space_available_bytes", "Bytes that the log can still take.", disk.free_bytes),
        ("rabbitmq_disk_space_available_limit_bytes", "Free bytes needed to publish.", disk.mark_bytes),
        ("rabbitmq_alarms_free_disk_space_watermark", "1 when the disk is nearly full.", disk.is_low.into()),
        (
            "rabbitmq_alarms_memory_used_watermark",
            "1 when publishers wait for memory.",
            is_over_budget.into(),
        ),
        (
            "rabbitmq_unreachable_cluster_peers_count",
            "Nodes that this one does not reach.",
            unreachable as u64,
        ),
    ];
    let memory = [
        (
            "rabbitmq_process_resident_memory_bytes",
            "Resident memory.",
            process::resident_bytes().unwrap_or(0),
        ),
        (
            "rabbitmq_resident_memory_limit_bytes",
            "The memory of the node's cgroup or machine.",
            skein_node_config::memory_limit_bytes() as u64,
        ),
    ];
    for (name, help, value) in gauges.into_iter().chain(memory.into_iter().filter(|(.., bytes)| *bytes > 0)) {
        scrape.single(name, Gauge, help, value);
    }
    let routed = api.traffic_by_shard().iter().map(|(_, traffic)| traffic.published).sum();
    let help = "Messages stored in queues while this node led them, from all protocols.";
    scrape.single("rabbitmq_global_messages_routed_total", Counter, help, routed);
}

fn add_queues(scrape: &mut Scrape, queues: &[QueueStats], is_per_object: bool) {
    let listed = queues.iter().filter(|queue| !names::local(&queue.name).starts_with(DELAY_QUEUE_PREFIX));
    let queues: Vec<_> = listed.map(QueueFigures::of).collect();
    scrape.single(
        "rabbitmq_queues",
        Gauge,
        "Queues and partitions that this node leads.",
        queues.len() as u64,
    );
    let consumers = queues.iter().map(|queue| queue.consumers).sum();
    for name in ["rabbitmq_consumers", "rabbitmq_global_consumers"] {
        scrape.single(name, Gauge, "Consumers of the queues that this node leads.", consumers);
    }
    let mut by_queue = |name, help, value: fn(&QueueFigures<'_>) -> u64| match is_per_object {
        true => scrape.family(name, Gauge, help, queues.iter().map(|queue| (queue.labels(), value(queue)))),
        false => scrape.single(name, Gauge, help, queues.iter().map(value).sum()),
    };
    by_queue("rabbitmq_queue_messages", "Ready and unacked messages.", |queue| queue.ready + queue.unacked);
    by_queue("rabbitmq_queue_messages_ready", "Messages that wait for a consumer.", |queue| queue.ready);
    by_queue("rabbitmq_queue_messages_unacked", "Messages that consumers hold.", |queue| queue.unacked);
    by_queue("rabbitmq_queue_messages_bytes", "Bytes of the queue's stored batches.", |queue| queue.bytes);
    by_queue("rabbitmq_queue_consumers", "Consumers that are connected.", |queue| queue.consumers);
}

impl<'a> QueueFigures<'a> {
    /// As in the management API: by the group of AMQP consumers or, in a queue without it, the slowest one.
    fn of(queue: &'a QueueStats) -> Self {
        let group =
            queue.groups.iter().max_by_key(|group| (group.name == DEFAULT_GROUP, group.unacked_messages));
        Self {
            name: &queue.name,
            ready: group.map_or(queue.messages, |group| group.ready_messages()),
            unacked: group.map_or(0, |group| group.leased_messages),
            consumers: group.map_or(0, |group| group.consumers.into()),
            bytes: queue.bytes,
        }
    }

    fn labels(&self) -> Vec<(&'static str, String)> {
        let (namespace, name) = names::split(self.name);
        vec![("vhost", names::vhost(namespace).to_owned()), ("queue", name.to_owned())]
    }
}
