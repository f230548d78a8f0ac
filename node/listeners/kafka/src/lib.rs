//! Kafka's protocol.
//!
//! One task serves a connection. It proposes the batches of each Produce as soon as it has read them, serves all other
//! requests one at a time, and answers in the order of the requests.

mod acls;
mod broker_configs;
mod call;
mod closing;
mod config_values;
mod configs;
mod connection;
mod dispatch;
mod features;
mod fetch;
mod frames;
mod groups;
mod limits;
mod login;
mod memory;
mod metadata;
mod offsets;
mod partitions;
mod produce;
mod quotas;
mod ranks;
mod refusal;
mod replicas;
mod sasl;
mod share;
mod share_offsets;
mod topics;
mod traffic;
mod transactions;
mod users;

use std::{convert::Infallible, sync::Arc, time::Duration};

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use skein_node_config::KafkaConfig;
use skein_node_env::{
    Env,
    tasks::boxed,
    telemetry::{LogLimit, Metrics},
};
use skein_node_service::{
    ServiceSlot,
    listener::{GaugeGuard, IncomingConnection, ShedPolicy, ShedWatch},
};
use tokio::{io, time};

use self::{
    closing::Closing,
    connection::Connection,
    frames::{FrameMemory, Reader, Writer},
    login::{AdmittedConnection, ConnectionGate, Login},
    ranks::Ranks,
};

/// How long a node may reach no quorum before it closes its connections. Clients would keep asking it for leaders.
const CUT_OFF_MAX: Duration = Duration::from_secs(2);

/// How long a slow node keeps its connections while it hands its shards over. Its answers name the new leaders.
const HANDOVER_WAIT: Duration = Duration::from_secs(1);

/// Serves the Kafka connections of one node.
pub struct KafkaListener {
    env: Env,
    config: KafkaConfig,
    slot: ServiceSlot,
    memory: FrameMemory,
    ranks: Ranks,
    shedding: ShedWatch,
    connections: Gauge,
    errors: Counter,
    warnings: LogLimit,
}

impl KafkaListener {
    /// Creates the listener and registers its metrics. `budget_bytes` sizes its memory for requests and answers.
    pub fn new(
        env: &Env,
        config: &KafkaConfig,
        budget_bytes: usize,
        slot: &ServiceSlot,
        metrics: &Metrics,
    ) -> Arc<Self> {
        let (connections, errors) = (Gauge::default(), Counter::default());
        metrics.register("skein_kafka_connections", "Open Kafka connections.", connections.clone());
        let closed = "Kafka connections that the node has closed because of an error.";
        metrics.register("skein_kafka_connection_errors_total", closed, errors.clone());
        Arc::new(Self {
            env: env.clone(),
            config: config.clone(),
            slot: slot.clone(),
            memory: FrameMemory::new(budget_bytes),
            ranks: Ranks::default(),
            shedding: ShedWatch::default(),
            connections,
            errors,
            warnings: LogLimit::default(),
        })
    }

    /// Closes the connections whenever the node is sick or cut off. Never returns.
    pub async fn watch_quorum(self: Arc<Self>) {
        self.shedding.watch(&self.slot, ShedPolicy { cut_off_max: CUT_OFF_MAX, is_eager: true }).await;
    }

    /// Serves a connection until it has ended. The protocol cannot tell a client why that is, so the log does.
    #[boxed]
    pub async fn serve(self: Arc<Self>, incoming: IncomingConnection) {
        let (remote_addr, _counted) = (incoming.info.remote_addr, GaugeGuard::new(&self.connections));
        let stats = Arc::clone(&incoming.stats);
        // A slow node refuses nobody: metadata steers the clients, and it may still lead a shard.
        let shed = async {
            let shed = self.shedding.wait(remote_addr.ip()).await;
            if !shed.is_mandatory {
                let _ = time::timeout(HANDOVER_WAIT, self.shedding.wait_mandatory()).await;
            }
            stats.dismiss(&shed.reason);
            Closing::Refused(shed.reason)
        };
        let closing = tokio::select! {
            biased;
            closing = shed => closing,
            closing = self.run_connection(incoming) => closing,
        };
        if !matches!(closing, Closing::Ended) {
            self.errors.inc();
            if self.warnings.allows() {
                tracing::info!(%remote_addr, why = closing.to_string(), "a Kafka connection is closed");
            }
        }
    }

    async fn run_connection(&self, incoming: IncomingConnection) -> Closing {
        let IncomingConnection { socket, info, listener, stats, lacks_tls, is_tls, admit } = incoming;
        if lacks_tls {
            return Closing::LacksTls;
        }
        let rank = self.ranks.newest();
        let (read, write) = io::split(socket);
        let (mut reader, mut writer) = (Reader::new(read, &self.memory), Writer::new(write, &self.memory));
        // Boxed, so that an open connection does not keep the memory of its login.
        let gate = ConnectionGate { info: &info, listener: &listener, admit: &*admit };
        let login = Box::pin(Login::run(&self.env, &self.slot, gate, &mut reader, &mut writer)).await;
        let AdmittedConnection { service, mut context, mut admitted } = match login {
            Ok(logged_in) => logged_in,
            Err(closing) => return closing,
        };
        context.stats = Some(Arc::clone(&stats));
        let connection = Connection::new(&service, &context, &self.config, &self.memory, &rank, is_tls);
        let serving = async {
            loop {
                connection.run(&mut reader, &mut writer).await?;
                Box::pin(Login::renew(&self.env, &service, &context, &mut reader, &mut writer)).await?;
            }
        };
        tokio::select! {
            biased;
            Err::<Infallible, Closing>(closing) = serving => closing,
            revoked = admitted.revoked() => Closing::Refused(revoked.to_string()),
            () = info.closed.cancelled() => if stats.is_dismissed() { Closing::Ended } else { Closing::Evicted },
        }
    }
}
