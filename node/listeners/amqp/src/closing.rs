//! Decides the steps by which a connection ends.
//!
//! The channels serve the requests already read, then the exclusive queues are deleted, and then the client is told.
//! The socket may be gone long before that, and an error is reported without waiting for a slow cleanup.

use std::time::Duration;

use skein_amqp::{Code, Exception};
use tokio::time::Instant;

/// How long the channels have to end: longer than a publish is resent.
const CHANNELS_WAIT_MAX: Duration = Duration::from_secs(70);

/// How long an exception waits for the cleanup.
const EXCEPTION_WAIT_MAX: Duration = Duration::from_secs(1);

/// The same two limits on a node that cannot serve. Its client should move at once, and finds its exclusive queues
/// locked until the channels have ended.
const HURRIED_CHANNELS_WAIT_MAX: Duration = Duration::from_secs(2);
const HURRIED_EXCEPTION_WAIT_MAX: Duration = Duration::from_millis(100);

/// How long a client has to answer an exception. One that is busy reads it late.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a client has to hang up, where no answer is expected or could be decoded.
const HANG_UP_WAIT_MAX: Duration = Duration::from_secs(1);

/// A connection that reads no more requests.
pub(super) struct Closing {
    began_at: Instant,
    channels_wait_max: Duration,
    exception_wait_max: Duration,
    cleanup: Cleanup,
    exception: Option<Exception>,
    close_ok: CloseOk,
    told_at: Option<Instant>,
    is_answered: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cleanup {
    Channels,
    Queues,
    Done,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CloseOk {
    NotAsked,
    Owed,
    Sent,
}

/// The connection's current status.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConnectionStatus {
    pub(super) have_channels_ended: bool,
    pub(super) has_input_ended: bool,
    pub(super) is_garbled: bool,
    pub(super) is_flushed: bool,
    pub(super) has_hung_up: bool,
    pub(super) written_at: Instant,
}

/// The connection's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Drop the remaining channels, and delete the exclusive queues.
    Release,
    /// Send `connection.close`, and nothing of the channels after it.
    SendClose(Exception),
    SendCloseOk,
    HangUp,
    End,
}

