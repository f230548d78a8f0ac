//! The commands and records of transactions.

use prost::Message as _;
use skein_node_core::broker::{
    Decision, Ending, HomeCommand, KafkaKey, Owner, ProducerEpoch, RestoreKey, Scope, Shard, Ticket,
    TransactionCommand, TransactionId, TransactionKey,
};
use skein_proto::{ids::ShardId, schema::storage as wire};

use super::*;
use crate::testing::fuzz::{self, seeds};

const QUEUE: QueueId = QueueId::new(3);
const HEAD: EntryHead = EntryHead { leader_time_ms: 1, replicated_index: 0 };
const ID: TransactionId = TransactionId { home: ShardId::new(4), serial: 5 };
const PRODUCER: ProducerEpoch = ProducerEpoch { id: 6, epoch: 7 };
const TICKET: Ticket = Ticket { id: ID, open_at: 8, producer: Some(PRODUCER) };

#[test]
fn steps_round_trip_at_level_8() {
    let (name, producer) = (|| "a".to_owned(), PRODUCER);
    let owner = Owner::Native { namespace: name(), producer: ProducerId::new(0) };
    let scope = Scope { shards: [1, 2].map(ShardId::new).into(), queues: [QUEUE].into() };
    let of_home = [
        HomeCommand::Begin { owner, sequence: Sequence::new(1), scope: scope.clone(), timeout_ms: 2 },
        HomeCommand::Decide { serial: 1, ending: Ending::Commit },
        HomeCommand::Decide { serial: 0, ending: Ending::Abort },
        HomeCommand::Decide { serial: 1, ending: Ending::Refuse },
        HomeCommand::Init { name: name(), producer: None, timeout_ms: 1, fresh_id: Some(0) },
        HomeCommand::Init { name: name(), producer: Some(producer), timeout_ms: 1, fresh_id: None },
        HomeCommand::Enlist { name: name(), producer, scope },
        HomeCommand::End { name: name(), producer, is_commit: true, bumps_epoch: false, fresh_id: None },
        HomeCommand::End { name: name(), producer, is_commit: false, bumps_epoch: true, fresh_id: Some(1) },
        HomeCommand::Finish { serials: vec![2, 1] },
    ];
    let (group, acks) = (GroupId::new(1), vec![OffsetRange::new(Offset::ZERO, 2)]);
    let command =
        Command::Settle { queue: QUEUE, group, acks, returns: vec![], expired: vec![], seek_count: 1 };
    let mut steps = vec![TransactionCommand::Stage { ticket: TICKET, command }];
    steps.extend(of_home.map(|command| TransactionCommand::Home { home: ID.home, command }));
    let decisions = [false, true].map(|is_commit| Decision { is_commit, at: 9 });
    steps.extend(decisions.map(|decision| TransactionCommand::Resolve { id: ID, decision }));
    for step in steps {
        let command = Command::from(step.clone());
        let proposed = ProposedCommand::for_shard(&command);
        assert_eq!(proposed.cluster_level_needed(), FeatureLevel::TRANSACTIONS);
        assert_eq!(
            ProposedCommand::transaction_from_bytes(&proposed.to_bytes()),
            Ok((proposed.clone(), step))
        );
        let entry = decode_entry(&encode_entry(HEAD, &[proposed])).unwrap();
        assert_eq!(entry.commands, Commands::Shard(vec![command]));
    }
}

#[test]
fn a_ticket_is_refused_on_a_command_that_cannot_be_staged() {
    let publish = ProposedCommand::publish_each(QUEUE, None, Bytes::new(), &[], None, 0);
    assert!(ProposedCommand::transaction_from_bytes(&publish.to_bytes()).is_err());
    let ticket = wire::Command::decode(publish.clone().staged(TICKET).to_bytes()).unwrap().ticket;
    let resolve = TransactionCommand::Resolve { id: ID, decision: Decision { is_commit: true, at: 9 } };
    for other in [
        publish.only_for("group"),
        ProposedCommand::publish_together(None, Vec::new()),
        ProposedCommand::for_shard(&resolve.into()),
        ProposedCommand::for_shard(&Command::PurgeQueue { queue: QUEUE }),
        ProposedCommand::for_catalog(&CatalogCommand::AllocateProducerIds { count: 1 }),
    ] {
        let command =
            wire::Command { ticket: ticket.clone(), ..wire::Command::decode(other.to_bytes()).unwrap() };
        assert!(ProposedCommand::transaction_from_bytes(&command.encode_to_vec().into()).is_err());
        let entry = wire::EntryBody { commands: vec![command], ..wire::EntryBody::default() };
        let refusal = DecodeError::Missing("a command that can be staged");
        assert_eq!(decode_entry(&entry.encode_to_vec().into()), Err(refusal));
    }
}

#[test]
fn keys_sort_as_in_the_core() {
    let mut keys = vec![RecordKey::Kafka(KafkaKey::ProducerIds), RecordKey::Restore(RestoreKey::Head)];
    keys.extend([TransactionKey::Clock, TransactionKey::Resolved].map(RecordKey::from));
    for serial in [0, 1, 256, u64::MAX] {
        let staged = |home| TransactionKey::Staged(TransactionId { home: ShardId::new(home), serial });
        let (queue, owner) = (TransactionKey::Queue(QueueId::new(serial)), TransactionKey::Owner(serial));
        keys.extend(
            [queue, owner, TransactionKey::Home(serial), staged(1), staged(256)].map(RecordKey::from),
        );
    }
    keys.sort();
    assert!(keys.into_iter().map(encode_key).is_sorted_by(|before, after| before < after));
}

#[test]
fn records_round_trip_and_staged_and_aborted_batches_stay_live() {
    let (payloads, mut shard) = (seeds::transaction_entries(), Shard::new());
    for (index, payload) in (1..).zip(&payloads) {
        let entry = decode_entry(payload).unwrap();
        let Commands::Shard(commands) = entry.commands else { panic!("the entry is for the catalog") };
        shard.apply_entry(entry.head.at(index), &commands);
        for (key, record) in shard.all_records() {
            assert_eq!(decode_record(&encode_key(key), &encode_record(&record)), Ok((key, record)));
        }
    }
    let shard = Shard::from_records(shard.all_records()).unwrap();
    assert_eq!(shard.participant().transactions().len(), 1);
    let live = shard.live_parts(3..u64::MAX).into_iter().map(|part| {
        &payloads[usize::try_from(part.index).unwrap() - 1][part.position as usize..][..part.length as usize]
    });
    assert_eq!(live.collect::<Vec<_>>(), [&b"aborted"[..], b"open"]);
    assert_eq!((shard.next_live_index(3), shard.live_in(&[3..4, 4..5])[0].bytes), (Some(3), 7));
    assert!(fuzz::entries(ID.home, &payloads.iter().map(|payload| &payload[..]).collect::<Vec<_>>()));
}
