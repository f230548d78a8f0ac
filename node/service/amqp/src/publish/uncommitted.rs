//! The routed messages of a publisher's open transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_node_service_base::meter::MeterCharge;
use skein_node_service_writer::RoutedMessages;
use skein_proto::limits::BATCH_MESSAGES_MAX;

use super::{Target, backlog::BATCH_BYTES_MAX, staging::Chunk};

#[derive(Default)]
pub(super) struct Uncommitted {
    pub(super) chunks: Vec<(Chunk, MeterCharge)>,
    pub(super) cost: usize,
    /// The numbers of the routed messages that are mandatory, in order.
    pub(super) mandatory: Vec<u64>,
}

/// Runs that are joined into one batch.
struct Batch {
    runs: Vec<Bytes>,
    bytes: usize,
    count: usize,
}

impl Uncommitted {
    /// Counts each message once for each of its targets.
    pub(super) fn copy_count(&self) -> usize {
        self.chunks.iter().flat_map(|(chunk, _)| chunk.runs()).map(|(.., count)| count).sum()
    }

    /// Returns each queue's batches, in order. Joining runs copies them for each queue, so it stops once the copies
    /// are as large as the transaction.
    pub(super) fn batches(&self) -> Vec<RoutedMessages> {
        let (mut by_queue, mut budget) = (BTreeMap::<_, Vec<Batch>>::new(), self.cost);
        for (target, run, count) in self.chunks.iter().flat_map(|(chunk, _)| chunk.runs()) {
            let (Target::Queue(queue) | Target::Partition(queue)) = *target else { continue };
            let batches = by_queue.entry((queue, matches!(target, Target::Queue(_)))).or_default();
            let bytes = run.len();
            budget = budget.saturating_sub(bytes);
            match batches.last_mut().filter(|_| budget > 0) {
                Some(last)
                    if last.bytes + bytes <= BATCH_BYTES_MAX && last.count + count <= BATCH_MESSAGES_MAX =>
                {
                    last.runs.push(run);
                    last.bytes += bytes;
                    last.count += count;
                }
                _ => batches.push(Batch { runs: vec![run], bytes, count }),
            }
        }
        let mut routed = Vec::new();
        for ((queue, is_whole), batches) in by_queue {
            for Batch { runs, .. } in batches {
                let batch = if let [only] = &runs[..] { only.clone() } else { runs.concat().into() };
                routed.push(RoutedMessages { queue, is_whole, batch });
            }
        }
        routed
    }
}
