//! Runs a failure detector for each connection of a router, and sends its probes.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use skein_proto::broker::{Reason, cluster_client::ClusterClient};
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use super::{
    Router, cluster_request,
    connection::Connection,
    detector::{self, Probed},
    traffic::Traffic,
};

/// How often to redial an address whose connection was closed while it was silent.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

/// Monitors all connections as long as it is polled.
pub(crate) async fn monitor(router: Arc<Router>) {
    let (mut changes, mut detectors) = (router.subscribe(), JoinSet::new());
    loop {
        let connections = router.open_connections();
        for connection in connections.iter().filter(|connection| connection.begin_monitoring()) {
            detectors.spawn(Monitored { router: Arc::clone(&router), connection: connection.clone() }.run());
            // Wake the detectors: a connection that had no alternative until now needs probes.
            connections.iter().for_each(|other| other.traffic().activity.notify_one());
        }
        drop(connections);
        tokio::select! {
            // A new connection counts as a change.
            _ = changes.changed() => {}
            Some(_) = detectors.join_next() => {}
        }
    }
}

struct Monitored {
    router: Arc<Router>,
    connection: Connection,
}

impl Monitored {
    async fn run(self) {
        detector::run(&self).await;
        // Forwarded streams return to their leader only when there is a connection to it.
        let (pool, address) = (&self.router.pool, &self.connection.address);
        while self.connection.is_silent()
            && pool.get(address).is_none()
            && pool.failure(address).is_none_or(|cause| cause.is_retryable())
            && self.router.addresses().contains(address)
        {
            pool.dial(address);
            time::sleep(REDIAL_INTERVAL).await;
        }
    }

    /// Probes the node through `other`. Any response counts, even a refusal or one from a node that is too old to
    /// forward the request.
    async fn probe_through(&self, other: Connection) -> bool {
        let (node, asked_at) = (self.connection.node, Instant::now());
        let mut cluster = ClusterClient::new(other.channel.clone());
        tokio::select! {
            biased;
            () = self.router.wait_until(|| self.router.is_lost(node)) => other.probe().await,
            _ = cluster.get_cluster(cluster_request(Some(node))) => {}
        }
        other.is_open() && other.traffic().received_at() >= asked_at
    }
}

impl Probed for Monitored {
    fn traffic(&self) -> &Traffic {
        self.connection.traffic()
    }

    fn is_open(&self) -> bool {
        self.connection.is_open() && self.router.pool.get(&self.connection.address).is_some()
    }

    fn needs_probes(&self) -> bool {
        self.connection.is_in_use() && !self.router.alternatives_to(self.connection.node).is_empty()
    }

    async fn probe(&self) {
        self.connection.probe().await;
    }

    async fn probe_indirectly(&self) -> bool {
        let others = self.router.alternatives_to(self.connection.node);
        let probes: FuturesUnordered<_> = others.into_iter().map(|other| self.probe_through(other)).collect();
        time::timeout(self.router.timeouts.attempt(), probes.any(std::future::ready)).await.unwrap_or(false)
    }

    async fn probe_anew(&self) -> bool {
        let Self { router, connection } = self;
        match Box::pin(Connection::open(&connection.address, router.timeouts, &router.security)).await {
            // A load balancer may lead to another node. That counts as success, unless the cluster has lost this node.
            Ok((new, _)) => new.node == connection.node || !router.is_lost(connection.node),
            Err(cause) => cause.reason != Reason::Unspecified,
        }
    }

    fn set_silent(&self, is_silent: bool) {
        let address = &self.connection.address;
        if is_silent {
            tracing::info!(address, "a node is silent; using other nodes");
        } else {
            tracing::info!(address, "a node answers again");
        }
        self.connection.set_silent(is_silent);
        self.router.topology.send_modify(|_| {});
    }
}
