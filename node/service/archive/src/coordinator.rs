//! Takes the cuts, on the catalog's leader.
//!
//! All leaders hold their proposers at one instant. Their logs then have everything that was confirmed before it, and
//! nothing that a client sent after it. So whatever led to an entry of the cut is in the cut, in any shard.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::join_all;
use skein_node_config::ArchiveConfig;
use skein_node_env::{clock::millis, lock::Mutex, watches::ReadWatch as _};
use skein_node_raft::archive::ArchiveSource;
use skein_node_service_base::{RequestContext, router::Router};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};
use tokio::time::{self, Instant};

use crate::{
    calls::{Announcement, ArchiveRequest, ArchiveResponse, Step},
    format::{Cut, WholeCuts},
    participant::{IDLE_INTERVALS, Participant},
    reports::POLLS_PER_INTERVAL,
    store::{Store, if_readable},
};

/// The limit of a hold, besides two round trips. It doubles with each attempt at a cut.
const HOLD_MIN: Duration = Duration::from_millis(20);

/// The last attempt at a cut goes on without the shards that do not take part.
const ATTEMPTS_MAX: u32 = 4;

/// How long a node may take for a step that does not use the bucket.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(3);

/// After a cut that is not whole, so many follow at a fifth of the interval: enough to begin a base and enter it.
const QUICK_CUTS_MAX: u32 = 5;

/// Returns for how long a primary stays read-only for a hand-over that is not completed.
pub(crate) fn hand_over_limit(config: &ArchiveConfig) -> Duration {
    (config.interval * 6).max(Duration::from_secs(10))
}

/// The coordinator of one term.
pub(crate) struct Coordinator<'a> {
    node: &'a Participant,
    router: &'a Router,
    /// Why the last collection has failed.
    collector_problem: &'a Mutex<Option<String>>,
    announcement: Announcement,
    /// The problems of the current cut.
    problems: Vec<String>,
    /// A cut whose write has failed. It may still arrive, so its tails must stay, and are not uploaded again.
    unwritten: Option<Cut>,
    /// The cut that asked for the last hand-over, and when this coordinator first saw it.
    hand_over: (u64, Instant),
    /// Whether every reachable node has taken the last announcement.
    is_announced: bool,
}

/// The instant of a cut, and the nodes that took part.
struct Held {
    round: u64,
    time_ms: u64,
    nodes: BTreeSet<NodeId>,
    /// Every shard that may have queues at that instant, and the catalog.
    shards: Vec<u32>,
}

impl<'a> Coordinator<'a> {
    pub(crate) fn new(
        node: &'a Participant,
        router: &'a Router,
        collector_problem: &'a Mutex<Option<String>>,
    ) -> Self {
        let announcement = node.announced.lock().0.clone();
        Self {
            node,
            router,
            collector_problem,
            announcement,
            problems: Vec::new(),
            unwritten: None,
            hand_over: (0, Instant::now()),
            is_announced: false,
        }
    }

    /// Never returns.
    pub(crate) async fn run(mut self) {
        let (mut newest, mut quick_count) = (None, 0);
        loop {
            let begun = Instant::now();
            // After any failure the newest cut is read again: a write may have arrived, or that of another leader.
            let taken = self.take_cut(newest.take()).await;
            newest = taken.inspect_err(|error| self.problems.push(format!("{error:#}"))).ok();
            let is_handing_over = newest.as_ref().is_some_and(|cut| cut.hand_over_cut != 0);
            let catalog = ArchiveSource::of(self.node.handles.groups.catalog());
            if catalog.is_some_and(|catalog| catalog.read_only_since().is_some()) {
                let other = self.problems.first().map(|problem| format!("; {problem}")).unwrap_or_default();
                self.problems.insert(0, format!("the cluster holds all writes for a hand-over{other}"));
            }
            self.announcement.is_primary = newest.is_some() && !is_handing_over;
            self.announce().await;
            quick_count = if newest.as_ref().is_some_and(Cut::is_whole) { 0 } else { quick_count + 1 };
            let part = match quick_count {
                _ if is_handing_over => POLLS_PER_INTERVAL,
                1..=QUICK_CUTS_MAX => 5,
                _ => 1,
            };
            time::sleep_until(begun + self.node.config.interval / part).await;
        }
    }

