//! Marks every call between nodes with the cluster it belongs to and the node it is meant for, and refuses stray calls.
//! Any caller can set these headers: only with TLS does a certificate prove the sender.
//!
//! Addresses get reused and moved. Entries from another cluster's leader, or an answer counted for the wrong node,
//! would cost confirmed messages. So would a replica that applies entries of a feature level that it does not support:
//! calls from and to a node that is too old for the cluster are refused as well.

use skein_node_env::watches::ReadWatch as _;
use skein_node_planted::{Bug, is_planted};
use skein_proto::{features::FeatureLevel, ids::NodeId};
use tokio::sync::watch;
use tonic::{Code, Request, Status, codegen::http::HeaderMap, metadata::MetadataValue, service::Interceptor};

use super::Identity;

const CLUSTER: &str = "skein-cluster-id";
const TARGET: &str = "skein-target-node-id";
const SOURCE: &str = "skein-source-node-id";

/// The highest feature level that the caller supports. Nodes of the first release send none.
const SUPPORTS: &str = "skein-source-feature-level";

/// Joins the target's id and the level that the target must support, if that is not the first. It is part of
/// [`TARGET`] because nodes of the first release ignore other metadata, but refuse a target that is not just their id.
const WITH_LEVEL: &str = " with feature level ";

/// Marks the refusal of a node that is too old, and holds the cluster's feature level.
const TOO_OLD: &str = "skein-node-too-old";

/// Marks the refusal of a node that was removed from the cluster.
const REMOVED: &str = "skein-node-removed";

/// The words around the id of the refusing node's cluster. Every release has them, so no metadata marks this refusal.
const BELONGS_TO: [&str; 2] = [" belongs to cluster ", ", and the call to "];

/// Marks calls to one node with the ids of both nodes and, once this node belongs to a cluster, with the cluster's.
#[derive(Clone)]
pub struct IdentityStamp {
    /// This node's identity.
    pub(super) identity: watch::Receiver<Identity>,
    /// The node that it calls.
    pub(super) target: NodeId,
    /// Whether that node may answer even if it is too old for the cluster.
    pub(super) at_any_level: bool,
}

/// Refuses calls that are marked for another cluster or node, calls from removed nodes, and calls between this node
/// and the cluster if either is too old for the other.
#[derive(Clone)]
pub struct IdentityCheck {
    /// This node's identity.
    pub identity: watch::Receiver<Identity>,
}

impl IdentityCheck {
    /// Whether a call names its sender, this node and, once there is one, this node's cluster, as calls of peers do.
    pub fn is_from_peer(&self, headers: &HeaderMap) -> bool {
        let identity = self.identity.current();
        let text = |key| headers.get(key).and_then(|value| value.to_str().ok());
        let target = text(TARGET).map(|target| target.split_once(WITH_LEVEL).map_or(target, |(id, _)| id));
        text(SOURCE).is_some()
            && target == Some(&identity.node.to_string())
            && identity.cluster_id.as_deref().is_none_or(|ours| text(CLUSTER) == Some(ours))
    }

    /// Refuses a call on a connection with the certificate of `node`, if it names another sender or if that node was
    /// removed. A call that names no sender is that node's.
    pub fn check_certified(&self, headers: &HeaderMap, node: NodeId) -> Result<(), Status> {
        if headers.get_all(SOURCE).iter().any(|source| *source != node.to_string()) {
            return Err(Status::permission_denied(format!(
                "the call names another sender than node {node}, whose certificate its connection has"
            )));
        }
        if self.identity.current().has_removed(node) && !is_planted(Bug::RemovedNodeHeard) {
            return Err(removed(node));
        }
        Ok(())
    }
}

impl Interceptor for IdentityStamp {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let cluster_id = self.identity.current().cluster_id.clone();
        if let Some(cluster_id) = cluster_id {
            let value = MetadataValue::try_from(cluster_id)
                .map_err(|_| Status::internal("this node's cluster id is not plain text"))?;
            request.metadata_mut().insert(CLUSTER, value);
        }
        let identity = self.identity.current();
        let target = match identity.cluster_level {
            level if level == FeatureLevel::FIRST || self.at_any_level => self.target.get().into(),
            level => MetadataValue::try_from(format!("{}{WITH_LEVEL}{level}", self.target))
                .expect("numbers and words are plain text"),
        };
        request.metadata_mut().insert(TARGET, target);
        request.metadata_mut().insert(SOURCE, identity.node.get().into());
        request.metadata_mut().insert(SUPPORTS, identity.version.supports.get().into());
        Ok(request)
    }
}

