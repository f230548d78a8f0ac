//! Makes one replica the only voter of a shard that has lost its quorum for good.
//!
//! The replica is given a change of membership as if a leader of a much later term had sent it. That entry is ordinary
//! in every other way: it takes effect once it is in the log, it survives a restart, and followers receive it. The
//! caller must have shut the lost nodes out, since they may still be a quorum of the former voters.

use std::{collections::BTreeSet, fmt::Display, iter};

use openraft::{EntryPayload, entry::RaftEntry as _, raft::AppendEntriesRequest};
use skein_node_core::broker::{CatalogCommand, Command};
use skein_node_storage::log::EntryId;
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};

use crate::{
    adapter::handle::RaftHandle,
    codec::{self, EntryHead, ProposedCommand, metadata::Position},
    election::eligibility::Eligibility,
    snapshot::SnapshotReceiver,
    types::{Body, Membership, RaftEntry},
    wire::{Vote, log_id},
};

/// The lost nodes may have held elections that no survivor knows of. Clients ignore leaders of lower terms.
pub(crate) const SKIPPED_TERMS: u64 = 1_000;

/// The most entries that are appended at once.
const APPEND_ENTRIES_MAX: usize = 4_096;

/// The order to make a replica the only voter, with the survivors' highest term and index.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct ForcedQuorum {
    /// The end of its log when it was chosen.
    pub expected: Option<EntryId>,
    /// The highest term of any surviving replica.
    pub term: u64,
    /// The highest index of any surviving replica.
    pub index: u64,
    /// The surviving nodes. Those with a replica become learners.
    pub survivors: BTreeSet<NodeId>,
    /// Whether the lost entries can only have followed those of this replica, and not replaced any.
    pub is_prefix: bool,
}

/// Why a replica did not become the only voter.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum ForceError {
    /// It has taken entries or a later term since it was chosen.
    #[error("the replica has changed since it was chosen")]
    Changed,
    /// The group or the disk has failed.
    #[error("the replica has failed: {0}")]
    Failed(String),
}

/// The parts of a group that a forced change needs.
pub(crate) struct Forcing<'a> {
    pub handle: &'a RaftHandle,
    pub eligibility: &'a Eligibility,
    pub receiver: &'a SnapshotReceiver,
    /// The cluster's feature level.
    pub level: FeatureLevel,
}

impl Forcing<'_> {
    /// Makes this replica the only voter, and starts its election. Without a state, it begins with an empty one.
    pub(crate) async fn force(&self, order: &ForcedQuorum) -> Result<(), ForceError> {
        let own = self.handle.status().await.ok_or_else(|| failed("it has stopped"))?;
        let term = order.term + SKIPPED_TERMS;
        if own.last != order.expected || own.vote.term >= term {
            return Err(ForceError::Changed);
        }
        // A leader may still be running. Whatever it has appended up to this moment is kept.
        self.handle.abstain(term).await;
        let mut last = self.handle.status().await.ok_or_else(|| failed("it has stopped"))?.last;
        // No node has the id 0.
        let vote = Vote { term, node: NodeId::new(0), committed: true };
        let learners = self
            .handle
            .replica_set()
            .nodes()
            .filter(|node| order.survivors.contains(node))
            .collect::<Vec<_>>();
        let voters = BTreeSet::from([self.handle.node.get()]);
        let membership = Membership::new_with_defaults(vec![voters], learners.into_iter().map(NodeId::get));
        if last.is_none() || self.handle.replica().is_hollow() {
            last = Some(EntryId { term, index: order.index + 1 });
            // Without voters, so that a crash here elects nobody before the ids have been skipped.
            let position = Position { applied: last, membership_id: last, ..Position::default() };
            self.receiver.install_empty(vote, &position).await.map_err(failed)?;
        }
        // A node that has discarded its state keeps its position, and takes no snapshot from before that.
        let padding_count = order.index.saturating_sub(last.map_or(0, |last| last.index));
        let padding =
            iter::repeat_with(|| EntryPayload::Blank).take(usize::try_from(padding_count).map_err(failed)?);
        let mut payloads = iter::once(EntryPayload::Membership(membership))
            .chain(self.new_ids(order.is_prefix, term))
            .chain(padding);
        loop {
            let first = last.map_or(0, |last| last.index + 1);
            let entries = (first..).zip(payloads.by_ref().take(APPEND_ENTRIES_MAX));
            let entries: Vec<_> = entries
                .map(|(index, payload)| RaftEntry::new(log_id(EntryId { term, index }), payload))
                .collect();
            let Some(more) = (entries.len() as u64).checked_sub(1) else { break };
            let prev_log_id = last.replace(EntryId { term, index: first + more }).map(log_id);
            let request =
                AppendEntriesRequest { vote: vote.into(), prev_log_id, entries, leader_commit: None };
            self.handle
                .raft
                .append_entries(request)
                .await
                .map_err(failed)?
                .map_err(|_| ForceError::Changed)?;
        }
        tracing::warn!(shard = %self.handle.shard, term, "a recovery has made this replica the only voter");
        self.eligibility.clear_loss();
        self.eligibility.refresh();
        self.eligibility.campaign(vote).await;
        Ok(())
    }

    /// Returns the entry after which no id of a lost entry is used again. It must precede every proposal.
    fn new_ids(&self, is_prefix: bool, term: u64) -> Option<EntryPayload<Body, Membership>> {
        let (command, leader_time_ms) = if self.handle.shard == ShardId::CATALOG {
            (ProposedCommand::for_catalog(&CatalogCommand::SkipIds), 0)
        } else {
            // In microseconds, since no shard begins a million transactions a second.
            let epoch_min = self.handle.clock.wall_ms().saturating_mul(1_000);
            // This node's clock may be wrong, with no majority left to say so.
            let time_ms = self.handle.replica().with_messages(|shard| shard.leader_time_ms());
            (ProposedCommand::for_shard(&Command::BeginEpoch { epoch_min, is_prefix, term }), time_ms)
        };
        let body = || codec::encode_entry(EntryHead { leader_time_ms, replicated_index: 0 }, &[command]);
        (self.level >= FeatureLevel::LOST_QUORUMS).then(|| EntryPayload::Normal(Body(body())))
    }
}

fn failed(cause: impl Display) -> ForceError {
    ForceError::Failed(cause.to_string())
}