    /// Returns the newest cut afterwards.
    async fn take_cut(&mut self, newest: Option<Cut>) -> Result<Cut> {
        let level = self.node.handles.groups.catalog().feature_level();
        ensure!(
            level >= FeatureLevel::ARCHIVE,
            "the archive begins once the cluster is fully formed or upgraded"
        );
        let previous = match newest {
            Some(newest) => newest,
            None => self.find_newest().await?,
        };
        self.note(&previous, previous.whole.map_or(0, |whole| whole.last_time_ms));
        let held = self.hold(&previous.absent_shards).await;
        let positions = Cut { tails: Vec::new(), removals: Vec::new(), ..previous.clone() };
        let uploads =
            self.ask(&held.nodes, held.round, Step::Upload(Box::new(positions)), Duration::MAX).await;
        let idle_ms = millis(self.node.config.interval * IDLE_INTERVALS);
        if let Err(refusal) =
            self.check(&previous, &uploads, held.time_ms.abs_diff(previous.time_ms) < 2 * idle_ms)
        {
            if let Ok(store) = self.node.store_with(&previous).await {
                store.discard(uploads.into_values().flat_map(|upload| upload.tails).collect());
            }
            return Err(refusal);
        }
        let mut next = Cut {
            feature_level: self.node.handles.groups.catalog().feature_level().get(),
            initial_shard_count: self.node.handles.shard_count,
            hand_over_cut: self.unexpired(previous.hand_over_cut),
            ..following(&previous, &held, uploads.into_values(), 2 * idle_ms)
        };
        // A node without an archive would make the shards writable again that it comes to lead.
        next.shards.values_mut().for_each(|shard| shard.is_read_only &= self.is_announced);
        self.problems
            .extend(next.absent_shards.first().map(|shard| format!("shard {shard} has no working leader")));
        self.problems
            .extend(next.shards_without_base().next().map(|shard| format!("shard {shard} is being copied")));
        let is_same = (&next.shards, &next.absent_shards, next.hand_over_cut)
            == (&previous.shards, &previous.absent_shards, previous.hand_over_cut);
        let newest = if is_same && held.time_ms.abs_diff(previous.time_ms) < idle_ms {
            // A promotion may have written the next cut. A busy cluster learns that when its own write fails.
            if if_readable(self.node.store_with(&previous).await?.cut(next.number).await)?.is_some() {
                return self.find_newest().await;
            }
            previous
        } else {
            let write = async { self.node.store_with(&previous).await?.write_cut(&next).await };
            write.await.inspect_err(|_| self.unwritten = Some(next.clone()))?;
            next
        };
        self.note(&newest, if newest.is_whole() { held.time_ms } else { 0 });
        Ok(newest)
    }

    /// Returns 0 for a hand-over that has taken too long: its command may have been killed.
    fn unexpired(&mut self, hand_over_cut: u64) -> u64 {
        if self.hand_over.0 != hand_over_cut {
            self.hand_over = (hand_over_cut, Instant::now());
        }
        if self.hand_over.1.elapsed() < hand_over_limit(&self.node.config) { hand_over_cut } else { 0 }
    }

    /// Refuses uploads that must not become a cut.
    fn check(
        &self,
        previous: &Cut,
        uploads: &BTreeMap<NodeId, ArchiveResponse>,
        is_recent: bool,
    ) -> Result<()> {
        ensure!(
            uploads.values().all(|upload| !upload.has_diverged),
            "the archive has entries that this cluster lacks, so the cluster is a copy or was set back; give it \
             another archive.url"
        );
        // Only the catalog tells which shards there are, and that this node still coordinates.
        let catalog = uploads.get(&self.node.handles.node).and_then(|own| own.shards.get(&0));
        let catalog = catalog.context("the catalog did not take part in the cut")?;
        let before = previous.shards.get(&0).filter(|_| is_recent);
        ensure!(
            !before.is_some_and(|before| ArchiveSource::was_recovered(before.last(), catalog.last())),
            "this cluster was recovered, perhaps from a copy, and waits until no other one writes to the archive"
        );
        Ok(())
    }

