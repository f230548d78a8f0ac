//! Tracks this node's client connections, and lists and closes the connections of the whole cluster.

mod entry;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use prost::Message as _;
use skein_node_core::broker::Role;
use skein_node_env::{lock::Mutex, tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::forward::NodeConnectionsRequest;
use skein_node_service_base::{
    Error, ErrorKind, NodeHandles, Origin, RequestContext, guard::Rights, router::Router,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    names,
    schema::node::{
        ClientConnection, ClientProtocol, CloseConnectionRequest, CloseConnectionResponse, ConnectionTraffic,
        ListChannelsRequest, ListChannelsResponse, ListConnectionTrafficRequest,
        ListConnectionTrafficResponse, ListConnectionsRequest, ListConnectionsResponse, UseKind,
    },
};
use tokio::{task, time};

use self::entry::{Entry, LIST_BYTES_MAX, busyness, fitting};
use super::every_node::ask_others;

/// The most connections in one page. With the longest names, that is about 1 MiB.
const PAGE_MAX: u32 = 1_000;

/// The longest stored prefix of a client's self-reported name.
const CLIENT_NAME_BYTES_MAX: usize = 256;

/// How many of the busiest connections are listed unless the caller says otherwise.
const BUSIEST_DEFAULT: u32 = 100;

/// Rates are means over the current period and the one before.
const RATE_PERIOD: Duration = Duration::from_secs(5);

/// The longest reason for a close. With the words before it, it fits the 255 bytes of AMQP's reply text.
const REASON_BYTES_MAX: usize = 200;

/// The connections of clients.
pub struct ConnectionAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    /// The node and its start time, so that an id from before a restart closes no other connection.
    id_prefix: String,
    open: Arc<Mutex<OpenConnections>>,
}

/// One entry for each open connection, so the node's connection limit bounds them.
#[derive(Default)]
struct OpenConnections {
    last_id: u64,
    by_id: BTreeMap<u64, SharedEntry>,
}

/// Has a lock of its own, so that calls on different connections do not contend.
type SharedEntry = Arc<Mutex<Entry>>;

/// Keeps a connection in the list until it is dropped.
pub struct ListedConnection {
    open: Arc<Mutex<OpenConnections>>,
    id: u64,
    entry: SharedEntry,
}

