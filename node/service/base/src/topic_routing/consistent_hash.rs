//! Chooses one binding of a topic by weighted rendezvous hashing.
//!
//! The choice depends only on the destinations' local names and weights, so it is the same on every node and after a
//! restore. It must never change between versions: keys would move during an upgrade.

use std::borrow::Cow;

use skein_amqp::{Field, Headers};
use skein_node_core::broker::{Catalog, DeclaredBinding, Destination, TopicBindings, TopicDeclaration};
use skein_proto::{names, routing::CONSISTENT_HASH_MARKER};

use super::headers::{entries, text};

/// The arguments of a topic that name what is hashed in place of the key.
pub const HASH_HEADER: &str = "hash-header";
pub const HASH_PROPERTY: &str = "hash-property";

pub fn is_consistent_hash(declaration: &TopicDeclaration) -> bool {
    argument(declaration, CONSISTENT_HASH_MARKER).is_some()
}

/// Reads a binding's key as a weight.
pub fn weight(key: &[u8]) -> Option<i64> {
    str::from_utf8(key).ok()?.parse().ok()
}

/// Hashes the part of a message that the topic names. `None` if that needs the message, and it is not given.
pub(super) fn hash(declaration: &TopicDeclaration, key: &[u8], message: Option<&[u8]>) -> Option<u32> {
    let named = |name| str::from_utf8(text(argument(declaration, name)?)?).ok();
    Some(match (named(HASH_HEADER), named(HASH_PROPERTY)) {
        (Some(header), _) => hash_field(Headers::of(message?).get(header)),
        (None, Some(property)) => hash_field(Headers::of(message?).property(property)),
        (None, None) => crc32c::crc32c(key),
    })
}

/// Returns the binding with the highest score for a hash.
pub(super) fn choose<'a>(
    catalog: &Catalog,
    bindings: &'a TopicBindings,
    hash: u32,
) -> Option<&'a DeclaredBinding> {
    let scored = bindings.all().filter_map(|binding| {
        // A queue and a topic may share a name.
        let (seed, name) = match binding.destination {
            Destination::Queue(queue) => (0, catalog.target_name(queue)?),
            Destination::Topic(topic) => (1, catalog.topic_by_id(topic)?.name.as_str()),
        };
        let destination = crc32c::crc32c_append(seed, names::local(name).as_bytes());
        Some((score(hash, destination, weight(&binding.key)?), binding))
    });
    scored.max_by(|(one, _), (other, _)| one.total_cmp(other)).map(|(_, binding)| binding)
}

/// The inverse of an exponential variate with the weight as its rate, so each destination wins in proportion to that.
fn score(hash: u32, destination: u32, weight: i64) -> f64 {
    // SplitMix64's finalizer, because CRCs are linear.
    let mut mixed = u64::from(hash) << 32 | u64::from(destination);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let uniform = (((mixed ^ (mixed >> 31)) >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
    weight as f64 / -uniform.ln()
}

/// Hashes a value as text, which is how a native message has it.
fn hash_field(field: Option<Field<'_>>) -> u32 {
    let spelled = |value: &dyn ToString| Cow::Owned(value.to_string().into_bytes());
    crc32c::crc32c(&match field {
        Some(Field::Text(bytes) | Field::Bytes(bytes)) => Cow::Borrowed(bytes),
        Some(Field::Boolean(value)) => spelled(&value),
        Some(Field::Integer(value)) => spelled(&value),
        Some(Field::Timestamp(value)) => spelled(&value),
        Some(Field::Number(value)) => spelled(&value),
        Some(Field::Void | Field::Array(_) | Field::Table(_)) | None => Cow::default(),
    })
}

fn argument<'a>(declaration: &'a TopicDeclaration, name: &str) -> Option<&'a [u8]> {
    entries(&declaration.arguments).find(|(other, _)| *other == name.as_bytes()).map(|(_, value)| value)
}
