//! Decides which links have frequent heartbeats, so that a node's work hardly grows with the cluster.
//!
//! In a large cluster, only neighbours on the ring of node ids do. A node that misses heartbeats raises an alert,
//! which makes all links of all nodes frequent. So verdicts rest on the same measurements as in a small cluster.

use std::time::Duration;

use skein_proto::{ids::NodeId, limits::CLUSTER_NODES_MAX, schema::peer::LinkPace};

use super::{
    diagnosis::LOSSY_SHARE,
    link::{Link, RELAXED_INTERVALS, TIMEOUT_INTERVALS},
};

/// How many of the following nodes on the ring a node watches closely. As many of the preceding ones watch it.
const SUCCESSOR_COUNT: usize = 2;

/// How many intervals an alert outlasts its cause: the links that it has woken must be able to time out.
const ALERT_INTERVALS: u32 = 3 * TIMEOUT_INTERVALS;

/// Losses are measured at the frequent pace: on one link after one delayed heartbeat, and on all after a few.
const SUSPECT_LINK_SHARE: f64 = LOSSY_SHARE / 12.0;
const SUSPECT_NODE_SHARE: f64 = LOSSY_SHARE / 4.0;

/// Sets the pace of one node's links.
#[derive(Debug)]
pub(super) struct Pacer {
    node: NodeId,
    interval: Duration,
    alert_until: Duration,
    /// When the relaxed links are next due. They go together, to share a wake-up.
    round_at: Duration,
}

impl Pacer {
    pub(super) const fn new(node: NodeId, interval: Duration) -> Self {
        Self { node, interval, alert_until: Duration::ZERO, round_at: Duration::ZERO }
    }

    /// Called at each tick, with the links in the order of their ids. A node that may be sick keeps all informed.
    pub(super) fn tick(&mut self, now: Duration, mut links: Vec<(NodeId, &mut Link)>, may_be_sick: bool) {
        let is_large = links.len() >= CLUSTER_NODES_MAX;
        if is_large && links.iter().any(|(_, link)| link.is_late) {
            self.alert_until = now + self.interval * ALERT_INTERVALS;
        }
        // A tick that is slightly early must not put the round off by a whole interval.
        let is_round = now + self.interval / 2 >= self.round_at;
        if is_round {
            self.round_at = now + self.interval * RELAXED_INTERVALS;
        }
        let concerns_all = |link: &Link| {
            link.is_reporting()
                && (link.peer_pace == LinkPace::Alert || link.delayed_share >= SUSPECT_NODE_SHARE)
        };
        let may_relax = is_large && !may_be_sick && !links.iter().any(|(_, link)| concerns_all(link));
        links.sort_by_key(|(node, _)| *node < self.node);
        let mut live_count = 0;
        for (_, link) in links {
            live_count += usize::from(link.is_reporting());
            let is_sound = link.is_reporting() && link.delayed_share < SUSPECT_LINK_SHARE;
            let pace = if now < self.alert_until {
                LinkPace::Alert
            } else if may_relax && is_sound && live_count > SUCCESSOR_COUNT {
                LinkPace::Relaxed
            } else {
                LinkPace::Frequent
            };
            link.set_pace(now, pace, is_round);
        }
    }
}
