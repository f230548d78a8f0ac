//! Filter expressions for streams: the part of OASIS's "AMQP Filter Expressions" that RabbitMQ 4.2 has.

mod expression;
mod like;
mod properties;
mod sql;
#[cfg(test)]
mod tests;
mod token;

use std::collections::{BTreeMap, BTreeSet};

use self::expression::{Expression, Input};
use crate::Error;
use crate::message::Sections;
use crate::value::Value;

/// A properties filter, an application-properties filter or an SQL filter.
#[derive(Debug)]
pub struct Filter {
    expression: Expression,
    /// The application properties that it reads, so that one pass over a message finds them all.
    keys: BTreeSet<String>,
}

impl Filter {
    /// Parses an entry of a source's filter set. `None` if the descriptor is that of another kind of filter.
    ///
    /// # Errors
    /// If the filter is invalid, exceeds a limit, or uses something that is not supported.
    pub fn parse(descriptor: Value<'_>, value: Value<'_>) -> Result<Option<Self>, Error> {
        let expression = if descriptor.is_descriptor(0x173, "amqp:properties-filter") {
            properties::parse(value, properties::standard)?
        } else if descriptor.is_descriptor(0x174, "amqp:application-properties-filter") {
            properties::parse(value, properties::application)?
        } else if descriptor.is_descriptor(0x120, "amqp:sql-filter") {
            sql::parse(value)?
        } else {
            return Ok(None);
        };
        let mut keys = BTreeSet::new();
        expression.collect_keys(&mut keys);
        Ok(Some(Self { expression, keys }))
    }

    /// Whether a message passes. `now_ms` is the value of `UTC()`. Each operator takes at most linear time.
    #[must_use]
    pub fn matches(&self, message: &Sections<'_>, now_ms: u64) -> bool {
        let mut application = BTreeMap::new();
        let mut entries = message.application_properties.map().into_iter().flatten();
        while application.len() < self.keys.len()
            && let Some((key, value)) = entries.next()
        {
            if let Some(key) = key.text().filter(|key| self.keys.contains(*key)) {
                application.entry(key).or_insert(value);
            }
        }
        let input = Input { header: message.header, properties: message.properties, application, now_ms };
        self.expression.evaluate(&input).boolean() == Some(true)
    }
}
