//! Reads the definitions that RabbitMQ exports, in the shapes of its releases from 3.0 on.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Deserializer, de::Error as _};
use serde_json::{Map, Value};

/// The largest file: enough for a million bindings. All of it is kept in memory.
const FILE_BYTES_MAX: u64 = 512 << 20;

/// The export of one virtual host leaves `vhost` out everywhere.
#[derive(Default, Deserialize)]
#[serde(default, expecting = "an object with RabbitMQ's definitions")]
pub(super) struct Definitions {
    pub(super) original_vhost_name: Option<String>,
    pub(super) vhosts: Option<Vec<Vhost>>,
    pub(super) users: Option<Vec<User>>,
    pub(super) permissions: Option<Vec<Permission>>,
    pub(super) topic_permissions: Option<Vec<TopicPermission>>,
    pub(super) policies: Option<Vec<Policy>>,
    pub(super) exchanges: Option<Vec<Exchange>>,
    pub(super) queues: Option<Vec<Queue>>,
    pub(super) bindings: Option<Vec<Binding>>,
    pub(super) parameters: Option<Vec<Parameter>>,
    pub(super) global_parameters: Option<Vec<Parameter>>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(expecting = "a virtual host")]
pub(super) struct Vhost {
    pub(super) name: String,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(expecting = "a user")]
pub(super) struct User {
    pub(super) name: String,
    pub(super) password: Option<String>,
    pub(super) password_hash: Option<String>,
    pub(super) hashing_algorithm: Option<String>,
    #[serde(default, deserialize_with = "tags")]
    pub(super) tags: Vec<String>,
    #[serde(default)]
    pub(super) limits: Value,
}

#[derive(Deserialize)]
#[serde(expecting = "a permission")]
pub(super) struct Permission {
    pub(super) user: String,
    pub(super) vhost: Option<String>,
    pub(super) configure: String,
    pub(super) write: String,
    pub(super) read: String,
}

#[derive(Deserialize)]
#[serde(expecting = "a topic permission")]
pub(super) struct TopicPermission {
    pub(super) user: String,
    pub(super) vhost: Option<String>,
    #[serde(default)]
    pub(super) exchange: String,
}

#[derive(Deserialize)]
#[serde(expecting = "a policy")]
pub(super) struct Policy {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    pub(super) pattern: String,
    #[serde(rename = "apply-to", alias = "apply_to")]
    pub(super) apply_to: Option<String>,
    pub(super) priority: Option<i32>,
    #[serde(deserialize_with = "table")]
    pub(super) definition: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(expecting = "an exchange")]
pub(super) struct Exchange {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) durable: Option<bool>,
    pub(super) auto_delete: Option<bool>,
    pub(super) internal: Option<bool>,
    #[serde(default, deserialize_with = "table")]
    pub(super) arguments: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(expecting = "a queue")]
pub(super) struct Queue {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    #[serde(rename = "type")]
    pub(super) kind: Option<String>,
    pub(super) durable: Option<bool>,
    pub(super) auto_delete: Option<bool>,
    #[serde(default, deserialize_with = "table")]
    pub(super) arguments: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(expecting = "a binding")]
pub(super) struct Binding {
    pub(super) vhost: Option<String>,
    pub(super) source: String,
    pub(super) destination: String,
    pub(super) destination_type: DestinationType,
    pub(super) routing_key: Option<String>,
    #[serde(default, deserialize_with = "table")]
    pub(super) arguments: Map<String, Value>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DestinationType {
    Queue,
    Exchange,
}

/// Its value is not read: it may have the credentials of another broker.
#[derive(Deserialize)]
#[serde(expecting = "a parameter")]
pub(super) struct Parameter {
    pub(super) name: String,
    pub(super) vhost: Option<String>,
    #[serde(default)]
    pub(super) component: String,
}

pub(super) fn read(path: &Path) -> anyhow::Result<Definitions> {
    let (name, bytes) = read_bytes(path, FILE_BYTES_MAX)?;
    parse(bytes).with_context(|| format!("nothing was imported from {name}"))
}

/// Reads a file, or stdin if the path is `-`. Also returns its name for error messages.
pub(crate) fn read_bytes(path: &Path, bytes_max: u64) -> anyhow::Result<(String, Vec<u8>)> {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
    let mut bytes = Vec::new();
    let read = match is_stdin {
        true => io::stdin().take(bytes_max + 1).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes)),
    };
    read.with_context(|| format!("cannot read {name}"))?;
    ensure!(bytes.len() as u64 <= bytes_max, "{name} is larger than {} MiB", bytes_max >> 20);
    Ok((name, bytes))
}

