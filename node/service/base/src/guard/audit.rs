//! The audit log: logins, refusals and administrative changes, as log lines with the target `audit`.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use skein_node_auth::Login;
use skein_node_core::broker::Position;
use skein_node_env::lock::Mutex;
use skein_proto::{limits::NAME_BYTES_MAX, names, schema::node::Reason};
use tokio::time::Instant;
use tracing::field::display;

use crate::{Effect, Error, ErrorKind, RequestContext};

/// The most refusals that are logged in a second. Anybody can cause them, and must not fill the disk with it.
const REFUSALS_PER_S_MAX: u32 = 100;

/// The most bytes of a client's text in one field, other than the parameters of a change.
const TEXT_BYTES_MAX: usize = 2_048;

/// The most bytes of parameters in one line: half of the length at which container runtimes split lines.
const PART_BYTES_MAX: usize = 8 << 10;

/// The most bytes of parameters in all lines of a change: more than 1,000 of the longest ACLs take.
const CHANGE_BYTES_MAX: usize = 2 << 20;

/// How often an event that clients repeat every few seconds, such as a scraper's login, is logged.
const REPEATED_AFTER: Duration = Duration::from_mins(10);

/// How many commits of one connection and group are logged in that time: more than a person makes with a tool.
const COMMITS_LOGGED_MAX: u32 = 5;

/// The most such events that are remembered: one for each user. Beyond that, some are logged again sooner.
const RECENT_MAX: usize = skein_proto::limits::USERS_MAX;

/// Writes the audit log of one node.
#[derive(Default)]
pub struct Audit {
    refusals: Mutex<Refusals>,
    /// Since when, and how often, each repeated event has been logged.
    recent: Mutex<BTreeMap<String, (Instant, u32)>>,
}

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
    /// Logs the login of a request to an API that keeps no track of connections, unless it repeats a recent one.
    pub fn login_to(&self, api: &'static str, context: &RequestContext) {
        let Some(login) = &context.login else { return };
        let (user, method, from) = (login.name(), login.method(), context.remote_addr);
        let (subject, host) = (holder_of(context), from.map(|from| from.ip()));
        if self.admits_repeated(format!("{api} {user:?} {method} {host:?} {subject:?}"), 1) {
            let (from, subject) = (from.map(display), subject.as_deref());
            tracing::info!(target: "audit", event = "login", ?user, method, from, api, subject);
        }
    }

    /// Whether a commit that may be a consumer's or a tool's is logged. Only a consumer goes on committing.
    pub fn admits_commit(&self, context: &RequestContext, group: &str) -> bool {
        self.admits_repeated(format!("commit {group:?} {:?}", context.remote_addr), COMMITS_LOGGED_MAX)
    }

    /// Logs that a caller has read the definitions of a namespace, or else of all, with their users.
    pub fn export(context: &RequestContext, namespace: Option<&str>) {
        let (user, from) = (user_of(context), context.remote_addr.map(display));
        let (call, subject) = ("ExportDefinitions", holder_of(context));
        tracing::info!(target: "audit", event = "export", user, from, namespace, call, subject = subject.as_deref());
    }

    /// Logs that a user's consumer has created a group by joining it. Only the leader of the queue knows that.
    pub fn group_created(
        context: &RequestContext,
        call: &str,
        qualified: &str,
        group: &str,
        start: Position,
    ) {
        // The default group comes with every reply queue.
        if user_of(context).is_some() && group != names::DEFAULT_GROUP {
            let (namespace, queue) = names::split(qualified);
            let parameters = format!("queue: {queue:?}, created_group: {group:?}, start: {start:?}");
            write_change(context, namespace, call, &parameters, None);
        }
    }

    pub(super) fn login(context: &RequestContext, login: &Login) {
        let (user, from) = (login.name(), context.remote_addr.map(display));
        let subject = context.subject().or(login.holder()).map(|subject| shortened(subject, TEXT_BYTES_MAX));
        let subject = subject.as_deref();
        tracing::info!(target: "audit", event = "login", ?user, method = login.method(), from, subject);
    }

    pub(super) fn login_without_user(context: &RequestContext) {
        let (user, from, subject) = (user_of(context), context.remote_addr.map(display), context.subject());
        tracing::info!(target: "audit", event = "login", user, method = "certificate", from, subject);
    }

    pub(super) fn login_failed(&self, context: &RequestContext, user: Option<&str>, error: &Error) {
        if self.admits_refusal() {
            let (user, why) = (user.map(|user| shortened(user, NAME_BYTES_MAX)), why(error));
            let (user, from) = (user.as_deref(), context.remote_addr.map(display));
            tracing::info!(target: "audit", event = "login_failed", user, from, why = &*why);
        }
    }

    /// Logs a call that was refused, or a stream that was revoked.
    pub(super) fn refused(&self, event: &str, context: &RequestContext, call: &str, error: &Error) {
        if self.admits_refusal() {
            let (user, from) = (user_of(context), context.remote_addr.map(display));
            let (namespace, why) = (shortened(&context.namespace, NAME_BYTES_MAX), why(error));
            let subject = holder_of(context);
            let (namespace, subject) = (&*namespace, subject.as_deref());
            tracing::info!(target: "audit", event, user, from, namespace, call, why = &*why, subject);
        }
    }

    /// Begins a change that the caller is allowed to ask for. `parameters` has its users' text quoted already, and a
    /// line for each item that is to be logged by itself.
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
        let count = std::mem::take(&mut self.refusals.lock().suppressed);
        if count > 0 {
            tracing::info!(target: "audit", event = "refusals_suppressed", count);
        }
    }

    fn admits_repeated(&self, event: String, count_max: u32) -> bool {
        let mut recent = self.recent.lock();
        if recent.len() >= RECENT_MAX && !recent.contains_key(&event) {
            recent.clear();
        }
        let (since, count) = recent.entry(event).or_insert_with(|| (Instant::now(), 0));
        if since.elapsed() >= REPEATED_AFTER {
            (*since, *count) = (Instant::now(), 0);
        }
        *count = count.saturating_add(1);
        *count <= count_max
    }

    fn admits_refusal(&self) -> bool {
        let mut refusals = self.refusals.lock();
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
            write_change(context, &context.namespace, call, parameters, failure.as_ref());
        }
    }
}

