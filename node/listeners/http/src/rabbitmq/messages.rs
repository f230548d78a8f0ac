//! Publishes and gets messages, as `basic.publish` and `basic.get` do.

use std::sync::Arc;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};
use skein_amqp::{
    FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, Framing, Outgoing, Properties, Published, SHORT_STRING_BYTES_MAX,
    Table,
    arguments::{from_properties, to_table},
    types::generation::gen_field_table,
};
use skein_node_service::Error;
use skein_proto::{
    names::DEFAULT_GROUP,
    schema::node::{DeclareQueueRequest, ReceiveRequest, SettleRequest, TokenNack},
};

use super::{Outcome, fields::Fields, objects::topic_name, reads::Caller, refusal::Refusal, users::GUEST};
use crate::arguments;

/// The most messages of one get. The service bounds their bytes.
const GET_MESSAGES_MAX: u32 = 1_000;

/// What a content header's frame holds after its class, weight and body size.
const PROPERTIES_BYTES_MAX: usize = FRAME_BYTES_MAX as usize - FRAME_OVERHEAD_BYTES - 12;

pub(super) async fn publish(caller: &Caller<'_>, vhost: &str, exchange: &str, body: Fields<'_>) -> Outcome {
    let payload = body.required("payload")?;
    let payload = match body.required("payload_encoding")? {
        "string" => payload.into(),
        "base64" => BASE64_STANDARD.decode(payload).map_err(|_| Refusal::invalid("payload is not Base64"))?,
        _ => return Err(Refusal::invalid("payload_encoding must be string or base64")),
    };
    let user = caller.context.principal.user().map_or(GUEST, |name| name);
    let message = Published {
        exchange: topic_name(exchange).to_owned().into(),
        routing_key: short(body.required("routing_key")?)?.to_vec().into(),
        mandatory: true,
        properties: properties(body.object("properties"), user)?.into(),
        body: payload.into(),
    };
    let context = Arc::new(caller.context_of(vhost));
    // Checks the feature level.
    caller.service.open_connection(&context).await?;
    let mut publisher = caller.service.amqp().publisher(&context);
    while !publisher.has_room() {
        publisher.wait().await;
    }
    let is_delayed = publisher.select_topic(topic_name(exchange)).await?;
    let prepared = message.prepare(is_delayed).map_err(|exception| Refusal::invalid(exception.text()))?;
    let extra_keys: Vec<_> = prepared.extra_keys().collect();
    prepared.encode_entry(publisher.buffer());
    let is_routed = publisher.publish(&message.routing_key, &extra_keys, true).await?;
    publisher.flush();
    while publisher.is_in_flight() {
        if let Some(refusal) = publisher.wait().await.refusals.first() {
            return Err(Error::clone(&refusal.error).into());
        }
    }
    Ok(json!({ "routed": is_routed }).into())
}

