//! Metrics of Kafka's consumer groups. Only a group's coordinator reports it, so that each appears once.

use skein_node_service::Service;
use skein_proto::{names, schema::node::KafkaGroup};

use super::scrape::{Kind, Scrape};

/// Adds the metrics of groups, those with the greatest lag first.
pub(super) async fn add_kafka_groups(scrape: &mut Scrape, service: &Service, groups_max: usize) {
    let groups = service.kafka().lags().groups_by_lag(groups_max).await;
    let mut by_group = |name, help, value: fn(&KafkaGroup) -> u64| {
        scrape.family(
            name,
            Kind::Gauge,
            help,
            groups.iter().map(|group| (labels(&group.name), value(group))),
        );
    };
    let help = "Offsets that the Kafka group has not committed, in all partitions of its topics.";
    by_group("skein_kafka_group_lag_messages", help, |group| group.lag);
    by_group("skein_kafka_group_members", "Members of the Kafka group.", |group| group.members.into());
    let help = "Rebalances of the Kafka groups that this node has coordinated.";
    scrape.single(
        "skein_kafka_rebalances_total",
        Kind::Counter,
        help,
        service.kafka().lags().rebalances_total(),
    );
    let usage = service.kafka().lags().usage_by_shard().into_iter();
    let usage = usage.map(|(shard, ratio)| (vec![("shard", shard.to_string())], ratio));
    let help =
        "The part of the shard's limits that Kafka groups take. From 0.9 on, empty groups are deleted.";
    scrape.family("skein_kafka_groups_usage_ratio", Kind::Gauge, help, usage);
    let help = "Empty Kafka groups that this node has deleted with their offsets, because their shard was nearly full.";
    let evictions = service.kafka().lags().evictions_total();
    scrape.single("skein_kafka_groups_evicted_total", Kind::Counter, help, evictions);
}

/// As for queues, only a group outside the default namespace has `queue_namespace`.
fn labels(qualified: &str) -> Vec<(&'static str, String)> {
    let namespace = names::namespace(qualified).map(|namespace| ("queue_namespace", namespace.to_owned()));
    namespace.into_iter().chain([("group", names::local(qualified).to_owned())]).collect()
}
