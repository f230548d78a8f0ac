//! Lists, declares and deletes bindings.
//!
//! To delete a binding with arguments, a client lists those with its ends and key, and deletes the location of the one
//! whose arguments equal its own. A location contains the arguments, so deleting it needs no search.

use bytes::{Bytes, BytesMut};
use percent_encoding::{percent_decode_str, percent_encode};
use prost::Message as _;
use skein_amqp1::{address::ESCAPED, put, value::Value};
use skein_proto::schema::node::{Arguments, DeclareBindingRequest, DeclaredBinding, RemoveBindingRequest};

use super::{
    arguments::{self, Width},
    request::{Field, unescape},
    response::{Failure, Outcome, Response, Status, entry},
};
use crate::{context::ChannelContext, declarations::subject_of};

pub(super) async fn list(context: &ChannelContext, query: &str) -> Outcome {
    let like = parse_query(query)
        .ok_or_else(|| Failure::bad_request("the query needs 'src', 'key', and 'dste' or 'dstq'"))?;
    let variants = context.service.amqp().binding_variants(&context.request, like.clone()).await;
    let variants = variants.map_err(|error| Failure::of(&error, context, subject_of(&error, &like), None))?;
    Ok(Response::new(Status::Ok, |out| {
        put::list(out, |out| variants.iter().map(|given| write(out, &like, given)).sum());
    }))
}

pub(super) async fn declare(context: &ChannelContext, body: Value<'_>) -> Outcome {
    let [source, queue, exchange, key, given] = Field::all(
        body,
        ["source", "destination_queue", "destination_exchange", "binding_key", "arguments"],
    )?;
    let to_topic = queue.value.is_null();
    let destination = if to_topic { exchange } else { queue };
    let binding = DeclaredBinding {
        source: source.text()?.to_owned(),
        destination: destination.text()?.to_owned(),
        to_topic,
        key: Bytes::copy_from_slice(key.text_or("")?.as_bytes()),
        arguments: Some(arguments::read(given.value)?),
    };
    let request = DeclareBindingRequest { binding: Some(binding.clone()) };
    let declared = context.service.amqp().declare_binding(&context.request, request).await;
    declared.map_err(|error| Failure::of(&error, context, subject_of(&error, &binding), None))?;
    Ok(Response::no_content())
}

pub(super) async fn delete(context: &ChannelContext, segment: &str) -> Outcome {
    let binding = parse_segment(segment)
        .ok_or_else(|| Failure::bad_request(format_args!("bad binding path segment '{segment}'")))?;
    let request = RemoveBindingRequest { binding: Some(binding.clone()) };
    let removed = context.service.amqp().remove_binding(&context.request, request).await;
    removed.map_err(|error| Failure::of(&error, context, subject_of(&error, &binding), None))?;
    Ok(Response::no_content())
}

/// Writes a binding, and returns how often. The Java client compares the types of integers, which are not stored, so a
/// binding that has any is listed with each of the usual two.
fn write(out: &mut BytesMut, like: &DeclaredBinding, given: &Arguments) -> u32 {
    let mut forms = Vec::from([Width::Int, Width::Long].map(|width| {
        let mut form = BytesMut::new();
        arguments::write(&mut form, given, width);
        form
    }));
    forms.dedup();
    let destination = if like.to_topic { "destination_exchange" } else { "destination_queue" };
    for form in &forms {
        put::map(out, |out| {
            put::string(entry(out, "source"), &like.source);
            put::string(entry(out, destination), &like.destination);
            put::string(entry(out, "binding_key"), &String::from_utf8_lossy(&like.key));
            entry(out, "arguments").extend_from_slice(form);
            put::string(entry(out, "location"), &location(like, given));
            5
        });
    }
    forms.len() as u32
}

fn location(like: &DeclaredBinding, given: &Arguments) -> String {
    let encoded = given.encode_to_vec();
    let parts = [like.source.as_bytes(), like.destination.as_bytes(), &like.key[..], &encoded[..]];
    let [source, destination, key, given] = parts.map(|part| percent_encode(part, ESCAPED));
    let kind = if like.to_topic { "dste" } else { "dstq" };
    format!("/bindings/src={source};{kind}={destination};key={key};args={given}")
}

fn parse_segment(segment: &str) -> Option<DeclaredBinding> {
    let parts: Vec<_> = segment.splitn(5, ';').map(|part| part.split_once('=')).collect::<Option<_>>()?;
    let [("src", source), (kind @ ("dste" | "dstq"), destination), ("key", key), ("args", given)] = parts[..]
    else {
        return None;
    };
    Some(DeclaredBinding {
        source: unescape(source).ok()?,
        destination: unescape(destination).ok()?,
        to_topic: kind == "dste",
        key: percent_decode_str(key).collect(),
        arguments: Some(Arguments::decode(percent_decode_str(given).collect::<Bytes>()).ok()?),
    })
}

fn parse_query(query: &str) -> Option<DeclaredBinding> {
    let get = |name: &str| {
        form_urlencoded::parse(query.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    };
    let exchange = get("dste");
    Some(DeclaredBinding {
        source: get("src")?,
        to_topic: exchange.is_some(),
        destination: exchange.or_else(|| get("dstq"))?,
        key: get("key")?.into(),
        arguments: None,
    })
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::{self, value::Kind};

    use super::*;

    #[test]
    fn a_listed_binding_is_named_by_its_location() {
        let like = parse_query("src=a%3Bb&dste=c/d&key=e+%3D?").unwrap();
        assert_eq!((&*like.source, &like.key[..], like.to_topic), ("a;b", &b"e =?"[..], true));
        for (kind, count) in [(Kind::Boolean(true), 1), (Kind::Integer(7), 2)] {
            let given = Arguments { values: [("x".to_owned(), node::Value { kind: Some(kind) })].into() };
            let mut out = BytesMut::new();
            assert_eq!(write(&mut out, &like, &given), count);
            let listed = Value::take(&mut &out[..]).unwrap().get("location").unwrap().text().unwrap();
            let named = parse_segment(listed.rsplit_once('/').unwrap().1);
            assert_eq!(named, Some(DeclaredBinding { arguments: Some(given), ..like.clone() }));
        }
        assert_eq!(parse_segment("src=a;dstq=b;key=;args=").unwrap().arguments, Some(Arguments::default()));
        assert_eq!(parse_segment("src=a;dstx=b;key=;args="), None);
    }
}