impl ConnectionAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        let id_prefix = format!("{}-{:x}-", handles.node, handles.clock.wall_ms());
        Self { handles: Arc::clone(handles), router: router.clone(), id_prefix, open: Arc::default() }
    }

    pub fn add(&self, context: &RequestContext, protocol: ClientProtocol, tls: bool) -> ListedConnection {
        let connection = ClientConnection {
            node_id: self.handles.node.get(),
            protocol: protocol.into(),
            address: context.remote_addr.map(|address| address.to_string()).unwrap_or_default(),
            connected_at_ms: self.handles.clock.wall_ms(),
            tls,
            ..ClientConnection::default()
        };
        let (stats, now) = (context.stats.clone().unwrap_or_default(), self.handles.clock.monotonic());
        let listed =
            ListedConnection::new(&self.open, Entry::new(connection, stats, context.evict.clone(), now));
        listed.set_caller(context);
        listed
    }

    /// Lists one page of connections: those of this node alone if another node asks.
    #[boxed]
    pub async fn list(
        &self,
        context: &RequestContext,
        request: ListConnectionsRequest,
    ) -> Result<ListConnectionsResponse, Error> {
        let size = if request.page_size == 0 { PAGE_MAX } else { request.page_size.min(PAGE_MAX) } as usize;
        let (node, first) = (self.handles.node, NodeId::new(request.after_node_id));
        let mut page = ListConnectionsResponse::default();
        if node >= first {
            let after = if node == first { request.after_connection_id } else { 0 };
            page.connections = lock(&self.open).after(after, size + 1);
        }
        if context.origin != Origin::Peer {
            for (other, answer) in ask_others(&self.handles, &self.router, context, first, &request).await {
                match answer {
                    Some(of_other) => {
                        page.connections.extend(of_other.connections);
                        page.more |= of_other.more;
                    }
                    None => page.missing_node_ids.push(other.get()),
                }
            }
        }
        page.connections.sort_by_key(|connection| (connection.node_id, connection.connection_id));
        page.more |= page.connections.len() > size;
        page.connections.truncate(size);
        Ok(page)
    }

    /// Lists the busiest matching connections of all nodes that answer.
    #[boxed]
    pub async fn list_traffic(
        &self,
        context: &RequestContext,
        request: ListConnectionTrafficRequest,
    ) -> Result<ListConnectionTrafficResponse, Error> {
        let forwarded = NodeConnectionsRequest {
            namespace: context.namespace.to_string(),
            request: request.encode_to_vec().into(),
        };
        let others = ask_others(&self.handles, &self.router, context, NodeId::new(0), &forwarded);
        let (own, others) = tokio::join!(self.traffic_of_node(context, forwarded.clone()), others);
        let mut list = own?;
        for (node, answer) in others {
            match answer {
                Some(of_other) => {
                    list.connections.extend(of_other.connections);
                    list.total += of_other.total;
                }
                None => list.missing_node_ids.push(node.get()),
            }
        }
        list.connections.sort_by_key(|each| {
            let throughput = [each.inbound, each.outbound].map(Option::unwrap_or_default);
            (Reverse(busyness(throughput, request.by_bytes)), each.connection.as_ref().map(|it| it.node_id))
        });
        list.connections = fitting(list.connections.into_iter(), limit_of(&request));
        Ok(list)
    }

    /// Lists the busiest matching connections of this node.
    #[boxed]
    pub async fn traffic_of_node(
        &self,
        context: &RequestContext,
        forwarded: NodeConnectionsRequest,
    ) -> Result<ListConnectionTrafficResponse, Error> {
        let request = ListConnectionTrafficRequest::decode(forwarded.request)
            .map_err(|error| Error::without_reason(ErrorKind::InvalidArgument, error.to_string()))?;
        let entries =
            if request.id.is_empty() { self.entries() } else { Vec::from_iter(self.find(&request.id)) };
        let listing = busiest(
            &entries,
            &forwarded.namespace,
            &request,
            &self.id_prefix,
            self.handles.clock.monotonic(),
        );
        let mut list = context.until_deadline(async { Ok(listing.await) }).await?;
        list.connections.iter_mut().for_each(|connection| self.mark_topics(connection));
        Ok(list)
    }

    /// Lists one page of a node's AMQP connections with their channels.
    #[boxed]
    pub async fn list_channels(
        &self,
        context: &RequestContext,
        request: ListChannelsRequest,
    ) -> Result<ListChannelsResponse, Error> {
        let node = NodeId::new(request.node_id);
        if request.node_id != 0 && node != self.handles.node && context.origin != Origin::Peer {
            if !self.handles.connections.members().current().contains_key(&node) {
                return Err(Error::without_reason(ErrorKind::NotFound, format!("there is no node {node}")));
            }
            let remote = self.router.remote(node, ShardId::CATALOG);
            return context.until_deadline(remote.call(context, request)).await;
        }
        let access = self.handles.groups.catalog().replica().with_catalog(|all| Arc::clone(all.access()));
        let sees_all = Rights::of(context, &access).has(Role::Monitor);
        let is_listed = |connection: &ClientConnection| {
            matches!(connection.protocol(), ClientProtocol::Amqp | ClientProtocol::Amqp1)
                && connection.connection_id > request.after_connection_id
                && (sees_all || context.principal.user().is_some_and(|name| **name == connection.user))
        };
        let (mut connections, mut bytes) = (Vec::new(), 0);
        for entry in self.entries() {
            task::consume_budget().await;
            let entry = lock(&entry);
            if bytes < LIST_BYTES_MAX && is_listed(&entry.connection) {
                let described = entry.with_channels(&self.id_prefix, self.handles.clock.monotonic());
                bytes += described.encoded_len();
                connections.push(described);
            }
        }
        Ok(ListChannelsResponse { connections, more: bytes >= LIST_BYTES_MAX })
    }

    /// Closes a connection, on the node that its id names.
    #[boxed]
    pub async fn close(
        &self,
        context: &RequestContext,
        request: CloseConnectionRequest,
    ) -> Result<CloseConnectionResponse, Error> {
        let node = request.id.split_once('-').and_then(|(node, _)| node.parse().ok()).map(NodeId::new);
        let node = node.filter(|node| self.handles.connections.members().current().contains_key(node));
        if let Some(other) = node.filter(|node| *node != self.handles.node && context.origin != Origin::Peer)
        {
            return context
                .until_deadline(self.router.remote(other, ShardId::CATALOG).call(context, request))
                .await;
        }
        let message = "no open connection has this id; list the connections again";
        let entry =
            self.find(&request.id).ok_or_else(|| Error::without_reason(ErrorKind::NotFound, message))?;
        let entry = lock(&entry);
        let closed = entry.describe(&self.id_prefix, self.handles.clock.monotonic());
        // The guard has logged who asked, and the id. Only this node knows whose connection that was.
        let ClientConnection { address, user, client_name, .. } = &entry.connection;
        tracing::info!(target: "audit", event = "connection_closed", id = closed.id, address, user, client_name);
        entry.close(&explanation(&request.reason));
        Ok(CloseConnectionResponse { closed: Some(closed) })
    }

    /// Notes the totals from which rates are computed. Never returns.
    #[boxed]
    pub async fn run(&self) {
        loop {
            time::sleep(RATE_PERIOD).await;
            for entry in self.entries() {
                lock(&entry).begin_period(self.handles.clock.monotonic());
                task::consume_budget().await;
            }
        }
    }

    /// A native publish need not say that its name is a topic's. That is looked up here, not for each publish.
    fn mark_topics(&self, connection: &mut ConnectionTraffic) {
        if !matches!(connection.protocol.as_str(), "grpc" | "http") {
            return;
        }
        for used in connection.uses.iter_mut().filter(|used| used.kind() == UseKind::PublishQueue) {
            let name = names::qualify(&used.namespace, &used.name);
            if self.handles.groups.catalog().replica().with_catalog(|catalog| catalog.means_topic(&name)) {
                used.set_kind(UseKind::PublishTopic);
            }
        }
    }

    fn entries(&self) -> Vec<SharedEntry> {
        lock(&self.open).by_id.values().cloned().collect()
    }

    fn find(&self, id: &str) -> Option<SharedEntry> {
        lock(&self.open).by_id.get(&id.strip_prefix(&self.id_prefix)?.parse().ok()?).cloned()
    }
}

