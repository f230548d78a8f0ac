//! Numbers the connections of this node that have declared an exclusive queue, and knows which of them are open.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, MutexGuard},
};

use skein_node_core::broker::ConnectionId;
use skein_node_env::{lock::Mutex, tasks, tasks::boxed};
use skein_node_service_base::RequestContext;
use skein_proto::ids::NodeId;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The open connections that may own queues: one entry each, and none for other connections.
pub(super) struct OwningConnections {
    node: NodeId,
    boot: u64,
    open: Mutex<OpenConnections>,
    ended: Notify,
}

#[derive(Default)]
struct OpenConnections {
    /// An address does not suffice: a client may use one port for two listeners, or again at once.
    by_address: BTreeMap<(Option<SocketAddr>, u64), CancellationToken>,
    numbers: BTreeSet<u64>,
    last_number: u64,
}

impl OwningConnections {
    pub(super) fn new(node: NodeId, boot: u64) -> Arc<Self> {
        Arc::new(Self { node, boot, open: Mutex::default(), ended: Notify::new() })
    }

    /// Returns the id of the caller's connection, and gives it one if it has none. `None` if it has ended.
    pub(super) fn register(self: &Arc<Self>, context: &RequestContext) -> Option<ConnectionId> {
        let closed = context.evict.as_ref().filter(|closed| !closed.is_cancelled())?;
        let mut open = self.lock();
        if let Some(number) = open.number_of(context) {
            return Some(self.id(number));
        }
        open.last_number += 1;
        let (address, number) = (context.remote_addr, open.last_number);
        open.by_address.insert((address, number), closed.clone());
        open.numbers.insert(number);
        let (this, closed) = (Arc::clone(self), closed.clone());
        tasks::spawn(async move {
            closed.cancelled().await;
            if this.lock().remove(address, number) {
                this.ended.notify_one();
            }
        });
        Some(self.id(number))
    }

    /// Returns the id of the caller's connection, if it has one.
    pub(super) fn id_of(&self, context: &RequestContext) -> Option<ConnectionId> {
        self.lock().number_of(context).map(|number| self.id(number))
    }

    /// Takes the caller's connection for ended, and returns its id. The caller deletes its queues.
    pub(super) fn end(&self, context: &RequestContext) -> Option<ConnectionId> {
        let mut open = self.lock();
        let number = open.number_of(context)?;
        open.remove(context.remote_addr, number);
        Some(self.id(number))
    }

    /// Whether this node has accepted the connection, since this start or an earlier one, and it has ended.
    pub(super) fn has_ended(&self, connection: ConnectionId) -> bool {
        connection.node == self.node
            && (connection.boot != self.boot || !self.lock().numbers.contains(&connection.number))
    }

    /// Waits until a connection has ended whose queues nobody deletes yet.
    #[boxed]
    pub(super) async fn next_end(&self) {
        self.ended.notified().await;
    }

    const fn id(&self, number: u64) -> ConnectionId {
        ConnectionId { node: self.node, boot: self.boot, number }
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections> {
        self.open.lock()
    }
}

impl OpenConnections {
    fn number_of(&self, context: &RequestContext) -> Option<u64> {
        let mut at_address =
            self.by_address.range((context.remote_addr, 0)..=(context.remote_addr, u64::MAX));
        at_address.find(|(_, closed)| context.evict.as_ref() == Some(closed)).map(|((_, number), _)| *number)
    }

    fn remove(&mut self, address: Option<SocketAddr>, number: u64) -> bool {
        self.by_address.remove(&(address, number));
        self.numbers.remove(&number)
    }
}

#[cfg(test)]
mod tests {
    use skein_node_service_base::Principal;

    use super::*;

    #[tokio::test]
    async fn connections_from_one_address_are_told_apart_and_forgotten_when_they_end() {
        let connections = OwningConnections::new(NodeId::new(1), 7);
        let [first, second] = [(); 2].map(|()| {
            let mut context = RequestContext::client(Principal::Anonymous, Some(([127, 0, 0, 1], 9).into()));
            context.evict = Some(CancellationToken::new());
            context
        });
        let id = connections.register(&first).unwrap();
        assert_eq!((connections.register(&first), connections.id_of(&second)), (Some(id), None));
        let other = connections.register(&second).unwrap();
        assert!(!connections.has_ended(id) && connections.has_ended(ConnectionId { boot: 6, ..id }));
        assert!(!connections.has_ended(ConnectionId { node: NodeId::new(2), boot: 6, number: 9 }));

        first.evict.as_ref().unwrap().cancel();
        connections.next_end().await;
        assert!(connections.has_ended(id) && !connections.has_ended(other));
        assert_eq!((connections.register(&first), connections.end(&second)), (None, Some(other)));
        assert!(connections.lock().by_address.is_empty());
    }
}
