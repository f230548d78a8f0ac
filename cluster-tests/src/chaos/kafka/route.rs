//! Connects a Kafka client to the topic's leader or to the group's coordinator, and notices when a connection fails.

use std::{collections::VecDeque, io, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, ensure};
use skein_proto::names::DEFAULT_NAMESPACE;
use tokio::time;

use super::{Notes, TOPIC};
use crate::{
    cluster::Cluster,
    kafka::{
        Connection,
        messages::{FindCoordinatorRequest, MetadataRequest, metadata_request::MetadataRequestTopic},
        text, topic,
    },
    security,
    tls::Connector,
};

const USER: &str = "kafka";

/// A node that is paused accepts connections and requests, and says nothing.
const ANSWER_LIMIT: Duration = Duration::from_secs(4);
const CONNECT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// One client's view of the cluster.
#[derive(Clone)]
pub(super) struct Route {
    pub notes: Notes,
    /// The nodes to ask, in turn. Those that join later are learned from answers.
    known: VecDeque<SocketAddr>,
    /// On a secure cluster, with the password of a user that has no role.
    tls: Option<(Connector, String)>,
    /// A node that names a leader of an earlier epoch is not believed.
    leader_epoch: i32,
}

impl Route {
    pub(super) async fn new(cluster: &Cluster, notes: &Notes) -> Result<Self> {
        let mut tls = None;
        if let Some(security) = cluster.security() {
            let password = format!("{:032x}", rand::random::<u128>());
            cluster.create_user(USER, &password, &[security::all_in(DEFAULT_NAMESPACE)]).await?;
            tls = Some((security.connector(None)?, password));
        }
        let known = cluster.node_ids().into_iter().map(|node_id| cluster.kafka_address(node_id));
        Ok(Self { notes: notes.clone(), known: known.collect::<Result<_>>()?, tls, leader_epoch: -1 })
    }

    /// Connects to the coordinator of this group, or without one to the topic's leader, however long that takes.
    pub(super) async fn connect(&mut self, group: Option<&str>) -> Connection {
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

    /// Returns `None` if the connection breaks or stays silent. A malformed response is an error.
    pub(super) async fn attempt<T>(&self, call: impl Future<Output = Result<T>>) -> Result<Option<T>> {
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
            Some(group) => coordinator(&mut connection, group).await?,
            None => self.leader(&mut connection).await?,
        };
        if !self.known.contains(&named) {
            self.known.push_back(named);
        }
        if named == asked { Ok(connection) } else { self.open(named).await }
    }

    async fn open(&self, address: SocketAddr) -> Result<Connection> {
        let mut connection = Connection::open(address, self.tls.as_ref().map(|(tls, _)| tls)).await?;
        if let Some((_, password)) = &self.tls {
            connection.log_in(USER, password).await?;
        }
        Ok(connection)
    }

    async fn leader(&mut self, connection: &mut Connection) -> Result<SocketAddr> {
        let requested = vec![MetadataRequestTopic::default().with_name(Some(topic(TOPIC)))];
        let request = MetadataRequest::default().with_topics(Some(requested));
        let metadata = connection.call(12, &request.with_allow_auto_topic_creation(false)).await?;
        let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
        let partition = partition.with_context(|| format!("no partition is in {:?}", metadata.topics))?;
        let leader = metadata.brokers.iter().find(|broker| broker.node_id == partition.leader_id);
        let leader = leader.context("no leader is named")?;
        ensure!(partition.leader_epoch >= self.leader_epoch, "an earlier leader is named");
        self.leader_epoch = partition.leader_epoch;
        address(&leader.host, leader.port)
    }
}

async fn coordinator(connection: &mut Connection, group: &str) -> Result<SocketAddr> {
    let found = connection.call(3, &FindCoordinatorRequest::default().with_key(text(group))).await?;
    ensure!(found.error_code == 0, "{found:?}");
    address(&found.host, found.port)
}

fn address(host: &str, port: i32) -> Result<SocketAddr> {
    Ok(SocketAddr::new(host.parse().with_context(|| format!("the host {host:?}"))?, port.try_into()?))
}
