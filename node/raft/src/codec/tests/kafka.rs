//! The commands, settings and records that feature level 5 has added.

use skein_node_core::broker::{
    CommittedOffset, Compaction, Coordination, KafkaKey, KafkaProducerRecord, KafkaQueueRecord,
    KafkaStateRecord, QueueChange, RecordProducer, RecordsPublish, TimeSpan,
};

use super::*;

const QUEUE: QueueId = QueueId::new(3);
const HEAD: EntryHead = EntryHead { leader_time_ms: 1, replicated_index: 0 };

/// Checks that a command needs level 5, and returns it as it is read again.
fn decoded(proposed: ProposedCommand) -> Result<Commands, DecodeError> {
    assert_eq!(proposed.cluster_level_needed(), FeatureLevel::KAFKA);
    Ok(decode_entry(&encode_entry(HEAD, &[proposed]))?.commands)
}

fn committed(metadata: Option<&str>) -> CommittedOffset {
    CommittedOffset { offset: -1, leader_epoch: -2, metadata: metadata.map(Into::into), at_ms: 3 }
}

#[test]
fn more_than_256_partitions_need_level_9() {
    for (partitions, level) in [(256, FeatureLevel::FIRST), (257, FeatureLevel::MORE_PARTITIONS)] {
        let settings = Settings { partitions, ..Settings::default() };
        let create =
            CatalogCommand::CreateQueue { name: "a".into(), settings, shard_count: 1, colocated_with: None };
        assert_eq!(ProposedCommand::for_catalog(&create).cluster_level_needed(), level);
    }
}

#[test]
fn later_changes_round_trip_at_their_levels() {
    let resume = QueueChange::ResumeProducer(RecordProducer { id: 1 << 62, epoch: 2, first_sequence: 3 });
    let measured = QueueChange::Measured { range: OffsetRange::new(Offset::new(4), 5), overhead_bytes: 6 };
    let (group, errors) = (GroupId::new(2), [(Offset::new(4), "no".to_owned())].into());
    let annotations = [(Offset::new(5), "encoded".into())].into();
    for (change, level) in [
        (QueueChange::Failed { group, errors, annotations, seek_count: 3 }, FeatureLevel::MESSAGE_ERRORS),
        (QueueChange::Pause { group, is_paused: true }, FeatureLevel::PAUSED_GROUPS),
        (QueueChange::AnnouncePurge { message_count: 3 }, FeatureLevel::ARCHIVE),
        (resume, FeatureLevel::KAFKA_RECOVERY),
        (measured, FeatureLevel::MEASURED_BACKLOGS),
    ] {
        let command = Command::Change { queue: QUEUE, change };
        let proposed = ProposedCommand::for_shard(&command);
        assert_eq!(proposed.cluster_level_needed(), level);
        let entry = decode_entry(&encode_entry(HEAD, &[proposed])).unwrap();
        assert_eq!(entry.commands, Commands::Shard(vec![command]));
    }
}

#[test]
fn commands_and_settings_round_trip_at_level_5() {
    let changes = [
        QueueChange::TrimBefore { offset: Offset::ZERO },
        QueueChange::Compact {
            dead: vec![OffsetRange::new(Offset::new(1), 2)],
            cleaned_below: Offset::new(4),
        },
    ];
    let group = || "g".to_owned();
    let coordinations = [
        Coordination::Fence,
        Coordination::Store { group: group(), state: Bytes::new() },
        Coordination::Store { group: group(), state: "state".into() },
        Coordination::Commit {
            group: group(),
            offsets: vec![(QUEUE, committed(None)), (QUEUE, committed(Some("")))],
        },
        Coordination::DeleteOffsets { group: group(), queues: vec![QUEUE] },
        Coordination::DeleteGroup { group: group() },
    ];
    let mut commands = Vec::from(changes.map(|change| Command::Change { queue: QUEUE, change }));
    commands.extend(coordinations.map(|change| Command::Coordinate { term: 7, change }));
    let mut of_catalog = vec![CatalogCommand::AllocateProducerIds { count: 9 }];
    for settings in [
        Settings { compaction: Some(Compaction { tombstone_ms: 0, min_lag_ms: 0 }), ..Settings::default() },
        Settings { compaction: Some(Compaction { tombstone_ms: 1, min_lag_ms: 2 }), ..Settings::default() },
        Settings { murmur2: true, ..Settings::default() },
        Settings { kafka_config: [("a".into(), String::new())].into(), ..Settings::default() },
    ] {
        let (name, expected) = ("a".to_owned(), settings.clone());
        commands.push(Command::OpenQueue { queue: QUEUE, name: name.clone(), settings, revision: 1 });
        of_catalog.push(CatalogCommand::UpdateQueue {
            name,
            expected,
            settings: Settings::default(),
            shard_count: 1,
        });
    }
    for command in commands {
        assert_eq!(decoded(ProposedCommand::for_shard(&command)), Ok(Commands::Shard(vec![command])));
    }
    for command in of_catalog {
        assert_eq!(decoded(ProposedCommand::for_catalog(&command)), Ok(Commands::Catalog(vec![command])));
    }
}

