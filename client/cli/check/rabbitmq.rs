//! Lists what a running RabbitMQ has that would differ on Skein.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use serde::{Deserialize, de::IgnoredAny};
use skein_proto::limits::{LARGE_BODY_BYTES_MAX, NAMESPACES_MAX, TOPIC_BINDINGS_MAX, USERS_MAX};

use super::{
    findings::{
        Findings,
        Level::{Blocker, Unchecked, Warning},
        some_of,
    },
    management_api::ManagementApi,
};
use crate::import;

/// The default of a node's `amqp.channel_max`.
const CHANNELS_DEFAULT: u64 = 2_047;

/// The plugins, without `rabbitmq_`, whose work Skein does itself or does not need. A name also covers longer ones.
const COVERED_PLUGINS: &[&str] = &[
    "auth_backend_cache",
    "auth_mechanism_ssl",
    "consistent_hash_exchange",
    "delayed_message_exchange",
    "management",
    "peer_discovery",
    "top",
    "web_dispatch",
];

/// Advice for the plugins that Skein does not cover.
const PLUGIN_ADVICE: &[(&str, &str)] = &[
    ("auth_backend_ldap", "Skein has no LDAP; create these users and their permissions in Skein"),
    ("auth_backend_http", "Skein asks no other service; create these users and their permissions in Skein"),
    ("auth_backend_oauth2", "Skein accepts JWTs, but takes permissions from its users, and not from scopes"),
    ("prometheus", "scrape /metrics/rabbitmq on the HTTP port of Skein's nodes instead"),
    ("shovel", "Skein runs no shovels; those of a RabbitMQ can read from and write to it"),
];

#[derive(Deserialize)]
struct Overview {
    #[serde(default)]
    listeners: Vec<Listener>,
}

#[derive(Deserialize)]
struct Listener {
    protocol: String,
    port: u16,
}

#[derive(Deserialize)]
struct Node {
    #[serde(default)]
    enabled_plugins: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Connection {
    protocol: String,
    user: String,
    channels: u64,
}

/// The definitions whose numbers Skein limits.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Counted {
    users: Vec<IgnoredAny>,
    vhosts: Vec<IgnoredAny>,
    bindings: Vec<Binding>,
}

#[derive(Deserialize)]
struct Binding {
    vhost: String,
    source: String,
}

/// A queue or an exchange.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Holder {
    name: String,
    vhost: String,
    messages: u64,
    message_bytes: u64,
    messages_delayed: u64,
}

pub(super) async fn check(api: &ManagementApi) -> anyhow::Result<Findings> {
    let overview: Overview = api.json("overview").await?;
    let mut found = Findings::default();
    check_definitions(&mut found, api.get("definitions").await?.into())?;
    if let Some(nodes) =
        found.checked("plugins", api.json::<Vec<Node>>("nodes?columns=enabled_plugins").await)
    {
        nodes
            .iter()
            .flat_map(|node| &node.enabled_plugins)
            .for_each(|plugin| check_plugin(&mut found, plugin));
    }
    let connections = api.json::<Vec<_>>("connections?columns=protocol,user,channels").await;
    if let Some(connections) = found.checked("connections", connections) {
        check_connections(&mut found, &connections);
    }
    for (kind, columns) in [("queue", "messages,message_bytes"), ("exchange", "messages_delayed")] {
        let holders = api.json::<Vec<Holder>>(&format!("{kind}s?columns=name,vhost,{columns}")).await;
        for holder in found.checked(&format!("the messages in {kind}s"), holders).unwrap_or_default() {
            check_messages(&mut found, kind, &holder);
        }
    }
    let metrics = async {
        let listener = overview.listeners.iter().find(|listener| listener.protocol == "http/prometheus");
        let port = listener
            .context("they are read from rabbitmq_prometheus, without TLS; Skein takes up to 16 MiB")?
            .port;
        api.metrics(port).await
    };
    if let Some(metrics) = found.checked("message sizes", metrics.await) {
        check_sizes(&mut found, &metrics);
    }
    let unreported = "the API does not report it; carry its timeouts and limits over to consumer_timeout_s, \
                      heartbeat_s, channel_max and message_bytes_max in [amqp] of Skein's nodes";
    found.add(Unchecked, "rabbitmq.conf", unreported);
    Ok(found)
}

