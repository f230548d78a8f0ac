//! Encodes checkpoint records: keys whose bytes sort as the keys do, and values that begin with a version.

mod restore;

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    AccessKey, Binding, CatalogQueueRecord, CatalogRecord, CatalogTopicRecord, DeadLetterInfo,
    DeadLetterReason, DeadLetterRun, DropCounts, EarlierTtl, Epoch, FormerEpoch, GroupRecord, Growth,
    IdsRecord, KafkaKey, Labelled, LogTime, ProducerRecord, PublishedBatch, QueuePart, QueueRecord, Record,
    RecordKey, Returned, Rewind, RoutedBatch, ShardRecord, TopologyKey, Truncation,
};
use skein_proto::{
    features::FeatureLevel,
    ids::{GroupId, NamespaceId, NodeId, Offset, ProducerId, QueueId, Sequence, ShardId, TopicId, UserId},
    limits::SHARD_REPLICAS_DEFAULT,
    schema::storage as wire,
};

pub(super) use self::restore::{keyed_from_wire, keyed_to_wire};
use super::{
    DecodeError, access, change, cold, id_from_wire, invitations, kafka, layout, nodes,
    page::{page_from_wire, page_to_wire},
    range_from_wire, range_to_wire, required_range,
    settings::{settings_from_wire, settings_to_wire},
    topology, transaction_record,
};

/// The version that values begin with. A change that old readers would misread needs a new version.
const VERSION: u8 = 1;

/// The longest key: kind, queue, part and a number.
pub const KEY_BYTES_MAX: usize = 1 + 8 + 1 + 8;

/// The first byte of a key: its kind.
mod kind {
    pub(super) const SHARD: u8 = 1;
    pub(super) const QUEUE: u8 = 2;
    pub(super) const CATALOG: u8 = 3;
    pub(super) const CATALOG_QUEUE: u8 = 4;
    pub(super) const CATALOG_TOPIC: u8 = 5;
    pub(super) const CATALOG_NODE: u8 = 6;
    pub(super) const ACCESS: u8 = 7;
    pub(super) const USER: u8 = 8;
    pub(super) const NAMESPACE: u8 = 9;
    pub(super) const OWNER: u8 = 10;
    pub(super) const DECLARED_TOPIC: u8 = 11;
    pub(super) const DECLARED_BINDING: u8 = 12;
    pub(super) const POLICY: u8 = 13;
    pub(super) const READY: u8 = 14;
    pub(super) const KAFKA_QUEUE: u8 = 15;
    pub(super) const COORDINATOR: u8 = 16;
    pub(super) const COORDINATED_GROUP: u8 = 17;
    pub(super) const PRODUCER_IDS: u8 = 18;
    /// The keys of transactions must sort between 18 and 19. They are longer than the one key of [`PRODUCER_IDS`].
    pub(super) const TRANSACTIONS: u8 = PRODUCER_IDS;
    pub(super) const RESTORE: u8 = 19;
}

/// The byte after the queue id in the keys of a queue: which part it is.
mod part {
    pub(super) const HEAD: u8 = 1;
    pub(super) const GROUP: u8 = 2;
    pub(super) const PAGE: u8 = 3;
    pub(super) const PRODUCER: u8 = 4;
    pub(super) const IDS: u8 = 5;
    pub(super) const COLD: u8 = 6;
}

/// The byte after [`kind::ACCESS`] in the keys of the records for user logins, node joins and the layout.
mod login {
    pub(super) const DECOY_SECRET: u8 = 1;
    pub(super) const JWT_SUBJECTS: u8 = 2;
    pub(super) const FORMER_PASSWORDS: u8 = 3;
    pub(super) const INVITATION: u8 = 4;
    pub(super) const LAYOUT: u8 = 5;
    pub(super) const ACL: u8 = 6;
    pub(super) const USER_LABELS: u8 = 16;
    pub(super) const NAMESPACE_LABELS: u8 = 17;
    pub(super) const GROUP_CONFIG: u8 = 40;
}

