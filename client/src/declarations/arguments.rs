//! The typed values of declarations and policies.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::broker::{self, value::Kind};

/// Typed values by name: an AMQP field table.
pub type Arguments = BTreeMap<String, Argument>;

/// A typed value.
#[derive(Debug, Clone, PartialEq)]
pub enum Argument {
    /// No value.
    Void,
    /// True or false.
    Boolean(bool),
    /// An integer, or a timestamp in seconds.
    Integer(i64),
    /// A floating-point or decimal number.
    Number(f64),
    /// Text, or other bytes.
    Text(Bytes),
    /// An array.
    List(Vec<Argument>),
    /// A nested table.
    Table(Arguments),
}

// Queues and topics implement `Eq`, and contain arguments. Only NaN violates reflexivity.
impl Eq for Argument {}

impl From<bool> for Argument {
    fn from(value: bool) -> Self {
        Self::Boolean(value)
    }
}

impl From<i64> for Argument {
    fn from(value: i64) -> Self {
        Self::Integer(value)
    }
}

impl From<&str> for Argument {
    fn from(value: &str) -> Self {
        Self::Text(Bytes::copy_from_slice(value.as_bytes()))
    }
}

pub(super) fn to_wire(arguments: Arguments) -> broker::Arguments {
    broker::Arguments {
        values: arguments.into_iter().map(|(name, value)| (name, value_to_wire(value))).collect(),
    }
}

pub(crate) fn from_wire(wire: Option<broker::Arguments>) -> Arguments {
    wire.unwrap_or_default().values.into_iter().map(|(name, value)| (name, value_from_wire(value))).collect()
}

fn value_to_wire(argument: Argument) -> broker::Value {
    let kind = match argument {
        Argument::Void => return broker::Value { kind: None },
        Argument::Boolean(value) => Kind::Boolean(value),
        Argument::Integer(value) => Kind::Integer(value),
        Argument::Number(value) => Kind::Number(value),
        Argument::Text(value) => Kind::Text(value),
        Argument::List(values) => {
            Kind::List(broker::ValueList { values: values.into_iter().map(value_to_wire).collect() })
        }
        Argument::Table(values) => Kind::Table(to_wire(values)),
    };
    broker::Value { kind: Some(kind) }
}

fn value_from_wire(wire: broker::Value) -> Argument {
    match wire.kind {
        None => Argument::Void,
        Some(Kind::Boolean(value)) => Argument::Boolean(value),
        Some(Kind::Integer(value)) => Argument::Integer(value),
        Some(Kind::Number(value)) => Argument::Number(value),
        Some(Kind::Text(value)) => Argument::Text(value),
        Some(Kind::List(list)) => Argument::List(list.values.into_iter().map(value_from_wire).collect()),
        Some(Kind::Table(table)) => Argument::Table(from_wire(Some(table))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_type_travels_unchanged() {
        let plain = vec![Argument::Void, true.into(), (-7).into(), Argument::Number(0.5), "text".into()];
        let table = Arguments::from([("list".to_owned(), Argument::List(plain))]);
        let arguments = Arguments::from([("table".to_owned(), Argument::Table(table))]);
        assert_eq!(from_wire(Some(to_wire(arguments.clone()))), arguments);
    }
}
