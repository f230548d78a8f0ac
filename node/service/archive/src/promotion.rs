//! Promotes a standby. Every step is a cut, which only one writer can create, so neither cluster needs to be called.
//!
//! A hand-over begins with a cut that asks the primary to become read-only. The promotion follows a whole cut in which
//! all shards are, once the standby has that state. Any other cut in its place calls the hand-over off.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use skein_node_config::ArchiveConfig;
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{Env, clock::millis};
use skein_node_peer::cluster_ids;
use skein_node_planted::{Bug, is_planted};
use skein_node_raft::archive::PromotionEntries;
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
};
use tokio::time::{self, Instant};

use crate::{
    coordinator::hand_over_limit,
    fence,
    format::{Cut, Entries, Entry, Member, Promotion, Report, TAILS, WholeCuts},
    participant::IDLE_INTERVALS,
    reports::{POLLS_PER_INTERVAL, standby_reports},
    store::Store,
};

/// How often a cut is tried again after the primary has written its own first.
const ATTEMPTS_MAX: u32 = 20;

/// No hand-over begins if the standby has last reported a cut that is so much older than the newest.
const CUTS_BEHIND_MAX: u64 = 60;

/// A primary that dies node by node may leave cuts that are not whole for this long, without asking for a choice.
const DECLINE_MAX: Duration = Duration::from_secs(60);

/// How a standby is promoted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PromotionMode {
    /// With the primary's help, and without loss.
    HandOver,
    /// At the newest whole cut, unless the primary has archived other shards for long after it.
    Forced,
    /// At the newest whole cut, however old it is.
    ForcedWhole,
    /// At the newest cut, even if some shards are behind in it.
    ForcedPartial,
}

/// A promotion that the archive has.
#[derive(Debug, Clone)]
pub struct Promoted {
    /// If it was forced, the time after which the primary's confirms are lost.
    pub lost_after_ms: Option<u64>,
    /// The nodes that have not taken over yet.
    pub waiting_nodes: Vec<u64>,
    /// Whether a quorum of each shard has taken over.
    pub is_complete: bool,
}

/// Promotes a standby, or waits for the promotion that it already has. After an error, call it again to find out.
pub async fn promote(env: &Env, config: &ArchiveConfig, name: &str, mode: PromotionMode) -> Result<Promoted> {
    let store = Store::open(env, config).await?;
    let mut promoter =
        Promoter { env, config, name, store, newest: Cut::default(), reports: BTreeMap::new() };
    let is_ready = |promoter: &Promoter<'_>| match promoter.own_promotion() {
        Some(_) => Ok(()),
        None if mode == PromotionMode::HandOver => {
            promoter.check_standby(promoter.newest.number.saturating_sub(CUTS_BEHIND_MAX).max(1))
        }
        None => promoter.check_standby(0),
    };
    promoter.wait_until(config.interval, &is_ready).await.context("nothing was changed")?;
    if promoter.own_promotion().is_none() {
        promoter.store.probe().await?;
        promoter.roll_call().await?;
        match mode {
            PromotionMode::HandOver => promoter.hand_over().await?,
            _ => promoter.append(Step::Promote(mode)).await?,
        }
    }
    fence::write(&promoter.store, &promoter.newest.cluster_id).await?;
    let lost_after_ms = promoter.own_promotion().and_then(|promotion| promotion.lost_after_ms);

    let is_complete = promoter.wait_until(hand_over_limit(config), &Promoter::check_taken_over).await.is_ok();
    let members = promoter.newest_report()?.members.keys().copied();
    let waiting = members.filter(|node| !promoter.reports.get(node).is_some_and(|report| report.is_promoted));
    Ok(Promoted { lost_after_ms, waiting_nodes: waiting.collect(), is_complete })
}

struct Promoter<'a> {
    env: &'a Env,
    config: &'a ArchiveConfig,
    name: &'a str,
    store: Store,
    newest: Cut,
    /// Those of the standby's nodes, by id.
    reports: BTreeMap<u64, Report>,
}

#[derive(Clone, Copy)]
enum Step {
    RollCall,
    Request,
    Cancel,
    Promote(PromotionMode),
}

