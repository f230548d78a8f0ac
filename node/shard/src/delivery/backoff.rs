//! How long a message waits that was nacked without a delay.

use skein_node_core::broker::{Backoff, Settings};

/// Where the queue sets no redelivery delay, this many attempts are followed by the next one at once.
const ATTEMPTS_WITHOUT_DELAY: u32 = 3;

/// The delay after the next attempt, and the most that it grows to. With these, the default of 20 attempts lasts almost
/// eight minutes, and a consumer whose dependency is back waits at most as long again as it was away.
const FIRST_DELAY_MS: u32 = 100;
const DELAY_MAX_MS: u32 = 60_000;

/// The backoff after a nack: for the message, or for its whole group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// The message, which later ones overtake.
    Message { delay_ms: u32 },
    /// Its whole group, so that the message comes next.
    Group { pause_ms: u32 },
}

/// Returns the scope and length of the backoff after a message was nacked in this attempt.
pub(super) fn wait_after_nack(settings: &Settings, attempt: u32) -> Wait {
    let set = settings.redelivery;
    if set.delay_ms > 0 || attempt <= ATTEMPTS_WITHOUT_DELAY || attempt >= settings.max_deliveries {
        return Wait::Message { delay_ms: set.delay_after(attempt) };
    }
    let default =
        Backoff { delay_ms: FIRST_DELAY_MS, delay_max_ms: set.delay_max_ms.min(DELAY_MAX_MS), ..set };
    let delay_ms = default.delay_after(attempt - ATTEMPTS_WITHOUT_DELAY);
    // A single active consumer relies on the order, and has asked for no delay that would break it.
    if settings.single_active_consumer {
        Wait::Group { pause_ms: delay_ms }
    } else {
        Wait::Message { delay_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delays_ms(settings: &Settings) -> Vec<u32> {
        let delay_ms = |attempt| match wait_after_nack(settings, attempt) {
            Wait::Message { delay_ms } => delay_ms,
            group => panic!("{group:?}"),
        };
        (1..settings.max_deliveries).map(delay_ms).collect()
    }

    #[test]
    fn the_default_attempts_begin_at_once_and_last_minutes() {
        let delays_ms = delays_ms(&Settings::default());
        assert_eq!(delays_ms[..6], [0, 0, 0, 100, 200, 400]);
        assert_eq!(delays_ms.last(), Some(&60_000));
        assert_eq!(delays_ms.iter().sum::<u32>() / 1_000, 462);
    }

    #[test]
    fn queue_settings_override_the_defaults() {
        let with = |redelivery| delays_ms(&Settings { redelivery, max_deliveries: 7, ..Settings::default() });
        assert_eq!(with(Backoff { delay_ms: 5, multiplier: 1, ..Backoff::default() }), [5; 6]);
        assert_eq!(with(Backoff { delay_max_ms: 150, ..Backoff::default() }), [0, 0, 0, 100, 150, 150]);
    }

    #[test]
    fn a_single_active_consumer_waits_for_its_message_unless_that_is_dead() {
        let settings = Settings { single_active_consumer: true, ..Settings::default() };
        assert_eq!(wait_after_nack(&settings, 5), Wait::Group { pause_ms: 200 });
        assert_eq!(wait_after_nack(&settings, 20), Wait::Message { delay_ms: 0 });
    }
}
