//! Turns a request to publish into a `SendRequest`: JSON describes messages, and any other body is one.

use axum::http::{HeaderMap, header::CONTENT_TYPE};
use bytes::Bytes;
use serde_json::{Map, Value as Json};
use skein_proto::schema::broker::{CommitRequest, Message, SendRequest};

use super::{
    body, failure::Failure, from_json::must_be, messages::PLAIN_KEYS, request::RequestInput, routes::Action,
};

/// The default content type of `curl -d`. It says nothing about the body.
const CURL_DEFAULT_TYPE: &str = "application/x-www-form-urlencoded";

/// The headers of W3C Trace Context, and the longest that are passed on: each message of a batch gets a copy.
const TRACE_HEADERS: [&str; 2] = ["traceparent", "tracestate"];
const TRACE_HEADER_BYTES_MAX: usize = 512;

pub(super) fn request(mut given: RequestInput) -> Result<SendRequest, Failure> {
    let content_type =
        given.headers.get(CONTENT_TYPE).and_then(|text| text.to_str().ok()).unwrap_or_default();
    let is_json = content_type
        .split(';')
        .next()
        .is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json"));
    let is_raw = match given.query.remove("raw") {
        Some(text) => text.parse().map_err(|_| must_be("raw", "true or false"))?,
        None => !is_json,
    };
    let described = if is_raw {
        let mut message = Map::from_iter([("body".to_owned(), Json::from(""))]);
        if content_type != CURL_DEFAULT_TYPE {
            message.insert("content_type".to_owned(), content_type.into());
        }
        describe_by_query(message, &mut given)
    } else if let Some(name) =
        given.query.keys().find(|name| name.starts_with("header.") || is_parameter(name))
    {
        return Err(Failure::invalid(format!(
            "the parameter {name:?} is for a raw body; give it in each message, or add raw=true to publish this \
             JSON as the body"
        )));
    } else {
        body::parse(&given.body, "the body")?
    };
    let fields = match described {
        Json::Object(fields) if fields.contains_key("batch") && !fields.contains_key("body") => fields,
        Json::Array(batch) => Map::from_iter([("batch".to_owned(), batch.into())]),
        message => Map::from_iter([("batch".to_owned(), vec![message].into())]),
    };
    let mut request: SendRequest = given.with_fields(fields)?.transcode_to()?;
    request.to_topic |= given.route.action == Action::PublishToTopic;
    if let Some(message) =
        request.batch.as_mut().and_then(|batch| batch.messages.first_mut()).filter(|_| is_raw)
    {
        message.body = given.body;
    }
    let batches = request.batch.iter_mut().chain(request.also.iter_mut().flat_map(|also| &mut also.batch));
    continue_trace(batches.flat_map(|batch| &mut batch.messages), &given.headers);
    Ok(request)
}

/// Returns a transaction whose messages continue the request's trace.
pub(super) fn transaction(given: &RequestInput, fields: Map<String, Json>) -> Result<CommitRequest, Failure> {
    let mut request: CommitRequest = given.with_fields(fields)?.transcode_to()?;
    let batches = request.batches.iter_mut().flat_map(|named| &mut named.batch);
    continue_trace(batches.flat_map(|batch| &mut batch.messages), &given.headers);
    Ok(request)
}

/// Whether the query may give this field of a raw message.
pub(super) fn is_parameter(key: &str) -> bool {
    PLAIN_KEYS.contains(&key) && !["body", "headers"].contains(&key)
}

/// Moves the parameters that are about the message out of the query.
fn describe_by_query(mut message: Map<String, Json>, given: &mut RequestInput) -> Json {
    let mut headers = Map::new();
    given.query.retain(|name, text| {
        match name.strip_prefix("header.") {
            Some(header) => headers.insert(header.to_owned(), text.as_str().into()),
            None if is_parameter(name) => message.insert(name.clone(), text.as_str().into()),
            None => return true,
        };
        false
    });
    message.insert("headers".to_owned(), headers.into());
    message.into()
}

fn continue_trace<'a>(messages: impl Iterator<Item = &'a mut Message>, headers: &HeaderMap) {
    let trace = TRACE_HEADERS.into_iter().map_while(|name| {
        let value = headers.get(name).filter(|value| value.len() <= TRACE_HEADER_BYTES_MAX)?;
        Some((name.to_owned(), Bytes::copy_from_slice(value.as_bytes())))
    });
    let trace: Vec<_> = trace.collect();
    for message in messages {
        // A message's AMQP or Kafka properties repeat its headers, and would contradict new ones.
        let is_native = message.amqp_properties.is_empty() && message.kafka.is_none();
        if is_native && !message.headers.contains_key(TRACE_HEADERS[0]) {
            message.headers.extend(trace.iter().cloned());
        }
    }
}