/// Encodes a key. The bytes sort as the keys do.
pub fn encode_key(key: RecordKey) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(KEY_BYTES_MAX);
    match key {
        RecordKey::Shard => bytes.push(kind::SHARD),
        RecordKey::Queue { queue, part } => {
            bytes = queue_key_prefix(queue);
            match part {
                QueuePart::Head => bytes.push(part::HEAD),
                QueuePart::Group(group) => {
                    bytes.push(part::GROUP);
                    bytes.extend(group.get().to_be_bytes());
                }
                QueuePart::Page(number) => {
                    bytes.push(part::PAGE);
                    bytes.extend(number.to_be_bytes());
                }
                QueuePart::Producer(producer) => {
                    bytes.push(part::PRODUCER);
                    bytes.extend(producer.get().to_be_bytes());
                }
                QueuePart::Ids(number) => {
                    bytes.push(part::IDS);
                    bytes.extend(number.to_be_bytes());
                }
                QueuePart::Cold(end) => bytes.extend([part::COLD].into_iter().chain(end.to_be_bytes())),
            }
        }
        RecordKey::Ready { queue } => {
            bytes.push(kind::READY);
            bytes.extend(queue.get().to_be_bytes());
        }
        RecordKey::Catalog => bytes.push(kind::CATALOG),
        RecordKey::CatalogQueue { queue } => {
            bytes.push(kind::CATALOG_QUEUE);
            bytes.extend(queue.get().to_be_bytes());
        }
        RecordKey::CatalogTopic { topic } => {
            bytes.push(kind::CATALOG_TOPIC);
            bytes.extend(topic.get().to_be_bytes());
        }
        RecordKey::CatalogNode { node } => {
            bytes.push(kind::CATALOG_NODE);
            bytes.extend(node.get().to_be_bytes());
        }
        RecordKey::Invitation { node } => {
            bytes.extend([kind::ACCESS, login::INVITATION]);
            bytes.extend(node.get().to_be_bytes());
        }
        RecordKey::Layout => bytes.extend([kind::ACCESS, login::LAYOUT]),
        RecordKey::Access(key) => encode_access_key(key, &mut bytes),
        RecordKey::Topology(key) => {
            let (kind, id) = match key {
                TopologyKey::Topic(topic) => (kind::DECLARED_TOPIC, topic.get()),
                TopologyKey::Binding(number) => (kind::DECLARED_BINDING, number),
                TopologyKey::Policy(number) => (kind::POLICY, number),
            };
            bytes.push(kind);
            bytes.extend(id.to_be_bytes());
        }
        RecordKey::Kafka(key) => encode_kafka_key(key, &mut bytes),
        RecordKey::Transaction(key) => {
            bytes.push(kind::TRANSACTIONS);
            transaction_record::encode_key(key, &mut bytes);
        }
        RecordKey::Restore(key) => restore::encode_key_of(key, &mut bytes),
    }
    bytes
}

fn encode_access_key(key: AccessKey, bytes: &mut Vec<u8>) {
    let (kind, part, id) = match key {
        AccessKey::Head => (kind::ACCESS, None, None),
        AccessKey::DecoySecret => (kind::ACCESS, Some(login::DECOY_SECRET), None),
        AccessKey::JwtSubjects(user) => (kind::ACCESS, Some(login::JWT_SUBJECTS), Some(user.get())),
        AccessKey::FormerPasswords(user) => (kind::ACCESS, Some(login::FORMER_PASSWORDS), Some(user.get())),
        AccessKey::Labels(Labelled::User(id)) => (kind::ACCESS, Some(login::USER_LABELS), Some(id.get())),
        AccessKey::Labels(Labelled::Namespace(id)) => {
            (kind::ACCESS, Some(login::NAMESPACE_LABELS), Some(id.get()))
        }
        AccessKey::GroupConfig(number) => (kind::ACCESS, Some(login::GROUP_CONFIG), Some(number)),
        AccessKey::Acl(number) => (kind::ACCESS, Some(login::ACL), Some(number)),
        AccessKey::User(user) => (kind::USER, None, Some(user.get())),
        AccessKey::Namespace(namespace) => (kind::NAMESPACE, None, Some(namespace.get())),
        AccessKey::Owner(queue) => (kind::OWNER, None, Some(queue.get())),
    };
    bytes.push(kind);
    bytes.extend(part);
    bytes.extend(id.into_iter().flat_map(u64::to_be_bytes));
}

/// Decodes the rest of a key after [`kind::ACCESS`].
fn decode_access_key(rest: &[u8]) -> Option<AccessKey> {
    let user = |id: &[u8]| id.try_into().ok().map(u64::from_be_bytes).map(UserId::new);
    match rest {
        [] => Some(AccessKey::Head),
        [login::DECOY_SECRET] => Some(AccessKey::DecoySecret),
        [login::JWT_SUBJECTS, id @ ..] => user(id).map(AccessKey::JwtSubjects),
        [login::FORMER_PASSWORDS, id @ ..] => user(id).map(AccessKey::FormerPasswords),
        [login::USER_LABELS, id @ ..] => user(id).map(Labelled::User).map(AccessKey::Labels),
        [login::NAMESPACE_LABELS, id @ ..] => {
            let id = NamespaceId::new(u64::from_be_bytes(id.try_into().ok()?));
            Some(AccessKey::Labels(Labelled::Namespace(id)))
        }
        [login::GROUP_CONFIG, id @ ..] => {
            id.try_into().ok().map(u64::from_be_bytes).map(AccessKey::GroupConfig)
        }
        [login::ACL, number @ ..] => Some(AccessKey::Acl(u64::from_be_bytes(number.try_into().ok()?))),
        _ => None,
    }
}

