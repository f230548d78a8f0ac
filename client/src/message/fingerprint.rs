//! Detects changes to the fields of a message that duplicate its AMQP properties or its Kafka record.

use skein_proto::dead_letter::HEADER_PREFIX;

use super::Message;

/// Hashes some fields of a message and its headers, with FNV-1a: the result may be stored, so it must not change
/// between releases. The headers of a dead letter do not count, since nodes add them and a redrive removes them.
pub(super) fn with_headers<'a>(fields: impl Iterator<Item = &'a [u8]>, message: &'a Message) -> u64 {
    let headers = message.headers.iter().filter(|(name, _)| !name.starts_with(HEADER_PREFIX));
    let fields = fields.chain(headers.flat_map(|(name, value)| [name.as_bytes(), &value[..]]));
    let mix = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x0100_0000_01b3);
    fields.fold(0xcbf2_9ce4_8422_2325, |hash, field| {
        field.iter().fold(mix(hash, field.len() as u64), |hash, byte| mix(hash, (*byte).into()))
    })
}
