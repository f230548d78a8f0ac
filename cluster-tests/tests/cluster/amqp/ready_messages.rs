//! Tests the features that depend on which messages are ready: polls, releases, limits, discards and priorities.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{cluster::Setup, scenario, wait};
use skein_proto::{
    FAILOVER_METADATA,
    names::DEFAULT_GROUP,
    schema::broker::{
        Arguments, Cancel, ConsumeRequest, ConsumeResponse, CreateGroupRequest, Credit, DeclareQueueRequest,
        DiscardReadyRequest, Filter, Message, MessageBatch, OffsetRange, Poll, QueueDeclaration,
        RemoveQueueRequest, SendRequest, StreamNack, StreamSettle, Subscribe, Value,
        broker_client::BrokerClient, consume_request::Request as Ask,
        declarations_client::DeclarationsClient, filter, queues_client::QueuesClient, value::Kind,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Request, Status, Streaming, metadata::MetadataValue, transport::Channel};

const LIMIT: Duration = Duration::from_secs(90);

/// One queue, through one node.
struct Queue {
    channel: Channel,
    name: &'static str,
}

/// A consume stream that its node resumes after leader changes.
struct Stream(mpsc::UnboundedSender<ConsumeRequest>, Streaming<ConsumeResponse>);

impl Queue {
    async fn declare(
        channel: &Channel,
        name: &'static str,
        auto_delete: bool,
        arguments: &[(&str, i64)],
    ) -> Result<Self> {
        let value =
            |&(name, number): &(&str, i64)| (name.to_owned(), Value { kind: Some(Kind::Integer(number)) });
        let arguments = Some(Arguments { values: arguments.iter().map(value).collect() });
        let declaration = Some(QueueDeclaration { durable: true, exclusive: false, auto_delete, arguments });
        let request = DeclareQueueRequest { name: name.to_owned(), declaration };
        DeclarationsClient::new(channel.clone()).declare_queue(request).await?;
        Ok(Self { channel: channel.clone(), name })
    }

    /// Returns the number of ready messages and of consumers; `None` if there is no such queue.
    async fn counts(&self) -> Result<Option<(u64, u32)>> {
        let request = DeclareQueueRequest { name: self.name.to_owned(), declaration: None };
        match DeclarationsClient::new(self.channel.clone()).declare_queue(request).await {
            Ok(found) => Ok(Some((found.get_ref().ready_messages, found.get_ref().consumers))),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    /// Publishes a message with a body of 4 bytes for each priority.
    async fn send(&self, priorities: &[u32]) -> Result<()> {
        let message = |&priority: &u32| Message { body: "body".into(), priority, ..Message::default() };
        let batch = Some(MessageBatch { messages: priorities.iter().map(message).collect() });
        let request = SendRequest { queue: self.name.to_owned(), batch, ..SendRequest::default() };
        BrokerClient::new(self.channel.clone()).send(request).await?;
        Ok(())
    }

    /// Opens a stream with this much credit, or one that polls.
    async fn subscribe(&self, credit: Option<u32>, exclusive: bool) -> Result<Stream, Status> {
        let subscribe = Subscribe {
            queue: self.name.to_owned(),
            group: DEFAULT_GROUP.to_owned(),
            credit: credit.map(|messages| Credit { messages, bytes: 0 }),
            polls: credit.is_none(),
            exclusive,
            counts_prefetched: true,
            ..Subscribe::default()
        };
        self.open(subscribe).await
    }

    async fn open(&self, subscribe: Subscribe) -> Result<Stream, Status> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        let _ = requests.send(ConsumeRequest { request: Some(Ask::Subscribe(subscribe)) });
        let mut request = Request::new(UnboundedReceiverStream::new(outgoing));
        request.metadata_mut().insert(FAILOVER_METADATA, MetadataValue::from_static("node"));
        let mut responses = BrokerClient::new(self.channel.clone()).consume(request).await?.into_inner();
        responses.message().await?;
        Ok(Stream(requests, responses))
    }
}

impl Stream {
    /// Polls or cancels. Returns the offsets that arrive up to the response, and whether each may be a redelivery.
    async fn ask(&mut self, request: Ask) -> Result<Vec<(u64, bool)>> {
        self.0.send(ConsumeRequest { request: Some(request) })?;
        let mut got = Vec::new();
        loop {
            let response = self.1.message().await?.context("the stream ended")?;
            for batch in response.deliveries {
                let offsets = batch.first_offset..batch.first_offset + u64::from(batch.count);
                got.extend(offsets.map(|offset| (offset, batch.maybe_redelivered)));
            }
            if response.cancelled || response.polled.is_some() {
                return Ok(got);
            }
        }
    }

    fn release(&self, first: u64) -> Result<()> {
        let nack = StreamNack {
            offsets: Some(OffsetRange { first, count: 1 }),
            release: true,
            ..StreamNack::default()
        };
        let settle = StreamSettle { nacks: vec![nack], ..StreamSettle::default() };
        Ok(self.0.send(ConsumeRequest { request: Some(Ask::Settle(settle)) })?)
    }

    async fn drain(&mut self, messages: u32) -> Result<Vec<(u64, bool)>> {
        self.0.send(ConsumeRequest { request: Some(Ask::Credit(Credit { messages, bytes: 0 })) })?;
        self.ask(Ask::Poll(Poll {})).await
    }

    async fn poll(&mut self) -> Result<Option<(u64, bool)>> {
        Ok(self.ask(Ask::Poll(Poll {})).await?.pop())
    }
}

async fn limits_priorities_and_discards(channel: &Channel) -> Result<()> {
    let queue = Queue::declare(channel, "limited", false, &[("x-max-length-bytes", 12)]).await?;
    queue.send(&[0; 5]).await?;
    let mut poller = queue.subscribe(None, false).await?;
    ensure!(poller.poll().await? == Some((2, false)), "three bodies fit");
    queue.send(&[0]).await?;
    ensure!(queue.counts().await? == Some((3, 0)), "the one that is held does not count");
    let mut declarations = DeclarationsClient::new(channel.clone());
    let remove = || RemoveQueueRequest { name: queue.name.to_owned(), if_unused: true, if_empty: true };
    ensure!(declarations.remove_queue(remove()).await.is_err(), "it is not empty");
    let discarded = declarations.discard_ready(DiscardReadyRequest { queue: queue.name.to_owned() }).await?;
    ensure!(discarded.get_ref().discarded_messages == 3 && poller.poll().await?.is_none(), "{discarded:?}");
    ensure!(declarations.remove_queue(remove()).await?.get_ref().removed);

    let queue = Queue::declare(channel, "urgent", false, &[("x-max-priority", 200)]).await?;
    queue.send(&[10, 200, 255, 100]).await?;
    let mut poller = queue.subscribe(None, false).await?;
    for offset in [1, 2, 3, 0] {
        ensure!(poller.poll().await? == Some((offset, false)), "{offset} comes next");
    }
    Ok(())
}

async fn queues_that_go_by_themselves(channel: &Channel) -> Result<()> {
    let queue = Queue::declare(channel, "temporary", true, &[]).await?;
    let mut consumer = queue.subscribe(Some(1), false).await?;
    consumer.ask(Ask::Cancel(Cancel {})).await?;
    ensure!(queue.counts().await?.is_none(), "it goes with its last consumer");

    let queue = Queue::declare(channel, "expiring", false, &[("x-expires", 300)]).await?;
    wait::until("publishing to be no use", LIMIT, async || {
        ensure!(queue.send(&[0]).await.is_err(), "the queue takes messages");
        Ok(())
    })
    .await?;
    ensure!(queue.counts().await?.is_none());
    Ok(())
}

#[tokio::test]
async fn ready_messages_are_counted_limited_and_flagged_through_leader_changes() {
    scenario::run_with(&Setup { shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let channel = scenario.cluster.channel(1)?;
        let declare = async || Queue::declare(&channel, "orders", false, &[]).await;
        let queue = wait::until("the cluster to have declared queues", LIMIT, declare).await?;
        scenario.cluster.make_leader(queue.name, 2).await?;
        limits_priorities_and_discards(&channel).await?;
        queues_that_go_by_themselves(&channel).await?;

        queue.send(&[0; 40]).await?;
        let there = Queue { channel: scenario.cluster.channel(3)?, name: queue.name };
        let _exclusive = there.subscribe(Some(2), true).await?;
        ensure!(queue.counts().await? == Some((38, 1)));
        scenario.cluster.make_leader(queue.name, 3).await?;
        ensure!(queue.subscribe(Some(1), false).await.is_err(), "the consumer is still exclusive");
        let mut poller = queue.subscribe(None, false).await?;
        ensure!(poller.poll().await? == Some((2, false)), "a leadership transfer leaves no doubt");

        scenario.cluster.kill(3)?;
        let mut got = Vec::new();
        while let Some(message) = poller.poll().await? {
            got.push(message);
        }
        ensure!(got.len() == 39 && got[..2] == [(0, true), (1, true)] && got[38] == (39, false), "{got:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_filtered_group_is_drained_and_releases_messages_through_a_leader_change() {
    scenario::run_with(&Setup { shards: 1, ..Setup::default() }, LIMIT, async |scenario| {
        let channel = scenario.cluster.channel(1)?;
        let declare = async || Queue::declare(&channel, "orders", false, &[]).await;
        let orders = wait::until("the cluster to have declared queues", LIMIT, declare).await?;
        scenario.cluster.make_leader(orders.name, 2).await?;
        let (queue, group) = (orders.name.to_owned(), "wanted".to_owned());
        let filter = Some(Filter { filter: Some(filter::Filter::KeyEquals("9".into())) });
        let create = CreateGroupRequest {
            queue: queue.clone(),
            group: group.clone(),
            filter,
            ..CreateGroupRequest::default()
        };
        QueuesClient::new(channel.clone()).create_group(create).await?;
        let message = |offset: u32| Message { key: (offset % 10).to_string().into(), ..Message::default() };
        let batch = Some(MessageBatch { messages: (0..35).map(message).collect() });
        BrokerClient::new(channel.clone())
            .send(SendRequest { queue: queue.clone(), batch, ..SendRequest::default() })
            .await?;

        let credit = Some(Credit::default());
        let subscribe = Subscribe { queue, group, credit, counts_prefetched: true, ..Subscribe::default() };
        let mut consumer = orders.open(subscribe).await?;
        assert_eq!(consumer.drain(2).await?, [(9, false), (19, false)]);
        consumer.release(9)?;
        assert_eq!(consumer.drain(2).await?, [(9, true)]);
        assert_eq!(consumer.drain(0).await?, []);

        scenario.cluster.kill(2)?;
        consumer.release(19)?;
        assert_eq!(consumer.drain(0).await?, []);
        let got = consumer.drain(9).await?;
        ensure!(matches!(got[..], [(19, true), (29, _)]), "{got:?}");
        Ok(())
    })
    .await;
}
