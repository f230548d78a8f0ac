//! Decides whether and when a session or call that the node carries across leader changes tries again.

use std::time::Duration;

use skein_node_env::watches::ReadWatch as _;
use skein_proto::schema::node::Reason;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use super::{Effect, Error, ErrorKind, NodeHandles, RequestContext, errors, health::Health};

/// How long a session goes without a leader before its client gets the error.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// How long a unary call is repeated: longer than an election by Raft's timers. Then another node may serve it better.
const CALL_OUTAGE_MAX: Duration = Duration::from_secs(3);

/// The pause is a tenth of the outage so far, within these bounds. Consumers must be back within the new leader's
/// grace period, but thousands of them must not poll through a long outage.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The retries of one session.
pub struct Failover {
    stopping: watch::Receiver<bool>,
    outage_max: Duration,
    outage_since: Option<Instant>,
}

impl Failover {
    pub const fn new(stopping: watch::Receiver<bool>) -> Self {
        Self::with_outage_max(stopping, OUTAGE_MAX)
    }

    /// For a session with its own limit on the time without a leader.
    pub const fn with_outage_max(stopping: watch::Receiver<bool>, outage_max: Duration) -> Self {
        Self { stopping, outage_max, outage_since: None }
    }

    /// Ends the outage: a leader serves the session.
    pub const fn recovered(&mut self) {
        self.outage_since = None;
    }

    /// Pauses before the next attempt. Returns the error if no attempt should follow.
    pub async fn pause_after(&mut self, error: Error) -> Result<(), Error> {
        let outage = self.outage_since.get_or_insert_with(Instant::now).elapsed();
        if error.kind() != ErrorKind::Unavailable || outage >= self.outage_max {
            return Err(error);
        }
        time::sleep(backoff(outage)).await;
        if *self.stopping.current() { Err(errors::shutting_down()) } else { Ok(()) }
    }
}

/// Makes a unary call, and repeats it for the next leader if its client leaves the failover to this node. A sick node
/// does not, so that the client goes elsewhere. Only an idempotent call is repeated after an unknown outcome.
pub async fn call<R: Clone, T, F: Future<Output = Result<T, Error>>>(
    handles: &NodeHandles,
    context: &RequestContext,
    request: R,
    is_idempotent: bool,
    attempt: impl Fn(R) -> F,
) -> Result<T, Error> {
    if !context.fails_over {
        return attempt(request).await;
    }
    let failover = Failover::with_outage_max(handles.stopping.clone(), CALL_OUTAGE_MAX);
    let may_repeat = || !Health::new(handles).is_sick(handles.node);
    Box::pin(repeat_call(failover, may_repeat, is_idempotent, move || attempt(request.clone()))).await
}

async fn repeat_call<T, F: Future<Output = Result<T, Error>>>(
    mut failover: Failover,
    may_repeat: impl Fn() -> bool,
    is_idempotent: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Error> {
    let mut unknown_outcome = None;
    loop {
        let error = match attempt().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        if error.effect() == Effect::Unknown {
            unknown_outcome = Some(error.clone());
        }
        let is_leader_change = matches!(
            error.reason_code(),
            Some(Reason::NoLeader | Reason::NotLeader | Reason::OutcomeUnknown)
        );
        let repeats = is_leader_change && (is_idempotent || unknown_outcome.is_none()) && may_repeat();
        if let Err(last) = if repeats { failover.pause_after(error).await } else { Err(error) } {
            // A refusal by the next leader must not suggest that the last one did nothing.
            return Err(unknown_outcome.unwrap_or(last));
        }
    }
}

/// Returns the pause before the next attempt.
pub(crate) fn backoff(outage: Duration) -> Duration {
    (outage / 10).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_missing_leader_is_waited_for_and_not_for_ever() {
        let (stop, stopping) = watch::channel(false);
        let mut failover = Failover::new(stopping);
        assert_eq!(failover.pause_after(errors::group_moved()).await, Err(errors::group_moved()));
        let began = Instant::now();
        while failover.pause_after(errors::leader_gone()).await.is_ok() {}
        assert!((OUTAGE_MAX..=OUTAGE_MAX + PAUSE_MAX).contains(&began.elapsed()));
        failover.recovered();
        assert_eq!(failover.pause_after(errors::leader_gone()).await, Ok(()));
        stop.send_replace(true);
        assert_eq!(failover.pause_after(errors::leader_gone()).await, Err(errors::shutting_down()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_repeated_only_where_that_is_safe_and_never_hides_an_unknown_outcome() {
        let (gone, unknown, refused) =
            (errors::leader_gone, || errors::connection_broke(""), || errors::queue_not_found("q"));
        for (is_idempotent, failures, expected) in [
            (false, vec![gone(), gone()], Ok(())),
            (false, vec![gone(), unknown()], Err(unknown())),
            (false, vec![gone(), refused()], Err(refused())),
            (true, vec![unknown(), gone()], Ok(())),
            (true, vec![unknown(), refused()], Err(unknown())),
            (true, vec![gone(); 1_000], Err(gone())),
        ] {
            let failover = Failover::with_outage_max(watch::channel(false).1, CALL_OUTAGE_MAX);
            let mut failures = failures.into_iter();
            let attempt = || std::future::ready(failures.next().map_or(Ok(()), Err));
            assert_eq!(repeat_call(failover, || true, is_idempotent, attempt).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_not_repeated_for_ever_if_its_attempts_are_slow_nor_at_all_on_a_sick_node() {
        for (may_repeat, attempt_count) in [(true, 2), (false, 1)] {
            let failover = Failover::with_outage_max(watch::channel(false).1, CALL_OUTAGE_MAX);
            let mut attempts = 0..10;
            let attempt = || {
                let is_failing = attempts.next().is_some();
                async move {
                    time::sleep(2 * CALL_OUTAGE_MAX).await;
                    if is_failing { Err(errors::leader_gone()) } else { Ok(()) }
                }
            };
            assert_eq!(repeat_call(failover, || may_repeat, true, attempt).await, Err(errors::leader_gone()));
            assert_eq!(attempts.start, attempt_count);
        }
    }
}
