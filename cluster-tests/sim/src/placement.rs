//! Checks the placement of replicas once a cluster has stabilised. It shares no code with the planner.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use skein_client::{MemberState, NodeId};
use skein_cluster_tests::wait;
use skein_proto::broker::GetPlacementRequest;
use tokio::time;

use crate::{
    clients::{Clients, STEP_LIMIT},
    cluster::roster,
    meter,
    network::Host,
    observation::{Observation, ObservedPlacement},
    system, trace,
    world::{REPLICAS, World},
};

const POLL_EVERY: Duration = Duration::from_millis(500);

/// A layout counts as final once it is unchanged for this long after the faults: more than a round of planning, and
/// more than a small replica takes to move.
const QUIET: Duration = Duration::from_secs(5);

type Nodes = BTreeSet<Host>;

/// The newest layout that the clients have observed.
#[derive(Default)]
pub(crate) struct SeenLayout {
    /// The number of formed message shards.
    pub(crate) shards: u32,
    version: u64,
    changed_at: Duration,
    is_planning: bool,
    dead: Nodes,
    ever_dead: Nodes,
    noted: ObservedPlacement,
}

#[derive(Debug)]
struct Placement {
    members: Nodes,
    live: Nodes,
    catalog: Nodes,
    /// The voters of the message shards.
    shards: Vec<Nodes>,
}

/// Keeps [`Clients::layout`] up to date.
pub(crate) async fn watch(cx: &Clients) -> Infallible {
    loop {
        time::sleep(POLL_EVERY).await;
        if !meter::is_measuring(&cx.world) {
            // Any fault may prevent an answer.
            _ = time::timeout(QUIET, look(cx)).await;
        }
    }
}

/// Waits until the placement is correct and has stopped changing.
pub(crate) async fn check(cx: &Clients) -> Result<()> {
    let placement = until(cx, "a right and final placement", STEP_LIMIT, |placement, seen| {
        ensure!(
            seen.changed_at.max(cx.world.healed_at) + QUIET <= system::now(),
            "the layout still changes, at version {}",
            seen.version
        );
        // Balancing waits for absent nodes, which may return well after their faults.
        ensure!(!seen.is_planning, "the planner has yet to balance version {}", seen.version);
        let is_new = |node: &&Host| **node > cx.world.nodes || seen.ever_dead.contains(node);
        let mut unused = placement.live.iter().filter(is_new).filter(|node| placement.load(**node) == 0);
        unused.try_for_each(|node| placement.check_share(&cx.world, *node))
    })
    .await?;
    let (dead, returned) =
        (&placement.members - &placement.live, &cx.layout.borrow().ever_dead & &placement.live);
    trace::count(
        "dead nodes left without replicas",
        dead.iter().filter(|node| placement.load(**node) == 0).count(),
    );
    trace::count(
        "returned nodes used again",
        returned.iter().filter(|node| placement.load(**node) > 0).count(),
    );
    trace::count("shards spread over zones", if cx.world.zones > 1 { placement.shards.len() } else { 0 });
    Ok(())
}

/// Waits until the placement is correct, there are enough shards, and every node has its share of the replicas.
pub(crate) async fn until_balanced(cx: &Clients, limit: Duration) -> Result<()> {
    let is_balanced = |placement: &Placement, _: &SeenLayout| {
        let (nodes, per_node) = (placement.live.len(), cx.world.shards_per_node as usize);
        ensure!(
            nodes <= cx.world.nodes.into() || placement.shards.len() >= nodes * per_node,
            "shards are missing"
        );
        placement.live.iter().try_for_each(|node| placement.check_share(&cx.world, *node))
    };
    until(cx, "a balanced placement", limit, is_balanced).await.map(drop)
}

async fn until(
    cx: &Clients,
    what: &str,
    limit: Duration,
    check_more: impl Fn(&Placement, &SeenLayout) -> Result<()>,
) -> Result<Placement> {
    let mut polls = time::interval(POLL_EVERY);
    wait::until(what, limit, async || {
        polls.tick().await;
        look(cx).await?;
        let (placement, seen) = (Placement::fetch(cx).await?, cx.layout.borrow());
        ensure!(seen.dead == &placement.members - &placement.live, "the dead nodes are {:?}", seen.dead);
        let checked = placement.check(&cx.world).and_then(|()| check_more(&placement, &seen));
        checked.with_context(|| format!("{placement:?}")).map(|()| placement)
    })
    .await
}

async fn look(cx: &Clients) -> Result<()> {
    let plan = cx.client.get_placement(&GetPlacementRequest {}).await?;
    let observed = ObservedPlacement::from(&plan);
    // No task waits for these fields, so the update notifies nobody.
    cx.layout.send_if_modified(|seen| {
        seen.is_planning = plan.planning;
        if seen.noted != observed {
            seen.noted = observed.clone();
            Observation::Placement(observed).note();
        }
        false
    });
    if plan.layout_version > cx.layout.borrow().version {
        cx.layout.send_modify(|seen| {
            (seen.version, seen.changed_at, seen.shards) =
                (plan.layout_version, system::now(), plan.formed_shard_count);
            seen.dead = plan.nodes.iter().filter(|node| node.dead).map(|node| node.node_id as Host).collect();
            seen.ever_dead.extend(&seen.dead);
        });
    }
    Ok(())
}

