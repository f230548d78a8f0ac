//! Counts publishes for their connection. Confirms carry the number of messages, so no batch is read for this.

use futures::{StreamExt as _, TryStreamExt as _};
use skein_node_service_base::{
    RequestContext, Responses,
    connection_stats::{StreamUse, Use},
};
use skein_proto::{
    names,
    schema::node::{CommitRequest, Confirm, PublishOpen, PublishResponse, SendRequest, UseKind},
};

use super::replies::ReplyAddress;

/// Lists the destination of a stream with its connection.
pub(super) fn list_stream(context: &RequestContext, open: &PublishOpen) -> Option<StreamUse> {
    Some(context.stats.as_ref()?.open_stream(destination(&open.queue, open.to_topic)))
}

/// Lists the destinations of a unary call with its connection.
pub(super) fn note_send(context: &RequestContext, request: &SendRequest) {
    let Some(stats) = &context.stats else { return };
    stats.note(destination(&request.queue, request.to_topic));
    request.also.iter().for_each(|also| stats.note(destination(&also.queue, false)));
}

/// Lists the destinations of a transaction with its connection.
pub(super) fn note_commit(context: &RequestContext, request: &CommitRequest) {
    let Some(stats) = &context.stats else { return };
    request.batches.iter().for_each(|batch| stats.note(destination(&batch.queue, batch.to_topic)));
}

pub(super) fn counted(
    listed: Option<StreamUse>,
    responses: Responses<PublishResponse>,
) -> Responses<PublishResponse> {
    let Some(listed) = listed else { return responses };
    responses
        .inspect_ok(move |response| listed.stats().inbound.add_messages(messages(&response.confirms)))
        .boxed()
}

pub(super) fn messages<'a>(confirms: impl IntoIterator<Item = &'a Confirm>) -> u64 {
    confirms.into_iter().map(|confirm| u64::from(confirm.count)).sum()
}

fn destination(qualified: &str, to_topic: bool) -> Use<'_> {
    let (namespace, name) = names::split(qualified);
    // Whoever knows a reply address can answer in the responder's place.
    let name = if ReplyAddress::parse(qualified).is_some() { names::DIRECT_REPLY_TO } else { name };
    let kind = if to_topic { UseKind::PublishTopic } else { UseKind::PublishQueue };
    Use { kind, namespace, name, ..Use::default() }
}
