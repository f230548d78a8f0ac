//! Turns the requests that create, change, bind and delete topics into commands of the catalog, and their outcomes into
//! answers. Calls and dry runs share this.

use skein_node_core::broker::{Binding, Catalog, CatalogCommand, CatalogOutcome, Topic, TopologyCommand};
use skein_node_service_base::{Error, ErrorKind, errors, filter, resolver, response_size};
use skein_proto::{
    limits::NAME_BYTES_MAX,
    names,
    schema::node::{
        BindRequest, CreateTopicRequest, DeleteTopicRequest, Reason, UnbindRequest, UpdateTopicRequest,
    },
};

use super::topology::try_command;
use crate::{ScratchCatalog, access};

/// The maximum encoding overhead of a binding in a response, excluding its name and its filter.
const BINDING_BYTES: usize = 12;

pub fn try_create(scratch: &mut ScratchCatalog, request: &CreateTopicRequest) -> Result<(), Error> {
    let outcome = scratch.apply(creation(request)?)?;
    created(&scratch.catalog, outcome, request).map(drop)
}

pub fn try_update(scratch: &mut ScratchCatalog, request: &UpdateTopicRequest) -> Result<(), Error> {
    let command = update(request)?;
    try_storing_implicit(scratch, &request.name)?;
    try_change(scratch, command, &request.name, &request.alternate_queue)
}

pub fn try_delete(scratch: &mut ScratchCatalog, request: &DeleteTopicRequest) -> Result<(), Error> {
    try_change(scratch, deletion(request)?, &request.name, "")
}

pub fn try_bind(scratch: &mut ScratchCatalog, request: &BindRequest) -> Result<(), Error> {
    let command = binding(&scratch.catalog, request)?;
    try_storing_implicit(scratch, &request.topic)?;
    try_change(scratch, command, &request.topic, &request.queue)
}

pub fn try_unbind(scratch: &mut ScratchCatalog, request: &UnbindRequest) -> Result<(), Error> {
    try_change(scratch, unbinding(request)?, &request.topic, &request.queue)
}

pub(super) fn creation(request: &CreateTopicRequest) -> Result<CatalogCommand, Error> {
    resolver::check_topic_name(&request.name)?;
    Ok(CatalogCommand::CreateTopic { name: request.name.clone(), alternate: some(&request.alternate_queue) })
}

/// Returns whether the topic is new.
pub(super) fn created(
    catalog: &Catalog,
    outcome: CatalogOutcome,
    request: &CreateTopicRequest,
) -> Result<bool, Error> {
    let CreateTopicRequest { name, alternate_queue } = request;
    let alternate = some(alternate_queue);
    match outcome {
        CatalogOutcome::TopicCreated => Ok(true),
        CatalogOutcome::TopicExists { alternate: existing } if existing == alternate => Ok(false),
        CatalogOutcome::TopicExists { alternate: existing } => {
            let with = |queue: Option<String>| match queue {
                Some(queue) => format!("with the alternate queue {queue:?}"),
                None => "without an alternate queue".to_owned(),
            };
            let message = format!(
                "topic {name:?} exists {}, and was to be created {}; use it as it is, or change it ({})",
                with(existing),
                with(alternate),
                errors::command("topic update", name, "")
            );
            Err(Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message))
        }
        outcome => Err(refused(catalog, &outcome, name, alternate_queue)),
    }
}

pub(super) fn update(request: &UpdateTopicRequest) -> Result<CatalogCommand, Error> {
    resolver::check_topic_name(&request.name)?;
    Ok(CatalogCommand::UpdateTopic { name: request.name.clone(), alternate: some(&request.alternate_queue) })
}

pub(super) fn deletion(request: &DeleteTopicRequest) -> Result<CatalogCommand, Error> {
    resolver::check_topic_name(&request.name)?;
    Ok(CatalogCommand::DeleteTopic { name: request.name.clone() })
}

pub(super) fn binding(catalog: &Catalog, request: &BindRequest) -> Result<CatalogCommand, Error> {
    let BindRequest { topic, queue, filter } = request;
    check_names(topic, queue)?;
    let filter = filter::encode(filter.as_ref())?;
    if would_outgrow_response(catalog, topic, queue, &filter) {
        return Err(refused(catalog, &CatalogOutcome::TooManyBindings, topic, queue));
    }
    Ok(CatalogCommand::Bind { topic: topic.clone(), queue: queue.clone(), filter })
}

pub(super) fn unbinding(request: &UnbindRequest) -> Result<CatalogCommand, Error> {
    let UnbindRequest { topic, queue, filter } = request;
    check_names(topic, queue)?;
    let filter = filter::encode_for_lookup(filter.as_ref())?;
    Ok(CatalogCommand::Unbind { topic: topic.clone(), queue: queue.clone(), filter })
}