impl OpenConnections {
    fn after(&self, id: u64, count_max: usize) -> Vec<ClientConnection> {
        let entries = self.by_id.range((Bound::Excluded(id), Bound::Unbounded));
        let listed = entries.map(|(_, entry)| lock(entry)).filter(|entry| !entry.is_http());
        listed.take(count_max).map(|entry| entry.connection.clone()).collect()
    }
}

impl ListedConnection {
    fn new(open: &Arc<Mutex<OpenConnections>>, mut entry: Entry) -> Self {
        let mut all = lock(open);
        all.last_id += 1;
        let id = all.last_id;
        entry.connection.connection_id = id;
        let entry = Arc::new(Mutex::new(entry));
        all.by_id.insert(id, Arc::clone(&entry));
        Self { open: Arc::clone(open), id, entry }
    }

    /// Notes the user and the namespace of a call.
    pub fn set_caller(&self, context: &RequestContext) {
        let user = context.principal.user().map_or("", |name| &**name);
        let mut entry = lock(&self.entry);
        user.clone_into(&mut entry.connection.user);
        (*context.namespace).clone_into(&mut entry.connection.namespace);
    }

    /// Sets the client's name, truncated to `CLIENT_NAME_BYTES_MAX` bytes at a character boundary.
    pub fn set_client_name(&self, name: &str) {
        name[..name.floor_char_boundary(CLIENT_NAME_BYTES_MAX)]
            .clone_into(&mut lock(&self.entry).connection.client_name);
    }
}

impl Drop for ListedConnection {
    fn drop(&mut self) {
        lock(&self.open).by_id.remove(&self.id);
    }
}

