//! Reads a management request.

use percent_encoding::percent_decode_str;
use skein_amqp1::{Condition, Error, value::Value};

use super::response::Failure;

/// Enough for the location of a binding with the largest arguments: 64 KiB, percent-encoded.
const BYTES_MAX: usize = 256 << 10;

/// The service takes 64 KiB of arguments, in which each value has at least two bytes.
const VALUES_MAX: usize = 32 << 10;

pub(super) struct Request<'a> {
    pub(super) id: Value<'a>,
    pub(super) method: &'a str,
    /// The path and the query.
    pub(super) target: &'a str,
    /// Checked for its depth and its number of values.
    pub(super) body: Value<'a>,
}

/// One entry of a request's body.
#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    name: &'static str,
    /// Null if it is absent.
    pub(super) value: Value<'a>,
}

impl<'a> Request<'a> {
    pub(super) fn parse(payload: &'a [u8]) -> Result<Self, Error> {
        if payload.len() > BYTES_MAX {
            let description = format!("a management request may have at most {BYTES_MAX} bytes");
            return Err(Error::new(Condition::RESOURCE_LIMIT_EXCEEDED, description));
        }
        // In any order: RabbitMQ's Python library sends an empty body first.
        let (mut rest, mut properties, mut body) = (payload, Value::default(), Value::default());
        while !rest.is_empty() {
            let section = Value::take(&mut rest).and_then(Value::described);
            let (kind, value) =
                section.ok_or_else(|| Error::new(Condition::DECODE_ERROR, "a section is malformed"))?;
            if kind.is_descriptor(0x73, "amqp:properties:list") {
                properties = value;
            } else if kind.is_descriptor(0x77, "amqp:amqp-value:*") {
                body = value;
            }
        }
        let [id, _user, to, subject, reply_to] = properties.fields().unwrap_or_default();
        let (Some(target), Some(method), Some("$me")) = (to.text(), subject.text(), reply_to.text()) else {
            let description =
                "a management request needs the properties to and subject, and the reply-to '$me'";
            return Err(Error::new(Condition::INVALID_FIELD, description));
        };
        if body.count_values().is_none_or(|count| count > VALUES_MAX) {
            let description =
                format!("the request's body is malformed, or has more than {VALUES_MAX} values");
            return Err(Error::new(Condition::DECODE_ERROR, description));
        }
        Ok(Self { id, method, target, body })
    }
}

impl<'a> Field<'a> {
    /// Returns the entries of a body by their names. It may have no others.
    pub(super) fn all<const N: usize>(
        body: Value<'a>,
        names: [&'static str; N],
    ) -> Result<[Self; N], Failure> {
        let mut fields = names.map(|name| Self { name, value: Value::default() });
        for (key, value) in body.map().ok_or_else(|| Failure::bad_request("the body must be a map"))? {
            let name = key.text().unwrap_or_default();
            let field = fields.iter_mut().find(|field| field.name == name);
            field.ok_or_else(|| Failure::bad_request(format_args!("unknown property '{name}'")))?.value =
                value;
        }
        Ok(fields)
    }

    pub(super) fn flag_or(self, default: bool) -> Result<bool, Failure> {
        if self.value.is_null() {
            Ok(default)
        } else {
            self.value.boolean().ok_or_else(|| self.expected("boolean"))
        }
    }

    pub(super) fn text_or(self, default: &'a str) -> Result<&'a str, Failure> {
        if self.value.is_null() { Ok(default) } else { self.text() }
    }

    pub(super) fn text(self) -> Result<&'a str, Failure> {
        self.value.text().ok_or_else(|| self.expected("string"))
    }

    fn expected(self, kind: &str) -> Failure {
        Failure::bad_request(format_args!("property '{}' must be a {kind}", self.name))
    }
}

/// Decodes a percent-encoded part of a path.
pub(super) fn unescape(part: &str) -> Result<String, Failure> {
    let decoded = percent_decode_str(part).decode_utf8();
    decoded
        .map(String::from)
        .map_err(|_| Failure::bad_request(format_args!("'{part}' is not percent-encoded UTF-8")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_may_precede_the_properties() {
        let payload = b"\0Sw\x41\0Ss\xc0\x10\x05@@\xa1\x01/\xa1\x03GET\xa1\x03$me";
        let Request { method, target, body, .. } = Request::parse(payload).unwrap();
        assert_eq!((method, target, body.boolean()), ("GET", "/", Some(true)));
    }

    #[test]
    fn absent_fields_have_defaults_and_unknown_or_mistyped_ones_are_refused() {
        let body = Value { code: 0xc1, payload: b"\x02\xa1\x07durable\x42" };
        let [durable, absent] = Field::all(body, ["durable", "absent"]).unwrap();
        assert_eq!([durable, absent].map(|field| field.flag_or(true).unwrap()), [false, true]);
        assert!(durable.text_or("").is_err() && absent.text().is_err());
        assert!(Field::all(body, ["absent"]).is_err());
    }
}
