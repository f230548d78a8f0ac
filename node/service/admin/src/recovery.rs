//! Recovers the shards that have lost their quorum for good. Any node can do this, since it needs no leader.
//!
//! First every survivor shuts the lost nodes out, so that no log changes behind the decision. Then each shard takes the
//! step that [`decide`] chooses. The catalog's leader removes the lost nodes afterwards, and the planner restores the
//! replicas. Every part can be repeated after a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::future;
use skein_node_core::planner::recovery::{LogEnd, Obstacle, Replica, Step, decide, is_prefix, newest};
use skein_node_env::{tasks::boxed, watches::ReadWatch as _};
use skein_node_peer::survivor::{
    AcceptLostWrite, ForceQuorum, LogId, RecoverReplicaRequest, ReplicaReport, ReportReplicasRequest,
    ReportReplicasResponse, Step as WireStep, Survivor, SurvivorError,
};
use skein_node_service_base::{Error, ErrorKind, NodeHandles, Principal, RequestContext};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    limits::CLUSTER_MEMBERS_MAX,
    schema::node::{Reason, RecoverClusterRequest, RecoverClusterResponse, RecoveryAction, ShardRecovery},
};

type Reports = BTreeMap<NodeId, ReportReplicasResponse>;

const REUSED_IDS: &str = "below feature level 11, the ids in lost entries are used again: a new queue may show the \
                          messages of a lost one, and dead letters may be dropped as duplicates";

/// The call that recovers a cluster.
pub struct RecoveryAdmin {
    handles: Arc<NodeHandles>,
}

/// The survivors' reports on one shard, and its recovery step.
struct ShardPlan<'a> {
    shard: ShardId,
    reports: BTreeMap<NodeId, &'a ReplicaReport>,
    newest: Option<NodeId>,
    step: Step,
}

impl RecoveryAdmin {
    pub fn new(handles: &Arc<NodeHandles>) -> Self {
        Self { handles: Arc::clone(handles) }
    }

    #[boxed]
    pub async fn recover(
        &self,
        context: &RequestContext,
        request: RecoverClusterRequest,
    ) -> Result<RecoverClusterResponse, Error> {
        context.until_deadline(self.run(context, request)).await
    }

    async fn run(
        &self,
        context: &RequestContext,
        request: RecoverClusterRequest,
    ) -> Result<RecoverClusterResponse, Error> {
        let RecoverClusterRequest { lost_node_ids, apply, confirmed_actions } = request;
        let (mut reports, absent) = self.survey().await?;
        // The guard has used this node's catalog, which may be empty or older than the first user.
        if context.principal == Principal::Anonymous && reports.values().any(|of| of.requires_authentication)
        {
            let message = "other nodes require a login, which this one cannot check yet; ask one of them";
            return Err(Error::without_reason(ErrorKind::Unauthenticated, message));
        }
        let named: BTreeSet<_> =
            lost_node_ids.into_iter().take(2 * CLUSTER_MEMBERS_MAX).map(NodeId::new).collect();
        let named = if named.is_empty() && !apply { absent.keys().copied().collect() } else { named };
        let lost = check_lost(&named, &reports, &absent).map_err(refusal)?;
        // A cluster that can repair itself is not worth shutting nodes out without their replacements.
        let has_work = plan(&reports, &confirmed_actions).iter().any(|plan| plan.step != Step::None);
        let lost_node_ids: Vec<_> =
            (if has_work { lost } else { named }).into_iter().map(NodeId::get).collect();
        if apply && has_work {
            let fence = ReportReplicasRequest { fence_node_ids: lost_node_ids.clone() };
            let fenced = reports.keys().map(async |&node| {
                let report = self.survivor().report_of(node, fence.clone()).await;
                Ok::<_, Error>((node, report.map_err(|error| interrupted(node, &error))?))
            });
            reports = future::try_join_all(fenced).await?.into_iter().collect();
        }
        let plans = plan(&reports, &confirmed_actions);
        if apply && has_work {
            let survivors: Vec<_> = reports.keys().map(|node| node.get()).collect();
            let steps: Vec<_> = plans.iter().flat_map(|plan| plan.requests(&survivors)).collect();
            let taken = steps.into_iter().map(async |(node, request)| {
                self.survivor().recover_on(node, request).await.map_err(|error| interrupted(node, &error))
            });
            // One failure does not keep the other shards waiting.
            future::join_all(taken).await.into_iter().collect::<Result<(), _>>()?;
        }
        let skips_ids = self.handles.groups.catalog().feature_level() >= FeatureLevel::LOST_QUORUMS;
        let reused_ids = (has_work && !skips_ids).then(|| REUSED_IDS.to_owned());
        Ok(RecoverClusterResponse {
            lost_node_ids,
            shards: plans.iter().map(|plan| self.describe(plan)).collect(),
            warnings: unknown_queues(&plans, &reports).into_iter().chain(reused_ids).collect(),
        })
    }

