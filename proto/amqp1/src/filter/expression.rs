//! The tree that all filters are parsed into, and its evaluation in three-valued logic.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::like::Pattern;
use crate::value::Value;

/// The specification's priority for a message that states none.
const PRIORITY_DEFAULT: u64 = 4;

#[derive(Debug)]
pub(super) enum Expression {
    Constant(Scalar<'static>),
    Bytes(Vec<u8>),
    /// A constant as its format code and payload.
    Encoded(u8, Vec<u8>),
    Now,
    Priority,
    /// A field of the properties section, by position.
    Property(usize),
    Application(String),
    /// Whether an application property is present, even if it is null.
    Has(String),
    Not(Box<Self>),
    IsNull(Box<Self>),
    Like(Box<Self>, Box<Pattern>),
    In(Box<Self>, Vec<Self>),
    Binary(Box<Self>, Operator, Box<Self>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Operator {
    Or,
    And,
    Equal,
    NotEqual,
    Order(fn(Ordering) -> bool),
    StartsWith,
    EndsWith,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Scalar<'a> {
    /// Null, absent, or the result of an impossible operation.
    Unknown,
    Boolean(bool),
    /// An integer or a timestamp.
    Integer(i128),
    Float(f64),
    /// A string, a symbol, a binary or a UUID.
    Bytes(&'a [u8]),
    /// Any other type, such as a decimal, which equals only the same encoding.
    Opaque(Value<'a>),
}

/// All that an expression can read.
pub(super) struct Input<'a> {
    pub(super) header: Value<'a>,
    pub(super) properties: Value<'a>,
    pub(super) application: BTreeMap<&'a str, Value<'a>>,
    pub(super) now_ms: u64,
}

impl Expression {
    pub(super) fn join(self, operator: Operator, right: Self) -> Self {
        Self::Binary(self.into(), operator, right.into())
    }

    pub(super) fn collect_keys(&self, keys: &mut BTreeSet<String>) {
        match self {
            Self::Application(key) | Self::Has(key) => _ = keys.insert(key.clone()),
            Self::Not(inner) | Self::IsNull(inner) | Self::Like(inner, _) => inner.collect_keys(keys),
            Self::In(left, list) => list.iter().chain([&**left]).for_each(|inner| inner.collect_keys(keys)),
            Self::Binary(left, _, right) => [left, right].iter().for_each(|inner| inner.collect_keys(keys)),
            Self::Constant(_) | Self::Bytes(_) | Self::Encoded(..) => {}
            Self::Now | Self::Priority | Self::Property(_) => {}
        }
    }

    pub(super) fn evaluate<'a>(&'a self, input: &Input<'a>) -> Scalar<'a> {
        use Scalar::{Boolean, Bytes, Integer, Unknown};
        let field = |section: Value<'a>, index| section.list()?.nth(index);
        match self {
            Self::Constant(scalar) => *scalar,
            Self::Bytes(bytes) => Bytes(bytes),
            Self::Encoded(code, payload) => Scalar::read(Value { code: *code, payload }),
            Self::Now => Integer(input.now_ms.into()),
            Self::Priority => {
                Integer(field(input.header, 1).and_then(Value::unsigned).unwrap_or(PRIORITY_DEFAULT).into())
            }
            Self::Property(index) => field(input.properties, *index).map_or(Unknown, Scalar::read),
            Self::Application(key) => input.application.get(&**key).copied().map_or(Unknown, Scalar::read),
            Self::Has(key) => Boolean(input.application.contains_key(&**key)),
            Self::Not(inner) => inner.evaluate(input).boolean().map_or(Unknown, |truth| Boolean(!truth)),
            Self::IsNull(inner) => Boolean(inner.evaluate(input) == Unknown),
            Self::Like(inner, pattern) => match inner.evaluate(input) {
                Bytes(bytes) => Boolean(pattern.matches(&String::from_utf8_lossy(bytes))),
                _ => Unknown,
            },
            Self::In(left, list) => match left.evaluate(input) {
                Unknown => Unknown,
                left => Boolean(list.iter().any(|element| left.equals(element.evaluate(input)))),
            },
            Self::Binary(left, operator, right) => match (operator, left.evaluate(input)) {
                (Operator::Or, left @ Boolean(true)) | (Operator::And, left @ Boolean(false)) => left,
                (_, left) => operator.apply(left, right.evaluate(input)).unwrap_or(Unknown),
            },
        }
    }
}

impl Operator {
    /// `None` is unknown. The caller has short-circuited `AND` and `OR`.
    fn apply<'a>(self, left: Scalar<'a>, right: Scalar<'a>) -> Option<Scalar<'a>> {
        use Scalar::{Boolean, Bytes, Float, Integer, Unknown};
        Some(match (self, left, right) {
            (Self::Or, _, Boolean(true)) | (Self::And, _, Boolean(false)) => right,
            (Self::Or | Self::And, Boolean(_), Boolean(_)) => right,
            (_, Unknown, _) | (_, _, Unknown) => return None,
            (Self::Equal, ..) => Boolean(left.equals(right)),
            (Self::NotEqual, ..) => Boolean(!left.equals(right)),
            (Self::Order(holds), ..) => Boolean(left.compare(right).is_some_and(holds)),
            (Self::StartsWith, Bytes(left), Bytes(right)) => Boolean(left.starts_with(right)),
            (Self::EndsWith, Bytes(left), Bytes(right)) => Boolean(left.ends_with(right)),
            (Self::Add, Integer(left), Integer(right)) => Integer(left.checked_add(right)?),
            (Self::Subtract, Integer(left), Integer(right)) => Integer(left.checked_sub(right)?),
            (Self::Multiply, Integer(left), Integer(right)) => Integer(left.checked_mul(right)?),
            (Self::Remainder, Integer(left), Integer(right)) => Integer(left.checked_rem(right)?),
            (Self::Add, ..) => Float(left.float()? + right.float()?),
            (Self::Subtract, ..) => Float(left.float()? - right.float()?),
            (Self::Multiply, ..) => Float(left.float()? * right.float()?),
            (Self::Divide, ..) => Float(left.float()? / right.float().filter(|divisor| *divisor != 0.0)?),
            _ => return None,
        })
    }
}

impl<'a> Scalar<'a> {
    pub(super) const fn boolean(self) -> Option<bool> {
        if let Self::Boolean(truth) = self { Some(truth) } else { None }
    }

    fn read(value: Value<'a>) -> Self {
        let scalar = match value.code {
            0x40 => Some(Self::Unknown),
            0x41 | 0x42 | 0x56 => value.boolean().map(Self::Boolean),
            0x72 | 0x82 => value.float().map(Self::Float),
            0x80 => value.unsigned().map(|number| Self::Integer(number.into())),
            0x98..=0xb3 => Some(Self::Bytes(value.payload)),
            _ => value.integer().or(value.timestamp()).map(|number| Self::Integer(number.into())),
        };
        scalar.unwrap_or(Self::Opaque(value))
    }

    fn equals(self, other: Self) -> bool {
        self.compare(other).map_or_else(|| self == other, Ordering::is_eq)
    }

    fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(&right)),
            (Self::Bytes(left), Self::Bytes(right)) => Some(left.cmp(right)),
            _ => self.float()?.partial_cmp(&other.float()?),
        }
    }

    const fn float(self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            _ => None,
        }
    }
}
