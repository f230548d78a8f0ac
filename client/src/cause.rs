//! Why a call failed, and whether it may have taken effect.

use std::{error::Error as _, fmt, iter, sync::Arc};

use skein_proto::{REASON_TRAILER, broker::Reason, status::was_never_sent};
use tonic::{Code, Status};

/// Why a call failed: the gRPC code, the reason for programs, and a sentence for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    /// The gRPC code.
    pub code: Code,
    /// The reason, for programs to decide by; [`Reason::Unspecified`] if the failure did not come from a node.
    pub reason: Reason,
    /// A sentence that describes the failure and its remedy.
    pub message: Arc<str>,
    never_sent: bool,
}

/// The error of a channel that could not connect, with the cause.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NotSent(pub(crate) Cause);

impl NotSent {
    fn cause_in(status: &Status) -> Option<Cause> {
        let mut sources = iter::successors(status.source(), |&error| error.source());
        let Self(cause) = sources.find_map(|error| error.downcast_ref::<Self>())?;
        Some(Cause { never_sent: true, ..cause.clone() })
    }
}

impl Cause {
    pub(crate) fn new(code: Code, reason: Reason, message: impl Into<Arc<str>>) -> Self {
        Self { code, reason, message: message.into(), never_sent: false }
    }

    pub(crate) fn unavailable(message: impl Into<Arc<str>>) -> Self {
        Self::new(Code::Unavailable, Reason::Unspecified, message)
    }

    pub(crate) fn no_answer(address: &str) -> Self {
        Self::new(Code::DeadlineExceeded, Reason::Unspecified, format!("{address} did not answer in time"))
    }

    /// Marks a failure that came before the request left this machine.
    pub(crate) fn before_sending(self) -> Self {
        Self { never_sent: true, ..self }
    }

    /// Reads the status that a node, or the connection to it, returned.
    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(cause) = NotSent::cause_in(status) {
            return cause;
        }
        let reason = status
            .metadata()
            .get(REASON_TRAILER)
            .and_then(|name| name.to_str().ok())
            .and_then(Reason::from_str_name)
            .unwrap_or(Reason::Unspecified);
        let message = match status.message() {
            "" => Arc::from(status.code().description()),
            message => Arc::from(message),
        };
        Self { code: status.code(), reason, message, never_sent: was_never_sent(status) }
    }

    /// Reads the status of a call to the node at this address, and names the address if the node could not be reached.
    pub(crate) fn of_node(address: &str, status: &Status) -> Self {
        let cause = Self::from_status(status);
        if !cause.never_sent || NotSent::cause_in(status).is_some() {
            return cause;
        }
        Self { message: format!("{address} takes no connections ({})", cause.message).into(), ..cause }
    }

    /// Chooses which of two failures of one call to report; `self` is the later one. A reason from one node is more
    /// informative than a failure to reach another.
    pub(crate) fn or_rather(self, earlier: Option<Self>) -> Self {
        let is_telling = self.reason != Reason::Unspecified || !self.is_retryable();
        earlier.filter(|earlier| !is_telling && earlier.reason != Reason::Unspecified).unwrap_or(self)
    }

    /// Prepends the earlier failure: the last attempt alone would not explain why the call's outcome is unknown.
    pub(crate) fn after(self, earlier: Option<&Self>) -> Self {
        match earlier.filter(|earlier| **earlier != self) {
            Some(earlier) => {
                Self { message: format!("{}; then: {}", earlier.message, self.message).into(), ..self }
            }
            None => self,
        }
    }

    /// Whether the request certainly had no effect: it did not leave this machine, or a node refused it.
    pub(crate) fn is_certainly_not_done(&self) -> bool {
        let refused = match self.reason {
            Reason::OutcomeUnknown | Reason::StillOpen => false,
            Reason::Unspecified => matches!(
                self.code,
                Code::InvalidArgument
                    | Code::NotFound
                    | Code::AlreadyExists
                    | Code::PermissionDenied
                    | Code::FailedPrecondition
                    | Code::Unauthenticated
                    | Code::Unimplemented
            ),
            _ => true,
        };
        self.never_sent || refused
    }

    /// Whether no connection could be made.
    pub(crate) const fn was_never_sent(&self) -> bool {
        self.never_sent
    }

    /// Whether the cluster refuses the client itself: its credentials, its permissions or its namespace. Every node
    /// would refuse it, and failed logins are throttled, so the client does not retry by itself.
    pub(crate) const fn is_denial(&self) -> bool {
        matches!(
            self.reason,
            Reason::CredentialsMissing
                | Reason::CredentialsInvalid
                | Reason::AccessDenied
                | Reason::NamespaceNotFound
        )
    }

    /// Whether a node is reachable, but TLS, a denial or a quota prevents the connection. Other nodes may accept it.
    pub(crate) const fn bars_connection(&self) -> bool {
        self.is_denial()
            || matches!(self.reason, Reason::TlsFailed | Reason::TlsRequired | Reason::QuotaExceeded)
    }

    /// Whether the same call may succeed a moment later.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self.reason {
            Reason::OverBudget
            | Reason::DiskFull
            | Reason::NoLeader
            | Reason::OutcomeUnknown
            | Reason::ShuttingDown
            | Reason::NotLeader
            | Reason::ConsumerStalled
            | Reason::LoginThrottled
            | Reason::Busy => true,
            Reason::Unspecified => matches!(
                self.code,
                Code::Unavailable
                    | Code::ResourceExhausted
                    | Code::Aborted
                    | Code::DeadlineExceeded
                    | Code::Cancelled
                    | Code::Unknown
                    | Code::Internal
            ),
            _ => false,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reason {
            Reason::Unspecified => write!(f, "{} ({:?})", self.message, self.code),
            reason => write!(f, "{} ({})", self.message, reason.as_str_name()),
        }
    }
}

/// Reads a reason in a response. A newer node's reason that this library does not know becomes unspecified.
pub(crate) fn reason_of(wire: i32) -> Reason {
    Reason::try_from(wire).unwrap_or_default()
}
