//! Passes the direct replies of a node's publishers to their requesters, in order, and gathers those for other nodes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, MutexGuard},
};

use skein_node_env::{lock::Mutex, tasks};
use skein_node_service_writer::{Replies, ReplyAddress};
use skein_proto::{
    ids::NodeId,
    schema::node::{QueueBatch, SendRequest},
};

use super::pending_confirms::MessageRun;

/// No more replies are added to a call to another node once it would exceed this size.
const CALL_BYTES_MAX: usize = 1 << 20;

/// Replies, with the qualified name of their address.
type AddressedReplies = (Arc<str>, MessageRun);

/// The direct replies that this node's publishers have under way.
pub(super) struct ReplyRelay {
    node: NodeId,
    replies: Arc<Replies>,
    /// Replies queued behind the call in flight to each node. Bounded by their publishers' windows.
    outgoing: Mutex<BTreeMap<NodeId, VecDeque<AddressedReplies>>>,
}

impl ReplyRelay {
    pub(super) fn new(node: NodeId, replies: &Arc<Replies>) -> Arc<Self> {
        Arc::new(Self { node, replies: Arc::clone(replies), outgoing: Mutex::default() })
    }

    /// Passes checked replies on, in the order of the calls.
    pub(super) fn relay(
        self: &Arc<Self>,
        address: &ReplyAddress,
        runs: &mut dyn Iterator<Item = MessageRun>,
    ) {
        if address.node == self.node {
            for run in runs {
                self.replies.deliver(&address.name, &run.bytes);
                run.finish(None);
            }
            return;
        }
        let mut outgoing = self.outgoing();
        let is_first = !outgoing.contains_key(&address.node);
        outgoing.entry(address.node).or_default().extend(runs.map(|run| (Arc::clone(&address.name), run)));
        drop(outgoing);
        if is_first {
            tasks::spawn(Arc::clone(self).relay_to(address.node));
        }
    }

    /// One call at a time keeps the order, and lets replies gather.
    async fn relay_to(self: Arc<Self>, node: NodeId) {
        while let Some(runs) = self.next_runs(node) {
            if let Err(error) = self.replies.call(node, request_for(&runs)).await {
                tracing::debug!(%node, %error, "direct replies may be lost");
            }
            runs.into_iter().for_each(|(_, run)| run.finish(None));
        }
    }

    fn next_runs(&self, node: NodeId) -> Option<Vec<AddressedReplies>> {
        let mut outgoing = self.outgoing();
        let waiting = outgoing.get_mut(&node)?;
        if waiting.is_empty() {
            outgoing.remove(&node);
            return None;
        }
        let mut bytes = 0;
        let fitting = waiting.iter().take_while(|(name, run)| {
            bytes += name.len() + run.bytes.len();
            bytes <= CALL_BYTES_MAX
        });
        let count = fitting.count().max(1);
        Some(waiting.drain(..count).collect())
    }

    fn outgoing(&self) -> MutexGuard<'_, BTreeMap<NodeId, VecDeque<AddressedReplies>>> {
        self.outgoing.lock()
    }
}

fn request_for(runs: &[AddressedReplies]) -> SendRequest {
    let mut batches =
        runs.iter().map(|(name, run)| QueueBatch { queue: name.to_string(), batch: run.bytes.clone() });
    let QueueBatch { queue, batch } = batches.next().unwrap_or_default();
    SendRequest { queue, batch, also: batches.collect(), ..SendRequest::default() }
}
