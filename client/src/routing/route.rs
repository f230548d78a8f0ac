//! The node that was chosen for a call, and when to stop waiting for it.

use std::{sync::Arc, time::Duration};

use skein_proto::ids::{NodeId, ShardId};
use tokio::time;
use tonic::Code;

use super::{
    Router,
    connection::{self, Channel, Connection},
    detector::QUIET,
};
use crate::cause::Cause;

/// A node that forwards a stream and is silent for this long may have lost the leader, so another node is tried.
const PASSED_ON_WITHIN: Duration = Duration::from_secs(1);

/// A node to talk to. Its connection is probed as long as the route is kept.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) address: String,
    /// `None` if no node can be reached: calls on `channel` then fail, with the cause.
    pub(crate) node: Option<NodeId>,
    pub(crate) channel: Channel,
    /// Whether the node leads the shard, as far as is known. Otherwise it forwards requests.
    pub(crate) is_leader: bool,
    /// Whether the node was chosen although the cluster had lost it.
    is_last_resort: bool,
    connection: Option<Arc<connection::InUse>>,
}

impl Route {
    pub(super) fn new(router: &Router, connection: Connection, is_leader: bool) -> Self {
        Self {
            address: connection.address.clone(),
            node: Some(connection.node),
            channel: connection.channel.clone(),
            is_leader,
            is_last_resort: !is_leader && router.is_lost(connection.node),
            connection: Some(Arc::new(connection.into_use())),
        }
    }

    pub(super) fn to_nowhere(address: String, cause: Cause) -> Self {
        let channel = connection::to_nowhere(cause);
        Self { address, node: None, channel, is_leader: false, is_last_resort: true, connection: None }
    }

    /// Resolves when a forwarding node is overdue with its answer, and returns the cause for abandoning it. Never
    /// resolves for the leader: other nodes report when the leader is unresponsive.
    pub(crate) async fn overdue(&self) -> Cause {
        if self.is_leader {
            return std::future::pending().await;
        }
        time::sleep(PASSED_ON_WITHIN).await;
        Cause::unavailable("the node that should pass the stream on says nothing")
    }

    /// Resolves when repeatable calls should go to another node: this one is silent, or the cluster has lost it and it
    /// does not lead `shard`.
    pub(crate) async fn broken(&self, router: &Router, shard: Option<ShardId>) -> Cause {
        self.fail_when(router, |connection| {
            let node = connection.node;
            let others = || router.alternatives_to(node).into_iter().filter(|other| !other.is_silent());
            if connection.is_silent() {
                return others().next().is_some();
            }
            !self.is_last_resort
                && router.is_lost(node)
                && shard.is_none_or(|shard| router.leader(shard) != Some(node))
                && others().any(|other| !router.is_lost(other.node))
        })
        .await
    }

    /// Resolves when no answer can be expected any more: neither this client nor the cluster reaches the node.
    pub(crate) async fn dead(&self, router: &Router) -> Cause {
        self.fail_when(router, |connection| connection.is_silent() && router.is_lost(connection.node)).await
    }

    /// Probes an idle connection before a non-repeatable call is sent, while the call can still go to another node.
    pub(crate) async fn verify(&self, router: &Router, shard: Option<ShardId>) -> Result<(), Cause> {
        let Some(connection) = self.connection() else { return Ok(()) };
        let is_quiet = connection.traffic().received_at().elapsed() >= QUIET;
        if !is_quiet || router.alternatives_to(connection.node).is_empty() {
            return Ok(());
        }
        let cause = tokio::select! {
            () = connection.probe() => return Ok(()),
            () = time::sleep(router.timeouts.attempt()) => Cause::no_answer(&self.address),
            cause = self.broken(router, shard) => cause,
        };
        Err(cause.before_sending())
    }

    /// Demotes this node if `cause` shows it to be unavailable, so that calls for any node prefer others. Returns
    /// whether it did.
    pub(super) fn demote_for(&self, cause: &Cause) -> bool {
        let is_unavailable = matches!(cause.code, Code::Unavailable | Code::DeadlineExceeded);
        self.connection().filter(|_| is_unavailable).map(Connection::demote).is_some()
    }

    async fn fail_when(&self, router: &Router, has_failed: impl Fn(&Connection) -> bool) -> Cause {
        router.wait_until(|| self.connection().is_some_and(&has_failed)).await;
        Cause::unavailable(format!("{} is out of reach", self.address))
    }

    fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref().map(|in_use| &in_use.0)
    }
}