pub(super) async fn get(caller: &Caller<'_>, vhost: &str, queue: &str, body: Fields<'_>) -> Outcome {
    let ackmode = body.required("ackmode")?;
    let nack = match ackmode {
        "ack_requeue_false" => None,
        "reject_requeue_false" => Some(TokenNack { reject: true, ..TokenNack::default() }),
        "ack_requeue_true" | "reject_requeue_true" => {
            Some(TokenNack { delay_ms: Some(0), ..TokenNack::default() })
        }
        other => return Err(Refusal::invalid(format!("there is no ackmode {other:?}"))),
    };
    let (allows_text, truncate) = (body.required("encoding")? == "auto", body.integer("truncate")?);
    let messages_max = body.integer("count")?.unwrap_or(1).min(GET_MESSAGES_MAX);
    let (service, context) = (caller.service, &caller.context_of(vhost));
    let passive = DeclareQueueRequest { name: queue.to_owned(), declaration: None };
    let mut ready_count = service.amqp().declare_queue(context, passive).await?.ready_messages;
    if service.amqp().is_stream(context, queue) {
        return Err(Refusal::invalid("a stream can only be consumed"));
    } else if messages_max == 0 {
        return Ok(json!([]).into());
    }
    let is_quorum = service.amqp().is_quorum_queue(context, queue);
    // In RabbitMQ, a look at a message uses up a delivery only in a quorum queue.
    if !is_quorum && nack.as_ref().is_some_and(|nack| !nack.reject) {
        let settings = caller.counter().describe(context, queue).await?.and_then(|queue| queue.settings);
        if settings.is_some_and(|settings| settings.max_deliveries != u32::MAX) {
            return Err(Refusal::invalid(
                "a requeue would count against this queue's max_deliveries; browse it in the console",
            ));
        }
    }
    let mut settle = SettleRequest {
        queue: queue.to_owned(),
        group: DEFAULT_GROUP.to_owned(),
        ..SettleRequest::default()
    };
    let request = ReceiveRequest {
        queue: queue.to_owned(),
        group: DEFAULT_GROUP.to_owned(),
        messages_max,
        bytes_max: 0,
        wait_ms: 0,
    };
    let (received, mut listed) = (service.native().receive(context, request).await?, Vec::new());
    for each in &received.response.messages {
        let earlier = if is_quorum { each.attempt.saturating_sub(1) } else { 0 };
        let message = Outgoing::of(&each.message).in_queue(queue).with_delivery_count(earlier.into());
        let mut value = describe(&message, allows_text, truncate.unwrap_or(usize::MAX));
        ready_count = ready_count.saturating_sub(1);
        (value["redelivered"], value["message_count"]) = (json!(each.attempt > 1), json!(ready_count));
        listed.push(value);
        match &nack {
            Some(nack) => {
                settle.nacks.push(TokenNack { lease_token: each.lease_token.clone(), ..nack.clone() });
            }
            None => settle.acks.push(each.lease_token.clone()),
        }
    }
    let change = format!("queue: {queue:?}, ackmode: {ackmode:?}, count: {}", listed.len());
    let settling = async {
        if listed.is_empty() { Ok(()) } else { service.native().settle(context, settle).await.map(drop) }
    };
    service.audited(context, "GetMessages", change, settling).await?;
    Ok(Value::Array(listed).into())
}

fn describe(message: &Outgoing<'_>, allows_text: bool, bytes_max: usize) -> Value {
    let body = message.delivered_body();
    let shown = &body[..bytes_max.min(body.len())];
    let (payload, encoding) = match str::from_utf8(shown) {
        Ok(text) if allows_text => (text.to_owned(), "string"),
        _ => (BASE64_STANDARD.encode(shown), "base64"),
    };
    let properties = from_properties(&message.properties(Framing { channel: 0, frame_max: FRAME_BYTES_MAX }));
    json!({
        "exchange": String::from_utf8_lossy(message.exchange()),
        "routing_key": String::from_utf8_lossy(message.routing_key()),
        "properties": arguments::write(&properties.unwrap_or_default()),
        "payload": payload, "payload_encoding": encoding, "payload_bytes": body.len(),
    })
}

/// Encodes the properties that a user publishes.
fn properties(given: Fields<'_>, user: &str) -> Result<Vec<u8>, Refusal> {
    if let Some(claimed) = given.text("user_id")?.filter(|claimed| *claimed != user) {
        return Err(Refusal::invalid(format!(
            "user_id property set to '{claimed}' but authenticated user was '{user}'"
        )));
    }
    let too_large = || Refusal::invalid("the headers are too large, or nested too deeply");
    let headers = to_table(&given.table("headers")?);
    let headers = gen_field_table(&headers)(Vec::new().into()).map_err(|_| too_large())?.write;
    let headers = Table::parse(&headers[size_of::<u32>()..]).ok_or_else(too_large)?;
    let text = |name| given.text(name)?.map(short).transpose();
    let properties = Properties {
        content_type: text("content_type")?,
        content_encoding: text("content_encoding")?,
        headers: given.0.get("headers").map(|_| headers),
        delivery_mode: given.integer("delivery_mode")?,
        priority: given.integer("priority")?,
        correlation_id: text("correlation_id")?,
        reply_to: text("reply_to")?,
        expiration: text("expiration")?,
        message_id: text("message_id")?,
        timestamp: given.integer("timestamp")?,
        kind: text("type")?,
        user_id: text("user_id")?,
        app_id: text("app_id")?,
        cluster_id: text("cluster_id")?,
    };
    Some(properties.to_vec()).filter(|encoded| encoded.len() <= PROPERTIES_BYTES_MAX).ok_or_else(too_large)
}

fn short(text: &str) -> Result<&[u8], Refusal> {
    if text.len() > SHORT_STRING_BYTES_MAX {
        return Err(Refusal::invalid(format!(
            "a routing key or a property has more than {SHORT_STRING_BYTES_MAX} bytes"
        )));
    }
    Ok(text.as_bytes())
}
