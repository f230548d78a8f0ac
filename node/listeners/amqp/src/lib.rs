//! AMQP 0-9-1 and 1.0, as RabbitMQ speaks them. The modules `v0` and `v1` have the parts that differ.
//!
//! One task serves a connection. It reads frames, passes them to their channels, lets the channels run, and writes
//! their output. A channel is a future within that task, so a message changes no thread on its way, and a channel that
//! waits holds up no other.

mod closing;
mod connection;
mod consumers;
mod context;
mod counters;
mod declarations;
mod exceptions;
mod handshake;
mod inbox;
mod liveness;
mod memory;
mod output;
mod protocol;
mod sasl;
mod shared;
mod v0;
mod v1;
mod wakeup;
mod wire;

use std::sync::Arc;

use skein_node_config::AmqpConfig;
use skein_node_env::{Env, tasks::boxed, telemetry::Metrics};
use skein_node_service::{ServiceSlot, listener::IncomingConnection};
use tokio::time;
use tokio_util::sync::CancellationToken;

use self::{connection::Connection, handshake::Handshake, shared::Shared};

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
        // Boxed, so that an open connection does not keep the memory of its handshake.
        let opened = Box::pin(self.open(incoming)).await;
        if let Some(mut connection) = opened {
            connection.run().await;
        }
    }

    async fn open(self, incoming: IncomingConnection) -> Option<Box<Connection>> {
        let mut handshake = Handshake::new(self.0, incoming);
        let header = time::timeout_at(handshake.deadline, handshake.receive_header()).await.ok()?.ok()?;
        match header {
            [b'A', b'M', b'Q', b'P', _, 1, 0, 0] => v1::open(handshake, header).await,
            _ => v0::open(handshake, header).await,
        }
    }
}
