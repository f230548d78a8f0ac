//! Transactions in their home: resent and delayed requests, fencing, and limits.

use skein_proto::ids::ShardId;

use super::*;
use crate::broker::{
    Ending, HomeCommand, OWNER_IDLE_MIN_MS, OWNERS_MAX, Owner, ProducerEpoch, Scope, TRANSACTION_QUEUES_MAX,
    TransactionCommand,
    TransactionOutcome::{self, *},
};

fn apply(shard: &mut Shard, time_ms: u64, command: HomeCommand) -> TransactionOutcome {
    let command = TransactionCommand::Home { home: ShardId::new(1), command };
    match apply_one(shard, 1, time_ms, command.into()) {
        Outcome::Transaction(outcome) => outcome,
        other => panic!("a step of a transaction came out as {other:?}"),
    }
}

fn run(core: &mut CheckpointedShard, command: HomeCommand) -> TransactionOutcome {
    core.restart();
    apply(&mut core.shard, 0, command)
}

/// Returns the serial of the transaction that a command opens.
fn open(core: &mut CheckpointedShard, command: HomeCommand) -> u64 {
    let Open(ticket) = run(core, command) else { panic!("it was refused") };
    ticket.id.serial
}

fn decisions(core: &CheckpointedShard) -> Vec<Option<bool>> {
    core.shard.home().transactions().values().map(|known| Some(known.decision?.is_commit)).collect()
}

fn begin(sequence: u64) -> HomeCommand {
    let owner = Owner::Native { namespace: String::new(), producer: ProducerId::new(9) };
    HomeCommand::Begin { owner, sequence: Sequence::new(sequence), scope: Scope::default(), timeout_ms: 5 }
}

fn epoch(epoch: u16) -> ProducerEpoch {
    ProducerEpoch { id: 7, epoch }
}

fn init(name: &str, from: Option<u16>) -> HomeCommand {
    HomeCommand::Init { name: name.into(), producer: from.map(epoch), timeout_ms: 5, fresh_id: Some(7) }
}

fn enlist(at: u16, queues: Range<u64>) -> HomeCommand {
    let scope = Scope { queues: queues.map(QueueId::new).collect(), ..Scope::default() };
    HomeCommand::Enlist { name: "a".into(), producer: epoch(at), scope }
}

fn end(at: u16, is_commit: bool, bumps_epoch: bool) -> HomeCommand {
    HomeCommand::End { name: "a".into(), producer: epoch(at), is_commit, bumps_epoch, fresh_id: Some(8) }
}

#[test]
fn of_several_attempts_at_a_sequence_one_ends_it() {
    let (core, decide) =
        (&mut CheckpointedShard::default(), |serial, ending| HomeCommand::Decide { serial, ending });
    let [first, second] = [1, 1].map(|sequence| open(core, begin(sequence)));
    assert_eq!(run(core, decide(first, Ending::Commit)), NotOpen);
    assert_eq!(run(core, decide(second, Ending::Abort)), Done);
    for (sequence, ending) in [(1, Ending::Commit), (2, Ending::Refuse)] {
        let serial = open(core, begin(sequence));
        run(core, HomeCommand::Finish { serials: vec![first, serial] });
        assert_eq!([ending, Ending::Abort].map(|ending| run(core, decide(serial, ending))), [Done, NotOpen]);
        assert_eq!(run(core, begin(sequence)), Ended { is_commit: sequence == 1 });
    }
    assert_eq!(run(core, begin(1)), SequenceTooOld);
    assert_eq!(decisions(core), [false, true, false].map(Some));
}

#[test]
fn a_repeated_end_is_answered_and_a_delayed_one_ends_nothing() {
    let core = &mut CheckpointedShard::default();
    assert_eq!(run(core, init("a", None)), Continues(epoch(0)));
    open(core, enlist(0, 0..1));
    for bumps_epoch in [true, true, false] {
        assert_eq!(run(core, end(0, true, bumps_epoch)), Continues(epoch(1)));
    }
    open(core, enlist(1, 0..1));
    assert_eq!(run(core, end(0, true, true)), Fenced);
    let answers = [false, false, true].map(|is_commit| run(core, end(1, is_commit, false)));
    assert_eq!(answers, [Continues(epoch(1)), Continues(epoch(1)), NotOpen]);
    assert_eq!(decisions(core), [true, false].map(Some));
}

#[test]
fn a_timeout_lets_the_producer_recover_and_a_successor_does_not() {
    let core = &mut CheckpointedShard::default();
    run(core, init("a", None));
    let serial = open(core, enlist(0, 0..1));
    run(core, HomeCommand::Decide { serial, ending: Ending::Abort });
    assert_eq!([end(0, true, false), enlist(0, 0..1)].map(|late| run(core, late)), [Fenced; 2]);
    assert_eq!(run(core, init("a", Some(0))), Continues(epoch(1)));
    open(core, enlist(1, 0..1));
    assert_eq!(run(core, init("a", None)), Continues(epoch(2)));
    assert_eq!([end(1, false, true), init("a", Some(1))].map(|late| run(core, late)), [Fenced; 2]);
    assert_eq!(decisions(core), [Some(false); 2]);
}

#[test]
fn the_last_epoch_is_followed_by_a_new_id() {
    let core = &mut CheckpointedShard::default();
    (0..=32_766).for_each(|_| _ = apply(&mut core.shard, 0, init("a", None)));
    open(core, enlist(32_766, 0..1));
    for _ in 0..2 {
        assert_eq!(run(core, end(32_766, true, true)), Continues(ProducerEpoch { id: 8, epoch: 0 }));
    }
}

#[test]
fn only_owners_that_have_been_idle_make_room() {
    let shard = &mut Shard::new();
    apply(shard, 0, init("a", None));
    assert_eq!(apply(shard, 0, enlist(0, 0..TRANSACTION_QUEUES_MAX as u64 + 1)), TooLarge);
    apply(shard, 0, enlist(0, 0..1));
    (1..OWNERS_MAX).for_each(|number| _ = apply(shard, 0, init(&number.to_string(), None)));
    for time_ms in (0..OWNER_IDLE_MIN_MS).step_by(60_000) {
        assert_eq!(apply(shard, time_ms, init("new", None)), TooMany);
    }
    assert_eq!(apply(shard, OWNER_IDLE_MIN_MS, init("new", None)), Continues(epoch(0)));
    assert_eq!(
        ["a", "1", "2"].map(|name| shard.home().owner(&Owner::Kafka(name.into())).is_some()),
        [true, false, true]
    );
}