impl Promoter<'_> {
    /// Promotes the standby once it has all of a read-only primary, or else lets the primary go on.
    async fn hand_over(&mut self) -> Result<()> {
        self.append(Step::Request).await?;
        let limit = hand_over_limit(self.config) / 2;
        let ready = async {
            self.wait_until(limit, &Self::check_read_only).await?;
            let last = self.newest.number;
            self.wait_until(limit, &|promoter| promoter.check_standby(last)).await?;
            self.append(Step::Promote(PromotionMode::HandOver)).await
        };
        let Err(error) = ready.await else { return Ok(()) };
        self.append(Step::Cancel).await?;
        self.own_promotion().map(drop).ok_or_else(|| error.context("the hand-over is called off"))
    }

    /// Waits until the standby answers. Its earlier reports may be from nodes that have died or been emptied since.
    async fn roll_call(&mut self) -> Result<()> {
        self.append(Step::RollCall).await?;
        let asked = self.newest.roll_call_cut;
        let is_silent = |report: &Report| {
            (report.roll_call_cut < asked).then(|| "it is down, or still catching up".to_owned())
        };
        let has_answered = |promoter: &Self| promoter.check_quorums(&is_silent);
        self.wait_until(hand_over_limit(self.config) / 2, &has_answered).await.context("nothing was changed")
    }

    /// Writes the next cut, unless the newest one already has its effect.
    async fn append(&mut self, step: Step) -> Result<()> {
        let (primary, mut failure) = (self.newest.cluster_id.clone(), anyhow!("no cut was written"));
        for _ in 0..ATTEMPTS_MAX {
            if self.own_promotion().is_some() {
                return Ok(());
            }
            ensure!(self.newest.cluster_id == primary, "another standby has been promoted meanwhile");
            let next = match (step, self.newest.hand_over_cut) {
                (Step::Request, 1..) | (Step::Cancel, 0) => return Ok(()),
                (Step::Request, _) => Cut { hand_over_cut: self.newest.number + 1, ..self.newest.repeated() },
                (Step::RollCall, _) => {
                    Cut { roll_call_cut: self.newest.number + 1, ..self.newest.repeated() }
                }
                (Step::Cancel, _) => Cut { hand_over_cut: 0, ..self.newest.repeated() },
                (Step::Promote(mode), _) => self.promotion(mode).await?,
            };
            let Err(error) = self.store.write_cut(&next).await else {
                self.newest = next;
                return Ok(());
            };
            failure = error;
            time::sleep(self.config.interval / ATTEMPTS_MAX).await;
            self.refresh().await.context("the outcome is unknown; run the command again")?;
        }
        Err(failure.context("the outcome is unknown; run the command again"))
    }

    /// Uploads the promotion's entries, and returns its cut.
    async fn promotion(&self, mode: PromotionMode) -> Result<Cut> {
        let (last, site) = (self.last_cut(mode).await?, self.newest_report()?);
        let (number, time_ms) = (self.newest.number + 1, self.newest.time_ms.max(self.env.clock().wall_ms()));
        let lost_after_ms = (mode != PromotionMode::HandOver).then_some(last.time_ms);
        let member =
            |(id, Member { grpc, http, clients })| (NodeId::new(id), NodeAddresses { grpc, http, clients });
        let voters = |shard| (ShardId::new(shard), site.voters(shard).into_iter().map(NodeId::new).collect());
        let entries = PromotionEntries {
            nodes: site.members.clone().into_iter().map(member).collect(),
            placement: last.consecutive_shards().into_iter().map(|(shard, _)| voters(shard)).collect(),
            archive_id: last.archive_id.clone(),
            cut: number,
            time_ms: last.time_ms,
            forced_at_ms: lost_after_ms.map(|_| time_ms),
        };
        let (mut cut, mut tail) = (last.repeated(), self.store.writer(TAILS, number, usize::MAX));
        cut.shards.retain(|shard, _| entries.placement.contains_key(&ShardId::new(*shard)));
        for (shard, at) in &mut cut.shards {
            let newest_term = self.newest.shards.get(shard).map_or(at.term, |newest| newest.term);
            let (term, payloads) = entries.of(ShardId::new(*shard), newest_term);
            let added = (at.index + 1..).zip(payloads);
            let added: Vec<_> =
                added.map(|(index, payload)| Entry { index, term, payload, ..Entry::default() }).collect();
            (at.index, at.term) = (at.index + added.len() as u64, term);
            tail.push(Entries { shard: *shard, entries: added }).await?;
        }
        let named = self.reports.values().filter(|report| report.has_members_of(site) && !report.is_promoted);
        let directories = named.map(|report| (report.node_id, report.directory.clone())).collect();
        Ok(Cut {
            number,
            time_ms,
            cluster_id: cluster_ids::successor(&last.cluster_id),
            absent_shards: Vec::new(),
            tails: tail.finish().await?,
            whole: Some(WholeCuts {
                first: number,
                last: number,
                first_time_ms: time_ms,
                last_time_ms: time_ms,
            }),
            hand_over_cut: 0,
            promotion: Some(Promotion { cut: number, follows_cut: last.number, directories, lost_after_ms }),
            ..cut
        })
    }

    /// Returns the cut whose state the standby takes over.
    async fn last_cut(&self, mode: PromotionMode) -> Result<Cut> {
        let whole = self.newest.whole.context("the archive has no state of the whole cluster yet")?;
        match mode {
            PromotionMode::HandOver => self.check_read_only()?,
            PromotionMode::Forced if is_outdated(whole, &self.newest, self.config.interval) => bail!(
                "some shards were not archived in the primary's last {} s; add --whole to give up that time in all \
                 shards, or --partial to keep it in the others",
                (self.newest.time_ms - whole.last_time_ms) / 1_000
            ),
            PromotionMode::Forced | PromotionMode::ForcedWhole if !is_planted(Bug::PromotionTorn) => {
                return self.store.cut(whole.last).await;
            }
            _ => {}
        }
        let unknown =
            self.newest.absent_shards.iter().copied().find(|id| !self.newest.shards.contains_key(id));
        // After a gap, the standby may have entries that a recovery has replaced.
        let interrupted =
            self.newest.shards.iter().find(|(_, at)| at.since_cut > whole.last).map(|(shard, _)| *shard);
        match interrupted.or(unknown) {
            Some(shard) => {
                Err(anyhow!("shard {shard} has a gap since the last restorable time; use --whole"))
            }
            None => Ok(self.newest.clone()),
        }
    }

    fn check_read_only(&self) -> Result<()> {
        let Cut { number, hand_over_cut, shards, .. } = &self.newest;
        ensure!(
            number != hand_over_cut,
            "the primary does not answer; if it is gone, --force gives up what it has confirmed and not archived"
        );
        ensure!(
            *hand_over_cut != 0 && self.newest.is_whole() && shards.values().all(|shard| shard.is_read_only),
            "the primary has not archived all of its shards; see `skein cluster status` there"
        );
        Ok(())
    }

    fn check_standby(&self, cut_min: u64) -> Result<()> {
        let now_ms = self.env.clock().wall_ms();
        let is_behind = |report: &Report| (report.cut < cut_min).then(|| "it has not caught up".to_owned());
        self.check_quorums(&|report| report.obstacle(self.config, now_ms).or_else(|| is_behind(report)))
    }

    /// A node that restarts right after its promotion does not report it, but the cluster's first cut tells as much.
    fn check_taken_over(&self) -> Result<()> {
        match self.own_promotion().zip(self.newest.whole) {
            Some((promotion, whole)) if whole.last > promotion.cut => Ok(()),
            _ => self.check_quorums(&|report| (!report.is_promoted).then(String::new)),
        }
    }

    /// Fails unless each shard has a quorum of nodes without an obstacle.
    fn check_quorums(&self, obstacle: &dyn Fn(&Report) -> Option<String>) -> Result<()> {
        let site = self.newest_report()?;
        let why_not = |node: &u64| {
            let why = match self.reports.get(node) {
                None => "it has not reported".to_owned(),
                Some(report) if !report.has_members_of(site) => "it has other cluster.members".to_owned(),
                Some(report) => obstacle(report)?,
            };
            Some(format!("node {node}: {why}"))
        };
        for shard in 0..=self.newest.shards.keys().copied().max().unwrap_or(0) {
            let voters = site.voters(shard);
            let unfit: Vec<_> = voters.iter().filter_map(why_not).collect();
            ensure!(2 * unfit.len() < voters.len(), "the standby is not ready ({})", unfit.join("; "));
        }
        Ok(())
    }

    /// The newest report says which nodes the standby has.
    fn newest_report(&self) -> Result<&Report> {
        let none = || {
            format!("no standby named {:?} follows this archive; see `skein-node archive list`", self.name)
        };
        self.reports.values().max_by_key(|report| report.time_ms).with_context(none)
    }

    /// Returns the current promotion if it names most of these nodes. Those of a rebuilt standby have new directories.
    fn own_promotion(&self) -> Option<&Promotion> {
        let (promotion, members) = (self.newest.promotion.as_ref()?, &self.newest_report().ok()?.members);
        let reports = members.keys().filter_map(|node| self.reports.get(node));
        (2 * reports.filter(|report| promotion.names(report)).count() > members.len()).then_some(promotion)
    }

    /// Reads the archive again and again until a check passes. Returns its last error after the limit.
    async fn wait_until(
        &mut self,
        limit: Duration,
        check: &(dyn Fn(&Self) -> Result<()> + Sync),
    ) -> Result<()> {
        let deadline = Instant::now() + limit;
        loop {
            let outcome = self.refresh().await.and_then(|()| check(self));
            if outcome.is_ok() || Instant::now() >= deadline {
                return outcome;
            }
            time::sleep(self.config.interval / POLLS_PER_INTERVAL / 2).await;
        }
    }

    async fn refresh(&mut self) -> Result<()> {
        let reports = standby_reports(&self.store).await?.into_iter().filter(|it| it.standby == self.name);
        self.reports.extend(reports.map(|report| (report.node_id, report)));
        let known = self.reports.values().map(|report| report.cut).fold(self.newest.number, u64::max);
        let newest = self.store.newest_cut(known).await?.context("there is no archive at archive.url")?;
        ensure!(
            FeatureLevel::new(newest.feature_level) <= FeatureLevel::NEWEST,
            "the cluster runs a newer version of Skein than this program"
        );
        self.newest = newest;
        Ok(())
    }
}

fn is_outdated(whole: WholeCuts, newest: &Cut, interval: Duration) -> bool {
    newest.time_ms > whole.last_time_ms + millis(interval * IDLE_INTERVALS + DECLINE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_cut_of_an_idle_primary_is_not_outdated_by_its_decline() {
        let whole = WholeCuts { last_time_ms: 1_000_000, ..WholeCuts::default() };
        let at = |time_ms| is_outdated(whole, &Cut { time_ms, ..Cut::default() }, Duration::from_secs(5));
        assert_eq!([900_000, 1_090_000, 1_130_000].map(at), [false, false, true]);
    }
}
