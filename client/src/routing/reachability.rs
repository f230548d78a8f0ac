//! Decides which nodes the cluster has lost, from views that contradict each other.

use skein_proto::ids::NodeId;

use crate::topology::{MemberState, Topology};

/// The latest report of each node, oldest first.
#[derive(Debug, Default)]
pub(super) struct Reachability(Vec<Report>);

#[derive(Debug)]
struct Report {
    author: NodeId,
    /// The nodes that the author reaches; `None` if they are no quorum. The report is then evidence only about its
    /// author.
    reached: Option<Vec<NodeId>>,
}

impl Reachability {
    /// Records a node's view, and returns whether that changes which nodes are lost.
    pub(super) fn learn(&mut self, author: NodeId, view: &Topology) -> bool {
        let lost = |this: &Self| view.nodes.iter().map(|node| this.is_lost(node.id)).collect::<Vec<_>>();
        let before = lost(self);
        let members = || view.nodes.iter().filter(|node| node.standing == MemberState::Member);
        let has_quorum = members().filter(|node| node.reachable).count() * 2 > members().count();
        let reached = view.nodes.iter().filter(|node| node.reachable).map(|node| node.id);
        self.0.retain(|report| report.author != author && view.node(report.author).is_some());
        self.0.push(Report { author, reached: has_quorum.then(|| reached.collect()) });
        lost(self) != before
    }

    pub(super) fn is_lost(&self, node: NodeId) -> bool {
        let verdict = |report: &Report| match &report.reached {
            Some(reached) => Some(!reached.contains(&node)),
            None => (report.author == node).then_some(true),
        };
        self.0.iter().rev().find_map(verdict).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{Node, samples};

    #[test]
    fn a_node_that_reaches_nobody_is_the_one_that_is_lost() {
        // The reporting node, the nodes that it reaches, and the nodes that then count as lost.
        let steps: [(u64, &[u64], &[u64]); 6] = [
            (2, &[1, 2, 3], &[]),
            (1, &[1, 3], &[2]),
            (1, &[1], &[1]),
            (3, &[2, 3], &[1]),
            (1, &[1], &[1]),
            (2, &[1, 2, 3], &[]),
        ];
        let mut reachability = Reachability::default();
        for (author, reached, expected) in steps {
            let nodes = [1, 2, 3].map(|id| Node { reachable: reached.contains(&id), ..samples::node(id) });
            reachability
                .learn(NodeId::new(author), &Topology { nodes: nodes.to_vec(), ..Topology::default() });
            let lost: Vec<_> = (1..=3).filter(|id| reachability.is_lost(NodeId::new(*id))).collect();
            assert_eq!(lost, expected, "{author} reaches {reached:?}");
        }
    }
}