    /// Reads the newest cut, or begins an archive. Writes nothing into one of another cluster or another key.
    async fn find_newest(&mut self) -> Result<Cut> {
        let (handles, known) = (&self.node.handles, self.announcement.cut);
        let env = handles.connections.env();
        let store = Store::open(env, &self.node.config).await?;
        let newest = store.newest_cut(known).await?;
        if newest.as_ref().map_or(0, |newest| newest.number) < known {
            self.announcement = Announcement::default();
        }
        let Some(newest) = newest else {
            let (cluster_id, archive_id) = (handles.connections.cluster_id(), env.random().name());
            let first =
                Cut { number: 1, cluster_id, archive_id, time_ms: handles.clock.wall_ms(), ..Cut::default() };
            store.probe().await?;
            store.write_cut(&first).await?;
            tracing::info!("a new archive is begun");
            return Ok(first);
        };
        let owner = &newest.cluster_id;
        ensure!(
            *owner == handles.connections.cluster_id(),
            "the archive belongs to the cluster {owner}; use another archive.url"
        );
        store.probe().await?;
        self.unwritten
            .take_if(|next| next.number != newest.number + 1 || next.archive_id != newest.archive_id);
        if let Some(next) = &self.unwritten {
            store.write_cut(next).await?;
        }
        Ok(self.unwritten.take().unwrap_or(newest))
    }

    /// Holds and releases all leaders, until every shard has taken part or the attempts are used up.
    async fn hold(&mut self, absent_before: &[u32]) -> Held {
        let handles = &self.node.handles;
        let mut attempt = 0;
        loop {
            self.problems.clear();
            let round = handles.connections.env().random().u64();
            let reachable = self.reachable();
            let leader_of = |shard: u32| {
                let leader = handles.groups.get(ShardId::new(shard))?.leadership().current().leader;
                leader.filter(|leader| reachable.contains(leader))
            };
            let leaders: BTreeSet<_> =
                (0..=handles.groups.formed_shard_count()).filter_map(leader_of).collect();
            let others = leaders.iter().filter(|node| **node != handles.node);
            let round_trip = others.map(|node| handles.transport.condition(*node).round_trip).max();
            let limit = HOLD_MIN * (1 << attempt) + 2 * round_trip.unwrap_or_default();
            // A node that answers later would let the holds of all others run out.
            let held = self.ask(&leaders, round, Step::Hold(millis(limit)), limit / 2).await;
            let time_ms = handles.clock.wall_ms();
            let released =
                self.ask(&held.into_keys().collect(), round, Step::Release(()), ANSWER_WAIT_MAX).await;
            let shards: Vec<_> = (0..=handles.groups.formed_shard_count()).collect();
            let has_position = |shard| released.values().any(|node| node.shards.contains_key(shard));
            let is_down = |shard: &u32| absent_before.contains(shard) && leader_of(*shard).is_none();
            attempt += 1;
            if shards.iter().all(|shard| has_position(shard) || is_down(shard)) || attempt == ATTEMPTS_MAX {
                return Held { round, time_ms, nodes: released.into_keys().collect(), shards };
            }
            time::sleep(self.node.config.interval / 20).await;
        }
    }

    /// Notes the newest cut, and a time to which the archive can restore the whole cluster.
    fn note(&mut self, cut: &Cut, restorable_at_ms: u64) {
        let Announcement { status, cut: number, indexes, .. } = &mut self.announcement;
        if restorable_at_ms > status.restorable_at_ms
            || status.restorable_at_ms > self.node.handles.clock.wall_ms()
        {
            status.restorable_at_ms = restorable_at_ms;
        }
        *number = cut.number;
        *indexes = cut.shards.iter().map(|(shard, at)| (*shard, at.index)).collect();
    }

