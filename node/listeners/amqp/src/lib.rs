//! AMQP 0-9-1, as RabbitMQ speaks it.
//!
//! One task serves a connection. It reads frames, passes them to their channels, lets the channels run, and writes
//! their output. A channel is a future within that task, so a message changes no thread on its way, and a channel that
//! waits holds up no other.

mod channel;
mod channels;
mod closing;
mod connection;
mod consumers;
mod content;
mod context;
mod counters;
mod declarations;
mod exceptions;
mod handshake;
mod inbox;
mod liveness;
mod output;
mod publishes;
mod replies;
mod sasl;
mod shared;
mod wakeup;
mod wire;

use std::sync::Arc;

use skein_node_config::AmqpConfig;
use skein_node_env::{Env, tasks::boxed, telemetry::Metrics};
use skein_node_service::{ServiceSlot, listener::IncomingConnection};
use tokio_util::sync::CancellationToken;

use self::{connection::Connection, shared::Shared};

/// Serves the AMQP connections of one node. Clones share everything.
#[derive(Clone)]
pub struct AmqpListener(Arc<Shared>);

impl AmqpListener {
    /// `budget_bytes` is for unfinished messages, and again for unread answers. Once `stopping` is cancelled, the
    /// connections close in good order.
    pub fn new(
        env: &Env,
        config: &AmqpConfig,
        budget_bytes: usize,
        slot: &ServiceSlot,
        stopping: CancellationToken,
    ) -> Self {
        Self(Arc::new(Shared::new(env.clone(), config.clone(), budget_bytes, slot.clone(), stopping)))
    }

    /// Registers the AMQP listener's metrics.
    pub fn register_metrics(&self, metrics: &Metrics) {
        self.0.register_metrics(metrics);
    }

    /// Returns the counts of connections, channels and messages, under the names of RabbitMQ's metrics.
    #[doc(hidden)]
    pub fn rabbitmq_metrics(&self) -> Metrics {
        self.0.counters.metrics()
    }

    /// Closes the connections whenever the node is sick or cut off. Never returns.
    pub async fn watch_quorum(self) {
        self.0.watch_quorum().await;
    }

    /// Serves a connection until it has ended, and all that was read from it is done.
    #[boxed]
    pub async fn serve(self, incoming: IncomingConnection) {
        let is_tls = incoming.is_tls;
        // Each part is boxed, so that an open connection does not keep the memory of its handshake.
        let opened = Box::pin(handshake::open(&self.0, incoming)).await;
        let _listed = opened.as_ref().map(|opened| opened.context.add_to_list(is_tls));
        let Some(mut connection) = opened.map(|opened| Box::new(Connection::new(self.0, opened))) else {
            return;
        };
        connection.run().await;
    }
}