fn encode_kafka_key(key: KafkaKey, bytes: &mut Vec<u8>) {
    let (kind, ids) = match key {
        KafkaKey::Queue { queue, producer } => (kind::KAFKA_QUEUE, [Some(queue.get()), producer]),
        KafkaKey::Coordinator => (kind::COORDINATOR, [None; 2]),
        KafkaKey::Group { number, queue } => {
            (kind::COORDINATED_GROUP, [Some(number), queue.map(QueueId::get)])
        }
        KafkaKey::ProducerIds => (kind::PRODUCER_IDS, [None; 2]),
    };
    bytes.push(kind);
    bytes.extend(ids.into_iter().flatten().flat_map(u64::to_be_bytes));
}

/// Returns the prefix of the keys of all parts of a queue.
pub fn queue_key_prefix(queue: QueueId) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(KEY_BYTES_MAX);
    bytes.push(kind::QUEUE);
    bytes.extend(queue.get().to_be_bytes());
    bytes
}

/// Encodes a record.
pub fn encode_record(record: &Record) -> Vec<u8> {
    match record {
        Record::Shard(record) => encode_value(&shard_to_wire(record)),
        Record::Queue(record) => encode_value(&queue_to_wire(record)),
        Record::Group(record) => encode_value(&group_to_wire(record)),
        Record::Page(record) => encode_value(&page_to_wire(record)),
        Record::Producer(record) => encode_value(&producer_to_wire(record)),
        Record::Cold(extent) => encode_value(&cold::to_wire(extent)),
        Record::Ids(record) => encode_value(&ids_to_wire(record)),
        Record::Ready(record) => encode_value(&change::record_to_wire(record)),
        Record::Catalog(record) => encode_value(&wire::CatalogRecord {
            next_queue_id: record.next_queue.get(),
            revision: record.revision,
            replicated_index: record.replicated_index,
            next_topic_id: record.next_topic.get(),
            next_node_id: record.next_node.get(),
            shard_replicas: record.shard_replicas,
            feature_level: record.feature_level.stored(),
            unavailable_shard_ids: record.unavailable_shards.iter().map(|shard| shard.get()).collect(),
        }),
        Record::Invitation(invitation) => encode_value(&invitations::record_to_wire(invitation.clone())),
        Record::Layout(stored) => encode_value(&layout::to_wire(stored)),
        Record::Transaction(record) => [vec![VERSION], transaction_record::encode(record)].concat(),
        Record::Access(record) => [vec![VERSION], access::encode_record(record)].concat(),
        Record::Topology(record) => [vec![VERSION], topology::encode_record(record)].concat(),
        Record::Kafka(record) => [vec![VERSION], kafka::encode_record(record)].concat(),
        Record::Restore(record) => [vec![VERSION], restore::encode(record)].concat(),
        Record::CatalogTopic(record) => encode_value(&topic_to_wire(record)),
        Record::CatalogNode(record) => encode_value(&nodes::record_to_wire(record)),
        Record::CatalogQueue(record) => encode_value(&wire::CatalogQueueRecord {
            name: record.name.clone(),
            shard_id: record.shard.get(),
            settings: Some(settings_to_wire(&record.settings)),
            settings_revision: record.settings_revision,
            partitions_before: record.partitions_before,
        }),
    }
}

