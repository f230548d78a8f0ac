//! Works out which further failures the cluster can survive, from the current voters that are up.

use std::collections::{BTreeMap, BTreeSet};

use skein_node_env::watches::ReadWatch as _;
use skein_node_peer::Symptom;
use skein_node_service_base::NodeHandles;
use skein_proto::{
    ids::NodeId,
    schema::node::{CriticalZone, FaultTolerance},
};

use super::{absence::Contact, reporter};

/// The zone of each node that has joined.
pub(super) type Zones = BTreeMap<NodeId, Option<String>>;

/// One shard's voters.
struct Voters {
    shard_id: u32,
    count: usize,
    up: Vec<NodeId>,
}

/// Returns the zones in the layout. It has none for leaving nodes, which are left out.
pub(super) fn stored_zones(handles: &NodeHandles) -> Zones {
    handles.groups.catalog().replica().with_catalog(|catalog| {
        let zone = |node| Some(catalog.layout()?.zone(node)?.to_owned());
        catalog.members().map(|node| (node, zone(node))).collect()
    })
}

/// Needs no call to another node: leaders announce their shards' voters.
pub(super) fn current(handles: &NodeHandles, zones: &Zones) -> FaultTolerance {
    let (peers, health) = (handles.sightings.current().clone(), handles.connections.health());
    let works = |node: &NodeId| reporter::contact(*node, &peers, &health.current()) != Contact::Stalled;
    let up: BTreeSet<_> = peers.reachable.iter().copied().filter(works).collect();
    let lagging: BTreeSet<_> =
        up.iter().copied().filter(|node| health.current().has(*node, Symptom::Lagging)).collect();
    let shards = handles.groups.formed().map(|group| {
        let replicas = group.known_replicas();
        let voters = reporter::voters(&replicas);
        // A voter that is far behind confirms nothing until it has caught up.
        let is_current = |node: &NodeId| !lagging.contains(node) || group.known_caught_up().contains(node);
        let up = voters.intersection(&up).copied().filter(is_current).collect();
        Voters { shard_id: group.shard().get(), count: voters.len(), up }
    });
    assess(&shards.collect::<Vec<_>>(), zones)
}

fn assess(shards: &[Voters], zones: &Zones) -> FaultTolerance {
    let spare_count = |shard: &Voters| shard.up.len().checked_sub(shard.count / 2 + 1);
    let ids = |is_meant: &dyn Fn(&Voters) -> bool| -> Vec<_> {
        shards.iter().filter(|shard| is_meant(shard)).map(|shard| shard.shard_id).collect()
    };
    let fewest = shards.iter().map(spare_count).min().flatten().unwrap_or_default();
    let names: BTreeSet<_> = zones.values().flatten().collect();
    let critical = names.iter().filter_map(|name| {
        let is_inside = |node: &&NodeId| zones.get(node).and_then(Option::as_ref) == Some(name);
        let shard_ids = ids(&|shard| {
            spare_count(shard).is_some_and(|spare| spare < shard.up.iter().filter(is_inside).count())
        });
        (!shard_ids.is_empty()).then(|| CriticalZone { zone: (*name).clone(), shard_ids })
    });
    let (critical_zones, unavailable_shard_ids) =
        (critical.collect::<Vec<_>>(), ids(&|shard| spare_count(shard).is_none()));
    let zoneless = zones.iter().filter(|(_, zone)| zone.is_none() && !names.is_empty());
    let zoneless_node_ids: Vec<_> = zoneless.map(|(node, _)| node.get()).collect();
    FaultTolerance {
        node_failures: fewest.try_into().unwrap_or(u32::MAX),
        weakest_shard_ids: ids(&|shard| spare_count(shard) == Some(fewest)),
        zone_count: names.len().try_into().unwrap_or(u32::MAX),
        survives_zone_loss: !names.is_empty()
            && zoneless_node_ids.is_empty()
            && critical_zones.is_empty()
            && unavailable_shard_ids.is_empty(),
        unavailable_shard_ids,
        critical_zones,
        zoneless_node_ids,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `zones` has a letter for each node, or a dash. The catalog votes on all five nodes.
    fn tolerance(zones: &str, down: &[u64]) -> FaultTolerance {
        let shards =
            [(0, &[1, 2, 3, 4, 5][..]), (1, &[1, 2, 3]), (2, &[3, 4, 5])].map(|(shard_id, voters)| {
                let up =
                    voters.iter().copied().filter(|node| !down.contains(node)).map(NodeId::new).collect();
                Voters { shard_id, count: voters.len(), up }
            });
        let zones = zones.chars().map(|zone| (zone != '-').then(|| zone.to_string()));
        assess(&shards, &(1..).map(NodeId::new).zip(zones).collect())
    }

    #[test]
    fn the_weakest_shard_decides_how_many_nodes_may_fail() {
        let nodes = |down| {
            let found = tolerance("-----", down);
            (found.node_failures, found.weakest_shard_ids, found.unavailable_shard_ids)
        };
        assert_eq!(nodes(&[]), (1, vec![1, 2], vec![]));
        assert_eq!(nodes(&[5]), (0, vec![2], vec![]));
        assert_eq!(nodes(&[4, 5]), (0, vec![0], vec![2]));
    }

    #[test]
    fn a_zone_may_fail_only_if_every_quorum_is_known_to_remain() {
        assert!(tolerance("abcab", &[]).survives_zone_loss);
        for (zones, down, critical, zoneless) in [
            ("aacbd", &[][..], "a[1]", &[][..]),
            ("abcab", &[5], "a[0, 2]c[2]", &[]),
            ("abca-", &[], "", &[5]),
            ("-----", &[], "", &[]),
        ] {
            let found = tolerance(zones, down);
            let named: Vec<_> =
                found.critical_zones.iter().map(|at| format!("{}{:?}", at.zone, at.shard_ids)).collect();
            assert_eq!(
                (found.survives_zone_loss, &*named.concat(), &*found.zoneless_node_ids),
                (false, critical, zoneless)
            );
        }
    }
}