/// Ranks all matching entries before any is left out, and describes only the listed ones.
async fn busiest(
    entries: &[SharedEntry],
    namespace: &str,
    request: &ListConnectionTrafficRequest,
    id_prefix: &str,
    now: Duration,
) -> ListConnectionTrafficResponse {
    let mut ranked = Vec::new();
    for shared in entries {
        task::consume_budget().await;
        let entry = lock(shared);
        if entry.matches(namespace, request) {
            ranked.push((busyness(entry.throughput(now), request.by_bytes), shared));
        }
    }
    ranked.sort_by_key(|(busyness, _)| Reverse(*busyness));
    let described = ranked.iter().map(|(_, entry)| lock(entry).describe(id_prefix, now));
    let connections = fitting(described, limit_of(request));
    ListConnectionTrafficResponse { connections, total: ranked.len() as u64, missing_node_ids: Vec::new() }
}

fn limit_of(request: &ListConnectionTrafficRequest) -> usize {
    (if request.limit == 0 { BUSIEST_DEFAULT } else { request.limit.min(PAGE_MAX) }) as usize
}

/// Returns what a closed client is told. Clients print it, so it has no control characters.
fn explanation(reason: &str) -> String {
    let reason = reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].replace(char::is_control, " ");
    format!("closed by an operator{}{reason}", if reason.is_empty() { "" } else { ": " })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use skein_node_service_base::{Principal, connection_stats::ConnectionStats};
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn entry(
        protocol: ClientProtocol,
        stats: Arc<ConnectionStats>,
        closed: Option<CancellationToken>,
    ) -> Entry {
        let connection = ClientConnection { protocol: protocol.into(), ..ClientConnection::default() };
        Entry::new(connection, stats, closed, Duration::ZERO)
    }

    #[tokio::test]
    async fn the_busiest_connections_survive_the_limit_however_late_they_came() {
        let (open, stats) = (Arc::default(), [(); 200].map(|()| Arc::<ConnectionStats>::default()));
        stats[199].inbound.add_messages(300);
        stats[149].outbound.add_messages(20);
        stats[9].inbound.add_bytes(5_000);
        let entries = stats.map(|stats| {
            Arc::clone(&ListedConnection::new(&open, entry(ClientProtocol::Amqp, stats, None)).entry)
        });
        for (by_bytes, expected) in [(false, ["n-200", "n-150"]), (true, ["n-10", "n-200"])] {
            let request = ListConnectionTrafficRequest { limit: 2, by_bytes, ..Default::default() };
            let list = busiest(&entries, "default", &request, "n-", RATE_PERIOD).await;
            assert_eq!(list.connections.iter().map(|each| each.id.as_str()).collect::<Vec<_>>(), expected);
            assert_eq!(list.total, 200);
        }
    }

    #[tokio::test]
    async fn a_close_leaves_amqp_its_socket_to_tell_the_reason() {
        for (protocol, is_cut) in
            [(ClientProtocol::Amqp, false), (ClientProtocol::Amqp1, false), (ClientProtocol::Kafka, true)]
        {
            let (stats, closed) = (Arc::default(), CancellationToken::new());
            entry(protocol, Arc::clone(&stats), Some(closed.clone())).close(&explanation("it\nfloods"));
            assert_eq!(
                (stats.dismissed().await, closed.is_cancelled()),
                ("closed by an operator: it floods", is_cut)
            );
        }
    }

    #[test]
    fn a_connection_is_listed_while_it_is_open_with_its_latest_caller_and_a_bounded_name() {
        let open = Arc::default();
        let [first, second, third] =
            [(); 3].map(|()| ListedConnection::new(&open, entry(ClientProtocol::Grpc, Arc::default(), None)));
        let _http = ListedConnection::new(&open, Entry::default());
        drop(second);
        first.set_caller(&RequestContext::client(Principal::User("ann".into()), None));
        first.set_caller(&RequestContext::client(Principal::User("bo".into()), None));
        third.set_client_name(&"€".repeat(100));
        let listed = |after, count_max| {
            let connections = lock(&open).after(after, count_max).into_iter();
            connections
                .map(|each| (each.connection_id, each.user, each.client_name.len()))
                .collect::<Vec<_>>()
        };
        assert_eq!(listed(0, 1), [(1, "bo".to_owned(), 0)]);
        assert_eq!(listed(1, 9), [(3, String::new(), 255)]);
        assert_eq!(listed(u64::MAX, 9), []);
    }
}
