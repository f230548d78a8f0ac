//! Reads JSON strictly: with a memory limit, and without duplicate or unknown keys.

use std::{cell::Cell, fmt};

use anyhow::{Context as _, anyhow, bail};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The memory limit for a file's values: twice the need of 100,000 queues with a group and a binding each.
const MEMORY_BYTES_MAX: usize = 768 << 20;

/// The approximate memory use of a value in a list that has just grown, and of the first node of a map.
const VALUE_BYTES: usize = 64;
const OBJECT_BYTES: usize = 640;

pub(super) fn parse(text: &str) -> serde_json::Result<Value> {
    parse_within(text, MEMORY_BYTES_MAX)
}

pub(super) fn parse_within(text: &str, bytes_max: usize) -> serde_json::Result<Value> {
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let value = Strict { bytes_left: &Cell::new(bytes_max) }.deserialize(&mut deserializer)?;
    deserializer.end().map(|()| value)
}

/// The fields of an object that have not been read yet. Null counts as absent.
pub(super) struct Fields {
    left: Map<String, Value>,
    asked: Vec<&'static str>,
}

impl Fields {
    pub(super) fn new(value: Value) -> anyhow::Result<Self> {
        let Value::Object(left) = value else { bail!("it must be an object") };
        Ok(Self { left, asked: Vec::new() })
    }

    pub(super) fn take(&mut self, key: &'static str) -> Option<Value> {
        self.asked.push(key);
        self.left.remove(key).filter(|value| !value.is_null())
    }

    pub(super) fn text(&mut self, key: &'static str) -> anyhow::Result<Option<String>> {
        let text = |value: Value| {
            value.as_str().map(str::to_owned).with_context(|| format!("{key:?} must be a string"))
        };
        self.take(key).map(text).transpose()
    }

    pub(super) fn required_text(&mut self, key: &'static str) -> anyhow::Result<String> {
        self.text(key)?.with_context(|| format!("{key:?} is missing"))
    }

    pub(super) fn flag(&mut self, key: &'static str) -> anyhow::Result<bool> {
        self.take(key)
            .map_or(Some(false), |value| value.as_bool())
            .with_context(|| format!("{key:?} must be true or false"))
    }

    pub(super) fn object(&mut self, key: &'static str) -> anyhow::Result<Option<Map<String, Value>>> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::Object(object)) => Ok(Some(object)),
            Some(_) => bail!("{key:?} must be an object"),
        }
    }

    pub(super) fn list(&mut self, key: &'static str) -> anyhow::Result<Vec<Value>> {
        match self.take(key) {
            None => Ok(Vec::new()),
            Some(Value::Array(list)) => Ok(list),
            Some(_) => bail!("{key:?} must be a list"),
        }
    }

    pub(super) fn texts(&mut self, key: &'static str) -> anyhow::Result<Vec<String>> {
        let texts: Option<_> =
            self.list(key)?.iter().map(|value| value.as_str().map(str::to_owned)).collect();
        texts.with_context(|| format!("{key:?} must be a list of strings"))
    }

    /// Refuses the remaining, unknown keys.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        self.left.keys().next().map_or(Ok(()), |key| Err(unknown(key, &self.asked)))
    }

    /// Reads the remaining fields as the options of a command, so that they have the same names, units and rules.
    pub(super) fn options<T: clap::FromArgMatches>(self, command: &mut clap::Command) -> anyhow::Result<T> {
        let mut words = Vec::new();
        for (key, value) in &self.left {
            let Some(option) = command.get_arguments().find(|option| option.get_long() == Some(key.as_str()))
            else {
                let options = command.get_arguments().filter_map(clap::Arg::get_long);
                return Err(unknown(key, &self.asked.iter().copied().chain(options).collect::<Vec<_>>()));
            };
            words.extend(words_of(key, value, option)?);
        }
        let parsed =
            command.try_get_matches_from_mut(words).and_then(|matches| T::from_arg_matches(&matches));
        parsed.map_err(|error| {
            let text = error.render().to_string();
            let first = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
            anyhow!("{}", short(&first.split_whitespace().collect::<Vec<_>>().join(" ")))
        })
    }
}

/// Truncates text from a file for use in an error.
pub(super) fn short(text: &str) -> String {
    const CHARS_MAX: usize = 300;
    text.char_indices()
        .nth(CHARS_MAX)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

fn words_of(key: &str, value: &Value, option: &clap::Arg) -> anyhow::Result<Vec<String>> {
    let unit = option.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    let is_flag = !option.get_action().takes_values();
    Ok(match value {
        Value::Null => Vec::new(),
        Value::Bool(is_set) if is_flag => is_set.then(|| format!("--{key}")).into_iter().collect(),
        _ if is_flag => bail!("{key:?} must be true or false"),
        Value::Object(entries) if unit == "NAME=VALUE" => {
            let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            entries.iter().map(|(name, value)| format!("--{key}={name}={}", text(value))).collect()
        }
        Value::String(text) => vec![format!("--{key}={text}")],
        // A bare number is ambiguous: it means milliseconds in other JSON, and seconds in options.
        _ if unit.starts_with("TIME") => bail!("{key:?} must be a string with a unit, such as \"30s\""),
        Value::Number(number) => vec![format!("--{key}={number}")],
        _ => bail!("{key:?} must be a string or a number"),
    })
}

fn unknown(key: &str, known: &[&str]) -> anyhow::Error {
    anyhow!("there is no key {:?} here; use {}", short(key), known.join(", "))
}

#[derive(Clone, Copy)]
struct Strict<'a> {
    bytes_left: &'a Cell<usize>,
}

impl Strict<'_> {
    fn charge<E: Error>(self, bytes: usize) -> Result<(), E> {
        let left = self.bytes_left.get().checked_sub(bytes);
        self.bytes_left.set(left.ok_or_else(|| E::custom("there are too many values; split the file"))?);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Strict<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.charge::<D::Error>(VALUE_BYTES)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Strict<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        self.charge::<A::Error>(VALUE_BYTES)?;
        let mut list = Vec::new();
        while let Some(value) = access.next_element_seed(self)? {
            list.push(value);
        }
        Ok(Value::Array(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        self.charge::<A::Error>(OBJECT_BYTES)?;
        let mut object = Map::new();
        while let Some(key) = access.next_key::<String>()? {
            // The later value would hide the earlier one, and `--prune` would delete the definitions in the hidden
            // value.
            if object.contains_key(&key) {
                return Err(A::Error::custom(format!("{:?} is given twice", short(&key))));
            }
            object.insert(key, access.next_value_seed(self)?);
        }
        Ok(Value::Object(object))
    }
}