pub(super) fn parse(bytes: Vec<u8>) -> anyhow::Result<Definitions> {
    let text = decode(bytes)?;
    let text = text.trim_start_matches('\u{feff}');
    ensure!(!text.trim().is_empty(), "it is empty");
    let definitions: Definitions = serde_json::from_str(text)?;
    let Definitions { vhosts, users, permissions, policies, exchanges, queues, bindings, .. } = &definitions;
    let has_access = vhosts.is_some() || users.is_some() || permissions.is_some();
    let has_topology = policies.is_some() || exchanges.is_some() || queues.is_some() || bindings.is_some();
    let has_parameters = definitions.parameters.is_some() || definitions.global_parameters.is_some();
    ensure!(
        has_access || has_topology || has_parameters,
        "it has none of vhosts, users, permissions, policies, exchanges, queues and bindings; export the definitions \
         with rabbitmqctl export_definitions, or from /api/definitions"
    );
    Ok(definitions)
}

/// Decodes UTF-8, or the UTF-16 that PowerShell writes. JSON begins with ASCII, so a zero byte reveals the byte order.
pub(crate) fn decode(bytes: Vec<u8>) -> anyhow::Result<String> {
    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0x1f, 0x8b, ..] => bail!("it is compressed; unpack it with gunzip"),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, ..] => bail!("it is not text in UTF-8 or UTF-16"),
        [0xff, 0xfe, ..] | [_, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, _, ..] => u16::from_be_bytes,
        _ => {
            return String::from_utf8(bytes).map_err(|error| {
                let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
                let line = before.split(|byte| *byte == b'\n').count();
                anyhow::anyhow!("line {line} is not valid UTF-8, at byte {}; save it as UTF-8", before.len())
            });
        }
    };
    ensure!(bytes.len().is_multiple_of(2), "it ends within a character of UTF-16");
    let units: Vec<u16> = bytes.chunks(2).map(|pair| unit([pair[0], pair[1]])).collect();
    String::from_utf16(&units).context("it is not valid UTF-16; save it as UTF-8")
}

/// Some releases write an empty table as an empty list.
fn table<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::Object(table) => Ok(table),
        Value::Null => Ok(Map::new()),
        Value::Array(list) if list.is_empty() => Ok(Map::new()),
        _ => Err(D::Error::custom("expected an object of arguments")),
    }
}

/// Reads tags: a list or, before RabbitMQ 3.9, a comma-separated string.
fn tags<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let tags: Vec<String> = match Value::deserialize(deserializer)? {
        Value::Null => Vec::new(),
        Value::String(tags) => tags.split(',').map(str::to_owned).collect(),
        list => serde_json::from_value(list).map_err(|_| D::Error::custom("expected a list of tags"))?,
    };
    Ok(tags.iter().map(|tag| tag.trim().to_owned()).filter(|tag| !tag.is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_read_with_and_without_a_mark() {
        for mark in ["", "\u{feff}"] {
            let text =
                format!("{mark}{{\r\n\"queues\": [{{\"name\": \"größe🦢\", \"arguments\": []}}]}}\r\n");
            let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
            for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(parse(bytes).unwrap().queues.unwrap()[0].name, "größe🦢");
            }
        }
    }

    #[test]
    fn a_bad_file_is_refused_with_its_place() {
        let files: [(&[u8], &str); 9] = [
            (b" \n", "it is empty"),
            (b"[]", "expected an object with RabbitMQ's definitions at line 1"),
            (br#"{"error": "not_authorized"}"#, "it has none of"),
            (b"{\"queues\": [\n{\"name\": \"a\"},\n{}]}", "missing field `name` at line 3"),
            (b"{\"queues\": [\n{\"name\": \"a\", \"durable\": \"no\"}]}", "expected a boolean at line 2"),
            (b"{\"queues\": [\n{\"name\": \"a\", \"arguments\": 7}]}", "of arguments at line 2"),
            (b"{\"queues\": [\n{\"name\": \"\xe4\"}]}", "line 2 is not valid UTF-8"),
            (b"{\"queues\": [\n{\"na", "EOF while parsing a string at line 2"),
            (b"{\"queues\": [],\n\"queues\": []}", "duplicate field `queues` at line 2"),
        ];
        for (bytes, why) in files {
            let error = parse(bytes.to_vec()).map(drop).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
