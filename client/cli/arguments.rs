//! The arguments of declarations and policies: on the command line, and as JSON.

use clap::Args;
use serde_json::{Map, Value, json};
use skein_client::{Argument, Arguments};

use crate::output::bytes_value;

#[derive(Debug, Default, Args)]
pub(crate) struct ArgumentArgs {
    /// An argument, as in RabbitMQ; may be repeated. The value is JSON, or else text.
    #[arg(long = "argument", value_name = "NAME=VALUE", value_parser = argument)]
    arguments: Vec<(String, Argument)>,
}

impl ArgumentArgs {
    pub(crate) fn is_empty(&self) -> bool {
        self.arguments.is_empty()
    }

    pub(crate) fn into_arguments(self) -> anyhow::Result<Arguments> {
        let mut arguments = Arguments::new();
        for (name, value) in self.arguments {
            anyhow::ensure!(!arguments.contains_key(&name), "the argument {name:?} is given twice");
            arguments.insert(name, value);
        }
        Ok(arguments)
    }
}

fn argument(text: &str) -> Result<(String, Argument), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as x-message-ttl=60000")?;
    let value = serde_json::from_str(value).map_or_else(|_| value.into(), |value| from_value(&value));
    Ok((name.to_owned(), value))
}

pub(crate) fn from_json(object: &Map<String, Value>) -> Arguments {
    object.iter().map(|(name, value)| (name.clone(), from_value(value))).collect()
}

pub(crate) fn to_json(arguments: &Arguments) -> Value {
    Value::Object(arguments.iter().map(|(name, value)| (name.clone(), to_value(value))).collect())
}

/// Formats the flags of a declaration that are set, and its arguments.
pub(crate) fn declaration_text(flags: &[(&str, bool)], arguments: &Arguments) -> String {
    let set = flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| (*name).to_owned());
    let arguments = (!arguments.is_empty()).then(|| to_text(arguments));
    set.chain(arguments).collect::<Vec<_>>().join(", ")
}

/// Formats arguments as `NAME=VALUE`. Text is quoted unless it is one word that `--argument` reads as text.
pub(crate) fn to_text(arguments: &Arguments) -> String {
    let is_word = |text: &str| {
        !text.is_empty()
            && !text.contains(char::is_whitespace)
            && serde_json::from_str::<Value>(text).is_err()
    };
    let pairs = arguments.iter().map(|(name, value)| match to_value(value) {
        Value::String(text) if is_word(&text) => format!("{name}={text}"),
        value => format!("{name}={value}"),
    });
    pairs.collect::<Vec<_>>().join(" ")
}

fn from_value(value: &Value) -> Argument {
    match value {
        Value::Null => Argument::Void,
        Value::Bool(value) => Argument::Boolean(*value),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => Argument::Integer(integer),
            None => Argument::Number(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => text.as_str().into(),
        Value::Array(values) => Argument::List(values.iter().map(from_value).collect()),
        Value::Object(object) => Argument::Table(from_json(object)),
    }
}

fn to_value(argument: &Argument) -> Value {
    match argument {
        Argument::Void => Value::Null,
        Argument::Boolean(value) => json!(value),
        Argument::Integer(value) => json!(value),
        Argument::Number(value) => json!(value),
        Argument::Text(bytes) => bytes_value(bytes),
        Argument::List(values) => values.iter().map(to_value).collect(),
        Argument::Table(table) => to_json(table),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_shown_as_they_are_written() {
        let written = r#"a=quorum b=7 c="7" d="" e=[1,"x"]"#;
        assert_eq!(to_text(&written.split(' ').map(|pair| argument(pair).unwrap()).collect()), written);
    }

    #[test]
    fn a_value_is_json_or_else_text() {
        let value = |text: &str| argument(text).unwrap().1;
        assert_eq!(value("n=7"), Argument::Integer(7));
        assert_eq!(value("n=\"7\""), "7".into());
        assert_eq!(value("n=a=b"), "a=b".into());
        assert_eq!(value("n="), "".into());
        assert!(argument("n").is_err());
        let object = json!({ "a": [null, true, -1, 0.5, "x"], "b": { "c": {} } });
        assert_eq!(to_json(&from_json(object.as_object().unwrap())), object);
    }
}
