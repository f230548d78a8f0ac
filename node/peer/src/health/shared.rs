//! The model as the tasks of a node share it.

use std::sync::MutexGuard;

use skein_node_core::broker::NodeAddresses;
use skein_node_env::lock::Mutex;
use skein_proto::ids::NodeId;
use tokio::sync::watch;

use super::{model::Model, view::ClusterHealth};
use crate::Members;

/// A node's model of health, and its published results.
#[derive(Default)]
pub(crate) struct SharedHealth {
    model: Mutex<Option<Model>>,
    pub view: watch::Sender<ClusterHealth>,
    subscribers: Mutex<Vec<Subscriber>>,
}

/// An open stream of heartbeats to a peer.
struct Subscriber {
    node: NodeId,
    addresses: Option<NodeAddresses>,
    due: watch::Sender<()>,
}

impl SharedHealth {
    pub(crate) fn start(&self, model: Model) {
        *self.model.lock() = Some(model);
    }

    /// Calls `use_model`, unless the node is still starting.
    pub(crate) fn with<T>(&self, use_model: impl FnOnce(&mut Model) -> T) -> Option<T> {
        self.model.lock().as_mut().map(use_model)
    }

    /// Returns a channel that changes whenever a heartbeat to the node is due.
    pub(crate) fn subscribe(&self, node: NodeId, addresses: Option<NodeAddresses>) -> watch::Receiver<()> {
        let (due, mut changes) = watch::channel(());
        changes.mark_changed();
        self.subscribers().push(Subscriber { node, addresses, due });
        changes
    }

    /// Wakes the streams whose heartbeat is due, and forgets those that have ended.
    pub(crate) fn send_heartbeats(&self) {
        let mut subscribers = self.subscribers();
        self.with(|model| subscribers.retain(|to| !model.is_due(to.node) || to.due.send(()).is_ok()));
    }

    /// Returns the nodes that ask for this node's heartbeats, whether or not its catalog lists them.
    pub(crate) fn callers(&self) -> Members {
        self.subscribers()
            .iter()
            .filter_map(|caller| Some((caller.node, caller.addresses.clone()?)))
            .collect()
    }

    fn subscribers(&self) -> MutexGuard<'_, Vec<Subscriber>> {
        self.subscribers.lock()
    }
}