/// Reads a record and its key.
///
/// # Errors
/// If the bytes are not a key and a record that belongs to it, or if the record's version is unknown here.
pub fn decode_record(key: &[u8], value: &[u8]) -> Result<(RecordKey, Record), DecodeError> {
    let key = decode_key(key)?;
    let (&version, value) = value.split_first().ok_or(DecodeError::Missing("version"))?;
    if version != VERSION {
        return Err(DecodeError::Unknown { field: "version", value: version.into() });
    }
    let value = Bytes::copy_from_slice(value);
    let record = match key {
        RecordKey::Shard => Record::Shard(shard_from_wire(Message::decode(value)?)?),
        RecordKey::Queue { part: QueuePart::Head, .. } => {
            Record::Queue(queue_from_wire(Message::decode(value)?)?)
        }
        RecordKey::Queue { part: QueuePart::Group(_), .. } => {
            Record::Group(group_from_wire(Message::decode(value)?)?)
        }
        RecordKey::Queue { part: QueuePart::Page(_), .. } => {
            Record::Page(page_from_wire(Message::decode(value)?)?)
        }
        RecordKey::Queue { part: QueuePart::Producer(_), .. } => {
            Record::Producer(producer_from_wire(Message::decode(value)?))
        }
        RecordKey::Queue { part: QueuePart::Ids(_), .. } => {
            Record::Ids(ids_from_wire(Message::decode(value)?)?)
        }
        RecordKey::Queue { part: QueuePart::Cold(_), .. } => {
            Record::Cold(cold::from_wire(Message::decode(value)?))
        }
        RecordKey::Ready { .. } => Record::Ready(change::record_from_wire(Message::decode(value)?)?),
        RecordKey::Catalog => Record::Catalog(catalog_from_wire(Message::decode(value)?)),
        RecordKey::Invitation { .. } => {
            Record::Invitation(invitations::record_from_wire(Message::decode(value)?))
        }
        RecordKey::Layout => Record::Layout(layout::from_wire(Message::decode(value)?)?),
        RecordKey::Transaction(key) => Record::Transaction(transaction_record::decode(key, value)?),
        RecordKey::Access(key) => Record::Access(access::decode_record(key, value)?),
        RecordKey::Topology(key) => Record::Topology(topology::decode_record(key, value)?),
        RecordKey::Kafka(key) => Record::Kafka(kafka::decode_record(key, value)?),
        RecordKey::Restore(key) => Record::Restore(restore::decode(key, value)?),
        RecordKey::CatalogTopic { .. } => Record::CatalogTopic(topic_from_wire(Message::decode(value)?)),
        RecordKey::CatalogNode { .. } => {
            Record::CatalogNode(nodes::record_from_wire(Message::decode(value)?)?)
        }
        RecordKey::CatalogQueue { .. } => {
            let wire::CatalogQueueRecord { name, shard_id, settings, settings_revision, partitions_before } =
                Message::decode(value)?;
            let settings = settings_from_wire(settings)?;
            let shard = ShardId::new(shard_id);
            Record::CatalogQueue(CatalogQueueRecord {
                name,
                shard,
                settings,
                settings_revision,
                partitions_before,
            })
        }
    };
    Ok((key, record))
}

/// Whether a key is that of a record about logins, which needs feature level 7.
pub(super) const fn is_login_key(key: &[u8]) -> bool {
    matches!(key, [kind::ACCESS, _, ..])
}

