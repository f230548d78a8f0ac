//! Reads the fields of a request's body, as leniently as RabbitMQ does: its tools send flags and numbers as text.

use prost::Message as _;
use serde_json::Value;
use skein_proto::schema::node::Arguments;

use super::refusal::Refusal;
use crate::arguments;

/// A JSON object. A field that is `null` counts as absent.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a>(pub(super) &'a Value);

impl<'a> Fields<'a> {
    pub(super) fn text(self, name: &str) -> Result<Option<&'a str>, Refusal> {
        self.read(name, "a string", Value::as_str)
    }

    pub(super) fn required(self, name: &str) -> Result<&'a str, Refusal> {
        self.text(name)?.ok_or_else(|| Refusal::invalid(format!("the field {name:?} is missing")))
    }

    pub(super) fn flag(self, name: &str, default: bool) -> Result<bool, Refusal> {
        let parse = |value: &Value| value.as_bool().or_else(|| value.as_str()?.parse().ok());
        Ok(self.read(name, "true or false", parse)?.unwrap_or(default))
    }

    pub(super) fn integer<T: TryFrom<i64>>(self, name: &str) -> Result<Option<T>, Refusal> {
        self.read(name, "an integer in its range", |value| {
            value.as_i64().or_else(|| value.as_str()?.parse().ok())?.try_into().ok()
        })
    }

    /// An empty table may be written as an empty list.
    pub(super) fn table(self, name: &str) -> Result<Arguments, Refusal> {
        let table = self.read(name, "an object", |value| match value {
            // The client's type and the node's are the same on the wire.
            Value::Object(table) => {
                Arguments::decode(&arguments::read(table.clone()).encode_to_vec()[..]).ok()
            }
            _ => value.as_array()?.is_empty().then(Arguments::default),
        });
        Ok(table?.unwrap_or_default())
    }

    /// A list, or one text with commas.
    pub(super) fn tags(self) -> Result<Option<Vec<String>>, Refusal> {
        self.read("tags", "a list of strings", |value| {
            let tags: Vec<&str> = match value {
                Value::String(tags) => tags.split(',').collect(),
                _ => value.as_array()?.iter().map(Value::as_str).collect::<Option<_>>()?,
            };
            Some(tags.into_iter().map(str::trim).filter(|tag| !tag.is_empty()).map(str::to_owned).collect())
        })
    }

    pub(super) fn list(self, name: &str) -> Result<&'a [Value], Refusal> {
        Ok(self.read(name, "a list", Value::as_array)?.map_or(&[], Vec::as_slice))
    }

    pub(super) fn object(self, name: &str) -> Self {
        Self(&self.0[name])
    }

    fn read<T>(
        self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let wrong = || Refusal::invalid(format!("the field {name:?} must be {expected}"));
        self.0
            .get(name)
            .filter(|value| !value.is_null())
            .map(|value| parse(value).ok_or_else(wrong))
            .transpose()
    }
}