impl Closing {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            began_at: now,
            channels_wait_max: CHANNELS_WAIT_MAX,
            exception_wait_max: EXCEPTION_WAIT_MAX,
            cleanup: Cleanup::Channels,
            exception: None,
            close_ok: CloseOk::NotAsked,
            told_at: None,
            is_answered: false,
        }
    }

    /// Returns whether the client will be told this exception: it is the first, and not too late.
    pub(super) fn fail(&mut self, exception: &Exception) -> bool {
        let is_first = self.exception.is_none() && self.told_at.is_none();
        if is_first {
            self.exception = Some(exception.clone());
        }
        is_first
    }

    pub(super) const fn hurry(&mut self) {
        self.channels_wait_max = HURRIED_CHANNELS_WAIT_MAX;
        self.exception_wait_max = HURRIED_EXCEPTION_WAIT_MAX;
    }

    pub(super) fn received_close(&mut self) {
        if self.close_ok == CloseOk::NotAsked {
            self.close_ok = CloseOk::Owed;
        }
    }

    pub(super) const fn received_close_ok(&mut self) {
        self.is_answered = self.told_at.is_some();
    }

    pub(super) const fn released(&mut self) {
        self.cleanup = Cleanup::Done;
    }

    /// Returns the step that is due, and takes it for done.
    pub(super) fn next(&mut self, seen: ConnectionStatus, now: Instant) -> Option<Step> {
        let waited = now - self.began_at;
        if self.cleanup == Cleanup::Channels && (seen.have_channels_ended || waited >= self.channels_wait_max)
        {
            if !seen.have_channels_ended {
                let explanation = "the last requests did not finish in time, and may not have taken effect";
                self.fail(&Exception::new(Code::ConnectionForced, explanation));
            }
            self.cleanup = Cleanup::Queues;
            return Some(Step::Release);
        }
        let is_clean = self.cleanup == Cleanup::Done;
        if seen.has_hung_up {
            return is_clean.then_some(Step::End);
        }
        if self.told_at.is_none()
            && (is_clean || (self.exception.is_some() && waited >= self.exception_wait_max))
        {
            self.told_at = Some(now);
            if let Some(exception) = &self.exception {
                return Some(Step::SendClose(exception.clone()));
            }
        }
        let told_at = self.told_at?;
        if self.close_ok == CloseOk::Owed {
            self.close_ok = CloseOk::Sent;
            return Some(Step::SendCloseOk);
        }
        let expects_answer = self.exception.is_some() && self.close_ok != CloseOk::Sent && !seen.is_garbled;
        let wait_max = if expects_answer || !seen.is_flushed { ANSWER_WAIT_MAX } else { HANG_UP_WAIT_MAX };
        let is_over = seen.is_flushed && (seen.has_input_ended || self.is_answered);
        (is_over || now - told_at.max(seen.written_at) >= wait_max).then_some(Step::HangUp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(now: Instant) -> ConnectionStatus {
        ConnectionStatus {
            have_channels_ended: false,
            has_input_ended: false,
            is_garbled: false,
            is_flushed: true,
            has_hung_up: false,
            written_at: now,
        }
    }

    #[test]
    fn close_ok_waits_for_the_channels_and_the_queues() {
        let start = Instant::now();
        let (mut closing, later) = (Closing::new(start), start + Duration::from_secs(60));
        closing.received_close();
        assert_eq!(closing.next(busy(start), later), None);
        let ended = ConnectionStatus { have_channels_ended: true, ..busy(start) };
        assert_eq!([(); 2].map(|()| closing.next(ended, later)), [Some(Step::Release), None]);
        closing.released();
        assert_eq!([(); 2].map(|()| closing.next(ended, later)), [Some(Step::SendCloseOk), None]);
        assert_eq!(closing.next(ended, later + HANG_UP_WAIT_MAX), Some(Step::HangUp));
        assert_eq!(closing.next(ConnectionStatus { has_hung_up: true, ..ended }, later), Some(Step::End));
    }

    #[test]
    fn channels_that_never_end_are_not_taken_for_done() {
        let start = Instant::now();
        let (mut closing, later) = (Closing::new(start), start + CHANNELS_WAIT_MAX);
        closing.received_close();
        let steps = [(); 3].map(|()| closing.next(busy(start), later));
        assert!(matches!(steps, [Some(Step::Release), Some(Step::SendClose(_)), Some(Step::SendCloseOk)]));
    }

    #[test]
    fn an_exception_is_told_soon_and_the_cleanup_outlives_the_socket() {
        let start = Instant::now();
        let (mut closing, later) = (Closing::new(start), start + EXCEPTION_WAIT_MAX);
        let exception = Exception::new(Code::ConnectionForced, "first");
        assert!(closing.fail(&exception) && !closing.fail(&Exception::new(Code::FrameError, "second")));
        assert_eq!(closing.next(busy(start), start), None);
        assert_eq!(
            [(); 2].map(|()| closing.next(busy(start), later)),
            [Some(Step::SendClose(exception)), None]
        );
        closing.received_close_ok();
        assert_eq!(closing.next(busy(start), later), Some(Step::HangUp));
        assert_eq!(closing.next(ConnectionStatus { has_hung_up: true, ..busy(start) }, later), None);
    }

    #[test]
    fn a_node_that_cannot_serve_does_not_wait_for_stuck_channels() {
        let start = Instant::now();
        let (mut closing, exception) = (Closing::new(start), Exception::new(Code::ConnectionForced, "sick"));
        closing.hurry();
        closing.fail(&exception);
        let steps = [HURRIED_EXCEPTION_WAIT_MAX, HURRIED_CHANNELS_WAIT_MAX]
            .map(|wait| closing.next(busy(start), start + wait));
        assert_eq!(steps, [Some(Step::SendClose(exception)), Some(Step::Release)]);
    }
}
