//! Changes members, shards, leaders, settings and the feature level, whatever other faults are in effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use futures::future;
use skein_client::{MemberState, NodeId, ShardId};
use skein_proto::{
    broker::{PausePlannerRequest, ResumePlannerRequest, SetShardCountRequest},
    features::FeatureLevel,
    schema::broker::{RecoverClusterRequest, RecoveryAction, ShardRecovery},
};
use tokio::time;
use tonic::Code;

use crate::{
    clients::Clients,
    cluster::roster,
    network::Host,
    placement, system, trace,
    world::{Fault, Kind, REPLICAS},
};

const GIVE_UP_TORN_WRITE_AFTER: Duration = Duration::from_secs(20);

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let transfers = cx.faults.iter().filter(|fault| fault.kind == Kind::Transfer);
    let transfers = transfers.map(async |fault| {
        time::sleep(time_until(fault.during.start)).await;
        future::join_all(cx.shards().map(|shard| transfer(cx, fault, shard))).await
    });
    let settings = future::try_join_all(cx.faults.iter().map(|fault| hold_setting(cx, fault)));
    let changes = future::try_join4(change_members(cx), add_shards(cx), raise_level(cx), settings);
    future::join(changes, future::join_all(transfers)).await.0.map(drop)
}

/// Gives up a torn write that still stalls a shard long after the faults, because the only other replica that may have
/// had it has lost its state. Any other stall is a failure, and is left alone. Never returns.
pub(crate) async fn give_up_torn_writes(cx: &Clients) -> Infallible {
    time::sleep(time_until(cx.world.healed_at + GIVE_UP_TORN_WRITE_AFTER)).await;
    let may_be_torn = cx.faults.iter().any(|fault| fault.kind == Kind::PowerLoss);
    if may_be_torn
        && roster::with(|roster| roster.has_lost_state)
        && let Ok(plan) = cx.client.recover_cluster(&RecoverClusterRequest::default()).await
        && plan
            .shards
            .iter()
            .map(ShardRecovery::action)
            .filter(|action| *action != RecoveryAction::None)
            .collect::<BTreeSet<_>>()
            == [RecoveryAction::AcceptLostWrite].into()
    {
        let lost: Vec<_> = plan.lost_node_ids.iter().map(|node| *node as Host).collect();
        roster::with(|roster| roster.torn_write_given_up_at = Some(system::now()));
        if let Err(error) = recover(cx, &lost).await {
            trace::fail(format!("{error:#}"));
        }
        trace::count("torn writes given up by the operator", 1);
    }
    future::pending().await
}

/// Follows `docs/operate/recovery.md` for a lost quorum, until no shard is blocked.
/// Returns what was done to each shard.
pub(crate) async fn recover(cx: &Clients, lost: &[Host]) -> Result<BTreeMap<u32, RecoveryAction>> {
    trace::note(format!("operator: recovers without nodes {lost:?}"));
    roster::with(|roster| roster.removed.extend(lost));
    let mut actions = BTreeMap::new();
    cx.retry("the recovery", async || {
        // An attempt whose answer is lost may have recovered shards, so the plans count too.
        let plan = cx.client.recover_cluster(&RecoverClusterRequest::default()).await?;
        let lost_node_ids =
            lost.iter().copied().map(u64::from).filter(|node| plan.lost_node_ids.contains(node)).collect();
        let mut note = |shards: &[ShardRecovery]| {
            for shard in shards.iter().filter(|shard| shard.action() != RecoveryAction::Blocked) {
                let noted = actions.entry(shard.shard_id).or_insert(RecoveryAction::None);
                *noted = shard.action().max(*noted);
            }
        };
        if plan.lost_node_ids.len() <= lost.len() {
            note(&plan.shards);
        }
        let done = cx
            .client
            .recover_cluster(&RecoverClusterRequest { lost_node_ids, apply: true, ..Default::default() })
            .await?;
        note(&done.shards);
        ensure!(done.shards.iter().all(|shard| shard.action() != RecoveryAction::Blocked), "{done:?}");
        Ok(())
    })
    .await?;
    trace::note(format!("operator: has recovered: {actions:?}"));
    Ok(actions)
}

