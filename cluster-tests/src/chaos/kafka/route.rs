//! Connects a Kafka client to a partition's leader or to the group's coordinator, and notices when a connection fails.

use std::{collections::VecDeque, io, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_client::connector;
use tokio::time;

use super::{Notes, TOPIC};
use crate::{
    chaos::logins::{Secrets, USER},
    cluster::Cluster,
    kafka::{
        Connection,
        messages::{FindCoordinatorRequest, MetadataRequest, metadata_request::MetadataRequestTopic},
        text, topic,
    },
    tls::Connector,
};

/// A paused node accepts connections and requests, and never responds.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
const CONNECT_LIMIT: Duration = Duration::from_secs(2);
const CONNECT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// One client's view of the cluster.
#[derive(Clone)]
pub struct Route {
    pub(super) notes: Notes,
    pub(super) topic: &'static str,
    partition: i32,
    /// The kind of coordinator to find: 0 for a group, 1 for a transactional id.
    key_type: i8,
    /// If set, opens the connections instead of TCP.
    connector: Option<Arc<dyn connector::Connector>>,
    /// The nodes to ask, in turn. Those that join later are learned from answers.
    known: VecDeque<SocketAddr>,
    /// The TLS connector and the credentials, on a secure cluster.
    tls: Option<(Connector, Secrets)>,
    /// The newest leader epoch seen. Metadata with an earlier epoch is ignored.
    pub(super) leader_epoch: i32,
}

impl Route {
    pub(super) fn new(cluster: &Cluster, secrets: Option<&Secrets>) -> Result<Self> {
        let tls =
            cluster.security().map(|security| security.connector(None)).transpose()?.zip(secrets.cloned());
        let known = cluster.node_ids().into_iter().map(|node_id| cluster.kafka_address(node_id));
        let (notes, known) = (Notes::default(), known.collect::<Result<_>>()?);
        Ok(Self {
            notes,
            topic: TOPIC,
            partition: 0,
            key_type: 0,
            connector: None,
            known,
            tls,
            leader_epoch: -1,
        })
    }

    /// Returns a route to a topic's first partition, on a cluster without logins.
    pub fn through(
        connector: Arc<dyn connector::Connector>,
        nodes: Vec<SocketAddr>,
        topic: &'static str,
    ) -> Self {
        let (notes, connector, known) = (Notes::default(), Some(connector), nodes.into());
        Self { notes, topic, partition: 0, key_type: 0, connector, known, tls: None, leader_epoch: -1 }
    }

    /// Returns a route to another partition of the topic.
    pub fn to_partition(&self, partition: i32) -> Self {
        Self { partition, leader_epoch: -1, ..self.clone() }
    }

    /// Returns a route on which [`Self::connect`] takes a transactional id in place of a group.
    pub fn to_transactions(&self) -> Self {
        Self { key_type: 1, ..self.clone() }
    }

    /// Returns the reason for the latest retry on this route, or on one that was derived from it.
    pub fn last_failure(&self) -> String {
        self.notes.lock().last_failure.clone()
    }

    /// Whether clients retry after this error code. If so, it becomes the last failure.
    pub fn must_retry(&self, request: &str, code: i16) -> bool {
        matches!(self.notes.is_success(request, code), Ok(false))
    }

    /// Connects to the coordinator of this group, or without one to a partition's leader, however long that takes.
    pub async fn connect(&mut self, group: Option<&str>) -> Connection {
        loop {
            time::sleep(CONNECT_AGAIN_AFTER).await;
            self.known.rotate_left(1);
            let connected = time::timeout(ANSWER_LIMIT, self.try_connect(group)).await;
            match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(connection) => return connection,
                Err(error) => self.notes.lock().last_failure = format!("connecting: {error:#}"),
            }
        }
    }

    /// Awaits a call. Returns `None` if the connection breaks or the call times out.
    ///
    /// # Errors
    /// When the response is malformed.
    pub async fn attempt<T>(&self, call: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        self.notes.lock().last_failure = match time::timeout(ANSWER_LIMIT, call).await {
            Ok(Err(error)) if error.is::<io::Error>() => format!("{error:#}"),
            Ok(answer) => return answer.map(Some),
            Err(_) => "no answer".to_owned(),
        };
        Ok(None)
    }

    async fn try_connect(&mut self, group: Option<&str>) -> Result<Connection> {
        let asked = self.known[0];
        let mut connection = self.open(asked).await?;
        let named = match group {
            Some(group) => coordinator(&mut connection, self.key_type, group).await?,
            None => self.leader(&mut connection).await?,
        };
        if !self.known.contains(&named) {
            self.known.push_back(named);
        }
        if named == asked { Ok(connection) } else { self.open(named).await }
    }

    /// Connects to one node, whatever it leads.
    ///
    /// # Errors
    /// When the node does not accept the connection.
    pub async fn open(&self, address: SocketAddr) -> Result<Connection> {
        if let Some(connector) = &self.connector {
            return Ok(Connection::over(connector.connect(address.to_string(), CONNECT_LIMIT).await?));
        }
        let mut connection = Connection::open(address, self.tls.as_ref().map(|(tls, _)| tls)).await?;
        // Unless it is renewed, a JWT expires while the connection is open.
        match &self.tls {
            Some((_, secrets)) if rand::random() => drop(connection.log_in_by_token(&secrets.jwt()).await?),
            Some((_, secrets)) => connection.log_in(USER, &secrets.password()).await?,
            None => {}
        }
        Ok(connection)
    }

    /// Logs in again, if the cluster is secure. Returns whether the connection survived.
    pub(super) async fn renew(&self, connection: &mut Connection) -> Result<bool> {
        let Some((_, secrets)) = &self.tls else { return Ok(true) };
        Ok(self
            .attempt(connection.log_in_by_token(&secrets.jwt()))
            .await
            .context("renewing a login")?
            .is_some())
    }

    async fn leader(&mut self, connection: &mut Connection) -> Result<SocketAddr> {
        let requested = vec![MetadataRequestTopic::default().with_name(Some(topic(self.topic)))];
        let request = MetadataRequest::default().with_topics(Some(requested));
        let metadata = connection.call(12, &request.with_allow_auto_topic_creation(false)).await?;
        let mut partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
        let partition = partitions.find(|found| found.partition_index == self.partition);
        let partition = partition.with_context(|| format!("no partition is in {:?}", metadata.topics))?;
        let leader = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
        let leader = leader.context("no leader is named")?;
        ensure!(partition.leader_epoch >= self.leader_epoch, "an earlier leader is named");
        self.leader_epoch = partition.leader_epoch;
        address(&leader.host, leader.port)
    }
}

async fn coordinator(connection: &mut Connection, key_type: i8, key: &str) -> Result<SocketAddr> {
    let request = FindCoordinatorRequest::default().with_key_type(key_type).with_key(text(key));
    let found = connection.call(3, &request).await?;
    ensure!(found.error_code == 0, "{found:?}");
    address(&found.host, found.port)
}

fn address(host: &str, port: i32) -> Result<SocketAddr> {
    Ok(SocketAddr::new(host.parse().with_context(|| format!("the host {host:?}"))?, port.try_into()?))
}
