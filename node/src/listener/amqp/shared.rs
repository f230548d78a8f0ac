//! What all AMQP connections of a node have in common.

use std::{sync::Arc, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use skein_amqp::{Code, Exception};
use tokio::{
    sync::{Semaphore, watch},
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;

use super::{content, meter::Meter};
use crate::{
    config::AmqpConfig,
    env::Env,
    service::ServiceSlot,
    telemetry::{LogLimit, Metrics},
};

/// How long a node may reach no quorum before it sends its clients elsewhere: much longer than an election, and shorter
/// than the others wait before they delete its exclusive queues.
const CUT_OFF_MAX: Duration = Duration::from_secs(10);

/// How often to check for that.
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) config: AmqpConfig,
    pub(super) slot: ServiceSlot,
    /// In bytes, for large messages that are being read.
    pub(super) content_memory: Arc<Semaphore>,
    /// The bytes of answers that clients have asked for and do not read.
    pub(super) overrun: Meter,
    pub(super) connections: Gauge,
    pub(super) channels: Gauge,
    pub(super) blocked: Gauge,
    pub(super) errors: Counter,
    pub(super) warnings: LogLimit,
    stopping: CancellationToken,
    is_cut_off: watch::Sender<bool>,
}

/// Counts one in a gauge, until it is dropped.
pub(super) struct Counted(Gauge);

impl Shared {
    pub(super) fn new(env: Env, config: AmqpConfig, slot: ServiceSlot, stopping: CancellationToken) -> Self {
        Self {
            env,
            config,
            slot,
            content_memory: Arc::new(Semaphore::new(content::NODE_BYTES_MAX)),
            overrun: Meter::default(),
            connections: Gauge::default(),
            channels: Gauge::default(),
            blocked: Gauge::default(),
            errors: Counter::default(),
            warnings: LogLimit::default(),
            stopping,
            is_cut_off: watch::Sender::new(false),
        }
    }

    pub(super) fn register_metrics(&self, metrics: &Metrics) {
        metrics.register("skein_amqp_connections", "Open AMQP connections.", self.connections.clone());
        metrics.register("skein_amqp_channels", "Open AMQP channels.", self.channels.clone());
        let blocked = "AMQP connections that are not read, because they publish and disk or memory is short.";
        metrics.register("skein_amqp_connections_blocked", blocked, self.blocked.clone());
        let errors = "AMQP connections that the node has closed because of an error.";
        metrics.register("skein_amqp_connection_errors_total", errors, self.errors.clone());
    }

    /// Waits until the node serves no clients, and returns what it tells them.
    pub(super) async fn unavailable(&self) -> Exception {
        let mut is_cut_off = self.is_cut_off.subscribe();
        let explanation = tokio::select! {
            biased;
            () = self.stopping.cancelled() => "broker forced connection closure with reason 'shutdown'",
            _ = is_cut_off.wait_for(|is_cut_off| *is_cut_off) => {
                "this node reaches no quorum of its cluster; connect to another one"
            }
        };
        Exception::new(Code::ConnectionForced, explanation)
    }

    /// Notes whether the node is cut off. Never returns.
    pub(super) async fn watch_quorum(&self) {
        let mut since = None;
        loop {
            time::sleep(LOOK_EVERY).await;
            let is_alone = self.slot.service().is_ok_and(|service| service.is_cut_off());
            since = is_alone.then(|| since.unwrap_or_else(Instant::now));
            let is_cut_off = since.is_some_and(|since: Instant| since.elapsed() >= CUT_OFF_MAX);
            self.is_cut_off.send_if_modified(|known| std::mem::replace(known, is_cut_off) != is_cut_off);
        }
    }
}

impl Counted {
    pub(super) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}
