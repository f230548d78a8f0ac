//! Reconciles the settings of declared queues with the policies.
//!
//! Each queue records the definition that its settings reflect. So any leader of the catalog sees which queues still
//! need updating, including one that was declared while its policy changed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future;
use skein_node_core::broker::{Catalog, CatalogCommand, CatalogOutcome, Settings};
use skein_node_env::tasks::boxed;
use skein_node_service_admin::catalog_writer::CatalogWriter;
use skein_node_service_base::{
    Error, NodeHandles, arguments, policy_matcher::Matcher, resolver::Resolver, time_slice::TimeSlice,
};
use skein_proto::{features::FeatureLevel, ids::QueueId, names};
use tokio::time;

use crate::declarations::{type_of, with_policy};

/// How often to look without a change of the catalog: this node may have begun to lead, or a round may have failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after each round, so that one round covers many changes.
const RECHECK_AFTER: Duration = Duration::from_millis(100);

/// The most queues that are read under the catalog's lock, and changed together.
const PAGE_MAX: usize = 256;

/// How long a page of changes waits for the shards to take them over. They do so by themselves.
const SHARDS_WAIT_MAX: Duration = Duration::from_secs(1);

type Page = Vec<(String, Arc<Settings>)>;

/// How far a leader has looked.
#[derive(Clone, Copy)]
struct ReconciledRevisions {
    policy_revision: u64,
    revision: u64,
    /// A higher level may give effect to more keys of the same policies.
    level: FeatureLevel,
}

pub(super) struct PolicyReconciler {
    handles: Arc<NodeHandles>,
    resolver: Resolver,
    catalog: CatalogWriter,
}

impl PolicyReconciler {
    pub(super) fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            handles: Arc::clone(handles),
            resolver: Resolver::new(handles),
            catalog: CatalogWriter::new(handles),
        }
    }

    /// Reconciles while this node leads the catalog. Never returns.
    #[boxed]
    pub(super) async fn run(&self) {
        let (mut reached, mut changes) = (None, self.resolver.catalog_changes());
        loop {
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
    pub(super) async fn apply_to_all(&self, namespace: Option<&str>) -> Result<(), Error> {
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
                policy_revision: catalog.policy_revision(),
                revision: catalog.revision(),
                level: catalog.feature_level(),
            };
            let before = before
                .filter(|before| (before.policy_revision, before.level) == (now.policy_revision, now.level));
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
        let (mut matchers, mut slice) = (BTreeMap::new(), TimeSlice::begin());
        let (mut updates, level) = (Vec::new(), self.read(Catalog::feature_level));
        for (name, current) in &page {
            let Some(declaration) = &current.declaration else { continue };
            let matcher = matchers
                .entry(names::split(name).0)
                .or_insert_with(|| Matcher::beside(&self.handles.groups, name));
            let queue_type = type_of(&arguments::decode(&declaration.arguments));
            let policy = matcher.queue_definition(name, queue_type, level);
            updates
                .extend(with_policy(current, &policy).map(|settings| self.update(name, current, settings)));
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