#[test]
fn a_batch_of_records_is_found_in_its_entry() {
    let producer = Some(RecordProducer { id: 1, epoch: 2, first_sequence: 3 });
    let properties = Properties { key_slot: 4, ..Properties::default() };
    let message = |place, length| MessageMeta { place, length, properties, delay_ms: 0, id: None };
    let publish = |messages: &[MessageMeta]| {
        ProposedCommand::publish_records(QUEUE, producer, 2, -1, "hello".into(), messages)
    };
    for messages in [Vec::new(), vec![message(0, 2), message(1, 3)]] {
        let payload = encode_entry(HEAD, &[publish(&messages)]);
        let position = payload.windows(5).position(|bytes| bytes == b"hello").unwrap() as u32;
        let (read, block) = (decoded(publish(&messages)), BlockSpan { position, length: 5 });
        let records = RecordsPublish { producer, count: 2, max_timestamp_ms: -1, block, messages };
        let change = QueueChange::PublishRecords(records);
        assert_eq!(read, Ok(Commands::Shard(vec![Command::Change { queue: QUEUE, change }])));
    }
    assert_eq!(decoded(publish(&[message(0, 2), message(1, 2)])), Err(DecodeError::BatchRuns));
}

#[test]
fn records_round_trip_and_their_keys_sort_after_all_others() {
    let queue = KafkaQueueRecord {
        leading_hole: Some(OffsetRange::new(Offset::ZERO, 1)),
        cleaned_below: Offset::new(2),
        times: vec![TimeSpan {
            first: Offset::new(3),
            max_timestamp_ms: -1,
            lead_ms: i64::MIN,
            cost_bytes: 4,
        }],
        highest_forgotten: Some(0),
    };
    let recent = vec![PublishedBatch { first: Offset::new(5), count: 6 }];
    let producer = KafkaProducerRecord { epoch: 1, next_sequence: 2, stored_count: 3, used_at_ms: 4, recent };
    let group = KafkaStateRecord::Group { name: "g".into(), state: "state".into(), stored_at_ms: 1 };
    let records = [
        (KafkaKey::Queue { queue: QUEUE, producer: None }, KafkaStateRecord::Queue(queue.clone())),
        (KafkaKey::Queue { queue: QUEUE, producer: Some(u64::MAX) }, KafkaStateRecord::Producer(producer)),
        (KafkaKey::Queue { queue: QueueId::new(256), producer: None }, KafkaStateRecord::Queue(queue)),
        (KafkaKey::Coordinator, KafkaStateRecord::Coordinator { term: 1, next_number: 2 }),
        (KafkaKey::Group { number: 0, queue: None }, group),
        (
            KafkaKey::Group { number: 0, queue: Some(QUEUE) },
            KafkaStateRecord::Offset(committed(Some("note"))),
        ),
        (KafkaKey::ProducerIds, KafkaStateRecord::ProducerIds { allocated_count: 1 }),
    ];
    let mut before = RecordKey::Ready { queue: QueueId::new(u64::MAX) };
    for (key, record) in records {
        let (key, record) = (RecordKey::Kafka(key), Record::Kafka(record));
        let (mut bytes, value) = (encode_key(key), encode_record(&record));
        assert!(before < key && encode_key(before) < bytes, "{key:?}");
        assert_eq!(decode_record(&bytes, &value), Ok((key, record)));
        bytes.push(0);
        assert_eq!(decode_record(&bytes, &value), Err(DecodeError::KeyLength(bytes.len())));
        before = key;
    }
}

#[test]
fn cold_extents_round_trip_and_need_the_level_of_the_archive() {
    use skein_node_core::broker::{ColdChunk, ColdExtent, ColdObject, QueuePart};
    let object = ColdObject { cut: 1, index: 20, nonce: 3, key_id: 4 };
    let chunks = vec![ColdChunk { end_index: 6, number: 7, position: 8, length: 9 }];
    let extent = ColdExtent { object, first_index: 5, chunks };
    let command = Command::Offload(vec![(QUEUE, extent.clone())]);
    let proposed = ProposedCommand::for_shard(&command);
    assert_eq!(proposed.cluster_level_needed(), FeatureLevel::ARCHIVE);
    assert_eq!(
        decode_entry(&encode_entry(HEAD, &[proposed])).unwrap().commands,
        Commands::Shard(vec![command])
    );
    let (key, record) = (RecordKey::Queue { queue: QUEUE, part: QueuePart::Cold(6) }, Record::Cold(extent));
    assert_eq!(decode_record(&encode_key(key), &encode_record(&record)).unwrap(), (key, record));
}
