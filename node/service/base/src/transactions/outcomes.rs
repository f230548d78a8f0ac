//! The outcomes and errors of the steps of transactions, and their form between nodes.

use skein_node_core::broker::Outcome;
use skein_node_core::broker::{ProducerEpoch, Ticket, TransactionId, TransactionOutcome};
use skein_node_peer::forward::{StepKind as Kind, StepOutcome};
use skein_node_raft::{CommandOutcome, ProposeError};
use skein_proto::{ids::ShardId, schema::node::Reason};
use tokio::sync::oneshot;

use crate::{Error, ErrorKind, errors};

/// The outcomes that their kind describes fully.
const PLAIN: [(Kind, TransactionOutcome); 12] = [
    (Kind::Done, TransactionOutcome::Done),
    (Kind::CommittedBefore, TransactionOutcome::Ended { is_commit: true }),
    (Kind::RefusedBefore, TransactionOutcome::Ended { is_commit: false }),
    (Kind::SequenceTooOld, TransactionOutcome::SequenceTooOld),
    (Kind::NotOpen, TransactionOutcome::NotOpen),
    (Kind::Fenced, TransactionOutcome::Fenced),
    (Kind::UnknownProducer, TransactionOutcome::UnknownProducer),
    (Kind::NeedsProducerId, TransactionOutcome::NeedsProducerId),
    (Kind::TooMany, TransactionOutcome::TooMany),
    (Kind::TooLarge, TransactionOutcome::TooLarge),
    (Kind::NotAckable, TransactionOutcome::NotAckable),
    (Kind::AckHeld, TransactionOutcome::AckHeld),
];

pub(super) fn to_wire(outcome: TransactionOutcome) -> StepOutcome {
    let of = |kind: Kind, producer: Option<ProducerEpoch>| StepOutcome {
        kind: kind.into(),
        producer_id: producer.map(|producer| producer.id),
        producer_epoch: producer.map_or(0, |producer| producer.epoch.into()),
        ..StepOutcome::default()
    };
    match outcome {
        TransactionOutcome::Open(Ticket { id, open_at, producer }) => {
            StepOutcome { serial: id.serial, open_at, ..of(Kind::Open, producer) }
        }
        TransactionOutcome::Continues(producer) => of(Kind::Continues, Some(producer)),
        _ => {
            let known = PLAIN.iter().find(|(_, plain)| *plain == outcome);
            of(known.map_or(Kind::Unspecified, |(kind, _)| *kind), None)
        }
    }
}

pub(super) fn from_wire(home: ShardId, outcome: StepOutcome) -> Result<TransactionOutcome, Error> {
    let (id, open_at) = (TransactionId { home, serial: outcome.serial }, outcome.open_at);
    let epoch = u16::try_from(outcome.producer_epoch).map_err(|_| not_understood())?;
    let producer = outcome.producer_id.map(|id| ProducerEpoch { id, epoch });
    Ok(match outcome.kind() {
        Kind::Open => TransactionOutcome::Open(Ticket { id, open_at, producer }),
        Kind::Continues => TransactionOutcome::Continues(producer.ok_or_else(not_understood)?),
        kind => PLAIN.iter().find(|(plain, _)| *plain == kind).ok_or_else(not_understood)?.1,
    })
}

/// Waits for the outcome of a proposed step.
pub(super) async fn applied(
    pending: oneshot::Receiver<Result<CommandOutcome, ProposeError>>,
) -> Result<TransactionOutcome, Error> {
    match pending.await.unwrap_or(Err(ProposeError::OutcomeUnknown)) {
        Ok(CommandOutcome::Shard(Outcome::Transaction(outcome))) => Ok(outcome),
        Ok(CommandOutcome::Shard(_)) => Err(not_understood()),
        Ok(CommandOutcome::Catalog(outcome)) => unreachable!("a message shard answered {outcome:?}"),
        // The caller's node has seen the level, so this node's catalog lags.
        Err(ProposeError::FeatureLevelTooLow { .. }) => Err(errors::no_leader(ShardId::CATALOG)),
        Err(error) => Err(errors::from_propose(error)),
    }
}

pub(super) fn unknown(cause: &str) -> Error {
    let message = format!("{cause}: the call may have taken effect or not; make it again to find out");
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

pub(super) fn not_understood() -> Error {
    let message = "two nodes do not agree on a step of a transaction; upgrade every node";
    Error::new(ErrorKind::Internal, Reason::OutcomeUnknown, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_outcome_of_a_transaction_crosses_a_link_unchanged() {
        let (home, producer) = (ShardId::new(3), ProducerEpoch { id: 0, epoch: 9 });
        let ticket = Ticket { id: TransactionId { home, serial: 5 }, open_at: 6, producer: None };
        let with_fields = [
            TransactionOutcome::Open(ticket),
            TransactionOutcome::Open(Ticket { producer: Some(producer), ..ticket }),
            TransactionOutcome::Continues(producer),
        ];
        for outcome in PLAIN.into_iter().map(|(_, outcome)| outcome).chain(with_fields) {
            assert_eq!(from_wire(home, to_wire(outcome)), Ok(outcome));
        }
        assert_eq!(from_wire(home, StepOutcome::default()), Err(not_understood()));
    }
}
