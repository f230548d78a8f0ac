//! A node of a standby: follows the archive and reports on it, until the archive names it in a promotion.

mod replicas;

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context as _, Result};
use skein_node_config::ArchiveConfig;
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{Env, clock::millis, lock::Mutex, watches::ReadWatch as _};
use skein_node_raft::StandbyGroups;
use skein_proto::ids::NodeId;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use self::replicas::Replicas;
use crate::{
    fence,
    format::{Cut, Member, Report},
    participant::IDLE_INTERVALS,
    reports::{self, POLLS_PER_INTERVAL},
    store::{Store, if_readable},
};

const NO_WHOLE_STATE: &str = "the archive has no state of the whole cluster yet";

/// The place of a node in its standby.
pub struct StandbyNode {
    pub id: NodeId,
    /// The random name of its data directory.
    pub directory: String,
    pub members: Vec<(NodeId, NodeAddresses)>,
}

/// Is given the id of the archive that was found, and fails if the node has followed another one.
type ArchiveCheck<'a> = &'a (dyn Fn(&str) -> Result<()> + Sync);

pub struct Standby {
    env: Env,
    config: ArchiveConfig,
    /// Its watchers are woken only by changes that cannot wait for the next periodic report.
    report: watch::Sender<Report>,
    /// The store and its newest cut, once one has been read. Nothing is written before that.
    head: Mutex<Option<Head>>,
    cannot_report: AtomicBool,
    started_at: Instant,
}

#[derive(Clone)]
struct Head {
    store: Store,
    newest: Cut,
    opened_at: Instant,
}

impl Standby {
    pub fn new(env: &Env, config: &ArchiveConfig, node: StandbyNode) -> Self {
        let members = node.members.into_iter();
        let members = members
            .map(|(id, NodeAddresses { grpc, http, clients })| (id.get(), Member { grpc, http, clients }));
        let report = Report {
            standby: config.standby.clone().unwrap_or_default(),
            node_id: node.id.get(),
            directory: node.directory,
            members: members.collect(),
            ..Report::default()
        };
        Self {
            env: env.clone(),
            config: config.clone(),
            report: watch::Sender::new(report),
            head: Mutex::default(),
            cannot_report: AtomicBool::new(false),
            started_at: Instant::now(),
        }
    }

    pub fn report(&self) -> Report {
        self.report.current().clone()
    }

    /// Returns the age of the node's state, or for how long it has had none.
    pub fn lag_ms(&self) -> u64 {
        match self.report().cut_time_ms {
            0 => millis(self.started_at.elapsed()),
            at_ms => self.env.clock().wall_ms().saturating_sub(at_ms),
        }
    }

    pub fn has_problem(&self) -> bool {
        let Report { problem, unreachable, .. } = self.report();
        !problem.is_empty() || !unreachable.is_empty() || self.cannot_report.load(Ordering::Relaxed)
    }

    /// Notes the members that this node cannot call.
    pub fn note_unreachable(&self, nodes: Vec<u64>) {
        self.report.send_if_modified(|report| {
            std::mem::replace(&mut report.unreachable, nodes) != report.unreachable
        });
    }

    /// Waits until the archive says how many shards the primary was formed with.
    pub async fn primary_shard_count(&self, check: ArchiveCheck<'_>) -> u32 {
        let read = async {
            loop {
                match Box::pin(self.advance_head(check)).await.map(|head| head.newest.initial_shard_count) {
                    Ok(0) => self.note_problem(NO_WHOLE_STATE.to_owned()),
                    Ok(count) => return count,
                    Err(error) => self.note_problem(format!("{error:#}")),
                }
                time::sleep(self.config.interval / 2).await;
            }
        };
        tokio::select! {
            biased;
            count = read => count,
            never = self.report_continually() => match never {},
        }
    }

    /// Returns the cluster's new id, once the groups have applied the promotion of this node.
    pub async fn follow(&self, groups: &StandbyGroups, shard_count: u32, check: ArchiveCheck<'_>) -> String {
        let mut replicas = Replicas::new(groups.clone(), &self.report(), shard_count);
        let follow = async {
            loop {
                let stepped = Box::pin(self.step(&mut replicas, check)).await;
                self.note_problem(
                    stepped.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default(),
                );
                match stepped {
                    Ok(Some(cluster_id)) => return cluster_id,
                    Ok(None) => time::sleep(self.config.interval / POLLS_PER_INTERVAL).await,
                    Err(_) => time::sleep(self.config.interval / 2).await,
                }
            }
        };
        tokio::select! {
            biased;
            cluster_id = follow => cluster_id,
            never = self.report_continually() => match never {},
        }
    }

