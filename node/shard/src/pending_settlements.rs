//! Deliveries that have ended, on their way to be replicated.

use skein_node_core::{
    broker::{Command, Return},
    dispatch::GroupKey,
    offsets::OffsetRange,
};

/// The most ranges of one kind in one command. An entry stays well below a peer's message size limit.
pub(super) const COMMAND_RANGES_MAX: usize = 4_096;

/// How some messages of one group's deliveries ended.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PendingSettlements {
    pub(super) acks: Vec<OffsetRange>,
    pub(super) returns: Vec<Return>,
    /// Messages that no consumer took in time.
    pub(super) expired: Vec<OffsetRange>,
}

impl PendingSettlements {
    pub(super) fn is_empty(&self) -> bool {
        self.acks.is_empty() && self.returns.is_empty() && self.expired.is_empty()
    }

    /// Returns as many commands as it takes to keep each of them small, and at least one.
    pub(super) fn into_commands(mut self, key: GroupKey, seek_count: u32) -> Vec<Command> {
        let mut commands = Vec::new();
        while commands.is_empty() || !self.is_empty() {
            commands.push(self.take_command(key, seek_count));
        }
        commands
    }

    /// Takes as much as fits one command.
    pub(super) fn take_command(&mut self, key: GroupKey, seek_count: u32) -> Command {
        let GroupKey { queue, group } = key;
        let acks = take_some(&mut self.acks);
        let returns = take_some(&mut self.returns);
        let expired = take_some(&mut self.expired);
        Command::Settle { queue, group, acks, returns, expired, seek_count }
    }
}

/// Returns when a message may be delivered again; 0 for at once.
pub(super) const fn later(now_ms: u64, delay_ms: u32) -> u64 {
    if delay_ms == 0 { 0 } else { now_ms + delay_ms as u64 }
}

/// Takes the first ranges, up to [`COMMAND_RANGES_MAX`].
fn take_some<T>(ranges: &mut Vec<T>) -> Vec<T> {
    let rest = ranges.split_off(ranges.len().min(COMMAND_RANGES_MAX));
    std::mem::replace(ranges, rest)
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::{GroupId, Offset, QueueId};

    use super::*;

    #[test]
    fn many_ranges_are_cut_into_commands_in_order() {
        let range = |n: usize| OffsetRange::new(Offset::new(2 * n as u64), 1);
        let key = GroupKey { queue: QueueId::new(1), group: GroupId::new(2) };
        let acks: Vec<_> = (0..2 * COMMAND_RANGES_MAX).map(range).collect();
        let expired = vec![range(100_000)];
        let commands = PendingSettlements {
            acks: acks.clone(),
            expired: expired.clone(),
            ..PendingSettlements::default()
        };
        let mut taken = PendingSettlements::default();
        let commands = commands.into_commands(key, 7);
        assert_eq!(commands.len(), 2);
        for command in commands {
            let Command::Settle { acks, expired, seek_count: 7, .. } = command else { panic!("{command:?}") };
            assert!(acks.len() <= COMMAND_RANGES_MAX);
            taken.acks.extend(acks);
            taken.expired.extend(expired);
        }
        assert_eq!(taken, PendingSettlements { acks, expired, ..PendingSettlements::default() });
        assert_eq!(PendingSettlements::default().into_commands(key, 0).len(), 1);
    }
}
