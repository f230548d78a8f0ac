//! Creates, binds, looks up and deletes topics, and publishes to them with a single call.

use skein_proto::broker::{self, Reason};

use crate::{
    client::{Client, Repeat},
    declarations::TopicDeclaration,
    error::Error,
    filter::Filter,
    message::Message,
    resolver::topics_client,
    unary::SendOptions,
};

/// A name to publish messages to. It routes each message to the queues whose bindings match it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topic {
    /// Unique among topics. A queue may have the same name if one of the two was declared.
    pub name: String,
    /// The queue that gets messages that no binding matches.
    pub alternate_queue: Option<String>,
    /// Which queues get which messages. A queue may have several bindings, but gets each message once.
    pub bindings: Vec<Binding>,
    /// How it was declared; `None` if it was created. [`Client::list_bindings`] returns the declared bindings.
    pub declaration: Option<TopicDeclaration>,
}

/// Gives a queue some or all messages of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Binding {
    /// The queue.
    pub queue: String,
    /// The filter for these messages; `None` for all.
    pub filter: Option<Filter>,
}

/// The result of publishing messages to a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicPublishResult {
    /// How many copies the topic's queues got in total.
    pub copies: u32,
    /// How many messages no queue got.
    pub unrouted: u32,
}

impl Client {
    /// Creates a topic, and returns whether it did: a topic that exists with the same alternate queue is left as it is.
    /// If an answer was lost and the call repeated, returns `false` even though this call created the topic.
    ///
    /// # Errors
    /// When a topic of that name exists with another alternate queue, or a queue of that name; when the name is not
    /// allowed, the alternate queue does not exist, or the cluster does not answer.
    pub async fn create_topic(&self, name: &str, alternate_queue: Option<&str>) -> Result<bool, Error> {
        let request = broker::CreateTopicRequest {
            name: name.to_owned(),
            alternate_queue: alternate_queue.unwrap_or_default().to_owned(),
        };
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { topics_client(channel).create_topic(request).await }
            })
            .await?;
        Ok(answer.created)
    }

    /// Changes or removes the alternate queue of a topic, and returns the changed topic.
    ///
    /// # Errors
    /// When the topic or the queue does not exist, or the cluster does not answer.
    pub async fn update_topic(&self, name: &str, alternate_queue: Option<&str>) -> Result<Topic, Error> {
        let request = broker::UpdateTopicRequest {
            name: name.to_owned(),
            alternate_queue: alternate_queue.unwrap_or_default().to_owned(),
        };
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { topics_client(channel).update_topic(request).await }
            })
            .await?;
        Ok(answer.topic.unwrap_or_default().into())
    }

    /// Deletes a topic. Its queues stay.
    ///
    /// # Errors
    /// When the topic does not exist, or the cluster does not answer.
    pub async fn delete_topic(&self, name: &str) -> Result<(), Error> {
        self.router().forget_shard(name);
        let deleted = self
            .call(Repeat::Always, None, |channel| {
                let request = broker::DeleteTopicRequest { name: name.to_owned() };
                async move { topics_client(channel).delete_topic(request).await }
            })
            .await;
        match deleted {
            // The first attempt has deleted it.
            Err(Error::OutcomeUnknown(cause)) if cause.reason == Reason::TopicNotFound => Ok(()),
            other => other.map(drop),
        }
    }

    /// Returns a topic with its bindings.
    ///
    /// # Errors
    /// When the topic does not exist, or the cluster does not answer.
    pub async fn get_topic(&self, name: &str) -> Result<Topic, Error> {
        Ok(self.look_up_topic(name).await?.into())
    }

    /// Lists all topics by name.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list_topics(&self) -> Result<Vec<Topic>, Error> {
        let mut topics: Vec<Topic> = Vec::new();
        loop {
            let after = topics.last().map(|topic| topic.name.clone()).unwrap_or_default();
            let answer = self
                .call(Repeat::Reads, None, |channel| {
                    let request = broker::ListTopicsRequest { after: after.clone(), ..Default::default() };
                    async move { topics_client(channel).list_topics(request).await }
                })
                .await?;
            topics.extend(answer.topics.into_iter().map(Topic::from));
            if !answer.more {
                return Ok(topics);
            }
        }
    }

    /// Binds a queue to a topic, so that it gets the messages that match the filter, or all without one. Returns
    /// whether the binding is new. It applies to everything that is published from then on, to any node.
    ///
    /// # Errors
    /// When the topic or the queue does not exist, the filter is not allowed, the topic has the maximum number of
    /// bindings (10,000), or the cluster does not answer.
    pub async fn bind(&self, topic: &str, queue: &str, filter: Option<Filter>) -> Result<bool, Error> {
        let request = broker::BindRequest {
            topic: topic.to_owned(),
            queue: queue.to_owned(),
            filter: filter.map(Filter::into_wire),
        };
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { topics_client(channel).bind(request).await }
            })
            .await?;
        Ok(answer.changed)
    }

    /// Removes the binding with this queue and filter. Returns whether there was one.
    ///
    /// # Errors
    /// When the topic or the queue does not exist, or the cluster does not answer.
    pub async fn unbind(&self, topic: &str, queue: &str, filter: Option<Filter>) -> Result<bool, Error> {
        let request = broker::UnbindRequest {
            topic: topic.to_owned(),
            queue: queue.to_owned(),
            filter: filter.map(Filter::into_wire),
        };
        let answer = self
            .call(Repeat::Always, None, |channel| {
                let request = request.clone();
                async move { topics_client(channel).unbind(request).await }
            })
            .await?;
        Ok(answer.changed)
    }

    /// Publishes messages to a topic as one batch, and returns how they were routed. Internal retries do not store them
    /// twice. For more than a few messages a second use a [`Producer`](crate::Producer), which takes the name of a
    /// topic as well.
    ///
    /// # Errors
    /// When the topic does not exist, the batch is empty or too large (4 MiB, 16,384 messages), one of the queues is
    /// full, or the cluster does not answer. In the latter two cases some of the queues may have got it.
    pub async fn publish_to_topic(
        &self,
        topic: &str,
        messages: Vec<Message>,
    ) -> Result<TopicPublishResult, Error> {
        self.route_batch(topic, messages, SendOptions::default()).await
    }

    /// Like [`Client::publish_to_topic`], but refuses the whole batch if no queue gets one of its messages.
    ///
    /// # Errors
    /// Like [`Client::publish_to_topic`]; also with [`Reason::NotRouted`] when no queue gets one of the messages.
    pub async fn publish_to_topic_mandatory(
        &self,
        topic: &str,
        messages: Vec<Message>,
    ) -> Result<TopicPublishResult, Error> {
        self.route_batch(topic, messages, SendOptions { mandatory: true, ..SendOptions::default() }).await
    }

    async fn route_batch(
        &self,
        topic: &str,
        messages: Vec<Message>,
        options: SendOptions,
    ) -> Result<TopicPublishResult, Error> {
        let to_topic = self.has_amqp_level();
        let sent =
            self.send_batch(topic, messages.clone(), SendOptions { to_topic, ..options.clone() }).await;
        let confirm = match sent {
            // Older clusters cannot distinguish a topic from a queue, so the name of a queue is accepted as well.
            Err(Error::NotAccepted(cause)) if to_topic && cause.reason == Reason::TopicNotFound => {
                self.send_batch(topic, messages, options).await?
            }
            sent => sent?,
        };
        Ok(TopicPublishResult { copies: confirm.routed_copies, unrouted: confirm.unrouted_messages })
    }
}

impl From<broker::Topic> for Topic {
    fn from(wire: broker::Topic) -> Self {
        let binding = |binding: broker::Binding| Binding {
            queue: binding.queue,
            filter: binding.filter.and_then(Filter::from_wire),
        };
        Self {
            name: wire.name,
            alternate_queue: (!wire.alternate_queue.is_empty()).then_some(wire.alternate_queue),
            bindings: wire.bindings.into_iter().map(binding).collect(),
            declaration: wire.declaration.map(Into::into),
        }
    }
}
