//! Encodes and decodes the commands of transactions, and the parts that they share with records.

use skein_node_core::broker::{
    Command, Decision, Ending, HomeCommand, Owner, ProducerEpoch, Scope, Ticket, TransactionCommand,
    TransactionId,
};
use skein_proto::{
    ids::{ProducerId, QueueId, Sequence, ShardId},
    schema::storage::{
        self as wire, command::Command as WireCommand, coordinate::Change, home_command::Step,
    },
};

use super::{DecodeError, epoch_from_wire};

pub(super) fn home_to_wire(home: ShardId, command: &HomeCommand) -> wire::HomeCommand {
    let step = match *command {
        HomeCommand::Begin { ref owner, sequence, ref scope, timeout_ms } => {
            let (owner, scope) = (Some(owner_to_wire(owner)), Some(scope_to_wire(scope)));
            Step::Begin(wire::BeginTransaction { owner, sequence: sequence.get(), scope, timeout_ms })
        }
        HomeCommand::Decide { serial, ending } => {
            let ending = match ending {
                Ending::Commit => wire::TransactionEnding::Commit,
                Ending::Abort => wire::TransactionEnding::Abort,
                Ending::Refuse => wire::TransactionEnding::Refuse,
            };
            Step::Decide(wire::DecideTransaction { serial, ending: ending.into() })
        }
        HomeCommand::Init { ref name, producer, timeout_ms, fresh_id } => {
            let (name, producer) = (name.clone(), producer.map(producer_to_wire));
            Step::Init(wire::InitTransactionalId { name, producer, timeout_ms, fresh_producer_id: fresh_id })
        }
        HomeCommand::Enlist { ref name, producer, ref scope } => {
            let (name, producer) = (name.clone(), Some(producer_to_wire(producer)));
            Step::Enlist(wire::EnlistInTransaction { name, producer, scope: Some(scope_to_wire(scope)) })
        }
        HomeCommand::End { ref name, producer, is_commit, bumps_epoch, fresh_id: fresh_producer_id } => {
            let (name, producer) = (name.clone(), Some(producer_to_wire(producer)));
            Step::End(wire::EndTransaction { name, producer, is_commit, bumps_epoch, fresh_producer_id })
        }
        HomeCommand::Finish { ref serials } => {
            Step::Finish(wire::FinishTransactions { serials: serials.clone() })
        }
    };
    wire::HomeCommand { home_shard_id: home.get(), step: Some(step) }
}

pub(super) fn home_from_wire(command: wire::HomeCommand) -> Result<Command, DecodeError> {
    let home = ShardId::new(command.home_shard_id);
    let command = match command.step.ok_or(DecodeError::Missing("step"))? {
        Step::Begin(wire::BeginTransaction { owner, sequence, scope, timeout_ms }) => {
            let (owner, scope) = (owner_from_wire(owner)?, scope_from_wire(scope));
            HomeCommand::Begin { owner, sequence: Sequence::new(sequence), scope, timeout_ms }
        }
        Step::Decide(wire::DecideTransaction { serial, ending }) => {
            let ending = match wire::TransactionEnding::try_from(ending) {
                Ok(wire::TransactionEnding::Commit) => Ending::Commit,
                Ok(wire::TransactionEnding::Abort) => Ending::Abort,
                Ok(wire::TransactionEnding::Refuse) => Ending::Refuse,
                Err(_) => return Err(DecodeError::Unknown { field: "ending", value: ending.into() }),
            };
            HomeCommand::Decide { serial, ending }
        }
        Step::Init(wire::InitTransactionalId { name, producer, timeout_ms, fresh_producer_id: fresh_id }) => {
            HomeCommand::Init { name, producer: optional_producer(producer)?, timeout_ms, fresh_id }
        }
        Step::Enlist(wire::EnlistInTransaction { name, producer, scope }) => HomeCommand::Enlist {
            name,
            producer: required_producer(producer)?,
            scope: scope_from_wire(scope),
        },
        Step::End(wire::EndTransaction { name, producer, is_commit, bumps_epoch, fresh_producer_id }) => {
            let producer = required_producer(producer)?;
            HomeCommand::End { name, producer, is_commit, bumps_epoch, fresh_id: fresh_producer_id }
        }
        Step::Finish(wire::FinishTransactions { serials }) => HomeCommand::Finish { serials },
    };
    Ok(TransactionCommand::Home { home, command }.into())
}

pub(super) fn resolve_to_wire(id: TransactionId, decision: Decision) -> wire::ResolveTransaction {
    wire::ResolveTransaction { id: Some(id_to_wire(id)), decision: Some(decision_to_wire(decision)) }
}

