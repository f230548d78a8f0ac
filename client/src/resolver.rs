//! Resolves a name to a queue, a partitioned queue or a topic.

use skein_proto::{
    broker::{self, Reason, topics_client::TopicsClient},
    ids::ShardId,
    limits,
    names::DIRECT_REPLY_TO,
    partitions::{self, KeyHash},
};

use crate::{
    client::{Client, Repeat},
    error::Error,
    routing::Channel,
};

impl Client {
    /// Returns the number of partitions of a queue; `None` if it has none or does not exist.
    pub(crate) async fn partitions_of(&self, queue: &str) -> Result<Option<u32>, Error> {
        Ok(self.partitioning_of(queue).await?.map(|(partitions, _)| partitions))
    }

    /// Like [`Self::partitions_of`], with the hash that chooses among them.
    pub(crate) async fn partitioning_of(&self, queue: &str) -> Result<Option<(u32, KeyHash)>, Error> {
        if self.is_reply_address(queue) {
            return Ok(None);
        }
        match self.shard_of(queue).await {
            // No real queue is in the catalog's shard. The name is that of a partitioned queue, which has no shard of
            // its own.
            Ok(ShardId::CATALOG) => {
                let first = self.get_queue(&partitions::name(queue, 0)).await?;
                Ok(first.settings.partitions.map(|partitions| (partitions, first.partitioner)))
            }
            Err(error) if error.reason() == Reason::QueueNotFound => Ok(None),
            Ok(_) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the shard whose leader accepts publishes to a queue or a topic. Asks the cluster only if the shard is
    /// not cached.
    pub(crate) async fn shard_to_publish_to(&self, destination: &str) -> Result<ShardId, Error> {
        if self.is_reply_address(destination) {
            // Any node accepts a direct reply.
            return Ok(ShardId::CATALOG);
        }
        let not_a_queue = match self.shard_of(destination).await {
            Err(error) if error.reason() == Reason::QueueNotFound => error,
            other => return other,
        };
        match self.shard_of_topic(destination).await {
            Err(error) if error.reason() == Reason::TopicNotFound => Err(not_a_queue),
            Err(error) => Err(error),
            Ok(shard) => {
                self.router().remember_shard(destination, shard);
                Ok(shard)
            }
        }
    }

    /// Whether a name is an AMQP requester's direct reply-to address, which is neither a queue nor a topic.
    fn is_reply_address(&self, name: &str) -> bool {
        name.strip_prefix(DIRECT_REPLY_TO).is_some_and(|suffix| suffix.starts_with('.'))
            && self.has_amqp_level()
    }

    /// Returns the shard whose leader is the best one to take publishes to a topic.
    async fn shard_of_topic(&self, name: &str) -> Result<ShardId, Error> {
        Ok(ShardId::new(self.look_up_topic(name).await?.shard_id))
    }

    /// Whether a topic of this name may exist; `false` only if the cluster reports that there is none.
    pub(crate) async fn may_be_topic(&self, name: &str) -> bool {
        !self.look_up_topic(name).await.is_err_and(|error| error.reason() == Reason::TopicNotFound)
    }

    pub(crate) async fn look_up_topic(&self, name: &str) -> Result<broker::Topic, Error> {
        let answer = self
            .call(Repeat::Reads, None, |channel| {
                let request = broker::GetTopicRequest { name: name.to_owned() };
                async move { topics_client(channel).get_topic(request).await }
            })
            .await?;
        Ok(answer.topic.unwrap_or_default())
    }
}

/// Creates a client that accepts the largest descriptions of topics.
pub(crate) fn topics_client(channel: Channel) -> TopicsClient<Channel> {
    TopicsClient::new(channel).max_decoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX)
}
