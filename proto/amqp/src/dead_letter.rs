//! What a dead-letter route does to a message, and how AMQP consumers are told: RabbitMQ's `x-death`.
//!
//! Only `Message.deaths` counts. As in RabbitMQ 4, an `x-death` header that a client publishes is an ordinary header:
//! it is delivered unchanged, and replaced when the message dies, with counts that start at 1.

use bytes::{BufMut as _, Bytes};
use skein_proto::{
    broker as released,
    dead_letter::{DEATH_KEY_BYTES_MAX, DEATHS_MAX, REASON_MAX_DELIVERIES, REASON_OVERFLOW, REASON_REJECTED},
    limits::LONG_DELAY_MS_MAX,
    schema::broker::{Death, Message},
};

use crate::{
    Field, Properties, SHORT_STRING_BYTES_MAX,
    published::{CC, DELAY, for_consumers, parse_delay, parse_expiration},
    stored::{Stored, field},
    table::{put_entry, put_long, put_number},
};

pub(crate) const DEATH: &[u8] = b"x-death";

/// Notes that a queue has dead-lettered a message, and takes its time to live and its delay away.
pub fn record_death(message: &mut released::Message, queue: &str, reason: &str, time_ms: u64) {
    as_live(message, |message| add_death(message, queue, reason, time_ms));
}

/// Like [`record_death`], with the fields that were added since its release.
#[doc(hidden)]
pub fn add_death(message: &mut Message, queue: &str, reason: &str, time_ms: u64) {
    let properties = Properties::locate(&message.amqp_properties);
    let earlier = message.deaths.iter().position(|death| death.queue == queue && death.reason == reason);
    let death = if let Some(position) = earlier {
        let death = message.deaths.remove(position);
        Death { count: death.count.saturating_add(1), ..death }
    } else {
        let ttl_ms = match properties {
            Some(properties) => properties.expiration.and_then(|text| parse_expiration(text).ok()),
            None => Some(message.ttl_ms).filter(|ms| *ms > 0),
        };
        Death {
            queue: queue.to_owned(),
            reason: reason.to_owned(),
            count: 1,
            time_ms,
            // A native client can write anything there.
            topic: message.topic[..message.topic.floor_char_boundary(SHORT_STRING_BYTES_MAX)].to_owned(),
            keys: visible_keys(message, properties),
            ttl_ms,
            is_first: message.deaths.is_empty(),
        }
    };
    if let Some(properties) = properties.filter(|properties| properties.expiration.is_some()) {
        message.amqp_properties = Properties { expiration: None, ..properties }.to_vec().into();
    }
    (message.ttl_ms, message.delay_ms, message.deliver_at_ms) = (0, 0, 0);
    message.deaths.insert(0, death);
    if message.deaths.len() > DEATHS_MAX {
        let oldest = message.deaths.iter().rposition(|death| !death.is_first).unwrap_or(DEATHS_MAX);
        message.deaths.remove(oldest);
    }
}

/// Delays a dead letter by its header `x-delay`, as a delayed exchange does with what is published to it.
pub fn delay_by_header(message: &mut released::Message) {
    as_live(message, apply_delay_header);
}

/// Like [`delay_by_header`], with the fields that were added since its release.
#[doc(hidden)]
pub fn apply_delay_header(message: &mut Message) {
    let Some(properties) = Properties::locate(&message.amqp_properties) else { return };
    if let delay_ms @ 1.. = requested_delay_ms(properties) {
        message.amqp_properties = for_consumers(properties, delay_ms).into();
        message.delay_ms = delay_ms;
    }
}

fn as_live(message: &mut released::Message, change: impl FnOnce(&mut Message)) {
    let mut live = std::mem::take(message).into();
    change(&mut live);
    *message = live.into();
}