pub(crate) fn decode_key(key: &[u8]) -> Result<RecordKey, DecodeError> {
    let length = || DecodeError::KeyLength(key.len());
    let (&kind, rest) = key.split_first().ok_or_else(length)?;
    let id = || rest.try_into().map(u64::from_be_bytes).map_err(|_| length());
    match kind {
        kind::SHARD if rest.is_empty() => Ok(RecordKey::Shard),
        kind::CATALOG if rest.is_empty() => Ok(RecordKey::Catalog),
        kind::CATALOG_QUEUE => Ok(RecordKey::CatalogQueue { queue: QueueId::new(id()?) }),
        kind::CATALOG_TOPIC => Ok(RecordKey::CatalogTopic { topic: TopicId::new(id()?) }),
        kind::CATALOG_NODE => Ok(RecordKey::CatalogNode { node: NodeId::new(id()?) }),
        kind::ACCESS => match rest {
            [login::LAYOUT] => Ok(RecordKey::Layout),
            [login::INVITATION, id @ ..] => {
                let node = id.try_into().map(u64::from_be_bytes).map_err(|_| length())?;
                Ok(RecordKey::Invitation { node: NodeId::new(node) })
            }
            _ => decode_access_key(rest).map(RecordKey::Access).ok_or_else(length),
        },
        kind::USER => Ok(RecordKey::Access(AccessKey::User(UserId::new(id()?)))),
        kind::NAMESPACE => Ok(RecordKey::Access(AccessKey::Namespace(NamespaceId::new(id()?)))),
        kind::OWNER => Ok(RecordKey::Access(AccessKey::Owner(QueueId::new(id()?)))),
        kind::DECLARED_TOPIC => Ok(RecordKey::Topology(TopologyKey::Topic(TopicId::new(id()?)))),
        kind::DECLARED_BINDING => Ok(RecordKey::Topology(TopologyKey::Binding(id()?))),
        kind::POLICY => Ok(RecordKey::Topology(TopologyKey::Policy(id()?))),
        kind::READY => Ok(RecordKey::Ready { queue: QueueId::new(id()?) }),
        kind::RESTORE => Ok(RecordKey::Restore(restore::decode_part(rest)?)),
        kind::COORDINATOR if rest.is_empty() => Ok(RecordKey::Kafka(KafkaKey::Coordinator)),
        kind::PRODUCER_IDS if rest.is_empty() => Ok(RecordKey::Kafka(KafkaKey::ProducerIds)),
        kind::TRANSACTIONS => transaction_record::decode_key(rest).map(RecordKey::from).ok_or_else(length),
        kind::KAFKA_QUEUE | kind::COORDINATED_GROUP => {
            let (id, part) = match rest.as_chunks::<8>() {
                (&[id], []) => (u64::from_be_bytes(id), None),
                (&[id, part], []) => (u64::from_be_bytes(id), Some(u64::from_be_bytes(part))),
                _ => return Err(length()),
            };
            Ok(RecordKey::Kafka(match kind {
                kind::KAFKA_QUEUE => KafkaKey::Queue { queue: QueueId::new(id), producer: part },
                _ => KafkaKey::Group { number: id, queue: part.map(QueueId::new) },
            }))
        }
        kind::QUEUE => {
            let (&queue, rest) = rest.split_first_chunk().ok_or_else(length)?;
            let (&part, rest) = rest.split_first().ok_or_else(length)?;
            let number = || rest.try_into().map(u64::from_be_bytes).map_err(|_| length());
            let part = match part {
                part::HEAD if rest.is_empty() => QueuePart::Head,
                part::GROUP => {
                    let group = rest.try_into().map_err(|_| length())?;
                    QueuePart::Group(GroupId::new(u32::from_be_bytes(group)))
                }
                part::PAGE => QueuePart::Page(number()?),
                part::PRODUCER => QueuePart::Producer(ProducerId::new(number()?)),
                part::COLD => QueuePart::Cold(number()?),
                part::IDS => QueuePart::Ids(number()?),
                part::HEAD => return Err(length()),
                unknown => {
                    return Err(DecodeError::Unknown { field: "queue part", value: unknown.into() });
                }
            };
            Ok(RecordKey::Queue { queue: QueueId::new(u64::from_be_bytes(queue)), part })
        }
        kind::SHARD | kind::CATALOG | kind::COORDINATOR => Err(length()),
        unknown => Err(DecodeError::Unknown { field: "key kind", value: unknown.into() }),
    }
}

fn encode_value(message: &impl Message) -> Vec<u8> {
    let mut value = Vec::with_capacity(1 + message.encoded_len());
    value.push(VERSION);
    message.encode_raw(&mut value);
    value
}

fn catalog_from_wire(record: wire::CatalogRecord) -> CatalogRecord {
    CatalogRecord {
        next_queue: QueueId::new(record.next_queue_id),
        revision: record.revision,
        replicated_index: record.replicated_index,
        next_topic: TopicId::new(record.next_topic_id.max(1)),
        next_node: NodeId::new(record.next_node_id.max(1)),
        shard_replicas: match record.shard_replicas {
            0 => SHARD_REPLICAS_DEFAULT,
            replicas => replicas,
        },
        feature_level: FeatureLevel::new(record.feature_level),
        unavailable_shards: record.unavailable_shard_ids.into_iter().map(ShardId::new).collect(),
    }
}

fn shard_to_wire(record: &ShardRecord) -> wire::ShardRecord {
    let closed_queues = record
        .closed_queues
        .iter()
        .map(|(first, last)| wire::QueueRange { first_queue_id: first.get(), last_queue_id: last.get() });
    wire::ShardRecord {
        time_ms: record.time.highest_ms,
        replicated_index: record.replicated_index,
        elapsed_ms: record.time.elapsed_ms,
        closed_queues: closed_queues.collect(),
        leader_time_ms: Some(record.time.leader_ms),
        passed_ms: Some(record.time.passed_ms),
        passed_at_highest_ms: Some(record.time.passed_at_highest_ms),
        feature_level: record.feature_level.stored(),
        drops: drops_to_wire(record.drops),
        epoch: record.epoch.number,
        cold_floor: record.cold_floor,
        former_epoch: record.epoch.former.as_ref().map(former_epoch_to_wire),
        truncations: record.epoch.truncations.iter().map(truncation_to_wire).collect(),
        rewind: record.rewind.map(|Rewind { from_ms, to_ms, undo_to_ms }| wire::TimeRewind {
            from_ms,
            to_ms,
            undo_to_ms,
        }),
    }
}

