//! The order of a listing, as its parameters `sort` and `sort_reverse` ask for it.

use std::cmp::Ordering;

use serde_json::Value;

use super::refusal::Refusal;

/// The most fields to sort by. Each is kept for every item.
const FIELDS_MAX: usize = 8;

/// The fields to sort by, each as a JSON pointer.
#[derive(Debug)]
pub(super) struct Sorting {
    fields: Vec<String>,
    is_reverse: bool,
}

/// An item as JSON, and the values that it is sorted by.
pub(super) struct Row {
    pub(super) json: String,
    keys: Vec<Key>,
}

/// A field's value. Lists and objects count as missing.
#[derive(PartialEq, PartialOrd)]
enum Key {
    Missing,
    Flag(bool),
    Number(f64),
    Text(String),
}

impl Sorting {
    /// Reads fields such as `message_stats.publish,name`. `None` for the listing's own order.
    pub(super) fn parse(fields: Option<&str>, is_reverse: bool) -> Result<Option<Self>, Refusal> {
        let fields =
            fields.into_iter().flat_map(|fields| fields.split(',')).filter(|field| !field.is_empty());
        let fields: Vec<_> = fields.map(|field| format!("/{}", field.replace('.', "/"))).collect();
        if fields.len() > FIELDS_MAX {
            return Err(Refusal::bad_request(
                "bad_request",
                &format!("sort has more than {FIELDS_MAX} fields"),
            ));
        }
        Ok((is_reverse || !fields.is_empty()).then_some(Self { fields, is_reverse }))
    }

    /// Equal items stay in the listing's own order, or in its reverse.
    pub(super) fn sort(&self, rows: &mut [Row]) {
        // JSON has no number that cannot be compared.
        rows.sort_by(|one, other| one.keys.partial_cmp(&other.keys).unwrap_or(Ordering::Equal));
        if self.is_reverse {
            rows.reverse();
        }
    }
}

impl Row {
    pub(super) fn new(item: &Value, sorting: Option<&Sorting>) -> Self {
        let key = |field: &String| match item.pointer(field) {
            Some(Value::Bool(flag)) => Key::Flag(*flag),
            Some(Value::Number(number)) => number.as_f64().map_or(Key::Missing, Key::Number),
            Some(Value::String(text)) => Key::Text(text.clone()),
            _ => Key::Missing,
        };
        Self {
            json: item.to_string(),
            keys: sorting.iter().flat_map(|sorting| &sorting.fields).map(key).collect(),
        }
    }
}
