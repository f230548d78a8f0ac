//! Counts and logs the messages that topics drop because no queue wants them.

use std::time::Duration;

use skein_node_env::lock::Mutex;
use skein_proto::names;

/// The least time between two log lines.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The messages that this process has dropped.
pub static UNROUTED: Unrouted = Unrouted(Mutex::new((0, Duration::ZERO)));

/// How many messages were dropped, and the monotonic time before which no line is logged.
#[derive(Debug)]
pub struct Unrouted(Mutex<(u64, Duration)>);

impl Unrouted {
    /// Returns how many messages were dropped.
    pub fn total(&self) -> u64 {
        self.0.lock().0
    }

    pub fn add(&self, topic: &str, count: u32, now: Duration) {
        let mut state = self.0.lock();
        let (total, quiet_until) = *state;
        let (total, is_due) = (total + u64::from(count), now >= quiet_until);
        *state = (total, if is_due { now + REPORT_EVERY } else { quiet_until });
        drop(state);
        if is_due {
            let (namespace, topic) = (names::namespace(topic), names::local(topic));
            tracing::info!(namespace, topic, reason = "unrouted", count, total, "dropped messages");
        }
    }
}