/// Removes the lost nodes, which a recovery without any step leaves in the cluster, and adds as many as are needed.
pub(crate) async fn replace_lost(cx: &Clients, lost: &[Host]) -> Result<()> {
    for host in lost {
        request_removal(cx, *host).await?;
    }
    while roster::members(cx.world.nodes).len() < REPLICAS {
        add(cx, None).await?;
    }
    until_removed(cx).await
}

async fn transfer(cx: &Clients, fault: &Fault, shard: u32) {
    let call = cx.client.transfer_leader(ShardId::new(shard), id(fault.nodes[0]));
    // The node may be down, or have no replica.
    if let Ok(Ok(_)) = time::timeout(time_until(fault.during.end), call).await {
        trace::count("leadership transfers", 1);
    }
}

/// Changes a setting of the cluster when a fault begins, and changes it back when the fault ends.
async fn hold_setting(cx: &Clients, fault: &Fault) -> Result<()> {
    if !matches!(fault.kind, Kind::Drain | Kind::PausePlanner | Kind::Replicas(_)) {
        return Ok(());
    }
    for (at, begins) in [(fault.during.start, true), (fault.during.end, false)] {
        time::sleep(time_until(at)).await;
        let change = async || {
            match (fault.kind, begins) {
                (Kind::Replicas(count), true) => cx.client.set_replicas(count).await?,
                (Kind::Replicas(_), false) => cx.client.set_replicas(REPLICAS as u32).await?,
                (Kind::Drain, true) => cx.client.drain_node(id(fault.nodes[0])).await?,
                (Kind::Drain, false) => cx.client.undrain_node(id(fault.nodes[0])).await?,
                (_, true) => _ = cx.client.pause_planner(&PausePlannerRequest::default()).await?,
                (_, false) => _ = cx.client.resume_planner(&ResumePlannerRequest {}).await?,
            }
            Ok(())
        };
        cx.retry(&fault.to_string(), change).await?;
    }
    Ok(())
}

async fn raise_level(cx: &Clients) -> Result<()> {
    let Some(at) = cx.world.raise_at else { return Ok(()) };
    time::sleep(time_until(at)).await;
    let held = cx.retry("the topology", async || Ok(cx.client.topology().await?.feature_level)).await?;
    let raised = cx.retry("raising the level", async || Ok(cx.client.raise_feature_level().await?)).await?;
    ensure!(
        (held, raised) == (cx.world.first_level.get(), FeatureLevel::NEWEST.get()),
        "the level was raised from {held} to {raised}"
    );
    trace::count(&format!("raises from level {held}"), 1);
    Ok(())
}

