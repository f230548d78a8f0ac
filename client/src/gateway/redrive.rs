//! The steps of a redrive in the client, for programs that were written against them. Nodes do not use these.
#![expect(deprecated, reason = "these items use each other")]

use skein_proto::{
    broker,
    dead_letter::{FIRST_PREFIX, HEADER_DAMAGED, HEADER_PREFIX, HEADER_QUEUE, HEADER_REASON},
    ids::{Offset, ProducerId, QueueId},
};

use crate::redrive::RedriveOptions;

/// A dead letter as a redrive moves it.
#[deprecated(note = "use `Client::redrive`")]
#[derive(Debug)]
pub struct Revived {
    /// The queue that it goes to.
    pub to: String,
    /// The message without its dead-letter headers.
    pub message: broker::Message,
}

/// Whether a node has dead-lettered this message.
#[deprecated(note = "use `Client::redrive`")]
#[must_use]
pub fn is_dead_letter(wire: &broker::Message) -> bool {
    !wire.deaths.is_empty() || wire.headers.keys().any(|name| name.starts_with(HEADER_PREFIX))
}

/// Returns `None` if a redrive with these options leaves the message in its dead-letter queue.
#[deprecated(note = "use `Client::redrive`")]
#[must_use]
pub fn revive(
    mut wire: broker::Message,
    options: &RedriveOptions,
    dead_letter_queue: &str,
) -> Option<Revived> {
    let call = options.clone().into_wire(dead_letter_queue)?;
    let text = |name: &str| str::from_utf8(wire.headers.get(name)?).ok();
    let death = wire.deaths.first();
    let reason = text(HEADER_REASON).or(death.map(|death| death.reason.as_str()));
    let origin = text(HEADER_QUEUE).or(death.map(|death| death.queue.as_str()));
    let is_selected = !wire.headers.contains_key(HEADER_DAMAGED)
        && (call.reason.is_empty() || reason == Some(call.reason.as_str()))
        && call.headers.iter().all(|(name, value)| wire.headers.get(name) == Some(value));
    let goes_back = options.to.is_none();
    let to = if goes_back { origin?.to_owned() } else { call.to };
    let added: Vec<_> = wire.headers.extract_if(.., |name, _| name.starts_with(HEADER_PREFIX)).collect();
    let first = added.into_iter().filter(|(name, _)| goes_back && name.starts_with(FIRST_PREFIX));
    wire.headers.extend(first.map(|(name, value)| (name.replacen(FIRST_PREFIX, HEADER_PREFIX, 1), value)));
    wire.deaths.clear();
    (is_selected && to != dead_letter_queue).then_some(Revived { to, message: wire })
}

/// Returns the producer that moves a dead letter to a queue with partitions.
#[deprecated(note = "use `Client::redrive`")]
#[must_use]
pub fn sole_producer(dead_letter_queue: QueueId, offset: Offset) -> ProducerId {
    ProducerId::mixed([u64::from_be_bytes(*b"redrive!"), dead_letter_queue.get(), offset.get()])
}

/// Returns the producer that moves a dead letter to a queue without partitions, and the message's index within that
/// producer.
#[deprecated(note = "use `Client::redrive`")]
#[must_use]
pub fn shared_producer(dead_letter_queue: QueueId, offset: Offset) -> (ProducerId, u32) {
    let (part, place) = (offset.get() / 256, (offset.get() % 256) as u32);
    (ProducerId::mixed([u64::from_be_bytes(*b"redrpart"), dead_letter_queue.get(), part]), place)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redrive::DeadLetterReason;

    #[test]
    fn a_selected_dead_letter_goes_back_without_its_headers() {
        let headers = [(HEADER_QUEUE.into(), "orders".into()), (HEADER_REASON.into(), "expired".into())];
        let dead = broker::Message { headers: headers.into(), ..broker::Message::default() };
        let revived = revive(dead.clone(), &RedriveOptions::new(), "dead").unwrap();
        assert_eq!((revived.to.as_str(), &revived.message), ("orders", &broker::Message::default()));
        assert!(is_dead_letter(&dead) && !is_dead_letter(&revived.message));
        assert!(revive(dead.clone(), &RedriveOptions::new(), "orders").is_none());
        assert!(revive(dead, &RedriveOptions::new().reason(DeadLetterReason::Overflow), "dead").is_none());
    }
}
