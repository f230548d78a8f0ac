//! Metrics of queues and their groups. Only the node that leads a queue's shard reports them, so that each appears
//! once.

use skein_node_service::{GroupStats, NodeHandles, QueueStats, QueueTraffic, Traffic, UNROUTED};
use skein_proto::names::{self, DEFAULT_NAMESPACE};

use super::scrape::{Kind, Scrape};

/// How many queues are reported by default: thousands would be too much for most scrapers.
pub(super) const QUEUES_DEFAULT: usize = 20;

/// Adds the metrics of queues, those with the longest backlog first.
pub(super) async fn add_queues(scrape: &mut Scrape, api: &NodeHandles, queues_max: usize) {
    use Kind::Gauge;
    let queues = api.busiest_queues(queues_max).await;
    let mut by_queue = |name, help, value: fn(&QueueStats) -> u64| {
        let samples = queues.iter().map(|queue| (labels(&queue.name, None), value(queue)));
        scrape.family(name, Gauge, help, samples);
    };
    by_queue("skein_queue_messages", "Messages that the queue keeps.", |queue| queue.messages);
    by_queue("skein_queue_bytes", "Bytes of the queue's stored batches.", |queue| queue.bytes);
    let mut by_limit = |name, help, limit: fn(&QueueStats) -> Option<u64>| {
        let samples = queues.iter().filter_map(|queue| Some((labels(&queue.name, None), limit(queue)?)));
        scrape.family(name, Gauge, help, samples);
    };
    by_limit("skein_queue_messages_max", "Messages beyond which the queue refuses publishes.", |queue| {
        queue.messages_max
    });
    by_limit("skein_queue_bytes_max", "Bytes beyond which the queue refuses publishes.", |queue| {
        queue.bytes_max
    });

    add_groups(scrape, &queues);
    add_drops(scrape, api, &queues);
    add_traffic(scrape, api, &queues);
}

fn add_groups(scrape: &mut Scrape, queues: &[QueueStats]) {
    use Kind::{Counter, Gauge};
    let mut by_group = |name, kind, help, value: fn(&GroupStats) -> u64| {
        scrape.family(name, kind, help, each_group(queues, value));
    };
    by_group("skein_group_unacked_messages", Gauge, "Messages that the group has not acked.", |group| {
        group.unacked_messages
    });
    by_group("skein_group_unacked_bytes", Gauge, "Bytes of batches with unacked messages.", |group| {
        group.unacked_bytes
    });
    by_group(
        "skein_group_ready_messages",
        Gauge,
        "Messages that wait for a consumer: due, and neither held by one, nor acked, nor dead.",
        GroupStats::ready_messages,
    );
    by_group("skein_group_leased_messages", Gauge, "Messages that consumers hold.", |group| {
        group.leased_messages
    });
    by_group(
        "skein_group_delayed_messages",
        Gauge,
        "Messages that are not due yet, or wait for a transaction.",
        |group| group.delayed_messages,
    );
    by_group("skein_group_returned_messages", Gauge, "Messages that came back and are not acked.", |group| {
        group.returned_messages
    });
    by_group(
        "skein_group_dead_letters_waiting",
        Gauge,
        "Dead letters that wait to be moved to the dead-letter queue.",
        |group| group.dead_letters_waiting,
    );
    by_group(
        "skein_group_parked_messages",
        Gauge,
        "Messages that exhausted their attempts, and are kept until they are redriven or their time is over.",
        |group| group.parked_messages,
    );
    by_group("skein_group_consumers", Gauge, "Consumers that are connected.", |group| group.consumers.into());
    by_group(
        "skein_group_dead_lettered_total",
        Counter,
        "Messages moved to the dead-letter queue.",
        |group| group.dead_lettered_total,
    );
    by_group("skein_group_dropped_total", Counter, "Dead messages that were dropped.", |group| {
        group.dropped_total
    });
    scrape.family(
        "skein_group_oldest_unacked_age_seconds",
        Gauge,
        "Age of the group's oldest unacked message; 0 if there is none.",
        each_group(queues, |group| group.oldest_unacked_age.unwrap_or_default().as_secs_f64()),
    );
}

fn add_drops(scrape: &mut Scrape, api: &NodeHandles, queues: &[QueueStats]) {
    let by_queue = queues.iter().flat_map(|queue| {
        let drops = queue.drops.by_reason().filter(|(_, count)| *count > 0);
        drops.map(|(reason, count)| (labels(&queue.name, Some(("reason", reason.name()))), count))
    });
    scrape.family("skein_queue_dropped_total", Kind::Counter, "Messages that the queue dropped.", by_queue);
    // These are complete, however few queues are reported, and begin at 0, so that the first drop is an increase.
    let by_shard = api.drops_by_shard().into_iter().flat_map(|(shard, drops)| {
        let labels = move |reason: &str| vec![("shard", shard.to_string()), ("reason", reason.to_owned())];
        drops.by_reason().map(move |(reason, count)| (labels(reason.name()), count))
    });
    let help = "Messages that the queues of the shard dropped.";
    scrape.family("skein_shard_dropped_total", Kind::Counter, help, by_shard);
    let help = "Messages that were published to a topic through this node, and that matched no queue.";
    scrape.single("skein_topic_unrouted_total", Kind::Counter, help, UNROUTED.total());
}

