//! Sends the steps of transactions, as their clients and their home would.

use skein_node_core::{
    broker::{Command, Decision, ProducerEpoch, Ticket, TransactionCommand, TransactionId},
    offsets::OffsetRange,
};
use skein_proto::ids::{Offset, ShardId};

use super::{QUEUE, World, key};

impl World {
    pub(super) fn stage(&mut self, transaction: usize, command: Command) {
        let id = self.id_of(transaction);
        // The second one is Kafka's, and ends with a marker.
        let producer = (transaction == 1).then_some(ProducerEpoch { id: 1, epoch: 0 });
        self.send(
            TransactionCommand::Stage { ticket: Ticket { id, open_at: id.serial, producer }, command }.into(),
        );
    }

    pub(super) fn hold(&mut self, transaction: usize, slot: usize, count_max: usize) {
        let client = &self.clients[slot];
        let Some((_, seek_count)) = client.before.filter(|_| !client.has.is_empty()) else { return };
        let acks = client
            .has
            .keys()
            .take(count_max)
            .map(|offset| OffsetRange::new(Offset::new(*offset as u64), 1))
            .collect();
        let (group, returns, expired) = (key(slot % 2).group, Vec::new(), Vec::new());
        self.stage(transaction, Command::Settle { queue: QUEUE, group, acks, returns, expired, seek_count });
    }

    pub(super) fn resolve(&mut self, transaction: usize, is_commit: bool) {
        let id = self.id_of(transaction);
        self.serials[transaction] += 2;
        self.send(
            TransactionCommand::Resolve { id, decision: Decision { is_commit, at: id.serial + 1 } }.into(),
        );
    }

    const fn id_of(&self, transaction: usize) -> TransactionId {
        TransactionId { home: ShardId::new(1), serial: self.serials[transaction] }
    }
}

pub(super) fn is_resolve(command: &Command) -> bool {
    let Command::Transaction(step) = command else { return false };
    matches!(**step, TransactionCommand::Resolve { .. })
}
