//! Tracks this node's client connections, and lists the connections of the whole cluster.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, NodeHandles, Origin, RequestContext, router::Router};
use skein_proto::{
    ids::NodeId,
    node::{ClientConnection, ClientProtocol, ListConnectionsRequest, ListConnectionsResponse},
};

use super::every_node::ask_others;

/// The most connections in one page. With the longest names, that is about 1 MiB.
const PAGE_MAX: u32 = 1_000;

/// The longest stored prefix of a client's self-reported name.
const CLIENT_NAME_BYTES_MAX: usize = 256;

/// The connections of clients.
pub struct ConnectionAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    open: Arc<Mutex<OpenConnections>>,
}

/// One entry for each open connection, so the node's connection limit bounds them.
#[derive(Default)]
struct OpenConnections {
    last_id: u64,
    by_id: BTreeMap<u64, Entry>,
}

/// Has a lock of its own, so that calls on different connections do not contend.
type Entry = Arc<Mutex<ClientConnection>>;

/// Keeps a connection in the list until it is dropped.
pub struct ListedConnection {
    open: Arc<Mutex<OpenConnections>>,
    id: u64,
    entry: Entry,
}

impl ConnectionAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), open: Arc::default() }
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
        let listed = ListedConnection::new(&self.open, connection);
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
}

impl OpenConnections {
    fn after(&self, id: u64, count_max: usize) -> Vec<ClientConnection> {
        let entries = self.by_id.range((Bound::Excluded(id), Bound::Unbounded));
        entries.take(count_max).map(|(_, entry)| lock(entry).clone()).collect()
    }
}

impl ListedConnection {
    fn new(open: &Arc<Mutex<OpenConnections>>, connection: ClientConnection) -> Self {
        let mut all = lock(open);
        all.last_id += 1;
        let id = all.last_id;
        let entry = Arc::new(Mutex::new(ClientConnection { connection_id: id, ..connection }));
        all.by_id.insert(id, Arc::clone(&entry));
        Self { open: Arc::clone(open), id, entry }
    }

    /// Notes the user and the namespace of a call.
    pub fn set_caller(&self, context: &RequestContext) {
        let user = context.principal.user().map_or("", |name| &**name);
        let mut entry = lock(&self.entry);
        user.clone_into(&mut entry.user);
        (*context.namespace).clone_into(&mut entry.namespace);
    }

    /// Sets the client's name, truncated to `CLIENT_NAME_BYTES_MAX` bytes at a character boundary.
    pub fn set_client_name(&self, name: &str) {
        name[..name.floor_char_boundary(CLIENT_NAME_BYTES_MAX)]
            .clone_into(&mut lock(&self.entry).client_name);
    }
}

impl Drop for ListedConnection {
    fn drop(&mut self) {
        lock(&self.open).by_id.remove(&self.id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use skein_node_service_base::Principal;

    use super::*;

    #[test]
    fn a_connection_is_listed_while_it_is_open_with_its_latest_caller_and_a_bounded_name() {
        let open = Arc::default();
        let [first, second, third] =
            [(); 3].map(|()| ListedConnection::new(&open, ClientConnection::default()));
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
