//! Decides whether a redrive selects a dead letter, and turns it back into the message that it was. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use skein_proto::{
    dead_letter::{
        FIRST_PREFIX, HEADER_DAMAGED, HEADER_GROUP, HEADER_PREFIX, HEADER_QUEUE, HEADER_REASON, first,
    },
    schema::broker::Message,
};

/// Whether a message has this reason, unless that is empty, and all of these headers.
pub(super) fn is_selected(message: &Message, reason: &str, headers: &BTreeMap<String, Bytes>) -> bool {
    let its_reason =
        text(message, HEADER_REASON).or(message.deaths.first().map(|death| death.reason.as_str()));
    // Nothing is left of a damaged message that could be processed.
    !message.headers.contains_key(HEADER_DAMAGED)
        && (reason.is_empty() || its_reason == Some(reason))
        && headers.iter().all(|(name, value)| message.headers.get(name) == Some(value))
}

/// Returns the name of the queue that a dead letter came from. It is untrusted: a publisher can set any value.
pub(super) fn origin(message: &Message) -> Option<&str> {
    text(message, HEADER_QUEUE).or(message.deaths.first().map(|death| death.queue.as_str()))
}

/// Returns the name of the group that failed it there.
pub(super) fn group(message: &Message) -> Option<&str> {
    text(message, HEADER_GROUP)
}

/// Returns the message as it was published. If it goes back to a dead-letter queue in which it failed, it becomes the
/// dead letter that it was there.
pub(super) fn revive(mut message: Message, target: &str) -> Message {
    let first_origin = text(&message, &first(HEADER_QUEUE));
    let stays_dead = origin(&message) == Some(target) && first_origin.is_some_and(|queue| queue != target);
    let of_deaths: Vec<_> =
        message.headers.extract_if(.., |name, _| name.starts_with(HEADER_PREFIX)).collect();
    for (name, value) in of_deaths.into_iter().filter(|_| stays_dead) {
        if let Some(rest) = name.strip_prefix(FIRST_PREFIX) {
            message.headers.insert(format!("{HEADER_PREFIX}{rest}"), value);
        }
    }
    let deaths = std::mem::take(&mut message.deaths);
    if let Some(death) = deaths.iter().rfind(|death| death.is_first).or(deaths.last()) {
        message.topic.clone_from(&death.topic);
        // A key that is too long is not recorded.
        if let Some((key, extra_keys)) = death.keys.split_first() {
            message.key = key.clone();
            if message.extra_keys.is_empty() {
                message.extra_keys = extra_keys.to_vec();
            }
        }
    }
    message
}

fn text<'a>(message: &'a Message, header: &str) -> Option<&'a str> {
    str::from_utf8(message.headers.get(header)?).ok()
}

#[cfg(test)]
mod tests {
    use skein_amqp::dead_letter::add_death;

    use super::*;

    fn with(mut message: Message, headers: &[(&str, &'static str)]) -> Message {
        message.headers.extend(headers.iter().map(|(name, value)| ((*name).to_owned(), Bytes::from(*value))));
        message
    }

    #[test]
    fn a_letter_needs_the_reason_and_every_header() {
        let letter = with(Message::default(), &[(HEADER_REASON, "expired"), ("customer", "7")]);
        let wanted = |headers: &[(&str, &'static str)]| with(Message::default(), headers).headers;
        assert!(is_selected(&letter, "", &wanted(&[])));
        assert!(is_selected(&letter, "expired", &wanted(&[("customer", "7")])));
        assert!(!is_selected(&letter, "overflow", &wanted(&[])));
        assert!(!is_selected(&letter, "", &wanted(&[("customer", "70")])));
        assert!(!is_selected(&letter, "", &wanted(&[("customer", "7"), ("country", "no")])));
        assert!(!is_selected(&with(letter, &[(HEADER_DAMAGED, "true")]), "", &wanted(&[])));
    }

    #[test]
    fn only_a_dead_letter_queue_gets_a_dead_letter_back() {
        let message = with(Message::default(), &[("skein-dead", "mine")]);
        let once = with(message.clone(), &[(HEADER_QUEUE, "orders")]);
        assert_eq!(revive(once.clone(), "orders"), message);
        let twice =
            with(message.clone(), &[(HEADER_QUEUE, "dead"), (first(HEADER_QUEUE).as_str(), "orders")]);
        assert_eq!(revive(twice.clone(), "dead"), once);
        assert_eq!(revive(twice, "orders"), message);
        let looped = with(once, &[(first(HEADER_QUEUE).as_str(), "orders")]);
        assert_eq!(revive(looped, "orders"), message);
    }

    #[test]
    fn the_first_topic_and_keys_come_back_after_any_number_of_routes() {
        let (topic, key, extra_keys) = ("ev".to_owned(), "order.paid".into(), vec!["cc".into()]);
        let published = Message { topic, key, extra_keys, ..Message::default() };
        let mut message = published.clone();
        for queue in ["jobs", "retry", "jobs"] {
            add_death(&mut message, queue, "rejected", 1);
            (message.topic, message.key, message.extra_keys) = ("dlx".to_owned(), "dead".into(), Vec::new());
        }
        assert_eq!(origin(&message), Some("jobs"));
        assert_eq!(revive(message, "jobs"), published);
    }
}
