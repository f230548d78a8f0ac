//! Creates and deletes the queues, groups and topic of a measurement.

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use skein_client::{Client, Error, Position, QueueSettings, Reason, Retention};

use super::{BenchArgs, SETUP_CALLS_MAX};

/// The names of a measurement's queues, groups and topic.
pub(super) struct Queues {
    pub(super) names: Vec<String>,
    /// The groups of each queue; none if nothing is consumed.
    pub(super) groups: Vec<String>,
    /// `None` if messages are published to the queues.
    topic: Option<String>,
}

impl Queues {
    pub(super) fn new(args: &BenchArgs) -> Self {
        let run_id = rand::random::<u32>();
        let group_count = if args.consumers > 0 { args.groups } else { 0 };
        Self {
            names: (0..args.queues).map(|queue| format!("bench-{run_id:08x}-{queue}")).collect(),
            groups: (0..group_count).map(|group| format!("bench-{group}")).collect(),
            topic: args.shape.bindings().next().map(|_| format!("bench-{run_id:08x}-0-topic")),
        }
    }

    /// Returns the queue of a consumer.
    pub(super) fn queue_of(&self, index: u32) -> &str {
        &self.names[index as usize % self.names.len()]
    }

    /// Returns a producer's topic or queue.
    pub(super) fn destination_of(&self, index: u32) -> &str {
        self.topic.as_deref().unwrap_or_else(|| self.queue_of(index))
    }

    pub(super) async fn create(&self, client: &Client, args: &BenchArgs) -> anyhow::Result<()> {
        stream::iter(&self.names)
            .map(Ok)
            .try_for_each_concurrent(SETUP_CALLS_MAX, |queue| self.create_one(client, queue, args))
            .await
            .context("cannot create the queues")?;
        let Some(topic) = &self.topic else { return Ok(()) };
        client.create_topic(topic, None).await.context("cannot create the topic")?;
        stream::iter(args.shape.bindings().zip(self.names.iter().cycle()))
            .map(Ok)
            .try_for_each_concurrent(SETUP_CALLS_MAX, |(filter, queue)| async move {
                client.bind(topic, queue, Some(filter)).await.map(drop)
            })
            .await
            .context("cannot bind the queues")
    }

    /// Deletes the topic and the queues. Some may not exist, if their creation failed or was interrupted.
    pub(super) async fn delete(&self, client: &Client) -> anyhow::Result<()> {
        if let Some(topic) = &self.topic {
            unless_gone(client.delete_topic(topic).await.map(drop)).context("cannot delete the topic")?;
        }
        stream::iter(&self.names)
            .map(Ok)
            .try_for_each_concurrent(SETUP_CALLS_MAX, |queue| async move {
                unless_gone(client.delete_queue(queue).await.map(drop))
            })
            .await
            .context("cannot delete the queues")
    }

    async fn create_one(&self, client: &Client, queue: &str, args: &BenchArgs) -> Result<(), Error> {
        // Without consumers everything is kept until it is read at the end.
        let keeps_acked = args.replay && args.consumers > 0;
        let retention = if keeps_acked { Retention::Limits } else { Retention::default() };
        client.create_queue(queue, QueueSettings { retention, ..args.shape.settings() }).await?;
        for group in &self.groups {
            match args.shape.filter() {
                Some(filter) => client.create_filtered_group(queue, group, Position::First, filter).await?,
                None => client.create_group(queue, group, Position::First).await?,
            };
        }
        Ok(())
    }
}

fn unless_gone(deleted: Result<(), Error>) -> Result<(), Error> {
    match deleted {
        Err(error) if matches!(error.reason(), Reason::QueueNotFound | Reason::TopicNotFound) => Ok(()),
        other => other,
    }
}
