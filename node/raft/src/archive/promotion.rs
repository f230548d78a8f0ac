//! The entries that give a shard to the nodes of a standby. They are committed by being written into the archive.

use bytes::Bytes;
use skein_node_core::broker::{CatalogCommand, Command, NodeAddresses, Placement};
use skein_proto::ids::{NodeId, ShardId};

use crate::{
    codec::{
        self, EntryHead, ProposedCommand, metadata,
        write_mode::{self, WriteMode},
    },
    membership::forced::SKIPPED_TERMS,
    types::Membership,
};

/// A promotion, as the shards learn of it.
pub struct PromotionEntries {
    /// The standby's nodes.
    pub nodes: Vec<(NodeId, NodeAddresses)>,
    /// The voters of each shard.
    pub placement: Placement,
    /// The archive.
    pub archive_id: String,
    /// The cut that has the entries.
    pub cut: u64,
    /// The time of the state that they follow.
    pub time_ms: u64,
    /// If the primary may have confirmed more than the archive has, the time of the promotion.
    pub forced_at_ms: Option<u64>,
}

impl PromotionEntries {
    /// Returns the term and the payloads for a shard of the placement, given its highest archived term.
    pub fn of(&self, shard: ShardId, archived_term: u64) -> (u64, Vec<Bytes>) {
        // The primary may hold further elections. Only a loss of entries may look like a recovery.
        let skipped = if self.forced_at_ms.is_some() { SKIPPED_TERMS } else { SKIPPED_TERMS / 10 };
        let (term, mut commands) = (archived_term + skipped, Vec::new());
        if shard == ShardId::CATALOG {
            let promote =
                CatalogCommand::Promote { nodes: self.nodes.clone(), placement: self.placement.clone() };
            commands
                .extend(self.forced_at_ms.map(|_| ProposedCommand::for_catalog(&CatalogCommand::SkipIds)));
            commands.push(ProposedCommand::for_catalog(&promote));
        } else if let Some(now_ms) = self.forced_at_ms {
            let epoch_min = now_ms.saturating_mul(1_000);
            commands.push(ProposedCommand::for_shard(&Command::BeginEpoch {
                epoch_min,
                is_prefix: true,
                term,
            }));
        }
        let writable = WriteMode { archive_id: self.archive_id.clone(), cut: self.cut, read_only: false };
        let voters = self.placement[&shard].iter().map(|node| node.get()).collect();
        let payloads = vec![
            write_mode::encode(writable, self.time_ms),
            codec::encode_entry(EntryHead { leader_time_ms: self.time_ms, replicated_index: 0 }, &commands),
            // The last, so that a replica is a member only with all the others.
            metadata::encode_marked_membership(&Membership::new_with_defaults(vec![voters], [])),
        ];
        (term, payloads)
    }
}
