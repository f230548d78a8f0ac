//! Code shared by the listeners whose clients keep a connection open and log in once per connection.

mod shedding;

use std::{sync::Arc, time::Duration};

use prometheus_client::metrics::gauge::Gauge;
use skein_node_config::ListenerPolicy;
use skein_node_env::net::{ConnectionInfo, Socket};
use skein_node_service_base::{Error, ErrorKind, connection_stats::ConnectionStats};
use tokio::time::{self, Instant};

pub use self::shedding::{Shed, ShedPolicy, ShedWatch};

/// How long a step waits for a node that starts, or for an election, and how often it is tried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A connection that a port has accepted.
pub struct IncomingConnection {
    /// The connection's byte stream.
    pub socket: Box<dyn Socket>,
    /// The details of the connection and its client.
    pub info: ConnectionInfo,
    /// The settings of the port that has accepted it.
    pub listener: Arc<ListenerPolicy>,
    /// Its counters. The socket counts the bytes.
    pub stats: Arc<ConnectionStats>,
    /// Whether it speaks plain text to a port that requires TLS.
    pub lacks_tls: bool,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
    /// Takes one of the node's slots for connections, after the login. False if none is free.
    pub admit: Box<dyn Fn() -> bool + Send + Sync>,
}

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
