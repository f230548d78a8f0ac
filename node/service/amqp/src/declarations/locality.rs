//! Prefers, for a declared queue, a shard that the client's node leads: its messages then need no forwarding.

use std::sync::Arc;

use skein_node_core::broker::Catalog;
use skein_node_service_base::{NodeHandles, health::Health, shards::LocalShards};
use skein_proto::ids::{NodeId, ShardId};
use tokio::sync::{Semaphore, SemaphorePermit};

/// The most queues that are placed at a time. Each choice is blind to the others, so a burst would fill one shard.
const PLACING_MAX: usize = 4;

/// A shard is preferred until it has half as many queues again as the emptiest, and this many more. That is enough for
/// a node that leads two of eight shards to keep its third of the queues.
const SURPLUS_QUEUES: u64 = 2;

/// How many of the newest queues are searched for one in the chosen shard: several for each of the most shards.
const SEARCHED_MAX: usize = 1_024;

/// Chooses shards on the catalog's leader. Cheap to clone.
#[derive(Clone)]
pub(super) struct Locality {
    handles: Arc<NodeHandles>,
    shards: LocalShards,
    placing: Arc<Semaphore>,
}

impl Locality {
    pub(super) fn new(handles: &Arc<NodeHandles>) -> Self {
        let placing = Arc::new(Semaphore::new(PLACING_MAX));
        Self { handles: Arc::clone(handles), shards: LocalShards::new(handles), placing }
    }

    /// Returns a queue whose shard the next one of a client of `node` should share, and a permit to hold until that is
    /// created. `None` leaves the choice to the catalog.
    pub(super) fn neighbour(&self, node: NodeId) -> Option<(String, SemaphorePermit<'_>)> {
        if Health::new(&self.handles).is_sick(node) {
            return None;
        }
        let permit = self.placing.try_acquire().ok()?;
        let shard_count = self.handles.groups.formed_shard_count();
        let leading: Vec<_> =
            all(shard_count).filter(|shard| self.shards.leader_of(*shard) == Some(node)).collect();
        let catalog = self.handles.groups.catalog().replica();
        Some((catalog.with_catalog(|catalog| choose(catalog, shard_count, &leading))?, permit))
    }
}

/// Returns a queue of the least loaded shard in `leading`, unless that shard is too full. Returns `None` while any
/// shard of the cluster is empty: a few busy queues gain more from shards of their own than from a local leader.
fn choose(catalog: &Catalog, shard_count: u32, leading: &[ShardId]) -> Option<String> {
    let least = all(shard_count).map(|shard| catalog.shard_load(shard)).min().filter(|least| *least > 0)?;
    let chosen = leading.iter().copied().min_by_key(|shard| catalog.shard_load(*shard))?;
    if catalog.shard_load(chosen) >= least + least / 2 + SURPLUS_QUEUES {
        return None;
    }
    let (name, _) = catalog.newest_queues().take(SEARCHED_MAX).find(|(_, shard)| *shard == chosen)?;
    Some(name.to_owned())
}

fn all(shard_count: u32) -> impl Iterator<Item = ShardId> {
    (1..=shard_count).map(ShardId::new)
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{CatalogCommand, Settings};

    use super::*;

    /// Creates queues for clients of these nodes. Returns the loads of eight shards, which three nodes lead in turn,
    /// and how many queues are led by their client's node.
    fn place_queues(clients: impl Iterator<Item = u32>) -> (Vec<u64>, usize) {
        let (mut catalog, mut near_count) = (Catalog::with_queues(&[]), 0);
        for (number, node) in clients.enumerate() {
            let leading: Vec<_> = all(8).filter(|shard| shard.get() % 3 == node).collect();
            let (name, colocated_with) = (format!("q{number}"), choose(&catalog, 8, &leading));
            let settings = Settings::default();
            catalog.run(CatalogCommand::CreateQueue {
                name: name.clone(),
                settings,
                shard_count: 8,
                colocated_with,
            });
            near_count += usize::from(leading.contains(&catalog.queue(&name).unwrap().shard));
        }
        (all(8).map(|shard| catalog.shard_load(shard)).collect(), near_count)
    }

    #[test]
    fn the_first_queues_get_a_shard_each() {
        assert_eq!(place_queues([1; 8].into_iter()).0, [1; 8]);
    }

    #[test]
    fn clients_of_all_nodes_get_queues_that_their_nodes_lead() {
        let (_, near_count) = place_queues((0..300).map(|number| number % 3));
        assert!(near_count >= 280, "{near_count}");
    }

    #[test]
    fn the_clients_of_one_node_do_not_fill_its_shards() {
        let (loads, _) = place_queues([0; 1_000].into_iter());
        let (least, most) = (loads.iter().min().unwrap(), loads.iter().max().unwrap());
        assert!(*most <= least + least / 2 + SURPLUS_QUEUES, "{loads:?}");
    }

    #[test]
    fn a_node_that_leads_nothing_leaves_the_choice_to_the_catalog() {
        assert_eq!(place_queues([3; 16].into_iter()), (vec![2; 8], 0));
    }
}
