//! State shared by all AMQP connections of a node.

use std::{sync::Arc, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use skein_amqp::{Code, Exception};
use skein_node_config::AmqpConfig;
use skein_node_env::{
    Env,
    telemetry::{LogLimit, Metrics},
};
use skein_node_service::{
    ServiceSlot,
    listener::{GaugeGuard, Shed, ShedPolicy, ShedWatch},
    meter::Meter,
};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{
    counters::{Count, Counters, Opened, Stripe},
    exceptions::go_elsewhere,
};

/// How long a node whose peers are dead keeps its clients: much longer than an election, and shorter than the others
/// wait before they delete its exclusive queues.
const CUT_OFF_MAX: Duration = Duration::from_secs(10);

/// The most channels of a node. An idle one costs a few KiB.
const NODE_CHANNELS_MAX: i64 = 1 << 18;

/// The most links of AMQP 1.0 on a node.
const NODE_LINKS_MAX: usize = 1 << 18;

pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) config: AmqpConfig,
    pub(super) slot: ServiceSlot,
    /// In bytes, for large messages that are being read.
    pub(super) content_memory: Arc<Semaphore>,
    /// The bytes of answers that clients have asked for and do not read.
    pub(super) overrun: Meter,
    pub(super) overrun_bytes_max: usize,
    pub(super) connections: Gauge,
    channels: Gauge,
    pub(super) links: Meter,
    pub(super) blocked: Gauge,
    pub(super) errors: Counter,
    pub(super) counters: Arc<Counters>,
    pub(super) warnings: LogLimit,
    stopping: CancellationToken,
    pub(super) shedding: ShedWatch,
}

impl Shared {
    pub(super) fn new(
        env: Env,
        config: AmqpConfig,
        budget_bytes: usize,
        slot: ServiceSlot,
        stopping: CancellationToken,
    ) -> Self {
        Self {
            env,
            config,
            slot,
            content_memory: Arc::new(Semaphore::new(budget_bytes)),
            overrun: Meter::default(),
            overrun_bytes_max: budget_bytes,
            connections: Gauge::default(),
            channels: Gauge::default(),
            links: Meter::new(NODE_LINKS_MAX),
            blocked: Gauge::default(),
            errors: Counter::default(),
            counters: Arc::default(),
            warnings: LogLimit::default(),
            stopping,
            shedding: ShedWatch::default(),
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

    /// Counts a channel or a session until the result is dropped.
    pub(super) fn open_channel(&self, counters: &Arc<Stripe>) -> Result<(GaugeGuard, Opened), Exception> {
        if self.channels.get() >= NODE_CHANNELS_MAX {
            let explanation = format!(
                "number of channels opened on this node has reached the maximum allowed limit of {NODE_CHANNELS_MAX}"
            );
            return Err(Exception::new(Code::NotAllowed, explanation));
        }
        Ok((GaugeGuard::new(&self.channels), counters.open(Count::ChannelsOpened, Count::ChannelsClosed)))
    }

    /// Waits until the node serves no clients, and returns the exception to send them.
    pub(super) async fn unavailable(&self) -> Exception {
        tokio::select! {
            biased;
            exception = self.stopped() => exception,
            Shed { reason, .. } = self.shedding.wait_mandatory() => go_elsewhere(&reason),
        }
    }

    pub(super) async fn stopped(&self) -> Exception {
        self.stopping.cancelled().await;
        Exception::new(Code::ConnectionForced, "broker forced connection closure with reason 'shutdown'")
    }

    /// Follows the node's health. Never returns.
    pub(super) async fn watch_quorum(&self) {
        self.shedding.watch(&self.slot, ShedPolicy { cut_off_max: CUT_OFF_MAX, is_eager: false }).await;
    }
}