fn former_epoch_to_wire(former: &FormerEpoch) -> wire::FormerEpoch {
    let letters = former.last_dead_letters.iter().map(|((queue, group), sequence)| wire::LastDeadLetter {
        queue_id: queue.get(),
        group_id: group.get(),
        sequence: sequence.get(),
    });
    wire::FormerEpoch {
        number: former.number,
        end_index: former.end_index,
        last_dead_letters: letters.collect(),
    }
}

fn former_epoch_from_wire(former: &wire::FormerEpoch) -> FormerEpoch {
    let letters = former
        .last_dead_letters
        .iter()
        .map(|it| ((QueueId::new(it.queue_id), GroupId::new(it.group_id)), Sequence::new(it.sequence)));
    FormerEpoch { number: former.number, end_index: former.end_index, last_dead_letters: letters.collect() }
}

fn truncation_to_wire(truncation: &Truncation) -> wire::Truncation {
    let ends = truncation.ends.iter().map(|(queue, end)| (queue.get(), end.get()));
    wire::Truncation { term: truncation.term, ends: ends.collect() }
}

fn truncation_from_wire(truncation: &wire::Truncation) -> Truncation {
    let ends = truncation.ends.iter().map(|(&queue, &end)| (QueueId::new(queue), Offset::new(end)));
    Truncation { term: truncation.term, ends: ends.collect() }
}

fn shard_from_wire(record: wire::ShardRecord) -> Result<ShardRecord, DecodeError> {
    let feature_level = FeatureLevel::new(record.feature_level);
    if feature_level > FeatureLevel::NEWEST {
        return Err(DecodeError::TooNew(feature_level));
    }
    let closed_queues = record
        .closed_queues
        .into_iter()
        .map(|range| (QueueId::new(range.first_queue_id), QueueId::new(range.last_queue_id)));
    // Records of earlier versions lack some of these times. The highest time stands in for them.
    let highest_ms = record.time_ms;
    let time = LogTime {
        highest_ms,
        leader_ms: record.leader_time_ms.unwrap_or(highest_ms),
        passed_ms: record.passed_ms.unwrap_or(highest_ms),
        passed_at_highest_ms: record.passed_at_highest_ms.unwrap_or(highest_ms),
        elapsed_ms: record.elapsed_ms,
    };
    Ok(ShardRecord {
        cold_floor: record.cold_floor,
        time,
        epoch: Epoch {
            number: record.epoch,
            former: record.former_epoch.as_ref().map(former_epoch_from_wire),
            truncations: record.truncations.iter().map(truncation_from_wire).collect(),
        },
        rewind: record.rewind.map(|wire::TimeRewind { from_ms, to_ms, undo_to_ms }| Rewind {
            from_ms,
            to_ms,
            undo_to_ms,
        }),
        replicated_index: record.replicated_index,
        closed_queues: closed_queues.collect(),
        feature_level,
        drops: drops_from_wire(record.drops)?,
    })
}

fn drops_to_wire(drops: DropCounts) -> Vec<u64> {
    if drops == DropCounts::default() { Vec::new() } else { drops.0.to_vec() }
}

fn drops_from_wire(counts: Vec<u64>) -> Result<DropCounts, DecodeError> {
    if counts.is_empty() {
        return Ok(DropCounts::default());
    }
    counts.try_into().map(DropCounts).map_err(|_| DecodeError::Missing("a count for each reason of drops"))
}

fn queue_to_wire(record: &QueueRecord) -> wire::QueueRecord {
    wire::QueueRecord {
        name: record.name.clone(),
        settings: Some(settings_to_wire(&record.settings)),
        first_offset: record.first_offset.get(),
        next_offset: record.next_offset.get(),
        next_block: record.next_block,
        message_count: record.message_count,
        next_group_id: record.next_group.get(),
        settings_revision: record.settings_revision,
        length_floor: record.length_floor.get(),
        used_index: record.used_index,
        is_retired: record.is_retired,
        first_id: record.first_id,
        growths: record.growths.iter().copied().map(growth_to_wire).collect(),
        drops: drops_to_wire(record.drops),
        has_forgotten_producers: record.has_forgotten_producers,
        earlier_ttls: record.earlier_ttls.iter().copied().map(earlier_ttl_to_wire).collect(),
    }
}