impl Interceptor for IdentityCheck {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let identity = self.identity.current();
        let text = |key| request.metadata().get(key).and_then(|value| value.to_str().ok());
        if let (Some(ours), Some(theirs)) = (identity.cluster_id.as_deref(), text(CLUSTER))
            && ours != theirs
        {
            let (node, [before, after]) = (identity.node, BELONGS_TO);
            return Err(Status::permission_denied(format!(
                "node {node}{before}{ours}{after}{theirs}; check cluster.members of both"
            )));
        }
        let target = text(TARGET).map(|target| target.split_once(WITH_LEVEL).unwrap_or((target, "")));
        if let Some((target, _)) = target
            && target != identity.node.to_string()
        {
            return Err(Status::permission_denied(format!(
                "the call is meant for node {target}, and node {} is at this address; check cluster.members",
                identity.node
            )));
        }
        if let Some(source) = source(&request)
            && identity.has_removed(source)
            && !is_planted(Bug::RemovedNodeHeard)
        {
            return Err(removed(source));
        }
        let (needed, supports) = (level(target.map(|(_, level)| level)), identity.version.supports);
        if needed > supports {
            return Err(Status::permission_denied(why_too_old(identity.node, supports, needed)));
        }
        if let Some(source) = source(&request)
            && level(text(SUPPORTS)) < identity.cluster_level
        {
            return Err(too_old(source, level(text(SUPPORTS)), identity.cluster_level));
        }
        drop(identity);
        Ok(request)
    }
}

/// Returns the node that sent a request.
pub(super) fn source<T>(request: &Request<T>) -> Option<NodeId> {
    request.metadata().get(SOURCE)?.to_str().ok()?.parse().ok().map(NodeId::new)
}

/// Whether a peer refuses a call because this node was removed from the cluster.
pub fn says_removed(refused: &Status) -> bool {
    refused.metadata().contains_key(REMOVED)
}

/// Returns the id of a peer's cluster, if the peer refuses a call because this node belongs to another. A
/// standby has none: it may be about to be promoted like this node.
pub fn says_other_cluster(refused: &Status) -> Option<&str> {
    let (_, rest) = refused.message().split_once(BELONGS_TO[0])?;
    Some(rest.split_once(BELONGS_TO[1])?.0)
        .filter(|id| refused.code() == Code::PermissionDenied && *id != crate::cluster_ids::STANDBY)
}

/// Returns the cluster's feature level, if a peer refuses a call because this node does not support it.
pub fn says_too_old(refused: &Status) -> Option<FeatureLevel> {
    refused.metadata().get(TOO_OLD).map(|text| level(text.to_str().ok()))
}

fn level(text: Option<&str>) -> FeatureLevel {
    text.and_then(|text| text.parse().ok()).map_or(FeatureLevel::FIRST, FeatureLevel::new)
}

fn too_old(node: NodeId, supports: FeatureLevel, cluster: FeatureLevel) -> Status {
    let mut status = Status::permission_denied(why_too_old(node, supports, cluster));
    status.metadata_mut().insert(TOO_OLD, cluster.get().into());
    status
}

fn why_too_old(node: NodeId, supports: FeatureLevel, cluster: FeatureLevel) -> String {
    format!(
        "node {node} is too old: it supports feature levels up to {supports}, and the cluster has level {cluster}; \
         upgrade it"
    )
}

