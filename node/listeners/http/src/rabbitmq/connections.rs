//! The connections, channels and consumers of AMQP clients.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use futures::future;
use serde_json::{Value, json};
use skein_proto::{
    names,
    schema::node::{
        Channel, ChannelConsumer, ClientConnection, ClientProtocol, CloseConnectionRequest,
        ConnectionChannels, ConnectionTraffic, ListChannelsRequest, Node,
    },
};

use super::{
    Answer, Outcome, nodes, objects::node_name, reads::Caller, refusal::Refusal, users::GUEST, vhosts,
};

/// A node that takes longer for a page is left out, so that it does not hold up every overview.
const PAGE_WITHIN: Duration = Duration::from_secs(2);

/// With the wait for a rate, this is still less than the 3 s that KEDA waits for a queue.
const DETAILS_WITHIN: Duration = Duration::from_millis(500);

pub(super) struct Connection {
    name: String,
    /// Of its node.
    host: String,
    client: ClientConnection,
    traffic: ConnectionTraffic,
    pub(super) channels: Vec<Channel>,
}

pub(super) async fn read(caller: &Caller<'_>, path: &[&str]) -> Outcome {
    let (selected, _) = select(caller, path).await?;
    let channels = || selected.iter().flat_map(|of| of.channels.iter().map(move |channel| (of, channel)));
    let mut items: Box<dyn Iterator<Item = Value> + Send> = match *path {
        ["connections", _] => return Ok(selected.first().ok_or_else(Refusal::not_found)?.describe().into()),
        ["connections"] | ["connections", "username", _] | ["vhosts", _, "connections"] => {
            Box::new(selected.iter().map(Connection::describe))
        }
        ["channels"] | ["connections" | "vhosts", _, "channels"] => {
            Box::new(channels().map(|(of, channel)| of.describe_channel(channel)))
        }
        ["channels", name] => {
            let found = channels().find(|(of, channel)| of.channel_name(channel) == name);
            let (of, channel) = found.ok_or_else(Refusal::not_found)?;
            let mut value = of.describe_channel(channel);
            value["consumer_details"] = of.describe_consumers(channel).collect();
            return Ok(value.into());
        }
        ["consumers"] | ["consumers", _] => {
            Box::new(channels().flat_map(|(of, channel)| of.describe_consumers(channel)))
        }
        _ => return Err(Refusal::not_found()),
    };
    Ok(caller.page_of(&mut items).await?.into())
}

pub(super) async fn close(caller: &Caller<'_>, path: &[&str]) -> Outcome {
    let reason = caller.head.headers.get("x-reason").map(|reason| String::from_utf8_lossy(reason.as_bytes()));
    let reason = reason.as_deref().unwrap_or("Closed via management plugin");
    let (selected, is_whole) = select(caller, path).await?;
    for connection in selected {
        let request = CloseConnectionRequest { id: connection.traffic.id, reason: reason.to_owned() };
        match caller.service.native().disconnect_client(&caller.context, request).await.map_err(Refusal::from)
        {
            Err(refusal) if refusal != Refusal::not_found() => return Err(refusal),
            _ => {}
        }
    }
    is_whole.then_some(Answer::Done).ok_or_else(unanswered)
}

/// Describes the consumers of a queue, unless that would keep an autoscaler waiting.
pub(super) async fn consumers_of(caller: &Caller<'_>, vhost: &str, queue: &str) -> Option<Value> {
    let _permit = caller.state.management.listings.try_acquire().ok()?;
    let (all, _) =
        tokio::time::timeout(DETAILS_WITHIN, select(caller, &["consumers", vhost])).await.ok()?.ok()?;
    let consumers = all.iter().flat_map(|of| {
        let reading =
            of.channels.iter().filter(|channel| channel.consumers.iter().any(|each| each.queue == queue));
        reading.flat_map(|channel| of.describe_consumers(channel))
    });
    Some(consumers.filter(|consumer| consumer["queue"]["name"] == queue).collect())
}

/// Counts the consumers that the caller may see, by virtual host and queue.
pub(super) async fn consumer_counts(caller: &Caller<'_>) -> Result<BTreeMap<(String, String), u64>, Refusal> {
    let mut counts = BTreeMap::new();
    for of in select(caller, &[]).await?.0 {
        for consumer in of.channels.iter().flat_map(|channel| &channel.consumers) {
            *counts.entry((of.vhost().to_owned(), consumer.queue.clone())).or_default() += 1;
        }
    }
    Ok(counts)
}

