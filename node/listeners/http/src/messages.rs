//! Messages in the JSON of the command line: flat, with text where bytes are UTF-8, and without empty fields.

use std::str::FromStr;

use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value as Json};
use skein_client::{Provenance, gateway};
use skein_node_service::browse_page::Page;
use skein_proto::schema::broker::{Death, Message, ReceivedMessage};

use super::{
    arguments,
    failure::Failure,
    from_json::{self, must_be},
    to_json::{bytes, object},
};

/// The keys that a publisher sets, and that are fields of the schema's `Message`.
pub(super) const PLAIN_KEYS: [&str; 12] = [
    "body",
    "key",
    "headers",
    "message_id",
    "correlation_id",
    "reply_to",
    "content_type",
    "ttl_ms",
    "delay_ms",
    "deliver_at_ms",
    "priority",
    "tombstone",
];

/// The keys that tell where and how a message was read. Publishing ignores them.
const READ_KEYS: [&str; 10] = [
    "offset",
    "published_at_ms",
    "partition",
    "attempt",
    "lease_token",
    "parked_at_ms",
    "topic",
    "deaths",
    "kafka_timestamp_ms",
    "amqp",
];

pub(super) fn read(
    of: &MessageDescriptor,
    mut given: Map<String, Json>,
    at: &str,
) -> Result<DynamicMessage, Failure> {
    given.retain(|_, json| !json.is_null());
    if !given.contains_key("body") && given.get("tombstone") != Some(&Json::Bool(true)) {
        return Err(Failure::invalid(format!(
            "{at:?} has no \"body\"; write a message as {{\"body\": \"...\"}}, or add ?raw=true to publish this JSON \
             as the body"
        )));
    }
    // Written out again, it could have other numbers and another order of keys.
    let is_json =
        |body: &Json| body.is_array() || body.as_object().is_some_and(|body| !body.contains_key("hex"));
    if given.get("body").is_some_and(is_json) {
        let needed = "a string; put the JSON into one, or send it alone with ?raw=true";
        return Err(must_be(&format!("{at}.body"), needed));
    }
    let mut provenance = Provenance::default();
    provenance.amqp_properties = take_opaque(&mut given, "amqp_properties", at)?;
    provenance.kafka = take_opaque(&mut given, "kafka_record", at)?;
    given.retain(|name, _| !READ_KEYS.contains(&name.as_str()));
    if let Some(unknown) = given.keys().find(|name| !PLAIN_KEYS.contains(&name.as_str())) {
        let known = PLAIN_KEYS.join(", ");
        return Err(Failure::invalid(format!("{at:?} has no field {unknown:?}; a message has [{known}]")));
    }
    let plain = from_json::fields(of, given, at)?;
    if provenance == Provenance::default() {
        return Ok(plain);
    }
    let mut message: Message = plain.transcode_to()?;
    gateway::restore_provenance(&mut message, &provenance);
    from_json::dynamic(of, &message, at)
}

/// Writes a message that was read. `parked_at_ms` is 0 unless it is parked.
pub(super) fn write(received: ReceivedMessage, parked_at_ms: u64) -> Json {
    let ReceivedMessage { offset, attempt, published_at_ms, lease_token, message, partition } = received;
    let message = message.unwrap_or_default();
    let provenance = Provenance::from(message.clone());
    let amqp = skein_amqp::arguments::from_properties(&message.amqp_properties);
    let headers = message.headers.iter().map(|(name, value)| (name.as_str(), bytes(value)));
    let optional = [
        ("key", bytes(&message.key)),
        ("headers", object(headers)),
        ("message_id", message.message_id.into()),
        ("correlation_id", message.correlation_id.into()),
        ("reply_to", message.reply_to.into()),
        ("content_type", message.content_type.into()),
        ("ttl_ms", message.ttl_ms.into()),
        ("delay_ms", message.delay_ms.into()),
        ("deliver_at_ms", message.deliver_at_ms.into()),
        ("priority", message.priority.into()),
        ("tombstone", message.tombstone.into()),
        ("topic", message.topic.into()),
        ("deaths", message.deaths.into_iter().map(death).collect()),
        ("amqp", amqp.as_ref().map(arguments::write).into()),
        ("amqp_properties", provenance.amqp_properties.map(|properties| properties.to_string()).into()),
        ("kafka_record", provenance.kafka.map(|record| record.to_string()).into()),
        ("attempt", attempt.into()),
        ("lease_token", lease_token.into()),
        ("parked_at_ms", parked_at_ms.into()),
    ];
    let mut fields = vec![
        ("offset", offset.into()),
        ("published_at_ms", published_at_ms.into()),
        ("body", bytes(&message.body)),
    ];
    fields.extend(partition.map(|partition| ("partition", partition.into())));
    fields.extend(
        message.kafka.map(|record| ("kafka_timestamp_ms", u64::try_from(record.timestamp_ms).ok().into())),
    );
    object(fields.into_iter().chain(optional.into_iter().filter(|(_, value)| is_set(value))))
}

fn take_opaque<T: FromStr>(
    given: &mut Map<String, Json>,
    name: &str,
    at: &str,
) -> Result<Option<T>, Failure> {
    let Some(json) = given.remove(name) else { return Ok(None) };
    let parsed = json.as_str().and_then(|text| text.parse().ok());
    parsed.map(Some).ok_or_else(|| must_be(&format!("{at}.{name}"), "as it was in a message that was read"))
}

fn death(death: Death) -> Json {
    object([
        ("queue", death.queue.into()),
        ("reason", death.reason.into()),
        ("count", death.count.into()),
        ("time_ms", death.time_ms.into()),
        ("topic", death.topic.into()),
        ("keys", death.keys.iter().map(|key| bytes(key)).collect()),
    ])
}

fn is_set(value: &Json) -> bool {
    match value {
        Json::Null => false,
        Json::Bool(flag) => *flag,
        Json::Number(number) => number.as_u64() != Some(0),
        Json::String(text) => !text.is_empty(),
        Json::Array(items) => !items.is_empty(),
        Json::Object(fields) => !fields.is_empty(),
    }
}

pub(super) fn write_page(page: Page) -> Json {
    let (more, cursor) = (page.has_more(), page.cursor());
    let messages = page.into_messages().map(|(message, parked_at_ms)| write(message, parked_at_ms));
    object([("messages", messages.collect()), ("more", more.into()), ("cursor", cursor.into())])
}