    /// Returns the reports of the members that answer, and why the others do not.
    async fn survey(&self) -> Result<(Reports, BTreeMap<NodeId, String>), Error> {
        let members: Vec<_> = self.handles.connections.members().current().keys().copied().collect();
        let ask =
            async |node| (node, self.survivor().report_of(node, ReportReplicasRequest::default()).await);
        let (mut reports, mut absent) = (Reports::new(), BTreeMap::new());
        for (node, answer) in future::join_all(members.into_iter().map(ask)).await {
            match answer {
                Ok(report) => _ = reports.insert(node, report),
                Err(SurvivorError::Failed(why)) => _ = absent.insert(node, why),
                Err(SurvivorError::TooOld) => {
                    let message =
                        format!("node {node} runs an older release, which cannot recover; upgrade it first");
                    return Err(Error::new(ErrorKind::FailedPrecondition, Reason::NodeTooOld, message));
                }
            }
        }
        // This node's catalog may lack the newest members. Those that it knows as removed do not count.
        let next = self.handles.groups.catalog().replica().with_catalog(|catalog| catalog.next_node());
        let known_elsewhere =
            reports.values().flat_map(|report| &report.member_node_ids).copied().map(NodeId::new);
        for node in known_elsewhere.filter(|node| *node >= next && !reports.contains_key(node)) {
            absent.entry(node).or_insert_with(|| "only other nodes know its address".to_owned());
        }
        Ok((reports, absent))
    }

    fn survivor(&self) -> Survivor<'_> {
        Survivor { connections: &self.handles.connections, groups: &self.handles.groups }
    }

    fn describe(&self, plan: &ShardPlan<'_>) -> ShardRecovery {
        let obstacle =
            if let Step::Blocked(obstacle) = plan.step { explain(obstacle) } else { String::new() };
        let queue_count = self.handles.groups.catalog().replica().with_catalog(|catalog| match plan.shard {
            ShardId::CATALOG => catalog.queues().count() as u64,
            shard => catalog.shard_load(shard),
        });
        let newest = plan.newest.map(|node| plan.reports[&node]);
        let holders = plan.reports.iter().filter(|(_, report)| report.has_state);
        ShardRecovery {
            shard_id: plan.shard.get(),
            action: plan.action().into(),
            surviving_node_ids: holders.map(|(node, _)| node.get()).collect(),
            newest_node_id: plan.newest.map_or(0, NodeId::get),
            queue_count,
            message_count: newest.map_or(0, |report| report.message_count),
            last_change_ms: newest.map_or(0, |report| report.last_change_ms),
            obstacle,
        }
    }
}

/// Returns the lost nodes, with those of an earlier attempt. Refuses unless they are exactly the absent members.
fn check_lost(
    named: &BTreeSet<NodeId>,
    reports: &Reports,
    absent: &BTreeMap<NodeId, String>,
) -> Result<BTreeSet<NodeId>, String> {
    let all = |ids: fn(&ReportReplicasResponse) -> &Vec<u64>| -> BTreeSet<NodeId> {
        reports.values().flat_map(ids).copied().map(NodeId::new).collect()
    };
    let (fenced, running) = (all(|report| &report.fenced_node_ids), all(|report| &report.running_node_ids));
    let lost = named | &fenced;
    if let Some(node) = lost.iter().find(|node| reports.contains_key(node) || running.contains(node)) {
        return Err(format!(
            "node {node} is running, so it does not count as lost; stop it, or ask a node that reaches it"
        ));
    }
    if let Some(node) = named.iter().find(|node| !absent.contains_key(node) && !fenced.contains(node)) {
        return Err(format!("the cluster has no member {node}"));
    }
    match absent.iter().find(|(node, _)| !lost.contains(node)) {
        Some((node, why)) => Err(format!(
            "node {node} does not answer ({why}), and may have the newest replicas; start it, or name it as lost"
        )),
        None => Ok(lost),
    }
}