fn check_definitions(found: &mut Findings, definitions: Vec<u8>) -> anyhow::Result<()> {
    check_counts(found, &serde_json::from_slice(&definitions).context("the definitions cannot be read")?);
    for omitted in import::omissions(definitions).context("the definitions cannot be read")? {
        // Every broker has these, or its applications make them again.
        let is_rabbitmqs = ["\"amq.", "\"cluster_name\"", "\"internal_cluster_id\"", "\"cluster_tags\""]
            .iter()
            .any(|name| omitted.subject.starts_with(&format!("{} {name}", omitted.kind)));
        if is_rabbitmqs && omitted.kind != "binding" {
            continue;
        }
        let is_needed = omitted.fails || ["exchange", "queue"].contains(&omitted.kind);
        found.add(if is_needed { Blocker } else { Warning }, omitted.subject, omitted.reason);
    }
    Ok(())
}

fn check_counts(found: &mut Findings, Counted { users, vhosts, bindings }: &Counted) {
    let mut by_exchange = BTreeMap::<_, usize>::new();
    bindings
        .iter()
        .for_each(|binding| *by_exchange.entry((&binding.vhost, &binding.source)).or_default() += 1);
    let of_exchanges = by_exchange.into_iter().map(|((vhost, name), count)| {
        (format!("the bindings of exchange {name:?} in vhost {vhost:?}"), count, TOPIC_BINDINGS_MAX)
    });
    let of_cluster =
        [("users".to_owned(), users.len(), USERS_MAX), ("vhosts".to_owned(), vhosts.len(), NAMESPACES_MAX)];
    for (subject, count, max) in of_exchanges.chain(of_cluster).filter(|(_, count, max)| count > max) {
        found.add(Blocker, subject, format!("there are {count}; Skein takes {max}"));
    }
}

fn check_plugin(found: &mut Findings, plugin: &str) {
    let short = plugin.trim_start_matches("rabbitmq_");
    if !COVERED_PLUGINS.iter().any(|covered| short.starts_with(covered)) {
        let advice = PLUGIN_ADVICE.iter().find(|(name, _)| short.starts_with(name));
        let advice =
            advice.map_or("Skein has nothing like it; see that nobody needs it", |(_, advice)| advice);
        found.add(Warning, format!("plugin {plugin}"), advice);
    }
}

fn check_connections(found: &mut Findings, connections: &[Connection]) {
    let mut users_by_protocol = BTreeMap::<_, BTreeSet<_>>::new();
    for Connection { protocol, user, channels } in connections {
        // Direct connections are those of RabbitMQ's own plugins. A new connection has no protocol yet.
        if !(protocol.is_empty() || protocol.starts_with("AMQP ") || protocol.starts_with("Direct")) {
            users_by_protocol.entry(protocol).or_default().insert(user.as_str());
        }
        if *channels > CHANNELS_DEFAULT {
            let why =
                format!("a connection has more than {CHANNELS_DEFAULT} channels; raise amqp.channel_max");
            found.add(Warning, format!("user {user:?}"), why);
        }
    }
    for (protocol, users) in users_by_protocol {
        let why = format!("Skein does not speak it, and it is in use by {}", some_of(users.into_iter()));
        found.add(Blocker, format!("protocol {protocol}"), why);
    }
}

fn check_messages(found: &mut Findings, kind: &str, holder: &Holder) {
    let subject = || format!("{kind} {:?} in vhost {:?}", holder.name, holder.vhost);
    if holder.message_bytes.checked_div(holder.messages) > Some(LARGE_BODY_BYTES_MAX as u64) {
        found.add(Blocker, subject(), "it holds messages above 16 MiB, which Skein refuses");
    }
    if holder.messages_delayed > 0 {
        let why = format!(
            "no shovel can move its {} delayed messages; keep it until they are due",
            holder.messages_delayed
        );
        found.add(Warning, subject(), why);
    }
}

/// Reads the histogram of RabbitMQ 4.1 and later. It has no bucket between 10 MB and 50 MB.
fn check_sizes(found: &mut Findings, metrics: &str) {
    let up_to = |bound: &str| {
        let buckets = metrics.lines().filter(|line| line.starts_with("rabbitmq_message_size_bytes_bucket{"));
        let counts = buckets.filter(|line| line.contains(&format!("le=\"{bound}\"")));
        counts.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).reduce(u64::saturating_add)
    };
    let (Some(small), Some(medium), Some(all)) = (up_to("10000000"), up_to("50000000"), up_to("+Inf")) else {
        return found.add(
            Unchecked,
            "message sizes",
            "RabbitMQ reports them from 4.1 on; Skein takes up to 16 MiB",
        );
    };
    for (level, count, size) in [
        (Blocker, all.saturating_sub(medium), "above 50 MB"),
        (Warning, medium.saturating_sub(small), "of 10 to 50 MB"),
    ] {
        if count > 0 {
            let why =
                format!("this node has received {count} {size} since it started; Skein takes up to 16 MiB");
            found.add(level, "message sizes", why);
        }
    }
}
