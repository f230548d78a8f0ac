//! `skein connections`: the cluster's client connections, and how busy each connection is.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};
use skein_client::{Client, ClientConnection, Reason, Role};
use skein_proto::schema::broker::{
    CloseConnectionRequest, ConnectionTraffic, ConnectionUse, ListConnectionTrafficRequest,
    ListConnectionTrafficResponse, Throughput, UseKind,
};

use crate::{
    kafka_group::BESIDE_WAIT_MAX,
    output::{Output, age, enum_word, or_dash, rate, unix_ms, wide_table},
};

/// The most connections that a node lists with their traffic.
const TRAFFIC_MAX: u32 = 1_000;

/// The most uses in a cell of the table, so that it fits a line. JSON has all of them.
const USES_SHOWN_MAX: usize = 3;

const WHO: [&str; 7] = ["NODE", "PROTOCOL", "ADDRESS", "USER", "NAMESPACE", "TLS", "AGE"];
const WHAT: [&str; 7] = ["CLIENT", "ID", "IN/S", "BYTES IN/S", "OUT/S", "BYTES OUT/S", "USES"];

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skein connections --count 5               the five busiest
  skein connections --queue orders --sort bytes
  skein connections close ID --reason 'floods orders'

IN/S counts the messages that the client publishes, OUT/S those that it is sent.")]
pub(crate) struct ConnectionsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<ConnectionsCommand>,
    /// Only connections that use this queue or topic.
    #[arg(long)]
    pub(crate) queue: Option<String>,
    /// Only connections that consume in this group.
    #[arg(long)]
    pub(crate) group: Option<String>,
    /// Only connections with this text in their client name, user, address, protocol, namespace or queues.
    #[arg(long, value_name = "TEXT")]
    contains: Option<String>,
    /// The rate to sort by.
    #[arg(long = "sort", alias = "by", value_name = "RATE", value_enum, default_value_t = SortKey::Messages)]
    by: SortKey,
    /// List only this many, up to 1000.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(TRAFFIC_MAX)))]
    count: Option<u32>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConnectionsCommand {
    /// Close a connection. Most clients reconnect; a quota or a permission stops them permanently.
    Close {
        /// The id that skein connections shows.
        id: String,
        /// Why, for the audit log and for an AMQP client.
        #[arg(long)]
        reason: Option<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SortKey {
    /// Messages per second.
    Messages,
    /// Bytes per second.
    Bytes,
}

struct Row {
    who: ClientConnection,
    /// `None` on older nodes, and beyond the busiest connections.
    traffic: Option<ConnectionTraffic>,
}

/// The connections of a group's consumers, as far as the caller may see them.
#[derive(Default)]
pub(crate) struct GroupConnections(Vec<ConnectionTraffic>);

pub(crate) async fn run(client: &Client, args: ConnectionsArgs, output: &Output) -> anyhow::Result<()> {
    let Some(ConnectionsCommand::Close { id, reason }) = args.command else {
        return list(client, args, output).await;
    };
    let request = CloseConnectionRequest { id, reason: reason.unwrap_or_default() };
    let closed = client.disconnect(&request).await?.closed.unwrap_or_default();
    let value = json!({ "id": request.id, "closed": true });
    Ok(output.result(&value, || format!("closed connection {}", describe(&closed)))?)
}

/// Names a connection by its id and, if the cluster reports it, its client.
pub(crate) async fn named(client: &Client, id: &str) -> String {
    let request = ListConnectionTrafficRequest { id: id.to_owned(), ..Default::default() };
    let listed = client.connection_traffic(&request).await.unwrap_or_default();
    listed.connections.iter().find(|each| each.id == id).map_or_else(|| format!("{id:?}"), describe)
}

async fn list(client: &Client, args: ConnectionsArgs, output: &Output) -> anyhow::Result<()> {
    let wants_all =
        matches!(args, ConnectionsArgs { queue: None, group: None, contains: None, count: None, .. });
    let shows_traffic = output.terminal_size().is_some() || !wants_all || args.by == SortKey::Bytes;
    let request = ListConnectionTrafficRequest {
        limit: args.count.unwrap_or(TRAFFIC_MAX),
        queue: args.queue.unwrap_or_default(),
        group: args.group.unwrap_or_default(),
        contains: args.contains.unwrap_or_default(),
        by_bytes: args.by == SortKey::Bytes,
        ..Default::default()
    };
    let (busiest, is_too_old) = match client.connection_traffic(&request).await {
        Err(error) if wants_all && error.reason() == Reason::NodeTooOld => (Default::default(), true),
        listed => (listed?, false),
    };
    let ListConnectionTrafficResponse { connections, total, mut missing_node_ids } = busiest;
    let mut rows: Vec<_> = connections.into_iter().map(Row::new).collect();
    if wants_all && (is_too_old || total > rows.len() as u64 || !missing_node_ids.is_empty()) {
        let all = client.list_connections().await?;
        let listed: BTreeSet<_> = rows.iter().map(|row| (row.who.node, row.who.id)).collect();
        let others = all.connections.into_iter().filter(|who| !listed.contains(&(who.node, who.id)));
        rows.extend(others.map(|who| Row { who, traffic: None }));
        missing_node_ids = all.missing_nodes.iter().map(|node| node.get()).collect();
    }
    output.list(&rows, Row::value, || connection_table(&rows, shows_traffic))?;
    if rows.iter().any(|row| row.traffic.is_none()) {
        output.note("traffic is missing for nodes of an older release, and beyond the busiest connections");
    }
    if args.count.is_none() && total > rows.len() as u64 {
        output.note(&format!("these are the busiest {} of {total} connections", rows.len()));
    }
    for node in missing_node_ids {
        output.note(&format!(
            "the connections of node {node} are missing: it is down, or runs an older release"
        ));
    }
    Ok(())
}

fn connection_table(rows: &[Row], shows_traffic: bool) -> String {
    let heading = WHO.into_iter().chain(WHAT).map(str::to_owned).collect();
    let mut lines: Vec<Vec<_>> = [heading].into_iter().chain(rows.iter().map(Row::cells)).collect();
    for line in &mut lines {
        if shows_traffic {
            // People look for the id, the client and its traffic first.
            line.rotate_left(WHO.len());
            line.swap(0, 1);
        } else {
            // Scripts take the rest of the line for the client's name.
            line.truncate(WHO.len() + 1);
        }
    }
    wide_table(&lines)
}

impl Row {
    fn new(mut traffic: ConnectionTraffic) -> Self {
        Self { who: traffic.connection.take().unwrap_or_default().into(), traffic: Some(traffic) }
    }

    fn protocol(&self) -> &str {
        self.traffic.as_ref().map_or(self.who.protocol, |traffic| &traffic.protocol)
    }

    fn value(&self) -> Value {
        let (who, traffic) = (&self.who, self.traffic.as_ref());
        json!({
            "node_id": who.node.get(),
            "connection_id": who.id,
            "protocol": self.protocol(),
            "address": who.address,
            "user": who.user,
            "namespace": who.namespace,
            "client_name": who.client_name,
            "connected_at_ms": unix_ms(who.connected_at),
            "tls": who.is_tls,
            "id": traffic.map(|traffic| &traffic.id),
            "inbound": traffic.and_then(|traffic| traffic.inbound).map(throughput_value),
            "outbound": traffic.and_then(|traffic| traffic.outbound).map(throughput_value),
            "uses": traffic.map(|traffic| traffic.uses.iter().map(use_value).collect::<Value>()),
            "more_uses": traffic.map(|traffic| traffic.more_uses),
        })
    }

    fn cells(&self) -> Vec<String> {
        let who = &self.who;
        let mut cells = vec![
            who.node.to_string(),
            self.protocol().to_owned(),
            who.address.clone(),
            or_dash(who.user.as_ref()),
            who.namespace.clone(),
            if who.is_tls { "yes" } else { "no" }.to_owned(),
            age(who.connected_at),
            who.client_name.clone(),
        ];
        if let Some(traffic) = &self.traffic {
            cells.push(traffic.id.clone());
            for flow in [traffic.inbound, traffic.outbound].map(Option::unwrap_or_default) {
                cells.extend([
                    rate(flow.messages_per_second),
                    ByteSize(flow.bytes_per_second as u64).to_string(),
                ]);
            }
            let more = (traffic.uses.len() > USES_SHOWN_MAX).then(|| "...".to_owned());
            let uses = traffic.uses.iter().take(USES_SHOWN_MAX).map(use_text).chain(more);
            cells.push(uses.collect::<Vec<_>>().join(", "));
        }
        cells.resize(WHO.len() + WHAT.len(), "-".to_owned());
        cells
    }
}

impl GroupConnections {
    /// Finds none unless the cluster answers promptly. `queue` is empty for a Kafka group.
    pub(crate) async fn find(client: &Client, queue: &str, group: &str) -> Self {
        let (queue, group) = (queue.to_owned(), group.to_owned());
        let request = ListConnectionTrafficRequest { queue, group, limit: TRAFFIC_MAX, ..Default::default() };
        let listing = async {
            // A refusal would show in the audit log and in alerts.
            if client.who_am_i().await.ok()?.user.is_some_and(|user| user.role == Role::None) {
                return None;
            }
            Some(Self(client.connection_traffic(&request).await.ok()?.connections))
        };
        tokio::time::timeout(BESIDE_WAIT_MAX, listing).await.ok().flatten().unwrap_or_default()
    }

    pub(crate) fn ids(&self, consumer: &str) -> Value {
        self.of(consumer).map(|traffic| traffic.id.as_str()).collect()
    }

    pub(crate) fn text(&self, consumer: &str) -> String {
        or_dash(self.of(consumer).map(describe).reduce(|text, next| format!("{text}, {next}")))
    }

    /// A consumer of several partitions may have a connection to each of their leaders.
    fn of(&self, consumer: &str) -> impl Iterator<Item = &ConnectionTraffic> {
        self.0.iter().filter(move |traffic| traffic.uses.iter().any(|used| used.consumer == consumer))
    }
}

fn describe(traffic: &ConnectionTraffic) -> String {
    let who = traffic.connection.clone().unwrap_or_default();
    format!("{} ({:?} at {})", traffic.id, who.client_name, who.address)
}

fn throughput_value(flow: Throughput) -> Value {
    json!({
        "message_count": flow.messages,
        "bytes": flow.bytes,
        "messages_per_s": flow.messages_per_second,
        "bytes_per_s": flow.bytes_per_second,
    })
}

fn use_value(used: &ConnectionUse) -> Value {
    json!({
        "kind": enum_word(used.kind().as_str_name(), "USE_KIND_"),
        "namespace": used.namespace,
        "name": used.name,
        "group": used.group,
        "consumer": used.consumer,
    })
}

fn use_text(used: &ConnectionUse) -> String {
    match used.kind() {
        UseKind::PublishQueue => format!("to {}", used.name),
        UseKind::PublishTopic => format!("to topic {}", used.name),
        UseKind::Consume => format!("from {}", used.name),
        UseKind::KafkaMember => format!("member of {}", used.group),
        UseKind::Unspecified => used.name.clone(),
    }
}