fn plan<'a>(reports: &'a Reports, confirmed: &BTreeMap<u32, i32>) -> Vec<ShardPlan<'a>> {
    let survivors = reports.keys().copied().collect();
    let shards: BTreeSet<u32> = reports.values().flat_map(|report| report.replicas.keys().copied()).collect();
    let of_shard = |id: u32| {
        let found = reports.iter().filter_map(|(node, report)| Some((*node, report.replicas.get(&id)?)));
        let reports: BTreeMap<_, _> = found.collect();
        let replicas = reports.iter().map(|(node, report)| (*node, replica(report))).collect();
        let step = match (ShardId::new(id), decide(&replicas, &survivors, id as usize)) {
            (ShardId::CATALOG, Step::RestartEmpty(_)) => Step::Blocked(Obstacle::NoCatalog),
            (_, step) => step,
        };
        let plan = ShardPlan { shard: ShardId::new(id), reports, newest: newest(&replicas), step };
        let is_confirmed = confirmed.is_empty() || confirmed.get(&id) == Some(&plan.action().into());
        match step {
            Step::None | Step::Blocked(_) => plan,
            _ if is_confirmed => plan,
            _ => ShardPlan { step: Step::Blocked(Obstacle::Unconfirmed), ..plan },
        }
    };
    shards.into_iter().map(of_shard).collect()
}

/// Warns of queues whose creation the recovered catalog has lost. Their shards delete them, also those with a quorum.
fn unknown_queues(plans: &[ShardPlan<'_>], reports: &Reports) -> Option<String> {
    let (catalog, shards) = plans.split_first().filter(|(catalog, _)| catalog.step != Step::None)?;
    let next_queue_id = reports[&catalog.newest?].next_queue_id;
    let newest = shards.iter().filter_map(|plan| plan.reports.get(&plan.newest?));
    let counts: Vec<u64> = newest
        .flat_map(|report| report.newer_queues.range(next_queue_id..))
        .map(|(_, count)| *count)
        .collect();
    (!counts.is_empty()).then(|| {
        format!(
            "the surviving catalog lacks the newest queues, so the recovery deletes them: {} with {} messages",
            counts.len(),
            counts.iter().sum::<u64>()
        )
    })
}

impl ShardPlan<'_> {
    fn action(&self) -> RecoveryAction {
        match self.step {
            Step::None => RecoveryAction::None,
            Step::Continue(_) if self.reports.values().all(|report| !report.has_lost_write) => {
                RecoveryAction::Continue
            }
            Step::Continue(_) | Step::AcceptLostWrite(_) => RecoveryAction::AcceptLostWrite,
            Step::RestartEmpty(_) => RecoveryAction::RestartEmpty,
            Step::Blocked(_) => RecoveryAction::Blocked,
        }
    }

    /// Returns the calls that carry the step out, each with its node.
    fn requests(&self, survivors: &[u64]) -> Vec<(NodeId, RecoverReplicaRequest)> {
        let term = self.reports.values().map(|report| report.term).max().unwrap_or_default();
        let request = |step| RecoverReplicaRequest { shard_id: self.shard.get(), term, step: Some(step) };
        let accept = |last: LogEnd| {
            let last_log_id = last.map(|(term, index)| LogId { term, index });
            let waiting = self.reports.iter().filter(|(_, report)| report.has_lost_write);
            waiting.map(move |(node, _)| {
                (*node, request(WireStep::AcceptLostWrite(AcceptLostWrite { last_log_id })))
            })
        };
        match self.step {
            Step::None | Step::Blocked(_) => Vec::new(),
            Step::AcceptLostWrite(last) => accept(last).collect(),
            Step::Continue(node) | Step::RestartEmpty(node) => {
                let ends = self.reports.values().filter_map(|report| report.last_log_id);
                let witnesses = self.reports.iter().filter(|(_, report)| !report.is_old_copy);
                let replicas = witnesses.map(|(node, report)| (*node, replica(report))).collect();
                let force = ForceQuorum {
                    expected_log_id: self.reports[&node].last_log_id,
                    index: ends.map(|last| last.index).max().unwrap_or_default(),
                    surviving_node_ids: survivors.to_vec(),
                    is_prefix: is_prefix(&replicas, node),
                };
                vec![(node, request(WireStep::ForceQuorum(force)))]
            }
        }
    }
}

