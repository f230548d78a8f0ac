//! Describes, declares, purges and deletes queues.

use bytes::{BufMut as _, BytesMut};
use skein_amqp1::{put, value::Value};
use skein_node_service::QueueDetails;
use skein_proto::{
    limits::is_valid_name,
    names::DIRECT_REPLY_TO,
    schema::node::{self, DeclareQueueResponse, QueueDeclaration, Reason, value::Kind},
};

use super::{
    arguments::{self, Width},
    request::Field,
    response::{Failure, Outcome, Response, Status, entry},
};
use crate::{context::ChannelContext, exceptions::Subject};

pub(super) async fn get(context: &ChannelContext, name: &str) -> Outcome {
    if !is_valid_name(name) {
        return Err(not_found(context, name));
    }
    if name.starts_with(DIRECT_REPLY_TO) {
        return get_reply_address(context, name).await;
    }
    context.service.amqp().wait_for_publishes(&context.request, name).await;
    match context.service.amqp().inspect_queue(&context.request, name).await {
        Ok(queue) => describe(context, &queue),
        Err(error) if error.reason_code() == Some(Reason::QueueNotFound) => Err(not_found(context, name)),
        Err(error) => Err(Failure::of(&error, context, Subject::Queue(name), None)),
    }
}

pub(super) async fn declare(context: &ChannelContext, name: &str, body: Value<'_>) -> Outcome {
    if name.is_empty() {
        return Err(Failure::bad_request("declare queue with empty name not allowed"));
    }
    let [durable, exclusive, auto_delete, given] =
        Field::all(body, ["durable", "exclusive", "auto_delete", "arguments"])?;
    let declaration = QueueDeclaration {
        durable: durable.flag_or(true)?,
        exclusive: exclusive.flag_or(false)?,
        auto_delete: auto_delete.flag_or(false)?,
        arguments: Some(arguments::read(given.value)?),
    };
    context.service.amqp().wait_for_publishes(&context.request, name).await;
    let request = node::DeclareQueueRequest { name: name.to_owned(), declaration: Some(declaration) };
    match context.service.amqp().declare_queue(&context.request, request).await {
        Ok(queue) => describe(context, &queue),
        Err(error) => Err(Failure::of(&error, context, Subject::Queue(name), Some(Status::Conflict))),
    }
}

pub(super) async fn purge(context: &ChannelContext, name: &str) -> Outcome {
    context.service.amqp().wait_for_publishes(&context.request, name).await;
    let request = node::DiscardReadyRequest { queue: name.to_owned() };
    match context.service.amqp().discard_ready(&context.request, request).await {
        Ok(purged) => Ok(count_response(purged.discarded_messages)),
        Err(error) => Err(Failure::of(&error, context, Subject::Queue(name), Some(Status::NotFound))),
    }
}

pub(super) async fn delete(context: &ChannelContext, name: &str) -> Outcome {
    context.service.amqp().wait_for_publishes(&context.request, name).await;
    let request = node::RemoveQueueRequest { name: name.to_owned(), if_unused: false, if_empty: false };
    match context.service.amqp().remove_queue(&context.request, request).await {
        Ok(removed) => Ok(count_response(removed.ready_messages)),
        Err(error) => Err(Failure::of(&error, context, Subject::Queue(name), None)),
    }
}

/// Responders ask this to learn whether a requester still waits.
async fn get_reply_address(context: &ChannelContext, name: &str) -> Outcome {
    if !context.service.amqp().is_reply_address_alive(&context.request, name).await {
        return Err(not_found(context, name));
    }
    let queue = DeclareQueueResponse { name: name.to_owned(), consumers: 1, ..Default::default() };
    let declaration = QueueDeclaration { exclusive: true, auto_delete: true, ..Default::default() };
    let details = QueueDetails { declaration, queue_type: "rabbit_volatile_queue", ..Default::default() };
    Ok(Response::new(Status::Ok, |out| write_queue(out, context.vhost(), &queue, details)))
}

fn describe(context: &ChannelContext, queue: &DeclareQueueResponse) -> Outcome {
    let details = context.service.amqp().queue_details(&context.request, &queue.name);
    let mut details = details.ok_or_else(|| not_found(context, &queue.name))?;
    // RabbitMQ adds the type to every declaration.
    let kind = Some(Kind::Text(details.queue_type.into()));
    let given = details.declaration.arguments.get_or_insert_default();
    given.values.insert("x-queue-type".to_owned(), node::Value { kind });
    let status = if queue.created { Status::Created } else { Status::Ok };
    Ok(Response::new(status, |out| write_queue(out, context.vhost(), queue, details)))
}

fn write_queue(out: &mut BytesMut, vhost: &str, queue: &DeclareQueueResponse, details: QueueDetails) {
    let QueueDetails { declaration, queue_type, leader, replicas } = details;
    put::map(out, |out| {
        put::string(entry(out, "name"), &queue.name);
        put::string(entry(out, "vhost"), vhost);
        put::string(entry(out, "type"), queue_type);
        put::boolean(entry(out, "durable"), declaration.durable);
        put::boolean(entry(out, "exclusive"), declaration.exclusive);
        put::boolean(entry(out, "auto_delete"), declaration.auto_delete);
        arguments::write(entry(out, "arguments"), &declaration.arguments.unwrap_or_default(), Width::Long);
        write_message_count(out, queue.ready_messages);
        put::uint(entry(out, "consumer_count"), queue.consumers);
        // Never omitted, since the Python client fails without it.
        put::string(entry(out, "leader"), &leader.unwrap_or_default());
        write_strings(entry(out, "replicas"), &replicas);
        11
    });
}

/// Writes an array: the Java client takes no list.
fn write_strings(out: &mut BytesMut, strings: &[String]) {
    let mut payload = BytesMut::new();
    payload.put_u32(strings.len() as u32);
    payload.put_u8(0xb1);
    for string in strings {
        payload.put_u32(string.len() as u32);
        payload.put_slice(string.as_bytes());
    }
    put::value(out, Value { code: 0xf0, payload: &payload });
}

fn count_response(messages: u64) -> Response {
    Response::new(Status::Ok, |out| {
        put::map(out, |out| {
            write_message_count(out, messages);
            1
        });
    })
}

fn write_message_count(out: &mut BytesMut, count: u64) {
    put::value(entry(out, "message_count"), Value { code: 0x80, payload: &count.to_be_bytes() });
}

fn not_found(context: &ChannelContext, name: &str) -> Failure {
    Failure::new(Status::NotFound, format_args!("queue '{name}' in vhost '{}' not found", context.vhost()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_is_a_well_formed_map_with_its_replicas() {
        let details = QueueDetails { replicas: vec!["a".to_owned(), "bc".to_owned()], ..Default::default() };
        let mut out = BytesMut::new();
        write_queue(&mut out, "/", &DeclareQueueResponse::default(), details);
        let map = Value::take(&mut &out[..]).unwrap();
        assert!(map.count_values().is_some());
        assert!(map.get("replicas").unwrap().list().unwrap().filter_map(Value::text).eq(["a", "bc"]));
    }
}