/// Returns the command that stores an implicit topic, so that the commands for other topics find it. `None` if the
/// topic is stored, or is not implicit.
pub(super) fn storing_implicit(catalog: &Catalog, name: &str) -> Option<TopologyCommand> {
    let declaration = catalog.topic_declaration(name).filter(|_| catalog.topic(name).is_none())?.clone();
    Some(TopologyCommand::DeclareTopic { name: name.to_owned(), declaration })
}

/// Returns whether a command for a topic that exists has changed anything.
pub(super) fn changed(
    catalog: &Catalog,
    outcome: &CatalogOutcome,
    topic: &str,
    queue: &str,
) -> Result<bool, Error> {
    match outcome {
        CatalogOutcome::TopicChanged | CatalogOutcome::TopicDeleted => Ok(true),
        CatalogOutcome::TopicUnchanged => Ok(false),
        outcome => Err(refused(catalog, outcome, topic, queue)),
    }
}

fn try_storing_implicit(scratch: &mut ScratchCatalog, name: &str) -> Result<(), Error> {
    storing_implicit(&scratch.catalog, name).map_or(Ok(()), |command| try_command(scratch, &command))
}

fn try_change(
    scratch: &mut ScratchCatalog,
    command: CatalogCommand,
    topic: &str,
    queue: &str,
) -> Result<(), Error> {
    let outcome = scratch.apply(command)?;
    changed(&scratch.catalog, &outcome, topic, queue).map(drop)
}

fn refused(catalog: &Catalog, outcome: &CatalogOutcome, topic: &str, queue: &str) -> Error {
    match outcome {
        CatalogOutcome::TopicNotFound => errors::topic_not_found(topic),
        CatalogOutcome::NotFound if catalog.means_topic(queue) => errors::is_a_topic(queue),
        CatalogOutcome::NotFound => errors::queue_not_found(queue),
        CatalogOutcome::IsPartition { of } => errors::is_a_partition(queue, of),
        CatalogOutcome::NameTaken => {
            let message = format!("{topic:?} is the name of a queue; give the topic another one");
            Error::new(ErrorKind::AlreadyExists, Reason::TopicExists, message)
        }
        CatalogOutcome::TooManyBindings => {
            let max = skein_proto::limits::TOPIC_BINDINGS_MAX;
            let message = format!(
                "topic {topic:?} has as many bindings as it may: {max}, 2 MiB of filters, or 4 MiB with their \
                     names; take some away, or use another topic"
            );
            Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message)
        }
        CatalogOutcome::Access(refused) => access::refused_name(refused, topic),
        outcome => unreachable!("changing a topic came out as {outcome:?}"),
    }
}

/// Whether a topic with this further binding could not be described any more. The core counts filters, not names.
fn would_outgrow_response(catalog: &Catalog, topic: &str, queue: &str, filter: &[u8]) -> bool {
    let Some(Topic { bindings, .. }) = catalog.topic(topic) else { return false };
    let filter_bytes: usize = bindings.iter().map(|binding| binding.filter.len() + BINDING_BYTES).sum();
    let bytes_left = response_size::ITEMS_BYTES_MAX.saturating_sub(filter_bytes + filter.len());
    if bindings.len() * NAME_BYTES_MAX <= bytes_left {
        return false;
    }
    let name_of = |binding: &Binding| catalog.target_name(binding.queue).unwrap_or_default();
    let is_bound = bindings.iter().any(|binding| binding.filter == filter && name_of(binding) == queue);
    !is_bound
        && bindings.iter().map(|binding| names::local(name_of(binding)).len()).sum::<usize>() > bytes_left
}

fn check_names(topic: &str, queue: &str) -> Result<(), Error> {
    resolver::check_topic_name(topic)?;
    resolver::check_queue_name(queue)
}

fn some(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::{EntryMeta, Settings};

    use super::*;

    #[test]
    fn bindings_with_long_names_stop_before_a_response_is_too_large() {
        for (queue, is_refused) in [("q".repeat(NAME_BYTES_MAX), true), ("q".to_owned(), false)] {
            let (mut catalog, settings) = (Catalog::new(), Settings::default());
            let filter = |number: u32| format!("{number:0>220}").into_bytes();
            let mut commands = vec![
                CatalogCommand::CreateQueue {
                    name: queue.clone(),
                    settings,
                    shard_count: 1,
                    colocated_with: None,
                },
                CatalogCommand::CreateTopic { name: "t".to_owned(), alternate: None },
            ];
            let bind = |number| CatalogCommand::Bind {
                topic: "t".to_owned(),
                queue: queue.clone(),
                filter: filter(number),
            };
            commands.extend((0..8_500).map(bind));
            catalog.apply_entry(EntryMeta { index: 1, leader_time_ms: 0, replicated_index: 0 }, &commands);
            assert_eq!(would_outgrow_response(&catalog, "t", &queue, &filter(8_500)), is_refused);
            assert!(!would_outgrow_response(&catalog, "t", &queue, &filter(0)), "it exists");
        }
    }
}