    /// Tells the command that this node is now a member of the cluster.
    pub async fn report_promoted(&self) {
        self.report.send_modify(|report| report.is_promoted = true);
        while self.write_report().await.is_err() {
            time::sleep(self.config.interval).await;
        }
    }

    async fn step(&self, replicas: &mut Replicas, check: ArchiveCheck<'_>) -> Result<Option<String>> {
        let Head { store, newest, .. } = self.advance_head(check).await?;
        let own = newest.promotion.as_ref().filter(|promotion| promotion.names(&self.report()));
        // Any later cut that is not whole would be void after a promotion.
        let number = own.map(|own| own.cut).or(newest.whole.map(|whole| whole.last));
        let number = number.context(NO_WHOLE_STATE)?;
        if replicas.applied.number < number {
            let advance = async {
                replicas.compare()?;
                let cut = if number == newest.number { newest.clone() } else { store.cut(number).await? };
                replicas.catch_up(&store, cut, own.is_some()).await
            };
            advance.await.map_err(|error| match own {
                Some(_) => error.context(
                    "this node cannot take up its promotion; `skein cluster replace` can replace it",
                ),
                None => error,
            })?;
        }
        if own.is_some() {
            // The command may have ended before it wrote this.
            fence::write(&store, &newest.cluster_id).await?;
        } else {
            replicas.compare()?;
        }
        self.report.send_if_modified(|report| {
            let Cut { number, time_ms, hand_over_cut, .. } = replicas.applied;
            let is_awaited = report.cut == 0 || hand_over_cut != 0 && report.cut != number;
            (report.cut, report.cut_time_ms, report.compared_count) =
                (number, time_ms, replicas.compared_count);
            is_awaited
        });
        Ok(own.map(|_| newest.cluster_id.clone()))
    }

    /// Reads on to the newest cut. Now and then it reads the keys again, and lists the cuts, in case some are gone.
    async fn advance_head(&self, check: ArchiveCheck<'_>) -> Result<Head> {
        let known = self.head.lock().clone();
        let mut head = match known {
            Some(head) if head.opened_at.elapsed() < self.config.interval * IDLE_INTERVALS => head,
            known => {
                let store = Store::open(&self.env, &self.config).await?;
                let newest = store.newest_cut(known.map_or(0, |known| known.newest.number)).await?;
                let newest = newest.context("there is no archive at archive.url")?;
                check(&newest.archive_id)?;
                Head { store, newest, opened_at: Instant::now() }
            }
        };
        while let Some(next) = if_readable(head.store.cut(head.newest.number + 1).await)? {
            head.newest = next;
        }
        let is_first = self.head.lock().replace(head.clone()).is_none();
        let asked = head.newest.roll_call_cut;
        self.report.send_if_modified(|report| {
            std::mem::replace(&mut report.roll_call_cut, asked) != asked || is_first
        });
        Ok(head)
    }

    fn note_problem(&self, problem: String) {
        match (problem.is_empty(), self.report().problem.is_empty()) {
            (false, true) => tracing::warn!(problem, "this standby does not follow the archive"),
            (true, false) => tracing::info!("this standby follows the archive again"),
            _ => {}
        }
        self.report
            .send_if_modified(|report| std::mem::replace(&mut report.problem, problem) != report.problem);
    }

    async fn report_continually(&self) -> Infallible {
        let mut changes = self.report.subscribe();
        loop {
            changes.mark_unchanged();
            let written = self.write_report().await;
            let had_failed = self.cannot_report.swap(written.is_err(), Ordering::Relaxed);
            if let Some(error) = written.as_ref().err().filter(|_| !had_failed) {
                tracing::warn!("this standby cannot report, and so cannot be promoted: {error:#}");
            }
            let pause = self.config.interval * if written.is_ok() { IDLE_INTERVALS } else { 1 };
            let _ = time::timeout(pause, changes.changed()).await;
        }
    }

    async fn write_report(&self) -> Result<()> {
        let Some(Head { store, newest, .. }) = self.head.lock().clone() else { return Ok(()) };
        let report = Report { time_ms: self.env.clock().wall_ms(), ..self.report() };
        reports::write(&store, newest.number, &report, self.env.random()).await
    }
}
