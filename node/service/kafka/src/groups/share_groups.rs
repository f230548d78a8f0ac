//! The topics of a share group, in whose partitions it has native groups.

use skein_coordinator::Coordinator;
use skein_kafka::ResponseError;

use super::term::Term;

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
