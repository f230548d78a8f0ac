//! How many replicas a queue has, and whether that meets a client's wish.

use skein_node_core::broker::Catalog;
use skein_proto::schema::node::{Arguments, value::Kind};

use crate::{Error, errors};

/// RabbitMQ's queue arguments and policy keys that ask for a number of replicas.
const GROUP_SIZES: [&str; 5] = [
    "x-quorum-initial-group-size",
    "x-quorum-target-group-size",
    "x-initial-cluster-size",
    "target-group-size",
    "initial-cluster-size",
];

/// Returns how many replicas each queue has.
pub fn count(catalog: &Catalog) -> usize {
    catalog.nodes().count().min(catalog.shard_replicas() as usize).max(1)
}

/// Refuses arguments or a policy that ask for more replicas than a queue gets. As in RabbitMQ, a number above that of
/// the nodes stands for all of them.
pub fn check_group_size(catalog: &Catalog, given: Option<&Arguments>) -> Result<(), Error> {
    for key in GROUP_SIZES {
        let Some(&Kind::Integer(asked)) = given.and_then(|given| given.values.get(key)?.kind.as_ref()) else {
            continue;
        };
        let replicas = count(catalog);
        if usize::try_from(asked).is_ok_and(|asked| asked.min(catalog.nodes().count()) > replicas) {
            return Err(errors::invalid_setting(format!(
                "'{key}' asks for {asked} replicas, but the cluster's shards have {replicas}; lower it, or leave it out"
            )));
        }
    }
    Ok(())
}