fn replica(report: &ReplicaReport) -> Replica {
    let sets = report.replicas.iter().flat_map(|set| [&set.voter_node_ids, &set.old_voter_node_ids]);
    let sets = sets.filter(|ids| !ids.is_empty()).map(|ids| ids.iter().copied().map(NodeId::new).collect());
    Replica {
        last: report.last_log_id.map(|last| (last.term, last.index)),
        voter_sets: sets.collect(),
        has_state: report.has_state,
        is_damaged: report.is_damaged,
        has_lost_write: report.has_lost_write,
        lacks_room: report.lacks_room,
    }
}

fn explain(obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::Damaged(node) => format!(
            "the newest replica, on node {node}, is damaged; recover again once no other node is waited for, and \
             restart that node if this lasts"
        ),
        Obstacle::OthersHaveQuorum => {
            "the other survivors are a quorum; wait for their election, or stop one and name it as lost"
                .to_owned()
        }
        Obstacle::NotOpen(node) => {
            format!("node {node} has not opened the shard yet; recover again in a moment")
        }
        Obstacle::NoCatalog => "no survivor has the catalog; restore a backup into a new cluster".to_owned(),
        Obstacle::Unconfirmed => "it has changed since the plan was shown; recover again".to_owned(),
    }
}

fn refusal(message: String) -> Error {
    Error::without_reason(ErrorKind::FailedPrecondition, message)
}

fn interrupted(node: NodeId, error: &SurvivorError) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        Reason::Busy,
        format!("node {node} did not do its part ({error}); recover again"),
    )
}

#[cfg(test)]
mod tests {
    use skein_node_peer::survivor::ReplicaSet;

    use super::*;

    /// Node 1 answers and hears the `running` nodes, node 3 is fenced, and nodes 2, 4 and 5 do not answer.
    fn check(named: &[u64], running: &[u64]) -> Result<Vec<u64>, String> {
        let report = ReportReplicasResponse {
            running_node_ids: running.to_vec(),
            fenced_node_ids: vec![3],
            ..ReportReplicasResponse::default()
        };
        let absent = [2, 4, 5].map(|node| (NodeId::new(node), "refused".to_owned())).into();
        let named = named.iter().copied().map(NodeId::new).collect();
        let lost = check_lost(&named, &[(NodeId::new(1), report)].into(), &absent)?;
        Ok(lost.into_iter().map(NodeId::get).collect())
    }

    /// Only node 1 is left. Its catalog lacks queues 8 and 9 of a shard that has no other replica anyway.
    fn survivor() -> Reports {
        let replica = |voter_node_ids| ReplicaReport {
            last_log_id: Some(LogId { term: 1, index: 5 }),
            replicas: Some(ReplicaSet { voter_node_ids, ..Default::default() }),
            has_state: true,
            ..ReplicaReport::default()
        };
        let shard = ReplicaReport { newer_queues: [(8, 30), (9, 12)].into(), ..replica(vec![1]) };
        let replicas = [(0, replica(vec![1, 2, 3])), (1, shard)].into();
        [(NodeId::new(1), ReportReplicasResponse { replicas, next_queue_id: 8, ..Default::default() })].into()
    }

    #[test]
    fn queues_that_the_surviving_catalog_lacks_are_reported() {
        let reports = survivor();
        let warning = unknown_queues(&plan(&reports, &BTreeMap::new()), &reports).unwrap();
        assert!(warning.ends_with("2 with 42 messages"), "{warning}");
    }

    #[test]
    fn only_the_confirmed_action_is_taken() {
        let step = |action: RecoveryAction| plan(&survivor(), &[(0, action.into())].into())[0].step;
        assert_eq!(step(RecoveryAction::Continue), Step::Continue(NodeId::new(1)));
        assert_eq!(step(RecoveryAction::None), Step::Blocked(Obstacle::Unconfirmed));
    }

    #[test]
    fn the_lost_nodes_must_be_exactly_those_that_nobody_hears() {
        assert_eq!(check(&[2, 4, 5], &[]), Ok(vec![2, 3, 4, 5]));
        assert_eq!(check(&[2, 3, 4, 5], &[]), Ok(vec![2, 3, 4, 5]));
        for (named, running, refusal) in [
            (&[2, 4][..], &[][..], "node 5 does not answer (refused)"),
            (&[1, 2, 4, 5], &[], "node 1 is running"),
            (&[2, 4, 5], &[2], "node 2 is running"),
            (&[2, 4, 5, 6], &[], "the cluster has no member 6"),
        ] {
            assert!(check(named, running).unwrap_err().starts_with(refusal), "{named:?}");
        }
    }
}
