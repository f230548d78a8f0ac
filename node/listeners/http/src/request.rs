//! Puts the request of a call together from the path, the query and the body.

use std::collections::BTreeMap;

use axum::http::{HeaderMap, HeaderValue};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::{Map, Value as Json};

use super::{
    body,
    failure::Failure,
    from_json, publish,
    routes::{Action, PathFields, Route},
    schema,
};

/// All that a client has sent.
pub(super) struct RequestInput {
    pub route: &'static Route,
    pub path: PathFields,
    pub query: BTreeMap<String, String>,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl RequestInput {
    /// Returns the encoded request.
    pub(super) fn encode(self) -> Result<Vec<u8>, Failure> {
        if self.route.publishes() {
            return Ok(publish::request(self)?.encode_to_vec());
        }
        let fields = match self.body.trim_ascii() {
            [] => Map::new(),
            text => match body::parse(text, "the body")? {
                Json::Object(fields) => fields,
                _ => return Err(Failure::invalid("the body must be a JSON object")),
            },
        };
        if matches!(self.route.method, "PUT" | "PATCH") && !self.names_change(&fields) {
            // It would reset the route's setting, such as a password or a quota.
            return Err(Failure::invalid(
                "the request names nothing to change; send the new values as a JSON object",
            ));
        }
        if self.route.action == Action::Commit {
            return Ok(publish::transaction(&self, fields)?.encode_to_vec());
        }
        Ok(self.with_fields(fields)?.encode_to_vec())
    }

    /// Whether there is a value beside those of the path. `null` counts only for a field that can be absent: otherwise
    /// `{"required": null}` would turn authentication off.
    fn names_change(&self, fields: &Map<String, Json>) -> bool {
        let (request, _) = self.route.types();
        let takes_null =
            |name: &str| request.get_field_by_name(name).is_none_or(|field| field.supports_presence());
        let in_body = fields.iter().filter(|(name, json)| !json.is_null() || takes_null(name.as_str()));
        let mut names = in_body.map(|(name, _)| name).chain(self.query.keys());
        names.any(|name| self.path.iter().all(|(field, _)| *field != name.as_str()))
    }

    /// Returns the request that has these fields, and those of the path and the query.
    pub(super) fn with_fields(&self, mut fields: Map<String, Json>) -> Result<DynamicMessage, Failure> {
        let (request, _) = self.route.types();
        let path = self.path.iter().map(|(name, text)| (*name, text));
        for (name, text) in path.chain(self.query.iter().map(|(name, text)| (name.as_str(), text))) {
            insert(&mut fields, &request, name, text)?;
        }
        if request.name() == "UpdateQueueRequest" && !fields.contains_key("update_fields") {
            let named = named_settings(fields.get("settings"));
            fields.insert("update_fields".to_owned(), named);
        }
        from_json::message(&request, Json::Object(fields), "")
    }
}

pub(super) fn parse_query(query: &str) -> Result<BTreeMap<String, String>, Failure> {
    // The parser would replace such bytes, and so change a key or a header.
    if percent_decode_str(query).decode_utf8().is_err() {
        return Err(Failure::invalid("the query is not percent-encoded UTF-8"));
    }
    let mut parameters = BTreeMap::new();
    for (name, text) in form_urlencoded::parse(query.as_bytes()) {
        if parameters.insert(name.to_string(), text.into_owned()).is_some() {
            return Err(given_twice(&name));
        }
    }
    Ok(parameters)
}

/// Returns the header that selects a namespace.
pub(super) fn encode_namespace(name: &str) -> HeaderValue {
    HeaderValue::try_from(utf8_percent_encode(name, NON_ALPHANUMERIC).to_string())
        .expect("it is visible ASCII")
}

/// Sets the field that a parameter names, such as `position.offset`.
fn insert(
    fields: &mut Map<String, Json>,
    request: &MessageDescriptor,
    parameter: &str,
    text: &str,
) -> Result<(), Failure> {
    let unknown = || Failure::invalid(format!("this route has no parameter {parameter:?}"));
    let (outer, name) =
        parameter.split_once('.').map_or((None, parameter), |(outer, name)| (Some(outer), name));
    let (fields, message) = match outer {
        None => (fields, request.clone()),
        Some(outer) => {
            let field = request.get_field_by_name(outer).filter(schema::is_compound);
            let message = field.and_then(|field| field.kind().as_message().cloned()).ok_or_else(unknown)?;
            let inner = fields.entry(outer).or_insert_with(|| Map::new().into());
            (inner.as_object_mut().ok_or_else(|| given_twice(outer))?, message)
        }
    };
    let field = message.get_field_by_name(name).ok_or_else(unknown)?;
    let value =
        if schema::is_compound(&field) { body::parse(text.as_bytes(), parameter)? } else { text.into() };
    // The body may repeat a path parameter, as when a client sends back an object that it has read.
    let is_same =
        |old: &Json| old.is_null() || old == text || old.as_u64().is_some_and(|old| text.parse() == Ok(old));
    match fields.insert(name.to_owned(), value) {
        Some(old) if !is_same(&old) => Err(given_twice(parameter)),
        _ => Ok(()),
    }
}

/// Returns the names of the settings that are given. Entries of `kafka_config` count one by one.
fn named_settings(settings: Option<&Json>) -> Json {
    let names =
        settings.and_then(Json::as_object).into_iter().flatten().flat_map(|(name, value)| {
            match value.as_object().filter(|_| name == "kafka_config") {
                Some(entries) => entries.keys().map(|entry| format!("{name}.{entry}")).collect(),
                None => vec![name.clone()],
            }
        });
    names.collect()
}

fn given_twice(name: &str) -> Failure {
    Failure::invalid(format!(
        "{name:?} is given twice; give it in only one of the path, the query and the body"
    ))
}
