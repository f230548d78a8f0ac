//! Keeps a log line that others can cause from filling the log.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::lock::Mutex;

/// Often enough to show that a cause persists.
const EVERY: Duration = Duration::from_secs(10);

/// Lets one line pass every ten seconds. Clones share the limit.
#[derive(Debug, Clone, Default)]
pub struct LogLimit(Arc<Mutex<Option<Instant>>>);

impl LogLimit {
    /// Whether the line is to be written this time.
    pub fn allows(&self) -> bool {
        let mut written_at = self.0.lock();
        let is_due = written_at.is_none_or(|at| at.elapsed() >= EVERY);
        if is_due {
            *written_at = Some(Instant::now());
        }
        is_due
    }
}
