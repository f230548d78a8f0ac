//! Reconciles the settings of queues with a rule in the catalog, such as the policies.

use std::{sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{Catalog, CatalogCommand, CatalogOutcome, Settings};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, NodeHandles, resolver::Resolver, time_slice::TimeSlice};
use skein_proto::{features::FeatureLevel, ids::QueueId, names, partitions};
use tokio::time;

use crate::catalog_writer::CatalogWriter;

/// How often to look without a change of the catalog: this node may have begun to lead, or a round may have failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after each round, so that one round covers many changes.
const RECHECK_AFTER: Duration = Duration::from_millis(100);

/// The most queues that are read under the catalog's lock, and changed together.
const PAGE_MAX: usize = 256;

/// How long a page of changes waits for the shards to take them over. They do so by themselves.
const SHARDS_WAIT_MAX: Duration = Duration::from_secs(1);

type Page = Vec<(String, Arc<Settings>)>;

/// Returns the settings that the queue of a qualified name should have; `None` if it has them.
pub type Evaluator<'a> = Box<dyn FnMut(&str, &Settings) -> Option<Settings> + Send + 'a>;

/// Decides some settings of some queues, from the catalog alone.
pub trait SettingsRule: Send + Sync {
    /// Returns a number that changes whenever the rule does; `None` while the rule concerns no queue.
    fn version(&self, catalog: &Catalog) -> Option<u64>;

    /// Returns the rule as it is now, for one page of queues.
    fn evaluator(&self) -> Evaluator<'_>;
}

/// How far a leader has looked.
#[derive(Clone, Copy)]
struct ReconciledRevisions {
    rule_version: Option<u64>,
    revision: u64,
    /// A higher level may give effect to more of the same rule.
    level: FeatureLevel,
}

pub struct SettingsReconciler {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    catalog: CatalogWriter,
    rule: Box<dyn SettingsRule>,
}

impl SettingsReconciler {
    pub fn new(handles: &Arc<NodeHandles>, rule: Box<dyn SettingsRule>) -> Self {
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            catalog: CatalogWriter::new(handles),
            rule,
        }
    }

    /// Reconciles while this node leads the catalog. Never returns.
    #[boxed]
    pub async fn run(&self) {
        let (mut reached, mut changes) = (None, self.resolver.catalog_changes());
        loop {
            while self.read(|catalog| self.rule.version(catalog)).is_none() && changes.changed().await.is_ok()
            {
            }
            let _ = time::timeout(CHECK_INTERVAL, changes.changed()).await;
            time::sleep(RECHECK_AFTER).await;
            reached = match self.handles.groups.catalog().is_leader() {
                true => Box::pin(self.round(reached)).await.ok(),
                false => None,
            };
        }
    }

    /// Reconciles the queues of one namespace, or of all.
    #[boxed]
    pub async fn apply_to_all(&self, namespace: Option<&str>) -> Result<(), Error> {
        let mut after = namespace.map(names::before_namespace).unwrap_or_default();
        loop {
            let page: Page = self.read(|catalog| {
                let is_within =
                    |name: &str| namespace.is_none_or(|namespace| names::split(name).0 == namespace);
                let queues =
                    catalog.queues_after(&after).take_while(|(name, _)| is_within(name)).take(PAGE_MAX);
                queues.map(|(name, queue)| (name.to_owned(), Arc::clone(&queue.settings))).collect()
            });
            let Some((last, _)) = page.last() else { return Ok(()) };
            after.clone_from(last);
            self.apply(page).await?;
        }
    }

    async fn round(&self, before: Option<ReconciledRevisions>) -> Result<ReconciledRevisions, Error> {
        let (now, changed) = self.read(|catalog| {
            let now = ReconciledRevisions {
                rule_version: self.rule.version(catalog),
                revision: catalog.revision(),
                level: catalog.feature_level(),
            };
            let before =
                before.filter(|before| (before.rule_version, before.level) == (now.rule_version, now.level));
            (now, before.and_then(|before| catalog.queues_changed_since(before.revision)))
        });
        let Some(changed) = changed else { return self.apply_to_all(None).await.map(|()| now) };
        for queues in Vec::from_iter(changed).chunks(PAGE_MAX) {
            let page = self.read(|catalog| {
                let with_settings = |queue: &QueueId| {
                    let name = catalog.queue_name(*queue)?;
                    Some((name.to_owned(), Arc::clone(&catalog.queue(name)?.settings)))
                };
                queues.iter().filter_map(with_settings).collect()
            });
            self.apply(page).await?;
        }
        Ok(now)
    }

    /// A queue that somebody else changes meanwhile is left to the next round, which sees that change.
    async fn apply(&self, page: Page) -> Result<(), Error> {
        let (mut evaluate, mut updates, mut slice) = (self.rule.evaluator(), Vec::new(), TimeSlice::begin());
        for (name, current) in &page {
            // A partitioned queue is changed as a whole, and its first partition has the settings of all.
            let name = match partitions::parse(name).filter(|_| current.partitions > 0) {
                None => name.as_str(),
                Some((whole, 0)) => whole,
                Some(_) => continue,
            };
            let changed = evaluate(name, current).filter(|settings| *settings != **current);
            updates.extend(changed.map(|settings| self.update(name, current, settings)));
            slice.yield_if_over().await;
        }
        tokio::task::consume_budget().await;
        future::try_join_all(updates).await.map(drop)
    }

    async fn update(&self, name: &str, expected: &Settings, settings: Settings) -> Result<(), Error> {
        let (expected, shard_count) = (expected.clone(), self.handles.shard_count);
        let command = CatalogCommand::UpdateQueue { name: name.to_owned(), expected, settings, shard_count };
        let outcome = self.catalog.propose(&command).await?;
        if let Some(queue) = self.resolver.known_queue(name).filter(|_| outcome != CatalogOutcome::NotFound) {
            let _ = time::timeout(SHARDS_WAIT_MAX, self.catalog.wait_open(&queue)).await;
        }
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.handles.groups.catalog().replica().with_catalog(read)
    }
}