fn earlier_ttl_to_wire(EarlierTtl { end, ttl_ms }: EarlierTtl) -> wire::EarlierTtl {
    wire::EarlierTtl { end_offset: end.get(), ttl_ms: ttl_ms.unwrap_or_default() }
}

fn earlier_ttl_from_wire(wire::EarlierTtl { end_offset, ttl_ms }: wire::EarlierTtl) -> EarlierTtl {
    EarlierTtl { end: Offset::new(end_offset), ttl_ms: (ttl_ms > 0).then_some(ttl_ms) }
}

fn growth_to_wire(growth: Growth) -> wire::Growth {
    let Growth { from, to, at } = growth;
    wire::Growth { from_partitions: from, to_partitions: to, at_offset: at.get() }
}

fn growth_from_wire(growth: wire::Growth) -> Growth {
    let wire::Growth { from_partitions: from, to_partitions: to, at_offset } = growth;
    Growth { from, to, at: Offset::new(at_offset) }
}

fn queue_from_wire(record: wire::QueueRecord) -> Result<QueueRecord, DecodeError> {
    Ok(QueueRecord {
        name: record.name,
        settings: settings_from_wire(record.settings)?,
        first_offset: Offset::new(record.first_offset),
        next_offset: Offset::new(record.next_offset),
        next_block: record.next_block,
        message_count: record.message_count,
        next_group: GroupId::new(record.next_group_id),
        settings_revision: record.settings_revision,
        length_floor: Offset::new(record.length_floor),
        used_index: record.used_index,
        is_retired: record.is_retired,
        first_id: record.first_id,
        growths: record.growths.into_iter().map(growth_from_wire).collect(),
        drops: drops_from_wire(record.drops)?,
        has_forgotten_producers: record.has_forgotten_producers,
        earlier_ttls: record.earlier_ttls.into_iter().map(earlier_ttl_from_wire).collect(),
    })
}

fn group_to_wire(record: &GroupRecord) -> wire::GroupRecord {
    let returned = record.returned.iter().map(|&(range, returned)| wire::ReturnedRun {
        range: Some(range_to_wire(range)),
        attempts: returned.attempts,
        not_before_ms: returned.not_before_ms,
    });
    let dead_letters = record.dead_letters.iter().map(|run| wire::DeadLetterRun {
        first_sequence: run.first_sequence.get(),
        range: Some(range_to_wire(run.range)),
        attempts: run.given_up.attempts,
        reason: match run.given_up.reason {
            DeadLetterReason::MaxDeliveries => wire::GiveUpReason::MaxDeliveries,
            DeadLetterReason::Expired => wire::GiveUpReason::Expired,
            DeadLetterReason::Overflow => wire::GiveUpReason::Overflow,
            DeadLetterReason::Rejected => wire::GiveUpReason::Rejected,
        }
        .into(),
        at_ms: run.given_up.at_ms,
    });
    let parked = |&(range, at_ms): &(_, u64)| wire::ParkedRun { range: Some(range_to_wire(range)), at_ms };
    wire::GroupRecord {
        errors: record.errors.iter().map(|(offset, text)| (offset.get(), text.clone())).collect(),
        annotations: record.annotations.iter().map(|(offset, bytes)| (offset.get(), bytes.clone())).collect(),
        is_paused: record.is_paused,
        parked: record.parked.iter().map(parked).collect(),
        name: record.name.clone(),
        acked_floor: record.acked_floor.get(),
        acked: record.acked.iter().copied().map(range_to_wire).collect(),
        returned: returned.collect(),
        dead_letters: dead_letters.collect(),
        next_dead_letter_sequence: record.next_dead_letter.get(),
        dead_lettered_total: record.dead_lettered_total,
        dropped_total: record.dropped_total,
        seek_count: record.seek_count,
        filter: record.filter.clone().into(),
    }
}

