//! Finds the messages of a batch whose publishers' traces are to be continued.

use skein_node_core::batch::{self, Fields};
use skein_node_env::telemetry::{PARENTS_PER_BATCH_MAX, TRACES, TraceParent};

/// Returns the sampled parents in a checked batch, by position. A node that exports no traces does not look.
pub fn trace_parents(batch: &[u8]) -> Vec<(u32, TraceParent)> {
    if !TRACES.are_exported() {
        return Vec::new();
    }
    let parent = |(position, (_, message))| {
        Some((position, TraceParent::sampled(Fields::of(message).header(TraceParent::HEADER)?)?))
    };
    (0..).zip(batch::encoded_messages(batch)).filter_map(parent).take(PARENTS_PER_BATCH_MAX).collect()
}
