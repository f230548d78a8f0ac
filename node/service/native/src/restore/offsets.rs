//! Lowers the restored offsets of Kafka's groups to the ends of their partitions, which may lie in other shards.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use skein_node_core::broker::{BackupItem, BackupPiece, QueueRestore, RestoreHead};
use skein_node_raft::ProposedCommand;
use skein_node_service_base::{Error, RequestContext};
use skein_proto::ids::{Offset, QueueId, ShardId};

use super::{Restorer, piece};

impl Restorer {
    /// Call it when all sections are whole. A consumer would skip the new messages below an offset that is too high.
    pub(super) async fn clamp_kafka_offsets(
        &self,
        context: &RequestContext,
        head: &RestoreHead,
        one_queue: Option<&QueueRestore>,
    ) -> Result<(), Error> {
        // The queues of a lost shard are staged nowhere, and begin anew.
        let ends: Option<BTreeMap<QueueId, Offset>> = self.with_restoring_catalog(|catalog| {
            let is_current = catalog.restore_head() == Some(head);
            is_current.then(|| catalog.restored_queue_ids().map(|queue| (queue, Offset::ZERO)).collect())
        });
        // The attempt has ended since it was looked up. Its last step will say how.
        let Some(mut ends) = ends else { return Ok(()) };
        let mut shards: BTreeSet<_> = (1..=self.handles.shard_count).map(ShardId::new).collect();
        shards.extend(one_queue.into_iter().flat_map(|restore| restore.shards.values()));
        let probe =
            ProposedCommand::for_restore(head.attempt, &piece::probe(ShardId::CATALOG), &Bytes::new());
        let mut committed = Vec::new();
        for shard in shards {
            let survey = self.submit_restore(context, shard, &probe).await?;
            for (queue, end) in survey.queue_ends {
                ends.entry(QueueId::new(queue)).and_modify(|known| *known = Offset::new(end));
            }
            committed.push((shard, survey.committed_queue_ids));
        }
        // Shards without offsets get their piece too: it fences a call that lags until groups commit again.
        for (shard, queues) in committed {
            let proposed =
                ProposedCommand::for_restore(head.attempt, &piece_of(&ends, &queues), &Bytes::new());
            self.submit_restore(context, shard, &proposed).await?;
        }
        Ok(())
    }
}

/// Returns the piece with the ends of these queues, as far as they are restored ones.
fn piece_of(ends: &BTreeMap<QueueId, Offset>, queues: &[u64]) -> BackupPiece {
    let queues = queues.iter().copied().map(QueueId::new);
    let ends = queues.filter_map(|queue| Some((queue, *ends.get(&queue)?))).collect();
    BackupPiece { source: ShardId::CATALOG, number: 0, is_last: true, items: vec![BackupItem::Ends(ends)] }
}
