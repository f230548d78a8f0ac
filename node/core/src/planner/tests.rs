//! Runs the planner against a real catalog, in a cluster whose moves finish at once.

use proptest::prelude::*;
use skein_proto::features::FeatureLevel;

use super::*;
use crate::broker::{
    CatalogCommand, CatalogOutcome, EntryMeta, MoveReason, NodeAddresses, NodeCommand, NodeOutcome,
};

const GIB: u64 = 1 << 30;
const HOUR_MS: u64 = 3_600_000;

struct Cluster {
    catalog: Catalog,
    observed: Observation,
    options: Options,
    zones: BTreeMap<NodeId, Option<String>>,
}

impl Cluster {
    /// Each character is a node's zone; `-` stands for none.
    fn unplanned(zones: &str) -> Self {
        Self::with_options(zones, Options { initial_shard_count: 8, shards_per_node: 2 })
    }

    fn with_options(zones: &str, options: Options) -> Self {
        let mut cluster = Self {
            catalog: Catalog::new(),
            observed: Observation { now_ms: 100 * HOUR_MS, ..Observation::default() },
            options,
            zones: (1..).map(NodeId::new).zip(zones.chars().map(zone)).collect(),
        };
        let nodes: BTreeSet<_> = cluster.zones.keys().copied().collect();
        cluster.change(NodeCommand::Found { nodes: nodes.iter().map(|id| (*id, addresses(*id))).collect() });
        nodes.iter().for_each(|node| cluster.start(node.get()));
        cluster.change(NodeCommand::RaiseFeatureLevel { level: FeatureLevel::PLACEMENT, nodes });
        cluster.carry_out();
        cluster
    }

    fn new(zones: &str) -> Self {
        let mut cluster = Self::unplanned(zones);
        cluster.settle();
        cluster
    }

