//! Proposes the commands that declare topics and bindings, and turns their outcomes into answers. Refusals have
//! RabbitMQ's texts, which clients match.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use skein_node_core::broker::{
    AccessOutcome, Catalog, CatalogCommand, CatalogOutcome, TopologyCommand, TopologyLimit, TopologyOutcome,
};
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, ErrorKind, NodeHandles, arguments::resource, errors};
use skein_proto::schema::node::Reason;

use super::declaration::check_equivalent;
use crate::{ScratchCatalog, access, catalog_writer::CatalogWriter};

/// Changes the declared topics and bindings. A node has one.
pub struct TopologyWriter {
    handles: Arc<NodeHandles>,
    catalog: CatalogWriter,
    /// The newest revision of the catalog for which this node has waited until the others had it.
    propagated: AtomicU64,
}

impl TopologyWriter {
    pub fn new(handles: &Arc<NodeHandles>) -> Self {
        Self {
            handles: Arc::clone(handles),
            catalog: CatalogWriter::new(handles),
            propagated: AtomicU64::new(0),
        }
    }

    /// Returns whether the command has changed anything. This node leads the catalog.
    #[boxed]
    pub async fn propose(&self, command: &TopologyCommand) -> Result<bool, Error> {
        let changed =
            applied(command, self.catalog.propose(&CatalogCommand::Topology(command.clone())).await?)?;
        self.propagate().await;
        Ok(changed)
    }

    /// Waits for a while until every reachable node has this node's catalog, unless that was done for this revision.
    pub async fn propagate(&self) {
        let revision = self.handles.groups.catalog().replica().with_catalog(Catalog::revision);
        if self.propagated.load(Ordering::Relaxed) < revision {
            self.catalog.propagate().await;
            self.propagated.fetch_max(revision, Ordering::Relaxed);
        }
    }
}

/// Makes a change in a dry run.
pub fn try_command(scratch: &mut ScratchCatalog, command: &TopologyCommand) -> Result<(), Error> {
    match scratch.catalog.outcome_if_unchanged(command) {
        Some(outcome) => answer(command, outcome).map(drop),
        None => applied(command, scratch.apply(CatalogCommand::Topology(command.clone()))?).map(drop),
    }
}

/// Returns whether a command has changed anything, or why it was refused.
pub fn answer(command: &TopologyCommand, outcome: TopologyOutcome) -> Result<bool, Error> {
    use TopologyCommand::{DeclareBinding, DeclareTopic, RemoveTopic};
    Err(match (outcome, command) {
        (TopologyOutcome::Changed, _) => return Ok(true),
        (TopologyOutcome::Unchanged, _) => return Ok(false),
        (TopologyOutcome::TopicExists(current), DeclareTopic { name, declaration }) => {
            return check_equivalent(name, declaration, &current).map(|()| false);
        }
        (TopologyOutcome::TopicInUse, RemoveTopic { name, .. }) => in_use(name),
        (TopologyOutcome::SourceNotFound, DeclareBinding(binding)) => no_exchange(&binding.source),
        (TopologyOutcome::DestinationNotFound, DeclareBinding(binding)) if binding.to_topic => {
            no_exchange(&binding.destination)
        }
        (TopologyOutcome::DestinationNotFound, DeclareBinding(binding)) => no_queue(&binding.destination),
        (TopologyOutcome::IsPartition { of }, DeclareTopic { name, .. }) => errors::is_a_partition(name, &of),
        (TopologyOutcome::IsPartition { of }, DeclareBinding(binding)) => {
            errors::is_a_partition(&binding.destination, &of)
        }
        (TopologyOutcome::NamespaceNotFound, DeclareTopic { name, .. }) => {
            access::refused_name(&AccessOutcome::NamespaceNotFound, name)
        }
        (TopologyOutcome::TooMany(limit), _) => too_many(limit),
        (outcome, _) => unreachable!("a declaration came out as {outcome:?}"),
    })
}

fn applied(command: &TopologyCommand, outcome: CatalogOutcome) -> Result<bool, Error> {
    match outcome {
        CatalogOutcome::Topology(outcome) => answer(command, outcome),
        outcome => unreachable!("a declaration came out as {outcome:?}"),
    }
}

pub fn no_exchange(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, Reason::TopicNotFound, format!("no {}", resource("exchange", name)))
}

fn no_queue(name: &str) -> Error {
    Error::new(ErrorKind::NotFound, Reason::QueueNotFound, format!("no {}", resource("queue", name)))
}

fn in_use(name: &str) -> Error {
    let message = format!("{} in use", resource("exchange", name));
    Error::new(ErrorKind::FailedPrecondition, Reason::TopicInUse, message)
}

fn too_many(limit: TopologyLimit) -> Error {
    let what = match limit {
        TopologyLimit::Topics => "declared exchanges in a cluster",
        TopologyLimit::Bindings => "declared bindings in a cluster",
        TopologyLimit::Policies => "policies in a namespace",
        TopologyLimit::Bytes => "bytes of binding keys, arguments and policies in a cluster",
    };
    let message = format!("the limit of {} {what} is reached; delete some first", limit.max());
    Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
}