/// Whether a delayed exchange holds an encoded message back. The exchange that a message `enters` first has turned its
/// `x-delay` into its delay by then.
#[doc(hidden)]
#[must_use]
pub fn is_held_back(encoded: &[u8], enters: bool) -> bool {
    let stored = Stored::of(encoded);
    Properties::locate(stored.get(field::AMQP_PROPERTIES))
        .is_some_and(|properties| enters && stored.delay_ms > 0 || requested_delay_ms(properties) > 0)
}

/// It is too late to refuse a delay that is too long, so it becomes the longest.
fn requested_delay_ms(properties: Properties<'_>) -> u64 {
    let delay = properties.headers.unwrap_or_default().get(DELAY);
    delay.map_or(0, |delay| parse_delay(delay).unwrap_or(LONG_DELAY_MS_MAX))
}

/// Whether storing a dead letter in this queue would close a cycle that no consumer takes part in: it has died there,
/// and was not rejected then or since.
#[must_use]
pub fn is_cycle(deaths: &[Death], queue: &str) -> bool {
    deaths.iter().take_while(|death| death.reason != REASON_REJECTED).any(|death| death.queue == queue)
}

/// Returns the message's key, and its extra keys unless they are those of BCC, as far as a death has room for them.
fn visible_keys(message: &Message, properties: Option<Properties<'_>>) -> Vec<Bytes> {
    let visible_count = match properties.map(|properties| properties.headers.unwrap_or_default().get(CC)) {
        // The keys of CC come first.
        Some(Some(Field::Array(keys))) => keys.texts().count(),
        Some(_) => 0,
        None => usize::MAX,
    };
    let mut bytes = 0;
    let keys = [&message.key].into_iter().chain(message.extra_keys.iter().take(visible_count));
    keys.take_while(|key| {
        bytes += key.len() + 4;
        bytes <= DEATH_KEY_BYTES_MAX
    })
    .cloned()
    .collect()
}

/// Returns the names and values of the headers about the first and the last death.
#[doc(hidden)]
pub fn summary_headers(deaths: &[Death]) -> impl Iterator<Item = (&'static str, &str)> {
    let first = deaths.iter().rfind(|death| death.is_first).or(deaths.last());
    let named = [
        (first, ["x-first-death-exchange", "x-first-death-queue", "x-first-death-reason"]),
        (deaths.first(), ["x-last-death-exchange", "x-last-death-queue", "x-last-death-reason"]),
    ];
    named.into_iter().filter_map(|(death, names)| Some((death?, names))).flat_map(|(death, names)| {
        names.into_iter().zip([death.topic.as_str(), death.queue.as_str(), reason(death)])
    })
}

/// Writes the entry `x-death` of a table.
pub(crate) fn put_deaths(entries: &mut Vec<u8>, deaths: &[Death]) {
    let (mut array, mut table, mut keys) = (Vec::new(), Vec::new(), Vec::new());
    for death in deaths {
        table.clear();
        keys.clear();
        if let Some(ttl_ms) = death.ttl_ms {
            put_entry(&mut table, b"original-expiration", b'S', ttl_ms.to_string().as_bytes());
        }
        put_number(&mut table, b"count", b'l', i64::try_from(death.count).unwrap_or(i64::MAX));
        put_entry(&mut table, b"reason", b'S', reason(death).as_bytes());
        put_entry(&mut table, b"queue", b'S', death.queue.as_bytes());
        put_number(&mut table, b"time", b'T', (death.time_ms / 1_000).cast_signed());
        put_entry(&mut table, b"exchange", b'S', death.topic.as_bytes());
        for key in &death.keys {
            keys.put_u8(b'S');
            put_long(&mut keys, key);
        }
        put_entry(&mut table, b"routing-keys", b'A', &keys);
        array.put_u8(b'F');
        put_long(&mut array, &table);
    }
    put_entry(entries, DEATH, b'A', &array);
}

/// Returns RabbitMQ's name for the reason.
#[doc(hidden)]
#[must_use]
pub fn reason(death: &Death) -> &str {
    match death.reason.as_str() {
        REASON_OVERFLOW => "maxlen",
        REASON_MAX_DELIVERIES => "delivery_limit",
        same => same,
    }
}
