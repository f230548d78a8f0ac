//! The addresses that the clients of named listeners are told for each node. A node reports its own to its peers.

use std::collections::BTreeMap;

use skein_node_env::lock::Mutex;
use skein_proto::{ids::NodeId, schema::peer::ListenerAddress};

/// The last report of each member, this node included. It stays while the member is down.
#[derive(Default)]
pub struct ListenerAddresses(Mutex<BTreeMap<NodeId, BTreeMap<String, String>>>);

impl ListenerAddresses {
    /// Returns the address of a node's listener, whose id is its protocol and name, as in `kafka/outside`.
    pub fn get(&self, node: NodeId, id: &str) -> Option<String> {
        self.0.lock().get(&node)?.get(id).cloned()
    }

    /// Returns the ids of a node's listeners.
    pub fn ids(&self, node: NodeId) -> Vec<String> {
        self.0.lock().get(&node).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    /// Replaces the ids and addresses of a node's listeners.
    pub fn set(&self, node: NodeId, listeners: impl IntoIterator<Item = (String, String)>) {
        self.0.lock().insert(node, listeners.into_iter().collect());
    }

    pub(super) fn to_proto(&self, node: NodeId) -> Vec<ListenerAddress> {
        let listeners = self.0.lock().get(&node).cloned().unwrap_or_default();
        listeners.into_iter().map(|(id, address)| ListenerAddress { id, address }).collect()
    }

    pub(super) fn retain(&self, is_kept: impl Fn(NodeId) -> bool) {
        self.0.lock().retain(|node, _| is_kept(*node));
    }
}