    fn apply(&mut self, command: CatalogCommand) -> CatalogOutcome {
        let entry = EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 };
        self.catalog.apply_entry(entry, &[command]).remove(0)
    }

    fn change(&mut self, command: NodeCommand) -> CatalogOutcome {
        self.apply(CatalogCommand::Node(command))
    }

    fn store(&mut self, layout: Layout) -> bool {
        self.apply(CatalogCommand::SetLayout(layout)) == CatalogOutcome::LayoutSet
    }

    fn edit(&mut self, edit: impl FnOnce(&mut Layout)) -> bool {
        let mut layout = self.layout().clone();
        layout.version += 1;
        edit(&mut layout);
        self.store(layout)
    }

    fn layout(&self) -> &Layout {
        self.catalog.layout().unwrap()
    }

    fn join(&mut self, label: char, replaces: Option<u64>) {
        let id = self.catalog.next_node();
        self.change(NodeCommand::Invite { token: id.to_string(), replaces: replaces.map(NodeId::new) });
        let join =
            NodeCommand::Join { token: id.to_string(), directory: id.to_string(), addresses: addresses(id) };
        assert_eq!(self.change(join), CatalogOutcome::Node(NodeOutcome::Joined(id)));
        self.zones.insert(id, zone(label));
        self.start(id.get());
    }

    fn start(&mut self, node: u64) {
        let node = NodeId::new(node);
        let report = ObservedNode {
            zone: self.zones[&node].clone(),
            free_bytes: 1000 * GIB,
            ..ObservedNode::default()
        };
        self.observed.nodes.insert(node, report);
        self.observed.overdue.remove(&node);
    }

    fn lose(&mut self, node: u64) {
        self.observed.nodes.remove(&NodeId::new(node));
        self.observed.overdue.insert(NodeId::new(node));
    }

    fn plan(&self) -> Plan {
        plan(&self.catalog, &self.observed, self.options)
    }

    /// Plans until nothing changes. Returns the number of replicas that were copied.
    fn settle(&mut self) -> usize {
        let mut copies = 0;
        for _ in 0..6 {
            let Some(layout) = self.plan().layout else { return copies };
            assert!(self.store(layout));
            copies += self.carry_out();
        }
        panic!("the layout keeps changing: {:?}", self.layout());
    }

    fn carry_out(&mut self) -> usize {
        let mut placement = self.catalog.placement(self.options.initial_shard_count);
        placement.insert(ShardId::CATALOG, self.catalog.desired_voters());
        let mut copies = 0;
        for (id, voters) in placement {
            let preferred = self.catalog.layout().and_then(|layout| layout.shards[&id].preferred_leader);
            let leader = preferred.unwrap_or(*voters.first().unwrap());
            let new = ObservedShard {
                leader,
                voters: voters.clone(),
                bytes: 0,
                traffic_bytes_per_s: 0,
                full: BTreeSet::new(),
            };
            let shard = self.observed.shards.entry(id).or_insert(new);
            copies += if id == ShardId::CATALOG { 0 } else { voters.difference(&shard.voters).count() };
            (shard.leader, shard.voters) = (leader, voters);
        }
        copies
    }

    fn shard(&mut self, shard: u32) -> &mut ObservedShard {
        self.observed.shards.get_mut(&ShardId::new(shard)).unwrap()
    }

    fn shards_of(&self, node: u64) -> Vec<u32> {
        let shards = self.observed.shards.iter().skip(1);
        shards
            .filter(|(_, shard)| shard.voters.contains(&NodeId::new(node)))
            .map(|(id, _)| id.get())
            .collect()
    }

    fn fill(&mut self, shards: &[u32], bytes: u64) {
        shards.iter().for_each(|shard| self.shard(*shard).bytes = bytes);
    }

    fn set_free(&mut self, nodes: &[u64], free_bytes: u64) {
        nodes.iter().for_each(|node| {
            self.observed.nodes.get_mut(&NodeId::new(*node)).unwrap().free_bytes = free_bytes;
        });
    }

    fn obstacles(&self) -> Vec<Obstacle> {
        let mut obstacles: Vec<_> = self.plan().blocked.into_values().collect();
        obstacles.dedup();
        obstacles
    }

    /// Counts the shards, including the catalog, that the loss of one zone would stop.
    fn exposed_count(&self) -> usize {
        let is_exposed = |voters: &BTreeSet<NodeId>| {
            let in_zone_of =
                |node| voters.iter().filter(|other| self.zones[other] == self.zones[node]).count();
            voters.iter().any(|node| 2 * in_zone_of(node) >= voters.len())
        };
        self.observed.shards.values().filter(|shard| is_exposed(&shard.voters)).count()
    }
}

fn zone(label: char) -> Option<String> {
    (label != '-').then(|| label.to_string())
}

fn addresses(id: NodeId) -> NodeAddresses {
    NodeAddresses { grpc: format!("node-{id}:1"), ..NodeAddresses::default() }
}

#[test]
fn every_shard_gets_a_quorum_with_room_once_larger_nodes_have_joined() {
    let mut cluster = Cluster::new("---");
    cluster.fill(&[1], GIB / 8);
    cluster.set_free(&[1, 2, 3], 0);
    assert_eq!(cluster.settle(), 0);
    for _ in 0..2 {
        cluster.join('-', None);
        cluster.settle();
    }
    assert_eq!(
        [4, 5].map(|node| cluster.shards_of(node).len()),
        [cluster.layout().shard_count() as usize; 2]
    );
    assert!(cluster.edit(|layout| layout.needs_balance = true));
    assert_eq!(cluster.settle(), 0, "balancing moves nothing back");
}

