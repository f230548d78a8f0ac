//! Decides when a subscription sends a poll: one at a time, and again if its window has cut the last one short.

/// The polls of one stream.
#[derive(Default)]
pub(super) struct Polls {
    /// Whether the leader has less credit than the client allows.
    pub is_credit_capped: bool,
    is_wanted: bool,
    is_open: bool,
    is_stopped: bool,
    /// How many messages had come before the open poll, if the credit was capped then.
    capped_at: Option<u64>,
}

impl Polls {
    pub(super) const fn is_pending(&self) -> bool {
        !self.is_stopped && (self.is_wanted || self.is_open)
    }

    /// An open poll does not do instead: it may miss messages that were published since.
    pub(super) const fn ask(&mut self) {
        self.is_wanted = true;
    }

    /// Gives up present and future polls, since a cancelled consumer gets nothing more.
    pub(super) const fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Returns whether to send a poll now. Capped credit may be used up until the backlog is sent.
    pub(super) fn take_due(&mut self, received_count: u64, backlog_count: u64) -> bool {
        let is_due = self.is_pending() && !self.is_open && (!self.is_credit_capped || backlog_count == 0);
        if is_due {
            (self.is_wanted, self.is_open) = (false, true);
            self.capped_at = self.is_credit_capped.then_some(received_count);
        }
        is_due
    }

    pub(super) fn on_answer(&mut self, received_count: u64, ready_count: u64) {
        self.is_open = false;
        self.is_wanted |= ready_count > 0 && self.capped_at.is_some_and(|before| received_count > before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_poll_beyond_the_window_is_repeated_until_it_brings_nothing() {
        let mut polls = Polls { is_credit_capped: true, ..Polls::default() };
        polls.ask();
        assert!(polls.take_due(0, 0));
        polls.on_answer(256, 9);
        assert!(polls.is_pending() && !polls.take_due(256, 256) && polls.take_due(256, 0));
        polls.on_answer(256, 9);
        assert!(!polls.is_pending(), "the ready messages are not for this consumer");
    }

    #[test]
    fn one_poll_is_open_at_a_time_and_none_after_a_cancel() {
        let mut polls = Polls::default();
        for is_due in [true, false] {
            polls.ask();
            assert_eq!(polls.take_due(0, 0), is_due);
        }
        polls.on_answer(0, 0);
        assert!(polls.take_due(0, 0));
        polls.stop();
        polls.ask();
        assert!(!polls.is_pending());
    }
}
