//! Notices when there is a better route for a stream.

use futures::{
    StreamExt as _,
    future::{BoxFuture, FutureExt as _, OptionFuture},
    stream::{self, BoxStream},
};
use skein_proto::{
    ids::{NodeId, ShardId},
    runtime::WhenWoken,
};
use tokio::sync::watch;

use crate::{client::Client, routing::Route, topology::Topology};

/// The route of one stream.
pub(crate) struct RouteWatch {
    /// The node that the stream is connected to.
    node: Option<NodeId>,
    /// The leader that the stream ends at, if it is known. Another node may forward the stream to it.
    leader: Option<NodeId>,
    /// The stream of topology changes. It is reused across calls, because a stream makes one call for each response.
    changes: Option<WhenWoken<BoxStream<'static, ()>>>,
    /// Resolves when the route is broken.
    broken: WhenWoken<BoxFuture<'static, ()>>,
    /// A pending check whether the leader can be reached from here.
    asked: Option<BoxFuture<'static, bool>>,
    /// Whether it was reported already that the leader can be reached.
    is_direct_reported: bool,
}

/// A better route than the one that a stream has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BetterRoute {
    /// The stream ends at a node that is no longer the leader, so it is useless, even if another node forwards it: that
    /// node may not know of the new leader.
    NewLeader,
    /// The stream's node is unreachable, and another node is reachable.
    Detour,
    /// The stream is forwarded to the leader, which can be reached directly. The stream works, so the switch can wait
    /// for a convenient time.
    Direct,
}

impl RouteWatch {
    pub(crate) fn new(client: &Client, shard: ShardId, route: &Route) -> Self {
        let leader = if route.is_leader { route.node } else { client.router().leader(shard) };
        let (client, watched) = (client.clone(), route.clone());
        let broken = WhenWoken::new(
            async move { drop(watched.broken(client.router(), Some(shard)).await) }.fuse().boxed(),
        );
        Self { node: route.node, leader, broken, changes: None, asked: None, is_direct_reported: false }
    }

    /// Waits until there is a better route. If the stream is forwarded, each change of the topology triggers a check
    /// whether the leader can be reached from here. Trying that with the stream itself would interrupt it.
    ///
    /// Cancel safe.
    pub(crate) async fn better(
        &mut self,
        client: &Client,
        topology: &mut watch::Receiver<Topology>,
        shard: ShardId,
    ) -> BetterRoute {
        loop {
            let changes = self.changes.get_or_insert_with(|| WhenWoken::new(changes_of(topology.clone())));
            tokio::select! {
                biased;
                _ = changes.next() => {
                    topology.mark_unchanged();
                    let Some(leader) = client.router().leader(shard) else { continue };
                    match self.for_leader(leader) {
                        Some(BetterRoute::NewLeader) => return BetterRoute::NewLeader,
                        Some(BetterRoute::Direct) if !self.is_direct_reported => {
                            self.asked.get_or_insert_with(|| ask(client.clone(), leader));
                        }
                        _ => {}
                    }
                }
                () = &mut self.broken => return BetterRoute::Detour,
                Some(answers) = OptionFuture::from(self.asked.as_mut()) => {
                    self.asked = None;
                    if answers {
                        self.is_direct_reported = true;
                        return BetterRoute::Direct;
                    }
                }
            }
        }
    }

    /// Returns the better route, if there is one, now that `leader` leads.
    fn for_leader(&mut self, leader: NodeId) -> Option<BetterRoute> {
        if *self.leader.get_or_insert(leader) != leader {
            return Some(BetterRoute::NewLeader);
        }
        (Some(leader) != self.node).then_some(BetterRoute::Direct)
    }
}

fn changes_of(topology: watch::Receiver<Topology>) -> BoxStream<'static, ()> {
    let next = |mut topology: watch::Receiver<Topology>| async move {
        // The client owns the sender, so the channel cannot be closed.
        let _ = topology.changed().await;
        Some(((), topology))
    };
    stream::unfold(topology, next).boxed()
}

fn ask(client: Client, node: NodeId) -> BoxFuture<'static, bool> {
    async move { client.router().ask_directly(node).await.is_ok() }.boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_left_when_the_leader_changes() {
        const NEW_LEADER: Option<BetterRoute> = Some(BetterRoute::NewLeader);
        const DIRECT: Option<BetterRoute> = Some(BetterRoute::Direct);
        type LeaderChanges = &'static [(u64, Option<BetterRoute>)];
        // The leader when the stream was opened at node 1, and the better route, if any, for each leader after that.
        let cases: [(Option<u64>, LeaderChanges); 5] = [
            (Some(1), &[(1, None), (2, NEW_LEADER)]),
            // The stream was forwarded, and its leader became known later.
            (None, &[(1, None), (2, NEW_LEADER)]),
            (None, &[(2, DIRECT), (1, NEW_LEADER)]),
            (Some(2), &[(2, DIRECT), (3, NEW_LEADER)]),
            (Some(2), &[(1, NEW_LEADER)]),
        ];
        for (leader, later) in cases {
            let leader_then = leader.map(NodeId::new);
            let mut watch = RouteWatch {
                node: Some(NodeId::new(1)),
                leader: leader_then,
                changes: None,
                broken: WhenWoken::new(std::future::pending().boxed()),
                asked: None,
                is_direct_reported: false,
            };
            for (leader_now, better) in later {
                assert_eq!(watch.for_leader(NodeId::new(*leader_now)), *better, "{leader:?}, {later:?}");
            }
        }
    }
}