#[test]
fn a_move_that_its_target_refuses_waits_or_goes_elsewhere() {
    let mut cluster = Cluster::new("----");
    let shard = cluster.shards_of(4)[0];
    cluster.fill(&[shard], GIB);
    cluster.set_free(&[1, 2, 3], GIB / 2);
    let voters = cluster.shard(shard).voters.clone();
    cluster.change(NodeCommand::Remove { node: NodeId::new(4) });
    assert!(cluster.store(cluster.plan().layout.unwrap()));
    cluster.shard(shard).full = &cluster.layout().shards[&ShardId::new(shard)].voters - &voters;
    assert_eq!(cluster.plan().blocked, [((ShardId::new(shard), NodeId::new(4)), Obstacle::NoSpace)].into());

    cluster.change(NodeCommand::Keep { node: NodeId::new(4) });
    let undone = cluster.plan();
    assert!(undone.blocked.is_empty());
    assert_eq!(undone.layout.unwrap().shards[&ShardId::new(shard)].voters, voters);
}

#[test]
fn an_operator_moves_a_replica_unless_that_does_harm() {
    let mut cluster = Cluster::new("aabc");
    let shard = cluster.shards_of(1)[0];
    cluster.fill(&[shard], 300 * GIB);
    cluster.settle();
    let (from, to) = if cluster.shards_of(1).contains(&shard) { (1, 2) } else { (2, 1) };
    let moved = |cluster: &Cluster, shard, from, to| {
        let wanted = (ShardId::new(shard), NodeId::new(from), NodeId::new(to));
        move_replica(&cluster.catalog, &cluster.observed, cluster.layout().clone(), wanted)
    };
    assert_eq!(moved(&cluster, 0, from, to), Err(MoveRefusal::NoShard));
    assert_eq!(moved(&cluster, shard, to, from), Err(MoveRefusal::NoReplica));
    assert_eq!(moved(&cluster, shard, from, 3), Err(MoveRefusal::HasReplica));
    assert_eq!(moved(&cluster, shard, from, 9), Err(MoveRefusal::Unusable));
    assert_eq!(moved(&cluster, shard, 3, to), Err(MoveRefusal::Zones));
    cluster.set_free(&[to], 300 * GIB);
    assert_eq!(moved(&cluster, shard, from, to), Err(MoveRefusal::NoSpace));
    cluster.set_free(&[to], 400 * GIB);
    assert_eq!(moved(&cluster, shard, from, to), Err(MoveRefusal::LastReplica));
    let small = cluster.shards_of(to)[0];
    let layout = moved(&cluster, small, to, from).unwrap();
    assert!(cluster.edit(|stored| *stored = Layout { version: stored.version, ..layout }));
    cluster.carry_out();
    let layout = moved(&cluster, shard, from, to).unwrap();
    assert!(cluster.edit(|stored| *stored = Layout { version: stored.version, ..layout }));
    cluster.observed.now_ms += 2 * HOUR_MS;
    cluster.carry_out();
    assert_eq!(cluster.settle(), 0, "the planner leaves it there");
    assert!(cluster.shards_of(to).contains(&shard));
}

#[test]
fn an_upgrade_moves_nothing_however_uneven_the_disks_are() {
    for (node_count, voter_count) in (1..).zip([1, 2, 3, 3, 5, 5, 5]) {
        let mut cluster = Cluster::unplanned(&"-".repeat(node_count));
        cluster.fill(&cluster.shards_of(1), 100 * GIB);
        let before = cluster.catalog.placement(8);
        assert!(cluster.catalog.awaits_plan());
        cluster.settle();
        cluster.observed.now_ms += 2 * HOUR_MS;
        cluster.settle();
        assert_eq!(cluster.catalog.placement(8), before);
        assert_eq!(cluster.catalog.desired_voters().len(), voter_count);
        assert!(!cluster.catalog.awaits_plan());
    }
}

#[test]
fn replicas_and_the_catalogs_voters_spread_over_zones() {
    for (zones, voter_count) in [("abcabc", 5), ("aabbc", 5), ("aaabc", 3), ("aaaaabc", 3)] {
        let mut cluster = Cluster::unplanned(zones);
        assert!(cluster.exposed_count() > 0, "{zones}");
        cluster.settle();
        assert_eq!(
            (cluster.exposed_count(), cluster.catalog.desired_voters().len()),
            (0, voter_count),
            "{zones}"
        );
    }
}

