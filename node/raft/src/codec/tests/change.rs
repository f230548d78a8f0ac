//! The commands, settings and records of queues that feature level 4 has added.

use skein_node_core::broker::{
    ConnectionId, ConsumerSummary, DeadLetterRoute, FittedPublish, QueueChange, QueueDeclaration, ReadyRecord,
};

use super::*;

const QUEUE: QueueId = QueueId::new(3);
const GROUP: GroupId = GroupId::new(4);
const SUMMARY: ConsumerSummary = ConsumerSummary {
    streams: 1,
    newest: 2,
    active: 3,
    is_exclusive: true,
    had_consumer: false,
    window: 4,
    delivered_below: Offset::new(5),
    exempt: 6,
};

/// Checks that a command needs level 4, and returns it as it is read again.
fn decoded(proposed: ProposedCommand) -> Result<Command, DecodeError> {
    assert_eq!(proposed.cluster_level_needed(), FeatureLevel::AMQP);
    let entry =
        decode_entry(&encode_entry(EntryHead { leader_time_ms: 1, replicated_index: 0 }, &[proposed]))?;
    let Commands::Shard(mut commands) = entry.commands else { panic!("commands of the other kind") };
    Ok(commands.remove(0))
}

#[test]
fn changes_and_settings_round_trip_at_level_4() {
    let [up_to, lost, held] = [9, 7, 8].map(Sequence::new);
    let changes = [
        QueueChange::Summarize { group: GROUP, summary: SUMMARY },
        QueueChange::Overflow {
            group: GROUP,
            ranges: vec![OffsetRange::new(Offset::new(1), 2)],
            seek_count: 5,
        },
        QueueChange::DeadLettersRouted { group: GROUP, up_to, unroutable: vec![lost], postponed: vec![held] },
        QueueChange::Retire { if_ends_at: Some(Offset::ZERO) },
        QueueChange::Retire { if_ends_at: None },
    ];
    let declaration = QueueDeclaration {
        durable: true,
        auto_delete: false,
        exclusive_to: Some(ConnectionId { node: skein_proto::ids::NodeId::new(1), boot: 2, number: 3 }),
        arguments: "arguments".into(),
        policy: "policy".into(),
    };
    let route = DeadLetterRoute { topic: String::new(), key: Some(Bytes::new()), hold_unroutable: true };
    let settings = [
        Settings { declaration: Some(declaration), ..Settings::default() },
        Settings { dead_letter_route: Some(route), ..Settings::default() },
        Settings { priority_max: Some(0), ..Settings::default() },
        Settings { limits_spare_leased: true, max_messages: Some(0), ..Settings::default() },
        Settings { limits_spare_leased: true, max_bytes: Some(0), ..Settings::default() },
    ];
    let opens =
        settings.map(|settings| Command::OpenQueue { queue: QUEUE, name: "a".into(), settings, revision: 1 });
    for command in changes.map(|change| Command::Change { queue: QUEUE, change }).into_iter().chain(opens) {
        assert_eq!(decoded(ProposedCommand::for_shard(&command)).unwrap(), command);
    }
}

#[test]
fn only_a_fitted_publish_needs_level_4() {
    let messages =
        [MessageMeta { place: 0, length: 5, properties: Properties::default(), delay_ms: 0, id: None }];
    let each = || ProposedCommand::publish_each(QUEUE, None, "hello".into(), &messages, None, 0);
    assert_eq!(each().fitted(false, Vec::new()).feature_level(), FeatureLevel::FIRST);
    for sent in [(true, vec![]), (false, vec![3])] {
        let command = decoded(each().fitted(sent.0, sent.1.clone())).unwrap();
        let Command::Change { change: QueueChange::Publish(publish), .. } = command else {
            panic!("{command:?}")
        };
        let FittedPublish { partial, body_lengths, block, .. } = publish;
        assert_eq!(((partial, body_lengths), block.length), (sent, 5));
    }
}

#[test]
fn the_ready_record_round_trips_and_sorts_after_all_queues() {
    let overheads = vec![(OffsetRange::new(Offset::new(7), 8), 9)];
    let record = Record::Ready(ReadyRecord { summaries: vec![(GROUP, SUMMARY)], overheads });
    let key = RecordKey::Ready { queue: QUEUE };
    assert_eq!(decode_record(&encode_key(key), &encode_record(&record)).unwrap(), (key, record));
    let last = RecordKey::Queue { queue: QueueId::new(u64::MAX), part: QueuePart::Ids(u64::MAX) };
    assert!(key > last && encode_key(key) > encode_key(last));
}

#[test]
fn the_commands_of_a_redrive_need_level_7() {
    let messages =
        [MessageMeta { place: 0, length: 5, properties: Properties::default(), delay_ms: 0, id: None }];
    let publish =
        ProposedCommand::publish_each(QUEUE, None, "hello".into(), &messages, None, 0).only_for("receipt");
    let ranges = vec![OffsetRange::new(Offset::new(1), 2)];
    let redriven = Command::Change { queue: QUEUE, change: QueueChange::Redriven { ranges } };
    let proposed = [publish, ProposedCommand::for_shard(&redriven)];
    assert!(proposed.iter().all(|command| command.cluster_level_needed() == FeatureLevel::GROUP_REDRIVE));
    let entry = decode_entry(&encode_entry(EntryHead { leader_time_ms: 1, replicated_index: 0 }, &proposed));
    let Commands::Shard(commands) = entry.unwrap().commands else { panic!("commands of the other kind") };
    let Command::Change { change: QueueChange::PublishToGroup { publish, group }, .. } = &commands[0] else {
        panic!("{commands:?}")
    };
    assert_eq!((group.as_str(), publish.block.length, &commands[1]), ("receipt", 5, &redriven));
}
