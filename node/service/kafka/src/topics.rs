//! Shows queues as Kafka topics: a partitioned queue with its partitions, and any other queue with one.

use sha2::{Digest as _, Sha256};
use skein_kafka::Uuid;
use skein_node_core::broker::Catalog;
use skein_node_service_base::resolver::{QueueRef, is_kafka_internal};
use skein_proto::{ids::QueueId, names, partitions};

use crate::epochs::Placement;

/// Kafka's limit, which leaves room for the suffix of a partition.
pub(crate) const NAME_BYTES_MAX: usize = 249;

/// How a request names a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TopicKey<'a> {
    /// The name of the topic.
    Name(&'a str),
    /// The Kafka topic id.
    Id(Uuid),
}

/// A topic's name, and the number of a partition.
pub(crate) type TopicPartition<'a> = (&'a str, i32);

/// A queue as Kafka clients see it.
#[derive(Debug, Clone)]
pub(crate) struct Topic {
    /// Its name within its namespace.
    pub name: String,
    pub id: Uuid,
    /// 1 for a queue without partitions.
    pub partitions: u32,
    /// Its first partition, which has the settings of all.
    pub first: QueueRef,
}

/// Finds the topics of one namespace in this node's catalog, which may be behind.
#[derive(Clone, Copy)]
pub(crate) struct Topics<'a> {
    catalog: &'a Catalog,
    namespace: &'a str,
    cluster: ClusterTag,
}

/// The first half of each topic id. The second half is the id of the topic's first queue, which is never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterTag(u64);

/// Whether clients may use this name for a topic. Queues with other names are hidden from its clients.
pub(crate) fn is_topic_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_reserved = name == "." || name == ".." || is_kafka_internal(name);
    (1..=NAME_BYTES_MAX).contains(&name.len()) && !is_reserved && name.bytes().all(is_allowed)
}

impl ClusterTag {
    pub(crate) fn of(cluster_id: &str) -> Self {
        let hash = Sha256::digest(cluster_id);
        let half = u64::from_be_bytes(*hash.first_chunk().expect("a SHA-256 has 32 bytes"));
        // Kafka reserves the ids that begin with zeros, and avoids those whose base64 begins with a dash.
        Self(half >> 2 | 1 << 62)
    }

    /// Returns the id of the producer with this number from the catalog.
    ///
    /// Producers of a lost cluster go on in its successor, which hands out numbers from 1 until it is restored. So
    /// 20 bits of the tag go above the number's lower half. Its upper half counts restores, and stays on top, because
    /// ids must rise.
    pub(crate) const fn producer_id(self, number: u64) -> u64 {
        ((number >> 32) << 52 | (self.0 & 0xf_ffff) << 32 | (number & 0xffff_ffff)) & (u64::MAX >> 1)
    }
}

impl<'a> Topics<'a> {
    pub(crate) const fn new(catalog: &'a Catalog, namespace: &'a str, cluster: ClusterTag) -> Self {
        Self { catalog, namespace, cluster }
    }

    pub(crate) fn by_name(&self, name: &str) -> Option<Topic> {
        let first = self.partition(name, 0)?;
        let id = Uuid::from_u64_pair(self.cluster.0, first.id.get());
        Some(Topic { name: name.to_owned(), id, partitions: first.settings.partitions.max(1), first })
    }

    pub(crate) fn by_id(&self, id: Uuid) -> Option<Topic> {
        let (name, _) = self.topic_partition_of(QueueId::new(id.as_u64_pair().1))?;
        self.by_name(name).filter(|topic| topic.id == id)
    }

    /// Returns the queue of a topic's partition.
    pub(crate) fn partition(&self, topic: &str, partition: u32) -> Option<QueueRef> {
        let whole = is_topic_name(topic).then(|| names::qualify(self.namespace, topic))?;
        if let Some(queue) = self.catalog.queue(&whole) {
            let is_shown = partition == 0 && queue.exclusive_to().is_none();
            return is_shown.then(|| QueueRef::new(&whole, queue));
        }
        let name = partitions::name(&whole, partition);
        let queue = self.catalog.queue(&name).filter(|queue| queue.settings.partitions > 0)?;
        Some(QueueRef::new(&name, queue))
    }

    pub(crate) fn placement(&self, queue: &QueueRef) -> Placement {
        Placement::of(queue, self.catalog)
    }

    /// Returns the topic and the partition that a queue is, if it exists and is shown in this namespace.
    pub(crate) fn topic_partition_of(&self, queue: QueueId) -> Option<(&'a str, u32)> {
        let qualified = self.catalog.queue_name(queue)?;
        let (found, (namespace, name)) = (self.catalog.queue(qualified)?, names::split(qualified));
        let partition = if found.settings.partitions > 0 { partitions::parse(name)? } else { (name, 0) };
        (namespace == self.namespace && is_topic_name(partition.0) && found.exclusive_to().is_none())
            .then_some(partition)
    }

    /// Returns all topics, whether or not the caller may know of them.
    pub(crate) fn all(&self) -> Vec<Topic> {
        let before = names::before_namespace(self.namespace);
        let queues = self.catalog.queues_after(&before);
        let here = queues.take_while(|(name, _)| names::split(name).0 == self.namespace);
        let firsts = here
            .filter_map(|(_, queue)| self.topic_partition_of(queue.queue))
            .filter(|(_, partition)| *partition == 0);
        firsts.filter_map(|(name, _)| self.by_name(name)).collect()
    }
}