fn write_change(
    context: &RequestContext,
    namespace: &str,
    call: &str,
    parameters: &str,
    failure: Option<&Error>,
) {
    let is_void = failure.is_some_and(|error| error.effect() == Effect::NotApplied);
    let parameters = shortened(parameters, if is_void { TEXT_BYTES_MAX } else { CHANGE_BYTES_MAX });
    let (namespace, error) = (shortened(namespace, NAME_BYTES_MAX), failure.map(why));
    let (namespace, error, parts) = (&*namespace, error.as_deref(), parts(&parameters));
    let subject = holder_of(context);
    let subject = subject.as_deref();
    for (number, parameters) in (1..).zip(&parts) {
        let (user, from) = (user_of(context), context.remote_addr.map(display));
        let part = (parts.len() > 1).then(|| display(format!("{number}/{}", parts.len())));
        tracing::info!(
            target: "audit",
            event = "change", user, subject, from, namespace, call, part, %parameters, error
        );
    }
}

/// Splits parameters into those of each line.
fn parts(parameters: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for mut rest in parameters.split('\n') {
        while rest.len() > PART_BYTES_MAX {
            // Where possible between two values, so that a search finds each whole.
            let most = &rest[..rest.floor_char_boundary(PART_BYTES_MAX)];
            let (part, more) = rest.split_at(most.rfind(", ").map_or(most.len(), |at| at + 2));
            parts.push(part);
            rest = more;
        }
        parts.push(rest);
    }
    parts
}

fn user_of(context: &RequestContext) -> Option<&str> {
    context.principal.user().map(|name| &**name)
}

/// Returns who has logged in, if a rule lets many share the user.
fn holder_of(context: &RequestContext) -> Option<Cow<'_, str>> {
    Some(shortened(context.login.as_ref()?.holder()?, TEXT_BYTES_MAX))
}

fn why(error: &Error) -> Cow<'_, str> {
    shortened(error.message(), TEXT_BYTES_MAX)
}

fn shortened(text: &str, bytes_max: usize) -> Cow<'_, str> {
    match text.split_at(text.floor_char_boundary(bytes_max)) {
        (whole, "") => whole.into(),
        (start, rest) => format!("{start}[{} more bytes]", rest.len()).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_refusals_is_counted_and_not_logged() {
        let audit = Audit::default();
        assert_eq!((0..1_000).filter(|_| audit.admits_refusal()).count(), 100);
        assert_eq!(audit.refusals.lock().suppressed, 900);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(audit.admits_refusal());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_polls_is_logged_again_after_a_while() {
        let audit = Audit::default();
        let is_logged = |user: &str| audit.admits_repeated(user.to_owned(), 1);
        assert_eq!(["ann", "ann", "bob"].map(is_logged), [true, false, true]);
        tokio::time::advance(REPEATED_AFTER).await;
        assert_eq!(["ann", "ann"].map(is_logged), [true, false]);
    }
}