fn group_from_wire(record: wire::GroupRecord) -> Result<GroupRecord, DecodeError> {
    let returned = record.returned.into_iter().map(|run| {
        let returned = Returned { attempts: run.attempts, not_before_ms: run.not_before_ms };
        Ok((required_range(run.range)?, returned))
    });
    let dead_letters = record.dead_letters.into_iter().map(|run| {
        let first_sequence = Sequence::new(run.first_sequence);
        let reason = match run.reason() {
            wire::GiveUpReason::MaxDeliveries if run.reason != 0 => {
                return Err(DecodeError::Unknown { field: "reason", value: run.reason.into() });
            }
            wire::GiveUpReason::MaxDeliveries => DeadLetterReason::MaxDeliveries,
            wire::GiveUpReason::Expired => DeadLetterReason::Expired,
            wire::GiveUpReason::Overflow => DeadLetterReason::Overflow,
            wire::GiveUpReason::Rejected => DeadLetterReason::Rejected,
        };
        let given_up = DeadLetterInfo { attempts: run.attempts, reason, at_ms: run.at_ms };
        Ok(DeadLetterRun { first_sequence, range: required_range(run.range)?, given_up })
    });
    let parked = record.parked.into_iter().map(|run| Ok((required_range(run.range)?, run.at_ms)));
    Ok(GroupRecord {
        errors: record.errors.into_iter().map(|(offset, text)| (Offset::new(offset), text)).collect(),
        annotations: record.annotations.into_iter().map(|(at, bytes)| (Offset::new(at), bytes)).collect(),
        is_paused: record.is_paused,
        parked: parked.collect::<Result<_, DecodeError>>()?,
        acked_floor: Offset::new(record.acked_floor),
        acked: record.acked.into_iter().map(range_from_wire).collect(),
        returned: returned.collect::<Result<_, DecodeError>>()?,
        dead_letters: dead_letters.collect::<Result<_, DecodeError>>()?,
        next_dead_letter: Sequence::new(record.next_dead_letter_sequence),
        dead_lettered_total: record.dead_lettered_total,
        dropped_total: record.dropped_total,
        seek_count: record.seek_count,
        filter: record.filter.into(),
        name: record.name,
    })
}

fn producer_to_wire(record: &ProducerRecord) -> wire::ProducerRecord {
    let recent = record
        .recent
        .iter()
        .map(|batch| wire::PublishedBatch { first_offset: batch.first.get(), count: batch.count });
    let routed = record.routed.iter().map(|batch| wire::RoutedBatch {
        sequence: batch.sequence.get(),
        places: batch.places.iter().copied().map(range_to_wire).collect(),
    });
    wire::ProducerRecord {
        last_sequence: record.last.get(),
        used_at_ms: record.used_at_ms,
        recent: recent.collect(),
        routed: routed.collect(),
    }
}

fn producer_from_wire(record: wire::ProducerRecord) -> ProducerRecord {
    let recent = record
        .recent
        .into_iter()
        .map(|batch| PublishedBatch { first: Offset::new(batch.first_offset), count: batch.count });
    let routed = record.routed.into_iter().map(|batch| RoutedBatch {
        sequence: Sequence::new(batch.sequence),
        places: batch.places.into_iter().map(range_from_wire).collect(),
    });
    ProducerRecord {
        last: Sequence::new(record.last_sequence),
        used_at_ms: record.used_at_ms,
        recent: recent.collect(),
        routed: routed.collect(),
    }
}

fn topic_to_wire(record: &CatalogTopicRecord) -> wire::CatalogTopicRecord {
    let bindings = record.bindings.iter().map(|binding| wire::Binding {
        queue_id: binding.queue.get(),
        filter: binding.filter.clone().into(),
    });
    wire::CatalogTopicRecord {
        name: record.name.clone(),
        alternate_queue_id: record.alternate.map_or(0, QueueId::get),
        bindings: bindings.collect(),
        revision: record.revision,
    }
}

fn topic_from_wire(record: wire::CatalogTopicRecord) -> CatalogTopicRecord {
    let wire::CatalogTopicRecord { name, alternate_queue_id, bindings, revision } = record;
    let bindings = bindings
        .into_iter()
        .map(|binding| Binding { queue: QueueId::new(binding.queue_id), filter: binding.filter.into() });
    let alternate = (alternate_queue_id != 0).then(|| QueueId::new(alternate_queue_id));
    CatalogTopicRecord { name, bindings: bindings.collect(), alternate, revision }
}

fn ids_to_wire(record: &IdsRecord) -> wire::IdsRecord {
    let ids = record
        .ids
        .iter()
        .map(|(at_ms, id)| wire::RememberedId { at_ms: *at_ms, id_hash: Bytes::copy_from_slice(&id.0) });
    wire::IdsRecord { first_number: record.first_number, ids: ids.collect() }
}

fn ids_from_wire(record: wire::IdsRecord) -> Result<IdsRecord, DecodeError> {
    let ids = record.ids.into_iter().map(|id| Ok((id.at_ms, id_from_wire(&id.id_hash)?)));
    let ids = ids.collect::<Result<_, DecodeError>>()?;
    Ok(IdsRecord { first_number: record.first_number, ids })
}
