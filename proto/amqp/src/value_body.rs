//! The body of an AMQP 1.0 message that is a single string or binary value.
//!
//! Its bytes alone are `Message.body`, so that gRPC and Kafka clients can read them, and its head ends
//! `Message.amqp1_sections`. AMQP 0-9-1 consumers get both, as they do from RabbitMQ.

/// The sizes of such a head: the section's descriptor, a format code, and a narrow or a wide length.
pub const VALUE_HEAD_BYTES: [usize; 2] = [5, 8];

/// Whether these bytes are the head of a value with a body of this size.
#[must_use]
pub fn is_value_head(head: &[u8], body_bytes: usize) -> bool {
    match *head {
        [0, 0x53, 0x77, 0xa0 | 0xa1, length] => usize::from(length) == body_bytes,
        [0, 0x53, 0x77, 0xb0 | 0xb1, a, b, c, d] => u32::from_be_bytes([a, b, c, d]) as usize == body_bytes,
        _ => false,
    }
}

/// Returns the head that belongs before a body, if there is one.
pub(crate) fn head_of(sections: &[u8], body_bytes: usize) -> Option<&[u8]> {
    let mut ends =
        VALUE_HEAD_BYTES.into_iter().map(|length| &sections[sections.len().saturating_sub(length)..]);
    ends.find(|end| is_value_head(end, body_bytes))
}
