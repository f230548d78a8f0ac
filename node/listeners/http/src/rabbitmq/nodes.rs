//! The cluster: its overview, nodes, feature flags and health checks.

use std::time::Duration;

use serde_json::{Value, json};
use skein_node_env::watches::ReadWatch as _;
use skein_proto::{
    features::FeatureLevel,
    ids::NodeId,
    schema::node::{GetClusterRequest, GetPlacementRequest, Node, NodeStanding, Topology},
};

use super::{
    Answer, Outcome, connections,
    objects::{self, node_name},
    reads::Caller,
    refusal::Refusal,
    vhosts,
};
use crate::monitoring::{why_disk_is_low, why_not_ready, why_not_serving, why_sick};

/// The flags that tools ask for, and the feature level that each stands for.
const FEATURE_FLAGS: [(&str, FeatureLevel); 5] = [
    ("implicit_default_bindings", FeatureLevel::AMQP),
    ("quorum_queue", FeatureLevel::AMQP),
    ("stream_queue", FeatureLevel::STREAMS),
    ("user_limits", FeatureLevel::USERS),
    ("virtual_host_metadata", FeatureLevel::LABELS),
];

/// Without a leader of the catalog, nodes are listed without their free space after this long.
const PLACEMENT_WITHIN: Duration = Duration::from_secs(2);

const EXCHANGE_TYPES: [&str; 6] =
    ["direct", "fanout", "headers", "topic", "x-consistent-hash", "x-delayed-message"];

pub(super) async fn overview(caller: &Caller<'_>) -> Result<Value, Refusal> {
    let (node, mut overview) = (node_name(caller.state.api.node.get()), objects::versions());
    let listeners = caller.state.listeners.iter().map(|(protocol, address)| {
        json!({ "node": node, "protocol": protocol, "ip_address": address.ip(), "port": address.port() })
    });
    let fields = json!({
        "management_version": overview["rabbitmq_version"], "cluster_name": caller.state.api.cluster_id,
        "node": node, "listeners": Value::from_iter(listeners), "disable_stats": false, "rates_mode": "basic",
        "exchange_types": EXCHANGE_TYPES.map(|name| json!({ "name": name, "description": "", "enabled": true })),
        // Skein does not measure these, but rabbitmqadmin fails without them.
        "erlang_version": "", "erlang_full_version": "", "statistics_db_event_queue": 0,
        "churn_rates": {
            "connection_created": 0, "connection_closed": 0, "channel_created": 0, "channel_closed": 0,
            "queue_declared": 0, "queue_created": 0, "queue_deleted": 0,
        },
    });
    objects::extend(&mut overview, fields);
    objects::extend(&mut overview, caller.totals().await?);
    let (selected, usage) = tokio::join!(
        connections::select(caller, &[]),
        caller.service.native().usage_of_nodes(&caller.context)
    );
    let ((connections, _), usage) = (selected?, usage?);
    if !usage.is_empty() {
        let unrouted: u64 = usage.values().map(|usage| usage.unrouted_total).sum();
        overview["message_stats"]["drop_unroutable"] = json!(unrouted);
    }
    overview["object_totals"]["connections"] = json!(connections.len());
    overview["object_totals"]["channels"] =
        json!(connections.iter().map(|of| of.channels.len()).sum::<usize>());
    Ok(overview)
}

pub(super) async fn get(caller: &Caller<'_>, name: Option<&str>) -> Result<Value, Refusal> {
    let nodes = topology(caller).await?.nodes;
    let context = caller.context.clone().with_timeout(Some(PLACEMENT_WITHIN));
    let native = caller.service.native();
    let (placement, usage) = tokio::join!(
        native.get_placement(&context, GetPlacementRequest {}),
        native.usage_of_nodes(&caller.context)
    );
    let (reports, usage) = (placement.unwrap_or_default().nodes, usage?);
    let describe = |node: &Node| {
        let (mut value, api) = (describe(node), &caller.state.api);
        if let Some(report) = reports.iter().find(|report| report.node_id == node.node_id && report.reporting)
        {
            value["disk_free"] = json!(report.free_bytes);
        }
        if let Some(usage) = usage.get(&NodeId::new(node.node_id)) {
            value["uptime"] = json!(usage.uptime_ms);
            (value["mem_used"], value["mem_limit"]) =
                (json!(usage.resident_bytes), json!(usage.memory_limit_bytes));
        }
        if node.node_id == api.node.get() {
            let disk = *api.disk.current();
            (value["disk_free"], value["disk_free_limit"]) = (json!(disk.free_bytes), json!(disk.mark_bytes));
            value["mem_alarm"] =
                json!(api.admission.in_flight_bytes() >= api.admission.budget_bytes() as usize);
        }
        value
    };
    let mut members = nodes.iter().filter(|node| node.standing() != NodeStanding::Invited).map(describe);
    match name {
        Some(name) => members.find(|node| node["name"] == name).ok_or_else(Refusal::not_found),
        None => Ok(members.collect()),
    }
}

