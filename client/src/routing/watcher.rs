//! Keeps the topology up to date by watching the views of a few nodes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use skein_proto::{
    broker::{Reason, WatchClusterRequest, cluster_client::ClusterClient},
    ids::NodeId,
};
use tokio::time;

use super::{Router, connection::Connection, lock};
use crate::{cause::Cause, retry::Backoff};

/// The number of nodes whose view of the cluster is watched at a time, each by one watcher. With three, the client
/// learns that a node is dead or cut off even if a second node fails with it.
pub(crate) const WATCHED_NODES: usize = 3;

/// A watcher that finds no node to watch looks again after this long.
const WATCH_AGAIN_AFTER: Duration = Duration::from_secs(1);

impl Router {
    /// Follows the topology as long as it is polled, and moves to another node when one fails. Skips nodes that another
    /// watcher has claimed.
    pub(crate) async fn watch(self: Arc<Self>) {
        let mut backoff = Backoff::default();
        let mut changes = self.subscribe();
        for turn in 0.. {
            changes.mark_unchanged();
            let Some(connection) = self.take_to_watch(turn) else {
                self.dial_some(turn);
                // A new connection counts as a change.
                let _ = time::timeout(WATCH_AGAIN_AFTER, changes.changed()).await;
                continue;
            };
            let renewals = self.security.renewals();
            let Err(cause) = self.watch_node(&connection, &mut backoff).await;
            if cause.is_denial() {
                // The node stays claimed, so that no other watcher tries it either.
                self.wait_accepted(renewals).await;
            }
            lock(&self.watched).remove(&connection.node);
            tracing::debug!(address = connection.address, %cause, "lost sight of the topology");
            self.dial_some(turn);
            time::sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Notifies denied watchers that the cluster accepts the client again.
    pub(crate) fn note_accepted(&self) {
        self.accepted.notify_waiters();
    }

    /// Waits until a call succeeds, or the token is replaced.
    async fn wait_accepted(&self, renewals: u64) {
        let Some(credentials) = &self.security.credentials else { return self.accepted.notified().await };
        tokio::select! {
            () = self.accepted.notified() => {}
            () = credentials.renewed(renewals) => {}
        }
    }

    /// Claims a node that no watcher has claimed, a different one for each `turn`, and returns its connection.
    pub(super) fn take_to_watch(&self, turn: usize) -> Option<Connection> {
        let mut others = self.connections();
        let mut watched = lock(&self.watched);
        others.retain(|connection| !watched.contains(&connection.node));
        let connection = others.get(turn % others.len().max(1))?.clone();
        watched.insert(connection.node);
        Some(connection)
    }

    /// Dials a few unconnected addresses, different ones for each `turn`. Skips those that refused the login: only
    /// calls retry it.
    fn dial_some(&self, turn: usize) {
        let mut addresses = self.addresses();
        let is_refusal = |cause: Cause| cause.is_denial() || cause.reason == Reason::QuotaExceeded;
        let is_denied = |address: &str| self.pool.failure(address).is_some_and(is_refusal);
        addresses.retain(|address| self.pool.get(address).is_none() && !is_denied(address));
        let first = turn * WATCHED_NODES % addresses.len().max(1);
        addresses.iter().cycle().skip(first).take(WATCHED_NODES).for_each(|address| self.pool.dial(address));
    }

    async fn watch_node(&self, connection: &Connection, backoff: &mut Backoff) -> Result<Infallible, Cause> {
        let Connection { address, channel, .. } = connection;
        let failed = |status| Cause::of_node(address, &status);
        let mut cluster = ClusterClient::new(channel.clone());
        let opened = time::timeout(self.timeouts.connect, cluster.watch_cluster(WatchClusterRequest {}));
        let mut views = opened.await.map_err(|_| Cause::no_answer(address))?.map_err(failed)?.into_inner();
        while let Some(view) = views.message().await.map_err(failed)? {
            let view = view.topology.unwrap_or_default();
            self.learn(address, NodeId::new(view.answering_node_id), view.into())?;
            backoff.reset();
        }
        Err(Cause::unavailable("the node ended the stream"))
    }
}