/// Each node counts only what happens while it leads, so sums of rates over all nodes count a message once.
fn add_traffic(scrape: &mut Scrape, api: &NodeHandles, queues: &[QueueStats]) {
    let shards = api.traffic_by_shard();
    let mut by_shard = |name, help, value: fn(&Traffic) -> u64| {
        let samples =
            shards.iter().map(|(shard, traffic)| (vec![("shard", shard.to_string())], value(traffic)));
        scrape.family(name, Kind::Counter, help, samples);
    };
    let help = "Messages stored in the shard while this node led it.";
    by_shard("skein_messages_published_total", help, |traffic| traffic.published);
    let help = "Deliveries from the shard while this node led it, redeliveries and Kafka's fetches included.";
    by_shard("skein_messages_delivered_total", help, |traffic| traffic.delivered);
    let help = "Messages acked in the shard while this node led it.";
    by_shard("skein_messages_acked_total", help, |traffic| traffic.acked);
    let help = "Messages dropped in the shard while this node led it.";
    by_shard("skein_messages_dropped_total", help, |traffic| traffic.dropped);

    let queues: Vec<(&str, QueueTraffic)> =
        queues.iter().filter_map(|queue| Some((queue.name.as_str(), api.traffic_of(&queue.name)?))).collect();
    let published = queues.iter().map(|(queue, traffic)| (labels(queue, None), traffic.published));
    let help = "Messages stored in the queue while this node led it.";
    scrape.family("skein_queue_published_total", Kind::Counter, help, published);
    let delivered = queues.iter().map(|(queue, traffic)| (labels(queue, None), traffic.delivered));
    let help = "Deliveries from the queue while this node led it, redeliveries and Kafka's fetches included.";
    scrape.family("skein_queue_delivered_total", Kind::Counter, help, delivered);
    let groups = || {
        queues.iter().flat_map(|(queue, traffic)| {
            traffic
                .groups
                .iter()
                .map(move |(group, traffic)| (labels(queue, Some(("group", group))), traffic))
        })
    };
    let delivered = groups().map(|(labels, traffic)| (labels, traffic.delivered));
    let help = "Deliveries to the group while this node led its queue, redeliveries included.";
    scrape.family("skein_group_delivered_total", Kind::Counter, help, delivered);
    let acked = groups().map(|(labels, traffic)| (labels, traffic.acked));
    let help = "Messages that the group acked while this node led its queue.";
    scrape.family("skein_group_acked_total", Kind::Counter, help, acked);
}

/// Returns a metric of each group, with its labels.
fn each_group<V>(
    queues: &[QueueStats],
    value: fn(&GroupStats) -> V,
) -> impl Iterator<Item = (Vec<(&'static str, String)>, V)> {
    queues.iter().flat_map(move |queue| {
        queue
            .groups
            .iter()
            .map(move |group| (labels(&queue.name, Some(("group", &group.name))), value(group)))
    })
}

/// Returns the labels of a queue, and one more. Only a queue outside the default namespace has `queue_namespace`;
/// Kubernetes' service discovery sets `namespace` itself. The encoder escapes the values.
fn labels(qualified: &str, more: Option<(&'static str, &str)>) -> Vec<(&'static str, String)> {
    let (namespace, name) = names::split(qualified);
    let namespace = (namespace != DEFAULT_NAMESPACE).then_some(("queue_namespace", namespace));
    let all = [namespace, Some(("queue", name)), more].into_iter().flatten();
    all.map(|(label, value)| (label, value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_text_and_only_other_namespaces_are_labelled() {
        let queues = [(DEFAULT_NAMESPACE, "orders"), ("sh\"op", "bestellungen-ü \\\"} 1")];
        let samples = queues
            .map(|(namespace, name)| (labels(&names::qualify(namespace, name), Some(("group", "g"))), 7_u64));
        let mut scrape = Scrape::default();
        scrape.family("skein_a", Kind::Gauge, "Some.", samples);
        let text = scrape.into_text();
        let expected = [
            r#"skein_a{queue="orders",group="g"} 7"#,
            r#"skein_a{queue_namespace="sh\"op",queue="bestellungen-ü \\\"} 1",group="g"} 7"#,
        ];
        assert_eq!(text.lines().skip(2).collect::<Vec<_>>(), expected);
    }
}