    async fn announce(&mut self) {
        let problem = self.problems.first().cloned().or_else(|| self.collector_problem.lock().clone());
        match (&problem, self.announcement.status.problem.is_empty()) {
            (Some(problem), true) => tracing::warn!(problem, "the archive has a problem"),
            (None, false) => tracing::info!("the archive is up to date"),
            _ => {}
        }
        self.announcement.status.problem = problem.unwrap_or_default();
        let nodes = self.reachable();
        let answers = self.ask(&nodes, 0, Step::Announce(self.announcement.clone()), ANSWER_WAIT_MAX).await;
        self.is_announced = answers.len() == nodes.len();
        self.problems.clear();
    }

    fn reachable(&self) -> BTreeSet<NodeId> {
        let handles = &self.node.handles;
        handles.sightings.current().reachable.iter().copied().chain([handles.node]).collect()
    }

    /// Sends a step to all of these nodes at once. Returns the answers, and notes the failures as problems.
    async fn ask(
        &mut self,
        nodes: &BTreeSet<NodeId>,
        round: u64,
        step: Step,
        limit: Duration,
    ) -> BTreeMap<NodeId, ArchiveResponse> {
        let request = ArchiveRequest { round, step: Some(step) };
        let asked: Vec<_> =
            nodes.iter().map(|node| time::timeout(limit, self.call(*node, request.clone()))).collect();
        let mut answers = BTreeMap::new();
        for (node, answer) in nodes.iter().zip(join_all(asked).await) {
            match answer.ok().context("it does not answer in time").flatten() {
                Ok(answer) => {
                    self.problems.extend(answer.problems.iter().map(|why| format!("node {node}: {why}")));
                    answers.insert(*node, answer);
                }
                Err(error) => self.problems.push(format!("node {node}: {error:#}")),
            }
        }
        answers
    }

    async fn call(&self, node: NodeId, request: ArchiveRequest) -> Result<ArchiveResponse> {
        if node == self.node.handles.node {
            return Box::pin(self.node.serve(request)).await;
        }
        let (remote, context) = (self.router.remote(node, ShardId::CATALOG), RequestContext::internal());
        let mut sightings = self.node.handles.sightings.clone();
        let is_lost = async { drop(sightings.wait_for(|seen| !seen.reachable.contains(&node)).await) };
        tokio::select! {
            biased;
            answer = Box::pin(remote.call(&context, request)) => Ok(answer?),
            () = is_lost => Err(anyhow!("it is unreachable")),
        }
    }
}

/// Returns the cut after `previous`. A pause of more than `pause_max_ms` ends a run of whole cuts.
fn following(
    previous: &Cut,
    held: &Held,
    uploads: impl Iterator<Item = ArchiveResponse>,
    pause_max_ms: u64,
) -> Cut {
    let (number, time_ms, absent_shards) = (previous.number + 1, held.time_ms, held.shards.clone());
    let mut cut = Cut { time_ms, absent_shards, ..previous.repeated() };
    for upload in uploads {
        cut.absent_shards.retain(|shard| !upload.shards.contains_key(shard));
        cut.shards.extend(upload.shards);
        cut.tails.extend(upload.tails);
        cut.removals.extend(upload.removals);
    }
    if cut.removals.iter().any(|removal| removal.shard != 0) {
        cut.last_with_removals = number;
    }
    if cut.is_whole() {
        let run =
            previous.whole.filter(|_| previous.is_whole() && time_ms <= previous.time_ms + pause_max_ms);
        let (first, first_time_ms) = run.map_or((number, time_ms), |run| (run.first, run.first_time_ms));
        cut.whole = Some(WholeCuts { first, last: number, first_time_ms, last_time_ms: time_ms });
    }
    cut
}
