//! The audit log: logins, refusals and administrative changes, as log lines with the target `audit`.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use skein_node_auth::Login;
use skein_proto::node::Reason;
use tokio::time::Instant;
use tracing::field::display;

use crate::{Error, ErrorKind, RequestContext};

/// The most refusals that are logged in a second. Anybody can cause them, and must not fill the disk with it.
const REFUSALS_PER_S_MAX: u32 = 100;

/// The most bytes of a client's text in one field.
const TEXT_BYTES_MAX: usize = 2_048;

/// Writes the audit log of one node.
#[derive(Default)]
pub(super) struct Audit(Mutex<Refusals>);

/// A change that is logged when this is dropped, so that a client cannot hide it by cancelling its call.
pub(super) struct Change<'a> {
    audit: &'a Audit,
    context: &'a RequestContext,
    call: &'a str,
    parameters: String,
    pub failure: Option<Error>,
}

/// The refusals of the current second.
#[derive(Default)]
struct Refusals {
    since: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl Audit {
    pub(super) fn login(context: &RequestContext, login: &Login) {
        let (user, from) = (login.name(), context.remote_addr.map(display));
        let subject = context.subject().map(shortened);
        tracing::info!(target: "audit", event = "login", ?user, method = login.method(), from, subject);
    }

    pub(super) fn login_without_user(context: &RequestContext) {
        let (user, from, subject) = (user_of(context), context.remote_addr.map(display), context.subject());
        tracing::info!(target: "audit", event = "login", user, method = "certificate", from, subject);
    }

    pub(super) fn login_failed(&self, context: &RequestContext, user: Option<&str>, error: &Error) {
        if self.admits_refusal() {
            let (user, from) = (user.map(shortened), context.remote_addr.map(display));
            tracing::info!(target: "audit", event = "login_failed", user, from, why = error.message());
        }
    }

    /// Logs a call that was refused, or a stream that was revoked.
    pub(super) fn refused(&self, event: &str, context: &RequestContext, call: &str, error: &Error) {
        if self.admits_refusal() {
            let (user, from) = (user_of(context), context.remote_addr.map(display));
            let (namespace, why) = (&*context.namespace, shortened(error.message()));
            tracing::info!(target: "audit", event, user, from, namespace, call, why);
        }
    }

    /// Begins a change that the caller is allowed to ask for. `parameters` has its users' text quoted already.
    pub(super) fn begin<'a>(
        &'a self,
        context: &'a RequestContext,
        call: &'a str,
        parameters: String,
    ) -> Change<'a> {
        let message = "the client left before the answer: the change may have been made or not";
        let failure = Some(Error::new(ErrorKind::Aborted, Reason::OutcomeUnknown, message));
        Change { audit: self, context, call, parameters, failure }
    }

    /// Says how many refusals were left out since the last call.
    pub(super) fn report_suppressed(&self) {
        let count = std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner).suppressed);
        if count > 0 {
            tracing::info!(target: "audit", event = "refusals_suppressed", count);
        }
    }

    fn admits_refusal(&self) -> bool {
        let mut refusals = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if refusals.since.is_none_or(|since| since.elapsed() >= Duration::from_secs(1)) {
            (refusals.since, refusals.logged) = (Some(Instant::now()), 0);
        }
        let is_admitted = refusals.logged < REFUSALS_PER_S_MAX;
        if is_admitted {
            refusals.logged += 1;
        } else {
            refusals.suppressed += 1;
        }
        is_admitted
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let Self { audit, context, call, parameters, failure } = self;
        // Every attempt by an authenticated caller is logged.
        if failure.is_none() || user_of(context).is_some() || audit.admits_refusal() {
            let (user, from) = (user_of(context), context.remote_addr.map(display));
            let (namespace, parameters) = (&*context.namespace, shortened(parameters));
            let error = failure.as_ref().map(|error| shortened(error.message()));
            tracing::info!(target: "audit", event = "change", user, from, namespace, call, %parameters, error);
        }
    }
}

fn user_of(context: &RequestContext) -> Option<&str> {
    context.principal.user().map(|name| &**name)
}

fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_refusals_is_counted_and_not_logged() {
        let audit = Audit::default();
        assert_eq!((0..1_000).filter(|_| audit.admits_refusal()).count(), 100);
        assert_eq!(audit.0.lock().unwrap().suppressed, 900);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(audit.admits_refusal());
    }
}