fn removed(node: NodeId) -> Status {
    let mut status = Status::permission_denied(format!("node {node} was removed from the cluster"));
    status.metadata_mut().insert(REMOVED, MetadataValue::from_static("1"));
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{MemberList, Members, NodeVersion};

    fn identity(node: u64, cluster_id: Option<&str>) -> watch::Receiver<Identity> {
        let identity = Identity {
            node: NodeId::new(node),
            cluster_id: cluster_id.map(str::to_owned),
            formed: cluster_id.is_some(),
            shard_count: 1,
            members: Members::new(),
            roster: None,
            version: NodeVersion::own(false),
            cluster_level: FeatureLevel::FIRST,
        };
        watch::Sender::new(identity).subscribe()
    }

    fn outgoing(identity: watch::Receiver<Identity>, target: u64) -> IdentityStamp {
        IdentityStamp { identity, target: NodeId::new(target), at_any_level: false }
    }

    /// Returns a node that supports one level, and knows that its cluster has another one.
    fn at_levels(node: u64, supports: u32, cluster: u32) -> watch::Receiver<Identity> {
        let mut known = identity(node, Some("flock")).current().clone();
        known.version.supports = FeatureLevel::new(supports);
        known.cluster_level = FeatureLevel::new(cluster);
        watch::Sender::new(known).subscribe()
    }

    /// Whether node 2 of cluster `theirs` takes a call that a node of cluster `ours` means for node `target`.
    fn is_taken(ours: Option<&str>, target: u64, theirs: Option<&str>) -> bool {
        let mut outgoing = outgoing(identity(1, ours), target);
        let mut incoming = IdentityCheck { identity: identity(2, theirs) };
        incoming.call(outgoing.call(Request::new(())).unwrap()).is_ok()
    }

    #[test]
    fn only_calls_for_this_node_of_this_cluster_are_taken() {
        assert!(is_taken(Some("flock"), 2, Some("flock")));
        assert!(!is_taken(Some("flock"), 2, Some("gaggle")));
        assert!(!is_taken(Some("flock"), 3, Some("flock")));
        // While a cluster is formed, Hello must get through.
        assert!(is_taken(None, 2, Some("flock")));
        assert!(is_taken(Some("flock"), 2, None));
    }

    #[test]
    fn a_refusal_names_the_other_cluster() {
        let refusal = |target, cluster_id| {
            let call = outgoing(identity(1, Some("flock")), target).call(Request::new(())).unwrap();
            IdentityCheck { identity: identity(2, Some(cluster_id)) }.call(call).unwrap_err()
        };
        assert_eq!(says_other_cluster(&refusal(2, "gaggle")), Some("gaggle"));
        assert_eq!(says_other_cluster(&refusal(3, "flock")), None);
    }

    #[test]
    fn a_call_is_from_a_peer_only_if_it_names_this_node_and_its_cluster() {
        let check = IdentityCheck { identity: at_levels(2, 2, 2) };
        let is_from_peer = |from, target| {
            let request = outgoing(from, target).call(Request::new(())).unwrap();
            check.is_from_peer(&request.metadata().clone().into_headers())
        };
        assert!(is_from_peer(identity(1, Some("flock")), 2) && is_from_peer(at_levels(1, 2, 2), 2));
        assert!(!is_from_peer(identity(1, Some("flock")), 3));
        assert!(!is_from_peer(identity(1, Some("gaggle")), 2) && !is_from_peer(identity(1, None), 2));
        assert!(!check.is_from_peer(&HeaderMap::new()));
    }

    #[test]
    fn a_node_that_is_too_old_neither_calls_nor_is_called() {
        let call =
            |from, to| IdentityCheck { identity: to }.call(outgoing(from, 2).call(Request::new(())).unwrap());
        assert!(call(at_levels(1, 2, 2), at_levels(2, 3, 2)).is_ok());
        assert!(call(at_levels(1, 3, 2), at_levels(2, 2, 1)).is_ok());
        let refused = call(at_levels(1, 2, 2), at_levels(2, 3, 3)).unwrap_err();
        assert_eq!(says_too_old(&refused), Some(FeatureLevel::new(3)));
        assert!(refused.message().starts_with("node 1 is too old") && !says_removed(&refused));
        let refused = call(at_levels(1, 3, 3), at_levels(2, 2, 2)).unwrap_err();
        assert!(refused.message().starts_with("node 2 is too old"));
        assert_eq!(says_too_old(&refused), None, "the caller is not");
    }

    #[test]
    fn the_first_release_finds_its_id_in_a_call_only_at_the_first_level() {
        let target = |mut outgoing: IdentityStamp| {
            outgoing.call(Request::new(())).unwrap().metadata().get(TARGET).unwrap().clone()
        };
        assert_eq!(target(outgoing(at_levels(1, 2, 1), 2)), "2");
        assert_eq!(target(outgoing(at_levels(1, 2, 2), 2)), "2 with feature level 2");
        assert_eq!(target(IdentityStamp { at_any_level: true, ..outgoing(at_levels(1, 2, 2), 2) }), "2");
    }

    #[test]
    fn a_certificate_is_good_only_for_its_own_node_and_only_until_that_is_removed() {
        let mut known = identity(2, Some("flock")).current().clone();
        known.roster = Some(MemberList { nodes: [2, 3].map(NodeId::new).into(), next: NodeId::new(4) });
        let check = IdentityCheck { identity: watch::Sender::new(known).subscribe() };
        let call = |certified, sources: &[&'static str]| {
            let headers = sources.iter().map(|source| (SOURCE.parse().unwrap(), source.parse().unwrap()));
            check.check_certified(&headers.collect(), NodeId::new(certified))
        };
        assert!(call(3, &["3"]).is_ok() && call(3, &[]).is_ok());
        assert!(call(3, &["2"]).is_err() && call(3, &["3", "2"]).is_err() && call(3, &["three"]).is_err());
        assert!(says_removed(&call(1, &["1"]).unwrap_err()) && says_removed(&call(1, &[]).unwrap_err()));
    }

    #[test]
    fn only_a_removed_node_is_dismissed_and_not_an_unknown_one() {
        let flock = identity(2, Some("flock"));
        let mut known = flock.current().clone();
        known.roster = Some(MemberList { nodes: [2, 3].map(NodeId::new).into(), next: NodeId::new(4) });
        let mut incoming = IdentityCheck { identity: watch::Sender::new(known).subscribe() };
        let mut call = |from: u64| {
            let mut outgoing = outgoing(identity(from, Some("flock")), 2);
            incoming.call(outgoing.call(Request::new(())).unwrap())
        };
        assert!(says_removed(&call(1).unwrap_err()));
        assert!(call(3).is_ok());
        assert!(call(4).is_ok(), "it may have joined a moment ago");
    }
}