#[test]
fn a_dead_nodes_replicas_are_rebuilt_and_it_is_used_again() {
    let mut cluster = Cluster::new("-----");
    cluster.observed.nodes.remove(&NodeId::new(1));
    assert_eq!(cluster.plan(), Plan::default(), "it may only be restarting");
    for node in [1, 2] {
        let held = cluster.shards_of(node).len();
        cluster.lose(node);
        assert_eq!(cluster.settle(), held);
        assert!(!cluster.catalog.desired_voters().contains(&NodeId::new(node)));
    }
    cluster.lose(3);
    assert_eq!((cluster.settle(), cluster.obstacles()), (0, vec![Obstacle::NoSpareNode]));
    (1..=3).for_each(|node| cluster.start(node));
    cluster.settle();
    assert!((1..=5).all(|node| (4..=5).contains(&cluster.shards_of(node).len())));
    assert_eq!((cluster.layout().shard_count(), cluster.catalog.desired_voters().len()), (8, 5));
}

#[test]
fn a_node_that_returns_before_its_repair_has_run_keeps_its_replicas() {
    let mut cluster = Cluster::new("-------");
    cluster.join('-', None);
    cluster.settle();
    cluster.lose(1);
    assert!(cluster.store(cluster.plan().layout.unwrap()));
    cluster.start(1);
    assert_eq!(cluster.settle(), 0);
}

#[test]
fn a_blocked_repair_names_its_obstacle() {
    let check = |obstacle, cause: fn(&mut Cluster)| {
        let mut cluster = Cluster::new("abcabc");
        cluster.lose(1);
        cause(&mut cluster);
        assert_eq!(cluster.obstacles(), [obstacle]);
        let planned = cluster.plan().layout.unwrap_or_else(|| cluster.layout().clone());
        assert!(planned.shards.values().skip(1).all(|shard| shard.reason.is_none()));
    };
    check(Obstacle::Zones, |cluster| cluster.lose(4));
    check(Obstacle::NoLeader, |cluster| cluster.observed.shards.clear());
    check(Obstacle::NoSpace, |cluster| {
        cluster.observed.nodes.values_mut().for_each(|node| node.free_bytes = 0);
    });
    check(Obstacle::Maintenance, |cluster| assert!(cluster.edit(|layout| layout.paused_until_ms = u64::MAX)));
    check(Obstacle::Maintenance, |cluster| {
        cluster.change(NodeCommand::Drain { node: NodeId::new(1), is_drained: true });
    });
}

#[test]
fn a_move_becomes_a_repair_when_its_source_dies_and_leaves_a_target_that_fills_up() {
    let mut cluster = Cluster::new("abc");
    let replan = |cluster: &mut Cluster| assert!(cluster.store(cluster.plan().layout.unwrap()));
    cluster.join('a', None);
    replan(&mut cluster);
    cluster.lose(1);
    replan(&mut cluster);
    assert!(cluster.layout().shards.values().all(|shard| shard.reason == Some(MoveReason::Repair)));
    cluster.observed.nodes.get_mut(&NodeId::new(4)).unwrap().free_bytes = 0;
    assert_eq!(cluster.obstacles(), [Obstacle::NoSpace]);
    cluster.join('a', None);
    cluster.settle();
    assert!(cluster.shards_of(4).is_empty());
}

