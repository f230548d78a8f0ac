//! The start of a node with `archive.standby`: instead of forming a cluster, it follows the archive until it is
//! promoted. Only then does its directory get an owner, and the start goes on as for any member.

mod directory;
mod monitoring;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use skein_node_config::ArchiveConfig;
use skein_node_peer::cluster_ids;
use skein_node_raft::{GroupFailure, RegistryDeps, StandbyGroups};
use skein_node_service_archive::{Standby, StandbyNode};
use skein_proto::ids::{NodeId, ShardId};
use tokio::{sync::mpsc, time};

pub(super) use self::directory::StandbyDir;
use super::{
    NodeFailure, StartError,
    listeners::{Listeners, Sockets},
    replicas::{OpenReplicas, Origin, ReplicaOpener},
};
use crate::{bootstrap, datadir::NodeIdentity};

/// How long a member may take to answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(3);

/// The first elections wait this long for the other members to be promoted too, which are asked this often.
const PEERS_WAIT_MAX: Duration = Duration::from_secs(1);
const ASK_EVERY: Duration = Duration::from_millis(20);

/// Returns once the node has been promoted.
pub(super) async fn follow(
    opener: &ReplicaOpener<'_>,
    (archive, dir): (&ArchiveConfig, StandbyDir),
    (listeners, sockets): (&Listeners, &mut Sockets),
    failures: &mut mpsc::UnboundedReceiver<NodeFailure>,
) -> Result<OpenReplicas, StartError> {
    let id = opener.local.node;
    let members = opener.local.members.clone().into_iter().collect();
    let node = StandbyNode { id, directory: dir.name.clone(), members };
    let standby = Arc::new(Standby::new(opener.connections.env(), archive, node));
    opener.identity.send_modify(|identity| identity.cluster_id = Some(cluster_ids::STANDBY.to_owned()));
    tracing::info!(node = %id, standby = archive.standby, "the node follows the archive, and serves no clients");
    let follow = async {
        let log = opener.open_log()?;
        let check = |found: &str| dir.check_archive(opener.dir, found);
        let shard_count = match opener.config.default_shard_count() {
            Some(_) => standby.primary_shard_count(&check).await,
            None => opener.config.base.shard_count,
        };
        opener.identity.send_modify(|identity| identity.shard_count = shard_count);
        // The catalog names the primary's nodes.
        let deps = RegistryDeps { on_catalog: Box::new(|_| {}), ..opener.registry_deps(&log, shard_count) };
        let transport = Arc::clone(&deps.transport);
        let groups = StandbyGroups::open(deps, &opener.dir.checkpoint(), opener.store).await?;
        let (maintained, failed) = (Arc::clone(&groups.0), opener.failed.clone());
        opener.tasks.spawn(async move { drop(failed.send(maintained.maintain().await.into())) });
        let cluster_id = standby.follow(&groups, shard_count, &check).await;
        groups.stop_following().await?;
        Ok::<_, StartError>((log, groups, transport, cluster_id, shard_count))
    };
    let (log, groups, transport, cluster_id, shard_count) = tokio::select! {
        biased;
        Some(failure) = failures.recv() => {
            let reason = format!("{:#}", anyhow::Error::from(failure));
            return Err(GroupFailure { shard: ShardId::CATALOG, reason }.into());
        }
        followed = follow => followed?,
        never = watch_members(opener, &standby, archive.interval) => match never {},
        never = listeners.serve_standby(sockets, monitoring::router(&standby)) => match never {},
    };

    let mut owner = NodeIdentity::new(id, cluster_id, shard_count, BTreeSet::new());
    (owner.formed, owner.has_log) = (true, true);
    opener.dir.claim(&owner)?;
    StandbyDir::clear(opener.dir)?;
    tracing::info!(cluster_id = owner.cluster_id, "this standby has been promoted");
    groups.0.set_entry_interval(opener.config.entry_interval);
    opener.late.serve_groups(&groups.0, &owner).await?;
    opener.identity.send_modify(|own| (own.cluster_id, own.formed) = (Some(owner.cluster_id.clone()), true));
    let all_promoted = async {
        while !unreachable(opener).await.is_empty() {
            time::sleep(ASK_EVERY).await;
        }
    };
    let _ = time::timeout(PEERS_WAIT_MAX, all_promoted).await;
    opener.late.check_peers(opener.connections, &owner, &log, opener.tasks).await?;
    groups.activate().await;
    opener.tasks.spawn(async move { standby.report_promoted().await });
    Ok(OpenReplicas { owner, log, groups: groups.0, transport, origin: Origin::Promoted })
}

/// Keeps calling the other members, so that a wrong address or an expired certificate shows before a disaster.
async fn watch_members(opener: &ReplicaOpener<'_>, standby: &Standby, every: Duration) -> Infallible {
    loop {
        let (found, known) = (unreachable(opener).await, standby.report().unreachable);
        for (node, why) in found.iter().filter(|(node, _)| !known.contains(&node.get())) {
            tracing::warn!(
                %node, why,
                "a member cannot be called; if the others were promoted without this node, replace this node"
            );
        }
        standby.note_unreachable(found.keys().map(|node| node.get()).collect());
        time::sleep(if found.is_empty() { every } else { every / 5 }).await;
    }
}

/// Returns the members that do not answer or that refuse this node, each with the reason.
async fn unreachable(opener: &ReplicaOpener<'_>) -> BTreeMap<NodeId, String> {
    let mut others: Vec<_> = opener.local.members.keys().copied().collect();
    others.retain(|node| *node != opener.local.node);
    let asked = others.into_iter().map(|node| async move {
        match time::timeout(ANSWER_WAIT_MAX, Box::pin(bootstrap::greet(opener.connections, node))).await {
            Ok(answer) => Some((node, answer?.err()?.message().to_owned())),
            Err(_) => Some((node, "it does not answer".to_owned())),
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}
