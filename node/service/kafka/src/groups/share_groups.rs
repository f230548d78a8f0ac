//! Keeps the topics of a share group, in whose partitions it has native groups.

mod access;
mod offsets;

use std::sync::Arc;

use skein_coordinator::Coordinator;
use skein_kafka::ResponseError;
use skein_node_service_admin::{GroupAdmin, QueueAdmin};
use skein_node_service_base::{NodeHandles, guard::Guard, partition::Expansion, router::Router};

pub use self::offsets::{ShareOffset, ShareTopic};
use super::{coordinators::Coordinators, term::Term};
use crate::{authorizer::Authorizer, catalog::TopicCatalog, shared::SharedParts};

/// Maps share groups to native groups: who may use those, and where they are in their partitions.
pub struct ShareGroups {
    handles: Arc<NodeHandles>,
    router: Router,
    guard: Arc<Guard>,
    queues: QueueAdmin,
    expansion: Expansion,
    catalog: Arc<TopicCatalog>,
    authorizer: Arc<Authorizer>,
    coordinators: Arc<Coordinators>,
}

impl ShareGroups {
    pub(crate) fn new(shared: &SharedParts, coordinators: &Arc<Coordinators>) -> Self {
        Self {
            handles: Arc::clone(&shared.handles),
            router: shared.router.clone(),
            guard: Arc::clone(&shared.guard),
            queues: shared.queues.clone(),
            expansion: shared.expansion.clone(),
            catalog: Arc::clone(&shared.catalog),
            authorizer: Arc::clone(&shared.authorizer),
            coordinators: Arc::clone(coordinators),
        }
    }

    fn native_groups(&self) -> GroupAdmin {
        GroupAdmin::new(&self.handles, &self.router, &self.expansion)
    }
}

/// Returns the topics that a share group has been assigned, or has been given offsets in.
pub(super) fn topics(term: &Term, group: &str) -> Result<Vec<String>, ResponseError> {
    term.with(|groups| groups.coordinator.share_topics(group).ok_or(ResponseError::GroupIdNotFound))
}

/// Like [`topics`], for a group that must have no members.
pub(super) fn topics_of_empty(term: &Term, group: &str) -> Result<Vec<String>, ResponseError> {
    let topics = topics(term, group)?;
    term.with(|groups| groups.coordinator.check_delete(group)).map(|()| topics)
}

/// Changes the topics of a share group without members, and creates it if need be. Needs feature level 10.
pub(super) async fn change_topics(
    term: &Term,
    group: &str,
    added: &[String],
    removed: &[String],
) -> Result<(), ResponseError> {
    store(term, group, |coordinator| coordinator.change_share_topics(group, added, removed)).await
}

/// Adds a topic to a share group, and creates that if need be. Needs feature level 10.
pub(super) async fn add_topic(term: &Term, group: &str, topic: &str) -> Result<(), ResponseError> {
    store(term, group, |coordinator| coordinator.add_share_topic(group, topic)).await
}

async fn store(
    term: &Term,
    group: &str,
    change: impl FnOnce(&mut Coordinator) -> Result<(), ResponseError>,
) -> Result<(), ResponseError> {
    let receipt = term.with(|groups| {
        groups.pending.admit()?;
        change(&mut groups.coordinator)?;
        groups.carry_out_effects();
        Ok(groups.pending.state_receipt(group))
    })?;
    match receipt {
        Some(receipt) => receipt.replicated().await,
        None => Ok(()),
    }
}