/// Returns the connections that a path is about, and whether no reachable node may have more.
pub(super) async fn select(caller: &Caller<'_>, path: &[&str]) -> Result<(Vec<Connection>, bool), Refusal> {
    let members = nodes::topology(caller).await?.nodes;
    let asked: Vec<_> =
        members.iter().filter(|node| node.reachable).map(|node| of_node(caller, node)).collect();
    let answers = future::join_all(asked).await;
    let is_whole = answers.iter().all(Option::is_some);
    let mut all: Vec<_> = answers.into_iter().flatten().flatten().collect();
    match *path {
        ["connections", "username", user] => all.retain(|each| each.user() == user),
        ["connections", name, ..] => {
            let missing = if is_whole { Refusal::not_found } else { unanswered };
            return Ok((vec![all.into_iter().find(|each| each.name == name).ok_or_else(missing)?], true));
        }
        ["vhosts" | "consumers", vhost, ..] => {
            vhosts::get(caller, vhost).await?;
            all.retain(|each| each.vhost() == vhost);
        }
        _ => {}
    }
    Ok((all, is_whole))
}

fn unanswered() -> Refusal {
    Refusal::unavailable("a node has not listed its connections; it is slow, or runs an older release")
}

async fn of_node(caller: &Caller<'_>, node: &Node) -> Option<Vec<Connection>> {
    let host = node.grpc_address.rsplit_once(':').unwrap_or_default().0.trim_matches(['[', ']']);
    let mut all = Vec::<Connection>::new();
    loop {
        let after_connection_id = all.last().map_or(0, |last| last.client.connection_id);
        let request = ListChannelsRequest { node_id: node.node_id, after_connection_id };
        let context = caller.context.clone().with_timeout(Some(PAGE_WITHIN));
        let page = caller.service.native().list_channels(&context, request).await.ok()?;
        for ConnectionChannels { traffic, channels } in page.connections {
            let mut traffic = ConnectionTraffic { uses: Vec::new(), ..traffic.unwrap_or_default() };
            let client = traffic.connection.take().unwrap_or_default();
            let name = format!("{} -> {}", client.address, node_name(node.node_id));
            all.push(Connection { name, host: host.to_owned(), client, traffic, channels });
        }
        if !page.more {
            return Some(all);
        }
    }
}

impl Connection {
    fn describe(&self) -> Value {
        let Self { client, traffic, .. } = self;
        let protocol = if client.protocol() == ClientProtocol::Amqp1 { "AMQP 1-0" } else { "AMQP 0-9-1" };
        let [inbound, outbound] = [traffic.inbound, traffic.outbound].map(Option::unwrap_or_default);
        self.with_peer(json!({
            "name": self.name, "node": node_name(client.node_id), "vhost": self.vhost(), "user": self.user(),
            "type": "network", "protocol": protocol, "state": "running", "ssl": client.tls, "host": self.host,
            "connected_at": client.connected_at_ms, "channels": self.channels.len(),
            "user_provided_name": client.client_name,
            "client_properties": { "connection_name": client.client_name },
            "recv_oct": inbound.bytes, "recv_oct_details": { "rate": inbound.bytes_per_second },
            "send_oct": outbound.bytes, "send_oct_details": { "rate": outbound.bytes_per_second },
        }))
    }

    fn describe_channel(&self, channel: &Channel) -> Value {
        json!({
            "name": self.channel_name(channel), "number": channel.number, "state": "running",
            "node": node_name(self.client.node_id), "vhost": self.vhost(), "user": self.user(),
            "connection_details": self.with_peer(json!({ "name": self.name })),
            "confirm": channel.confirms, "transactional": channel.transactional,
            "prefetch_count": channel.prefetch, "consumer_count": channel.consumer_count,
            "messages_unacknowledged": channel.unacked_messages,
            "messages_unconfirmed": channel.unconfirmed_messages,
        })
    }

    fn describe_consumers(&self, channel: &Channel) -> impl Iterator<Item = Value> {
        let details = self.with_peer(json!({
            "name": self.channel_name(channel), "number": channel.number, "connection_name": self.name,
            "node": node_name(self.client.node_id), "user": self.user(),
        }));
        channel.consumers.iter().map(move |consumer: &ChannelConsumer| {
            json!({
                "consumer_tag": consumer.tag, "queue": { "name": consumer.queue, "vhost": self.vhost() },
                "ack_required": !consumer.no_ack, "exclusive": consumer.exclusive,
                "prefetch_count": consumer.prefetch, "consumer_timeout": consumer.timeout_ms,
                "active": true, "activity_status": "up", "arguments": {}, "channel_details": details,
            })
        })
    }

    fn with_peer(&self, mut value: Value) -> Value {
        if let Ok(peer) = self.client.address.parse::<SocketAddr>() {
            (value["peer_host"], value["peer_port"]) = (json!(peer.ip().to_canonical()), json!(peer.port()));
        }
        value
    }

    fn channel_name(&self, channel: &Channel) -> String {
        format!("{} ({})", self.name, channel.number)
    }

    fn user(&self) -> &str {
        if self.client.user.is_empty() { GUEST } else { &self.client.user }
    }

    fn vhost(&self) -> &str {
        names::vhost(&self.client.namespace)
    }
}