/// RabbitMQ divides a node's memory among the parts of Erlang's runtime. Skein has only the total.
pub(super) async fn memory(caller: &Caller<'_>, name: &str) -> Result<Value, Refusal> {
    let node = get(caller, Some(name)).await?;
    let bytes = node
        .get("mem_used")
        .ok_or_else(|| Refusal::unavailable("the node has not reported its memory use"))?;
    Ok(json!({ "memory": { "strategy": "rss", "total": { "rss": bytes } } }))
}

pub(super) async fn topology(caller: &Caller<'_>) -> Result<Topology, Refusal> {
    Ok(caller
        .service
        .native()
        .get_cluster(&caller.context, GetClusterRequest {})
        .await?
        .topology
        .unwrap_or_default())
}

pub(super) fn feature_flags(caller: &Caller<'_>) -> Value {
    Value::from_iter(FEATURE_FLAGS.map(|(name, level)| {
        json!({
            "name": name, "state": if enable(caller, name).is_ok() { "enabled" } else { "disabled" },
            "desc": format!("Part of feature level {}", level.get()),
            "doc_url": "", "stability": "required", "provided_by": "rabbit",
        })
    }))
}

/// Succeeds if the flag is enabled already: the cluster raises its level itself.
pub(super) fn enable(caller: &Caller<'_>, name: &str) -> Outcome {
    let current = caller.state.api.groups.catalog().feature_level();
    let is_enabled = FEATURE_FLAGS.iter().any(|(flag, level)| *flag == name && *level <= current);
    is_enabled
        .then_some(Answer::Done)
        .ok_or_else(|| Refusal::invalid("the cluster's feature level has no such flag"))
}

pub(super) async fn aliveness(caller: &Caller<'_>, vhost: &str) -> Result<Value, Refusal> {
    // First, because the lookup may wait for a catalog that has stopped applying.
    passed(why_sick(&caller.state.api))?;
    vhosts::get(caller, vhost).await?;
    let cut_off = caller.service.is_cut_off().then(|| "the node reaches no quorum".to_owned());
    passed(cut_off.or_else(|| why_not_ready(caller.state)))
}

pub(super) async fn check(caller: &Caller<'_>, check: &[&str]) -> Result<Value, Refusal> {
    let (api, listeners) = (&caller.state.api, &caller.state.listeners);
    let no_listener = |is_found: bool| (!is_found).then(|| "No active listener".to_owned());
    passed(match *check {
        ["alarms"] => why_sick(api)
            .or_else(|| caller.service.amqp().pressure().map(|why| format!("the cluster is {why}"))),
        ["local-alarms"] => why_sick(api).or_else(|| why_disk_is_low(api)),
        ["virtual-hosts" | "is-in-service" | "ready-to-serve-clients"] => why_not_serving(caller.state),
        ["node-is-quorum-critical"] => why_critical(&topology(caller).await?),
        ["port-listener", port] => no_listener(listeners.iter().any(|(_, at)| port.parse() == Ok(at.port()))),
        ["protocol-listener", protocols] => no_listener(protocols.to_lowercase().split(',').all(|asked| {
            listeners.iter().any(|(name, _)| {
                *name == asked.replace(['-', '.', '_'], "").trim_end_matches("091").trim_end_matches("10")
            })
        })),
        _ => return Err(Refusal::not_found()),
    })
}

fn why_critical(Topology { answering_node_id: this, nodes, shards, .. }: &Topology) -> Option<String> {
    let stays = |id: &&u64| *id != this && nodes.iter().any(|node| node.node_id == **id && node.reachable);
    let critical = shards.iter().find(|shard| {
        let voters = &shard.replica_node_ids;
        voters.contains(this) && 2 * voters.iter().filter(stays).count() <= voters.len()
    });
    // As in RabbitMQ, a single node passes: it could never be stopped otherwise.
    critical
        .filter(|_| nodes.len() > 1)
        .map(|shard| format!("shard {} has no quorum without this node", shard.shard_id))
}

fn passed(failure: Option<String>) -> Result<Value, Refusal> {
    failure.map_or_else(|| Ok(json!({ "status": "ok" })), |why| Err(Refusal::failed_check(&why)))
}

fn describe(node: &Node) -> Value {
    json!({
        "name": node_name(node.node_id), "type": "disc", "running": node.reachable, "partitions": [],
        "being_drained": node.drained, "disk_free_alarm": node.low_on_disk, "rates_mode": "basic",
        "enabled_plugins": [
            "rabbitmq_consistent_hash_exchange", "rabbitmq_delayed_message_exchange", "rabbitmq_management",
        ],
        // rabbitmqadmin fails without these, whether or not they are known.
        "os_pid": "0", "uptime": 0, "run_queue": 0, "processors": 0, "fd_total": 0, "proc_total": 0,
        "mem_limit": 0, "mem_alarm": false, "disk_free_limit": 0, "applications": [],
    })
}
