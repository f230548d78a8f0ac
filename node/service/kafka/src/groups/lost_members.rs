//! Empties the consumer groups after a loss of entries, so that no member commits an offset of a lost record.

use bytes::Bytes;
use skein_coordinator::{Coordinator, Settings};
use skein_node_core::broker::{Command, Coordination, Outcome};
use skein_node_raft::{CommandOutcome, ProposedCommand, RaftGroup};

/// Removes the members from before the shard's last loss. `None` if that could not be replicated.
///
/// It acts in the term before the loss. So it is repeated after a crash, and fenced once any coordinator has begun.
pub(super) async fn dismiss(raft: &RaftGroup) -> Option<()> {
    let Some(term) = raft.replica().with_messages(|shard| shard.epoch().first_term()).checked_sub(1) else {
        return Some(());
    };
    let command = |change| ProposedCommand::for_shard(&Command::Coordinate { term, change });
    let outcome = raft.proposals().propose(command(Coordination::Fence)).await.ok()?;
    if matches!(outcome, CommandOutcome::Shard(Outcome::CoordinatorFenced)) {
        return Some(());
    }
    let mut stored: Vec<_> = raft.replica().with_messages(|shard| {
        shard.coordinated_groups().map(|group| (group.name().to_owned(), group.state().clone())).collect()
    });
    stored.retain(|(group, state)| has_committers(group, state));
    let mut outcomes = Vec::new();
    for (group, _) in stored {
        let emptied = command(Coordination::Store { group, state: Bytes::new() });
        outcomes.push(raft.proposals().propose_later(emptied, None).await);
    }
    for outcome in outcomes {
        outcome.await.ok()?.ok()?;
    }
    Some(())
}

/// The members of a share group commit no offsets.
fn has_committers(group: &str, state: &[u8]) -> bool {
    let mut coordinator = Coordinator::new(Settings::default(), 0);
    coordinator.restore(group, state, 0).is_ok()
        && !coordinator.is_share_group(group)
        && coordinator.summary(group).is_some_and(|summary| summary.members > 0)
}
