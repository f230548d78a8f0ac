//! Code shared by the listeners whose clients keep a connection open and log in once per connection.

use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use skein_node_env::net::{ConnectionInfo, Socket};
use skein_node_service_base::{Error, ErrorKind};
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use crate::ServiceSlot;

/// How long a step waits for a node that starts, or for an election, and how often it is tried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How often to check whether the node is cut off.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A connection that a port has accepted.
pub struct IncomingConnection {
    /// The connection's byte stream.
    pub socket: Box<dyn Socket>,
    /// The details of the connection and its client.
    pub info: ConnectionInfo,
    /// Whether it speaks plain text to a node that requires TLS.
    pub lacks_tls: bool,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// Takes one of the node's slots for connections, after the login. False if none is free.
    pub admit: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Knows whether the node has reached no quorum for so long that its clients should go elsewhere.
#[derive(Default)]
pub struct QuorumLossWatch(watch::Sender<bool>);

/// Counts one in a gauge, until it is dropped.
pub struct GaugeGuard(Gauge);

/// Retries a call without side effects while it fails as unavailable, up to a timeout.
pub async fn retry_while_unavailable<T, F: Future<Output = Result<T, Error>>>(
    mut call: impl FnMut() -> F,
) -> Result<T, Error> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match call().await {
            Err(error) if error.kind() == ErrorKind::Unavailable && Instant::now() < deadline => {}
            outcome => return outcome,
        }
        time::sleep(RETRY_INTERVAL).await;
    }
}

impl QuorumLossWatch {
    /// Notes whether the node has been without a quorum for this long. Never returns.
    pub async fn watch(&self, slot: &ServiceSlot, limit: Duration) {
        let mut since = None;
        loop {
            time::sleep(CHECK_INTERVAL).await;
            let is_alone = slot.service().is_ok_and(|service| service.is_cut_off());
            since = is_alone.then(|| since.unwrap_or_else(Instant::now));
            let is_cut_off = since.is_some_and(|since: Instant| since.elapsed() >= limit);
            self.0.send_if_modified(|known| std::mem::replace(known, is_cut_off) != is_cut_off);
        }
    }

    /// Waits until it has.
    pub async fn wait(&self) {
        // Cannot fail: the sender is borrowed.
        let _ = self.0.subscribe().wait_for(|is_cut_off| *is_cut_off).await;
    }
}

impl GaugeGuard {
    /// Increments the gauge, and returns a guard that decrements it when dropped.
    pub fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
