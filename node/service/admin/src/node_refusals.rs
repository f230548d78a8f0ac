//! Turns the catalog's refusals of membership changes into errors.

use skein_node_core::broker::NodeOutcome;
use skein_node_service_base::{Error, ErrorKind};
use skein_proto::{
    limits::{CLUSTER_MEMBERS_MAX, CLUSTER_NODES_MAX},
    schema::node::Reason,
};

pub(crate) fn refused(outcome: NodeOutcome, node_id: u64) -> Error {
    let (kind, reason, message) = match outcome {
        NodeOutcome::NotFound => (
            ErrorKind::NotFound,
            Reason::NodeNotFound,
            format!("the cluster has no node {node_id}; skein cluster status lists those that it has"),
        ),
        NodeOutcome::NotFounded => (
            ErrorKind::Unavailable,
            Reason::Busy,
            "the cluster was formed a moment ago and does not know its own nodes yet; try again".to_owned(),
        ),
        NodeOutcome::BeingReplaced { by, has_joined } => {
            let advice = match has_joined {
                true => format!("if that one is lost too, replace it (skein cluster replace {by})"),
                false => format!("start that one, or get a new token for it (skein cluster reinvite {by})"),
            };
            let message = format!("node {by} takes the place of node {node_id} already; {advice}");
            (ErrorKind::FailedPrecondition, Reason::NodeConflict, message)
        }
        NodeOutcome::TooMany => (
            ErrorKind::ResourceExhausted,
            Reason::TooMany,
            format!(
                "the cluster has as many nodes as it may, counting invited ones: {CLUSTER_MEMBERS_MAX}, or \
                 {CLUSTER_NODES_MAX} below feature level 9; replace one, or remove one first"
            ),
        ),
        NodeOutcome::LastNode => (
            ErrorKind::FailedPrecondition,
            Reason::NodeConflict,
            format!("node {node_id} is the only one; replace it (skein cluster replace {node_id}), or add others"),
        ),
        NodeOutcome::TokenUnknown => (
            ErrorKind::PermissionDenied,
            Reason::TokenInvalid,
            "nobody was invited with this token, or it was withdrawn or renewed; get one with skein cluster add, \
             replace or reinvite"
                .to_owned(),
        ),
        NodeOutcome::TokenUsed { by } => (
            ErrorKind::PermissionDenied,
            Reason::TokenInvalid,
            format!(
                "node {by} has joined with this token from another data directory; if that one is lost, let a new \
                 node take its place (skein cluster replace {by})"
            ),
        ),
        NodeOutcome::AddressTaken { by } => (
            ErrorKind::AlreadyExists,
            Reason::NodeConflict,
            format!(
                "node {by} is reached at this address; give each its own, or let this node take that one's place \
                 (skein cluster replace {by})"
            ),
        ),
        NodeOutcome::Changed
        | NodeOutcome::Unchanged
        | NodeOutcome::Invited(_)
        | NodeOutcome::Joined(_) => {
            unreachable!("{outcome:?} is no refusal")
        }
    };
    Error::new(kind, reason, message)
}