pub(super) fn resolve_from_wire(command: wire::ResolveTransaction) -> Result<Command, DecodeError> {
    let decision = command.decision.map(decision_from_wire).ok_or(DecodeError::Missing("decision"))?;
    Ok(TransactionCommand::Resolve { id: required_id(command.id)?, decision }.into())
}

pub(super) fn ticket_to_wire(Ticket { id, open_at, producer }: Ticket) -> wire::TransactionTicket {
    wire::TransactionTicket { id: Some(id_to_wire(id)), open_at, producer: producer.map(producer_to_wire) }
}

/// Decodes a command's ticket, if it has one.
pub(super) fn ticket_of(command: &wire::Command) -> Result<Option<Ticket>, DecodeError> {
    let Some(&wire::TransactionTicket { id, open_at, producer }) = command.ticket.as_deref() else {
        return Ok(None);
    };
    if !command.command.as_ref().is_some_and(can_stage) {
        return Err(DecodeError::Missing("a command that can be staged"));
    }
    Ok(Some(Ticket { id: required_id(id)?, open_at, producer: optional_producer(producer)? }))
}

pub(super) const fn can_stage(command: &WireCommand) -> bool {
    matches!(
        command,
        WireCommand::Publish(_)
            | WireCommand::PublishEach(wire::PublishEach { only_group: None, .. })
            | WireCommand::PublishRecords(_)
            | WireCommand::Settle(_)
            | WireCommand::Coordinate(wire::Coordinate { change: Some(Change::Commit(_)), .. })
    )
}

pub(super) fn id_to_wire(id: TransactionId) -> wire::TransactionId {
    wire::TransactionId { home_shard_id: id.home.get(), serial: id.serial }
}

pub(super) fn required_id(id: Option<wire::TransactionId>) -> Result<TransactionId, DecodeError> {
    let id = id.ok_or(DecodeError::Missing("transaction id"))?;
    Ok(TransactionId { home: ShardId::new(id.home_shard_id), serial: id.serial })
}

pub(super) fn owner_to_wire(owner: &Owner) -> wire::TransactionOwner {
    let (name, producer_id) = match owner {
        Owner::Kafka(name) => (name, None),
        Owner::Native { namespace, producer } => (namespace, Some(producer.get())),
    };
    wire::TransactionOwner { name: name.clone(), producer_id }
}

pub(super) fn owner_from_wire(owner: Option<wire::TransactionOwner>) -> Result<Owner, DecodeError> {
    let wire::TransactionOwner { name, producer_id } = owner.ok_or(DecodeError::Missing("owner"))?;
    Ok(match producer_id {
        Some(id) => Owner::Native { namespace: name, producer: ProducerId::new(id) },
        None => Owner::Kafka(name),
    })
}

pub(super) fn producer_to_wire(producer: ProducerEpoch) -> wire::ProducerEpoch {
    wire::ProducerEpoch { producer_id: producer.id, epoch: producer.epoch.into() }
}

pub(super) fn optional_producer(
    producer: Option<wire::ProducerEpoch>,
) -> Result<Option<ProducerEpoch>, DecodeError> {
    let Some(wire::ProducerEpoch { producer_id, epoch }) = producer else { return Ok(None) };
    Ok(Some(ProducerEpoch { id: producer_id, epoch: epoch_from_wire(epoch)? }))
}

pub(super) fn required_producer(producer: Option<wire::ProducerEpoch>) -> Result<ProducerEpoch, DecodeError> {
    optional_producer(producer)?.ok_or(DecodeError::Missing("producer"))
}

pub(super) fn decision_to_wire(Decision { is_commit, at }: Decision) -> wire::TransactionDecision {
    wire::TransactionDecision { is_commit, at }
}

pub(super) fn decision_from_wire(decision: wire::TransactionDecision) -> Decision {
    Decision { is_commit: decision.is_commit, at: decision.at }
}

pub(super) fn scope_to_wire(scope: &Scope) -> wire::TransactionScope {
    wire::TransactionScope {
        shard_ids: scope.shards.iter().map(|shard| shard.get()).collect(),
        queue_ids: scope.queues.iter().map(|queue| queue.get()).collect(),
    }
}

pub(super) fn scope_from_wire(scope: Option<wire::TransactionScope>) -> Scope {
    let wire::TransactionScope { shard_ids, queue_ids } = scope.unwrap_or_default();
    Scope {
        shards: shard_ids.into_iter().map(ShardId::new).collect(),
        queues: queue_ids.into_iter().map(QueueId::new).collect(),
    }
}