#[test]
fn a_node_that_joins_sick_or_with_a_full_disk_gets_its_share_when_it_recovers() {
    for (is_sick, free_bytes) in [(true, 1000 * GIB), (false, 0), (false, 1)] {
        let mut cluster = Cluster::new("---");
        cluster.fill(&Vec::from_iter(1..=8), GIB);
        cluster.join('-', None);
        let report = ObservedNode { is_sick, free_bytes, ..ObservedNode::default() };
        cluster.observed.nodes.insert(NodeId::new(4), report);
        assert_eq!(cluster.settle(), 0);
        cluster.start(4);
        cluster.settle();
        assert_eq!(cluster.shards_of(4).len(), 6, "{free_bytes} bytes were free");
    }
}

#[test]
fn repairs_do_not_overfill_a_disk_together() {
    let mut cluster = Cluster::new("abcabc");
    cluster.fill(&Vec::from_iter(1..=8), 140 * GIB);
    cluster.lose(1);
    cluster.settle();
    assert_eq!((cluster.shards_of(4).len(), cluster.obstacles()), (6, vec![Obstacle::NoSpace]));
}

#[test]
fn a_replacement_gets_the_replicas_of_its_predecessor() {
    let mut cluster = Cluster::new("-----");
    let held = cluster.shards_of(2);
    cluster.join('-', Some(2));
    let forget = NodeCommand::Forget { node: NodeId::new(2) };
    assert_eq!(cluster.change(forget.clone()), CatalogOutcome::Node(NodeOutcome::Unchanged));
    assert_eq!((cluster.settle(), cluster.shards_of(6)), (held.len(), held));
    assert_eq!(cluster.change(forget), CatalogOutcome::Node(NodeOutcome::Changed));
}

#[test]
fn growth_adds_shards_and_copies_no_more_than_the_new_nodes_share() {
    let mut cluster = Cluster::new("abc");
    for (node, label) in (4..=33).zip("abc".chars().cycle()) {
        cluster.join(label, None);
        assert!(cluster.settle() <= cluster.shards_of(node).len());
        assert_eq!(u64::from(cluster.layout().formed_shard_count()), 2 * node);
        assert_eq!(cluster.exposed_count(), 0);
    }
    assert!((1..=33).all(|node| cluster.shards_of(node).len() == 6));
}

/// `docs/operate/placement.md` has these figures.
#[test]
fn old_queues_spread_only_as_far_as_their_shards_allow() {
    assert_eq!(spread_of_first_shards(3, 1), [[3, 1, 3, 3], [3, 1, 6, 2], [3, 1, 9, 1]]);
    assert_eq!(spread_of_first_shards(8, 2), [[3, 3, 3, 8], [6, 2, 6, 4], [8, 1, 9, 4]]);
}

/// Grows a cluster whose first shards are equally large and busy. Returns for 3, 6 and 9 nodes how many nodes lead
/// those shards and the most that one leads, and then the same for their replicas.
fn spread_of_first_shards(initial_shard_count: u32, shards_per_node: u32) -> [[usize; 4]; 3] {
    let mut cluster = Cluster::with_options("---", Options { initial_shard_count, shards_per_node });
    cluster.settle();
    let first = Vec::from_iter(1..=initial_shard_count);
    cluster.fill(&first, 480 * GIB / u64::from(initial_shard_count));
    first.iter().for_each(|shard| cluster.shard(*shard).traffic_bytes_per_s = 10 << 20);
    [3, 6, 9].map(|node_count| {
        while cluster.zones.len() < node_count {
            cluster.join('-', None);
            cluster.settle();
        }
        cluster.observed.now_ms += HOUR_MS;
        cluster.settle();
        let (mut led, mut held) = (BTreeMap::<NodeId, usize>::new(), BTreeMap::<NodeId, usize>::new());
        for id in &first {
            let shard = cluster.shard(*id);
            *led.entry(shard.leader).or_default() += 1;
            shard.voters.iter().for_each(|node| *held.entry(*node).or_default() += 1);
        }
        [led.len(), *led.values().max().unwrap(), held.len(), *held.values().max().unwrap()]
    })
}

