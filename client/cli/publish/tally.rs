//! Tracks the outcomes of the published messages, in order.

use std::collections::VecDeque;

use skein_client::{Confirm, ConfirmError, Offset};

/// Counts confirms as they come. Only messages in flight wait here, and the producer limits those.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The pending confirms, each with the line that its message came from.
    open: VecDeque<(Confirm, u64)>,
    pub(super) sent: u64,
    pub(super) confirmed: u64,
    /// The line of the last message that was sent, counted from 1.
    pub(super) last_line: u64,
    pub(super) first: Option<Offset>,
    pub(super) last: Option<Offset>,
    failure: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    line: u64,
    error: ConfirmError,
}

impl Tally {
    pub(super) fn add(&mut self, confirm: Confirm, line: u64) {
        self.sent += 1;
        self.last_line = line;
        self.open.push_back((confirm, line));
        while let Some(outcome) = self.open.front().and_then(|(confirm, _)| confirm.try_get()) {
            self.note_first(outcome);
        }
    }

    /// Whether a message was not confirmed. Sending more would then be of little use.
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Waits until a message has failed, which may be never. Cancel-safe.
    pub(super) async fn failed(&mut self) {
        while !self.has_failed() {
            let Some((confirm, _)) = self.open.front_mut() else { return std::future::pending().await };
            let outcome = confirm.await;
            self.note_first(outcome);
        }
    }

    /// Waits for all messages in flight.
    pub(super) async fn finish(&mut self) {
        while let Some((confirm, _)) = self.open.front_mut() {
            let outcome = confirm.await;
            self.note_first(outcome);
        }
    }

    /// Describes how much was published, for a command that ends early.
    pub(super) fn so_far(&self) -> String {
        match self.confirmed {
            0 => "nothing was published".to_owned(),
            1 => "only one message is published".to_owned(),
            count => format!("only the first {count} messages are published"),
        }
    }

    /// Returns an error that states how many messages were confirmed, and which was the first that was not.
    pub(super) fn take_error(&mut self, unit: &str) -> Option<anyhow::Error> {
        let Failure { line, error } = self.failure.take()?;
        let (confirmed, sent) = (self.confirmed, self.sent);
        let outcome = if matches!(error, ConfirmError::NotAccepted(_)) { "stored" } else { "confirmed" };
        let error = anyhow::Error::from(error);
        Some(match sent {
            1 => error.context(format!("the message was not {outcome}")),
            _ => error.context(format!(
                "{confirmed} of {sent} messages are confirmed; the first that is not is {unit} {line}"
            )),
        })
    }

    fn note_first(&mut self, outcome: Result<Offset, ConfirmError>) {
        let Some((_, line)) = self.open.pop_front() else { return };
        match outcome {
            Ok(offset) => {
                self.confirmed += 1;
                self.first.get_or_insert(offset);
                self.last = Some(offset);
            }
            Err(error) if self.failure.is_none() => self.failure = Some(Failure { line, error }),
            Err(_) => {}
        }
    }
}
