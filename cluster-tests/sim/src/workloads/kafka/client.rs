//! The Kafka workloads' client, which repeats each request until it has a final answer.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use skein_cluster_tests::{
    chaos::kafka::Route,
    kafka::{self, Connection, Record, ResponseError, Sequenced, messages::InitProducerIdRequest},
};
use tokio::time;

use crate::{
    clients::{Clients, STEP_LIMIT},
    world::KAFKA_PORT,
};

const PROBE_EVERY: Duration = Duration::from_millis(700);

pub(crate) struct Topic<'a> {
    pub(crate) route: Route,
    cx: &'a Clients,
    name: &'static str,
    nodes: Vec<SocketAddr>,
}

/// A connection that follows a leader or a coordinator.
pub(crate) struct Link {
    /// The number of attempts without a final answer. Each of them may take effect at any later time.
    pub(crate) retry_count: usize,
    route: Route,
    group: Option<&'static str>,
    connection: Option<Connection>,
}

pub(crate) struct Partition {
    pub(crate) link: Link,
    topic: &'static str,
    index: i32,
    next: Option<Sequenced>,
}

impl<'a> Topic<'a> {
    pub(crate) async fn create(
        cx: &'a Clients,
        name: &'static str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Result<Self> {
        let nodes = cx.addresses(KAFKA_PORT).into_iter().map(|node| node.parse());
        let nodes: Vec<SocketAddr> = nodes.collect::<Result<_, _>>()?;
        let route = Route::through(Arc::new(cx.network.clone()), nodes.clone(), name);
        cx.retry("the topic to be created", async || {
            let mut node = route.open(nodes[rand::random_range(0..nodes.len())]).await?;
            let created =
                route.attempt(node.create_topic(name, partitions, configs)).await?.context("no answer")?;
            ensure!(
                [0, ResponseError::TopicAlreadyExists.code()].contains(&created.error_code),
                "{created:?}"
            );
            Ok(())
        })
        .await?;
        Ok(Self { route, cx, name, nodes })
    }

    pub(crate) fn partition(&self, index: i32) -> Partition {
        let link =
            Link { retry_count: 0, route: self.route.to_partition(index), group: None, connection: None };
        Partition { link, topic: self.name, index, next: None }
    }

    pub(crate) fn coordinator(&self, group: &'static str) -> Link {
        Link { retry_count: 0, route: self.route.clone(), group: Some(group), connection: None }
    }

    pub(crate) fn transaction_coordinator(&self, id: &'static str) -> Link {
        Link { route: self.route.to_transactions(), ..self.coordinator(id) }
    }

    /// Fails unless the work ends within [`STEP_LIMIT`] after the faults.
    pub(crate) async fn in_time<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let limit = async {
            self.cx.until_healed().await;
            time::sleep(STEP_LIMIT).await;
        };
        tokio::select! {
            biased;
            outcome = Box::pin(work) => outcome,
            () = limit => bail!("the clients did not end; the last failure was: {}", self.route.last_failure()),
        }
    }

    /// Probes every node while the faults last. Clients that follow leaders would rarely meet a deposed one.
    pub(crate) async fn probe_nodes(&self, probe: impl AsyncFn(&mut Connection) -> Result<()>) -> Result<()> {
        try_join_all(self.nodes.iter().map(async |node| {
            let mut kept = None;
            while self.cx.is_running() {
                let attempt = self.route.attempt(async {
                    let mut connection = match kept.take() {
                        Some(connection) => connection,
                        None => self.route.open(*node).await?,
                    };
                    probe(&mut connection).await.map(|()| connection)
                });
                kept = attempt.await.with_context(|| format!("at {node}"))?;
                time::sleep(PROBE_EVERY).await;
            }
            Ok(())
        }))
        .await
        .map(drop)
    }
}

impl Link {
    /// Repeats a call, which returns an error code and an answer. Fails on a final error that is not expected.
    pub(crate) async fn try_call<T>(
        &mut self,
        request: &str,
        expected: &[ResponseError],
        call: impl AsyncFn(&mut Connection) -> Result<(i16, T)>,
    ) -> Result<Result<T, ResponseError>> {
        loop {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => Box::pin(self.route.connect(self.group)).await,
            };
            let answer = self.route.attempt(Box::pin(call(&mut connection))).await?;
            if let Some((code, answer)) = answer.filter(|(code, _)| !self.route.must_retry(request, *code)) {
                self.connection = Some(connection);
                let Some(error) = ResponseError::try_from_code(code) else { return Ok(Ok(answer)) };
                ensure!(expected.contains(&error), "{request} was answered with {error:?}");
                return Ok(Err(error));
            }
            self.retry_count += 1;
        }
    }

    pub(crate) async fn call<T>(
        &mut self,
        request: &str,
        call: impl AsyncFn(&mut Connection) -> Result<(i16, T)>,
    ) -> Result<T> {
        Ok(self.try_call(request, &[], call).await??)
    }
}

impl Partition {
    /// Produces a batch as the partition's only producer, whose sequence numbers must therefore be the offsets.
    pub(crate) async fn append(&mut self, records: &[Record]) -> Result<()> {
        let next = match self.next {
            Some(next) => next,
            None => self.link.call("InitProducerId", new_producer).await?,
        };
        let batch = kafka::batch(records, Some(next))?;
        let produce = async |node: &mut Connection| {
            let answer = node.produce(self.topic, self.index, batch.clone()).await?;
            Ok((answer.error_code, answer.base_offset))
        };
        let offset = self.link.call("Produce", produce).await?;
        ensure!(offset == i64::from(next.sequence), "{next:?} was stored at offset {offset}");
        self.next = Some(Sequenced { sequence: next.sequence + i32::try_from(records.len())?, ..next });
        Ok(())
    }

    /// Returns records from an offset on, and the high watermark. Does not wait for any.
    pub(crate) async fn fetch(&mut self, from: i64) -> Result<(Vec<Record>, i64)> {
        let fetch = async |node: &mut Connection| {
            node.fetch(self.topic, self.index, from, 0).await.map(|answer| (answer.error_code, answer))
        };
        let answer = self.link.call("Fetch", fetch).await?;
        let records = kafka::records_in(&answer)?.into_iter().skip_while(|record| record.offset < from);
        Ok((records.collect(), answer.high_watermark))
    }
}

async fn new_producer(node: &mut Connection) -> Result<(i16, Sequenced)> {
    let given = node.call(4, &InitProducerIdRequest::default().with_transactional_id(None)).await?;
    Ok((
        given.error_code,
        Sequenced { producer: given.producer_id.0, epoch: given.producer_epoch, sequence: 0 },
    ))
}