#[test]
fn disks_are_balanced_once_they_drift_apart_and_not_again_within_the_hour() {
    let mut cluster = Cluster::new("------");
    let growing = cluster.shards_of(1);
    cluster.fill(&growing, 20 * GIB);
    assert_eq!(cluster.settle(), 0);
    cluster.fill(&growing, 150 * GIB);
    assert!(cluster.settle() > 0);
    assert!(
        (1..=6)
            .all(|node| cluster.shards_of(node).iter().filter(|shard| growing.contains(shard)).count() == 2)
    );
    cluster.fill(&growing, 0);
    cluster.fill(&cluster.shards_of(2), 150 * GIB);
    assert_eq!(cluster.settle(), 0);
    cluster.observed.now_ms += HOUR_MS;
    assert!(cluster.settle() > 0);
}

#[test]
fn busy_shards_get_different_leaders_which_stay_while_traffic_varies() {
    let mut cluster = Cluster::new("---");
    let mut leaders_at = |mib_per_s: [u64; 3]| {
        (1..).zip(mib_per_s).for_each(|(shard, rate)| cluster.shard(shard).traffic_bytes_per_s = rate << 20);
        cluster.observed.now_ms += HOUR_MS;
        cluster.settle();
        Vec::from_iter(cluster.layout().shards.values().filter_map(|shard| shard.preferred_leader))
    };
    let leaders = leaders_at([10, 10, 10]);
    assert_eq!(BTreeSet::from_iter(&leaders).len(), 3);
    assert_eq!(leaders_at([30, 5, 12]), leaders);
    assert_eq!(leaders_at([0, 0, 0]), []);
}

#[test]
fn the_catalog_refuses_a_layout_that_is_stale_or_unsafe() {
    let mut cluster = Cluster::new("---");
    let edits: [fn(&mut Layout); 5] = [
        |layout| layout.version -= 1,
        |layout| drop(layout.shards.pop_last()),
        |layout| layout.shards.values_mut().for_each(|shard| shard.voters.clear()),
        |layout| layout.shards.values_mut().for_each(|shard| shard.voters.extend([NodeId::new(9)])),
        |layout| layout.shards.values_mut().for_each(|shard| shard.founders.extend([NodeId::new(1)])),
    ];
    assert_eq!(edits.map(|edit| cluster.edit(edit)), [false; 5]);
    let saved =
        cluster.catalog.take_changed_records().into_iter().filter_map(|(key, record)| Some((key, record?)));
    assert_eq!(Catalog::from_records(saved).unwrap().layout(), Some(cluster.layout()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_history_settles_with_whole_shards_in_different_zones(
        events in prop::collection::vec((0..6, 0..1000_u32), 1..20),
    ) {
        let mut cluster = Cluster::new("abcab");
        for (event, draw) in events {
            let members: Vec<_> = cluster.catalog.members().collect();
            let node = members[draw as usize % members.len()];
            match event {
                0 => cluster.join(['a', 'b', 'c', 'd'][draw as usize % 4], None),
                1 => cluster.lose(node.get()),
                2 => cluster.start(node.get()),
                3 if node.get() > 5 => drop(cluster.change(NodeCommand::Remove { node })),
                4 => drop(cluster.change(NodeCommand::SetReplicas { replicas: 3 + draw % 2 * 2 })),
                _ => cluster.fill(&[1 + draw % 8], u64::from(draw) * GIB / 10),
            }
            cluster.observed.now_ms += HOUR_MS;
            cluster.settle();
            let members = cluster.catalog.members().collect();
            for shard in cluster.layout().shards.values().skip(1) {
                prop_assert_eq!(shard.voters.len(), cluster.catalog.shard_replicas() as usize);
                prop_assert!(shard.voters.is_subset(&members));
            }
        }
        cluster.observed.overdue.clone().iter().for_each(|node| cluster.start(node.get()));
        cluster.settle();
        prop_assert_eq!(cluster.exposed_count(), 0);
    }
}