async fn add_shards(cx: &Clients) -> Result<()> {
    for fault in &cx.faults {
        let Kind::AddShards(count) = fault.kind else { continue };
        time::sleep(time_until(fault.during.start)).await;
        cx.retry("shards to be added", async || {
            // The cluster may have added more by itself.
            if !cx.shards().contains(&count) {
                cx.client.set_shard_count(&SetShardCountRequest { shard_count: count }).await?;
                bail!("the shards are {:?}", cx.shards());
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Applies the membership changes in order. One may begin while the previous one's replicas are still moving.
async fn change_members(cx: &Clients) -> Result<()> {
    for fault in cx.faults.iter().filter(|fault| fault.kind.changes_members()) {
        time::sleep(time_until(fault.during.start)).await;
        match fault.kind {
            Kind::Remove | Kind::RemoveDown => remove(cx, fault.nodes[0]).await?,
            Kind::Resize(count) => resize(cx, count.into(), fault.during.end).await?,
            _ => add(cx, fault.nodes.first().copied()).await?,
        }
    }
    cx.until_healed().await;
    if cx.faults.iter().any(|fault| fault.kind == Kind::Disaster) { Ok(()) } else { until_removed(cx).await }
}

async fn until_removed(cx: &Clients) -> Result<()> {
    cx.retry("removed nodes to exit and stay out", async || {
        withdraw_lost_invitations(cx).await?;
        let running = roster::with(|roster| &roster.removed - &roster.ended);
        ensure!(
            running.is_empty(),
            "nodes {running:?} still run: {:?}",
            cx.client.topology_of_leaders().await?
        );
        Ok(())
    })
    .await
}

async fn resize(cx: &Clients, count: usize, due: Duration) -> Result<()> {
    let members = roster::members(cx.world.nodes);
    for _ in members.len()..count {
        add(cx, None).await?;
    }
    for host in members.iter().skip(count) {
        remove(cx, *host).await?;
    }
    placement::until_balanced(cx, time_until(due)).await?;
    trace::note(format!("operator: the replicas are balanced over {count} nodes"));
    Ok(())
}

async fn add(cx: &Clients, replaces: Option<Host>) -> Result<()> {
    let invite = async || {
        withdraw_lost_invitations(cx).await?;
        // A recovery may have removed the dead node meanwhile. The operator then adds an ordinary one.
        let is_removed =
            || roster::with(|roster| replaces.is_some_and(|host| roster.removed.contains(&host)));
        match cx.client.add_node(replaces.map(id)).await {
            Err(error) if error.cause().code == Code::NotFound && is_removed() => {
                Ok(cx.client.add_node(None).await?)
            }
            invited => Ok(invited?),
        }
    };
    let ticket = cx.retry("an invitation", invite).await?;
    let host = Host::try_from(ticket.node.get())?;
    trace::note(format!("operator: starts node {host}, replacing {replaces:?}"));
    let is_new = roster::with(|roster| {
        roster.removed.extend(replaces);
        roster.to_start.push((host, ticket.join_token));
        roster.added.insert(host)
    });
    ensure!(is_new && host > cx.world.nodes, "the id {host} was given out twice");
    trace::count(if replaces.is_some() { "nodes replaced" } else { "nodes added" }, 1);
    cx.retry(&format!("node {host} to join"), async || {
        let nodes = cx.client.topology().await?.nodes;
        ensure!(
            nodes.iter().any(|node| node.id == id(host) && node.standing == MemberState::Member),
            "{nodes:?}"
        );
        Ok(())
    })
    .await
}

async fn remove(cx: &Clients, host: Host) -> Result<()> {
    if roster::members(cx.world.nodes).len() <= REPLICAS {
        add(cx, None).await?;
    }
    trace::note(format!("operator: removes node {host}"));
    trace::count("nodes removed", 1);
    roster::with(|roster| roster.removed.insert(host));
    request_removal(cx, host).await
}

async fn request_removal(cx: &Clients, host: Host) -> Result<()> {
    cx.retry("a removal", async || match cx.client.remove_node(id(host)).await {
        // An earlier attempt has taken effect.
        Err(error) if error.cause().code == Code::NotFound => Ok(()),
        outcome => Ok(outcome?),
    })
    .await
}

/// Removes invited nodes that were never started. An invitation with an unknown outcome may leave a node whose join
/// token nobody has.
async fn withdraw_lost_invitations(cx: &Clients) -> Result<()> {
    for node in cx.client.topology().await?.nodes {
        let is_started = roster::with(|roster| roster.added.iter().any(|host| id(*host) == node.id));
        if node.standing == MemberState::Invited && !is_started {
            cx.client.remove_node(node.id).await?;
            trace::count("lost invitations withdrawn", 1);
        }
    }
    Ok(())
}

fn id(host: Host) -> NodeId {
    NodeId::new(host.into())
}

pub(crate) fn time_until(at: Duration) -> Duration {
    at.saturating_sub(system::now())
}