fn host(node: NodeId) -> Host {
    node.get() as Host
}

impl Placement {
    /// Fetches the current placement. Fails while members or replicas are changing.
    async fn fetch(cx: &Clients) -> Result<Self> {
        let topology = cx.client.topology_of_leaders().await?;
        let joined = topology.nodes.iter().filter(|node| node.standing != MemberState::Invited);
        let members: Nodes = joined.map(|node| host(node.id)).collect();
        ensure!(members.iter().eq(&roster::members(cx.world.nodes)), "the members are {members:?}");
        let mut voters = topology.shards.iter().map(|shard| {
            let is_settled =
                shard.leader.is_some() && shard.replicas == shard.wanted && shard.learners.is_empty();
            ensure!(is_settled, "replicas still move: {shard:?}");
            Ok(shard.replicas.iter().copied().map(host).collect())
        });
        let catalog = voters.next().context("there is no catalog")??;
        Ok(Self {
            members,
            live: roster::live(cx.world.nodes),
            catalog,
            shards: voters.collect::<Result<_>>()?,
        })
    }

    fn check(&self, world: &World) -> Result<()> {
        let zones = |nodes: &Nodes| nodes.iter().map(|node| world.zone(*node)).collect::<BTreeSet<_>>().len();
        let replicas = REPLICAS.min(self.members.len());
        for voters in self.shards.iter().chain([&self.catalog]) {
            ensure!(
                zones(voters) >= zones(&self.live).min(voters.len()),
                "{voters:?} could be in more zones"
            );
            for dead in voters - &self.live {
                let fits = |spare: &&Host| zones(&(voters ^ &[dead, **spare].into())) >= zones(voters);
                if let Some(spare) = self.live.difference(voters).find(fits) {
                    bail!("node {spare} could take the place of the dead node {dead} in {voters:?}");
                }
            }
        }
        ensure!(
            self.shards.iter().all(|voters| voters.len() == replicas),
            "each shard needs {replicas} replicas"
        );
        let in_zone = |nodes: &Nodes, node: &Host| {
            nodes.iter().filter(|other| world.zone(**other) == world.zone(*node)).count()
        };
        // Five voters survive the loss of a zone only if each zone has at most two of them.
        let seats = zones(&self.live)
            + zones(&self.live.iter().copied().filter(|node| in_zone(&self.live, node) > 1).collect());
        let can_survive = zones(&self.live) >= REPLICAS;
        let count = if self.live.len() >= 5 && (seats >= 5 || !can_survive) { 5 } else { replicas };
        ensure!(self.catalog.len() == count, "the catalog needs {count} voters");
        let survives = self.catalog.iter().all(|node| 2 * in_zone(&self.catalog, node) < count);
        ensure!(survives || !can_survive, "one zone has the catalog's quorum");
        Ok(())
    }

    /// Fails if another node (of the same zone, if there are zones) has at least two replicas more than this one.
    fn check_share(&self, world: &World, node: Host) -> Result<()> {
        for other in
            self.live.iter().filter(|other| world.zones == 0 || world.zone(**other) == world.zone(node))
        {
            ensure!(
                self.load(*other) <= self.load(node) + 1,
                "node {node} should take replicas from node {other}"
            );
        }
        Ok(())
    }

    fn load(&self, node: Host) -> usize {
        self.shards.iter().filter(|voters| voters.contains(&node)).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rule_refuses_a_wrong_placement() {
        let verdict = |dead: &[Host], catalog: &[Host], shard: &[Host]| {
            let [dead, catalog, shard] = [dead, catalog, shard].map(|nodes| nodes.iter().copied().collect());
            let members: Nodes = (1..=7).collect();
            let placement = Placement { live: &members - &dead, members, catalog, shards: vec![shard] };
            format!("{:?}", placement.check(&World { zones: 3, ..World::default() }))
        };
        let five = [1, 2, 3, 4, 5];
        assert_eq!(verdict(&[], &five, &[1, 2, 6]), "Ok(())");
        assert_eq!(verdict(&[3, 6], &[1, 2, 4, 5, 7], &[1, 2, 6]), "Ok(())");
        assert!(verdict(&[6], &five, &[1, 2, 6]).contains("dead node 6"));
        assert!(verdict(&[], &five, &[1, 2, 4]).contains("more zones"));
        assert!(verdict(&[], &five, &[1, 2]).contains("3 replicas"));
        assert!(verdict(&[], &[1, 2, 3], &[1, 2, 3]).contains("5 voters"));
        assert!(verdict(&[], &[1, 2, 3, 4, 7], &[1, 2, 3]).contains("quorum"));
    }
}
