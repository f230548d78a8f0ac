//! Asks the members of a cluster until one of them admits this node, or they refuse it.

use std::time::Duration;

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{self, Instant};
use tonic::{Code, Status, transport::Endpoint};

use super::JoinError;

/// How long to wait for a member's answer.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between the first calls to two members. A silent member delays the next one by no more than this.
const STAGGER: Duration = Duration::from_millis(250);

/// The pause before a member is asked again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// How long a refusal waits for the members that are unavailable. Nodes that return after a recovery has declared them
/// lost know no newer invitation, and refuse a valid token.
const REFUSAL_WAIT: Duration = Duration::from_secs(10);

/// The time between two log lines that say that no member admits this node.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a member did not help.
#[derive(Debug)]
pub(super) enum Failure {
    /// Every member that is up to date would answer the same.
    Refused(String),
    /// This member will not help, but another one may.
    Unfit(String),
    /// It may help later.
    Unavailable(String),
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented => Self::Refused(message),
            _ => Self::Unavailable(message),
        }
    }
}

pub(super) fn endpoint(address: &str) -> Result<Endpoint, Failure> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint.map_err(|error| Failure::Unfit(error.to_string()))?.timeout(CALL_TIMEOUT))
}

/// Returns the first answer of any member. Fails when no member may help later, or [`REFUSAL_WAIT`] after a refusal.
pub(super) async fn ask_all<T, F: Future<Output = Result<T, Failure>>>(
    addresses: &[String],
    ask: impl Fn(String) -> F,
) -> Result<T, JoinError> {
    if addresses.is_empty() {
        return Err(JoinError::Refused(
            "neither the token nor cluster.members names another node".to_owned(),
        ));
    }
    let ask_after = async |member: usize, pause: Duration| {
        time::sleep(pause).await;
        (member, ask(addresses[member].clone()).await)
    };
    let mut calls: FuturesUnordered<_> =
        (0..addresses.len()).zip(0..).map(|(member, turn)| ask_after(member, STAGGER * turn)).collect();
    let mut failures = Failures::new(addresses);
    let (mut deadline, mut next_log) = (None, Instant::now());
    while failures.may_change() {
        let next = match deadline {
            Some(deadline) => time::timeout_at(deadline, calls.next()).await.ok().flatten(),
            None => calls.next().await,
        };
        let (member, failure) = match next {
            Some((_, Ok(answer))) => return Ok(answer),
            Some((member, Err(failure))) => (member, failure),
            None => break,
        };
        match failure {
            Failure::Refused(_) => deadline = deadline.or(Some(Instant::now() + REFUSAL_WAIT)),
            Failure::Unfit(_) | Failure::Unavailable(_) => calls.push(ask_after(member, RETRY_AFTER)),
        }
        failures.latest[member] = Some(failure);
        if failures.is_complete() && failures.may_change() && Instant::now() >= next_log {
            tracing::info!(reason = failures.describe(), "no member has admitted this node yet; retrying");
            next_log = Instant::now() + LOG_INTERVAL;
        }
    }
    Err(JoinError::Refused(failures.refusal().map_or_else(|| failures.describe(), str::to_owned)))
}

/// The latest failure of each member.
struct Failures<'a> {
    addresses: &'a [String],
    latest: Vec<Option<Failure>>,
}

impl<'a> Failures<'a> {
    fn new(addresses: &'a [String]) -> Self {
        Self { addresses, latest: addresses.iter().map(|_| None).collect() }
    }

    fn is_complete(&self) -> bool {
        self.latest.iter().all(Option::is_some)
    }

    fn may_change(&self) -> bool {
        self.latest.iter().any(|failure| matches!(failure, None | Some(Failure::Unavailable(_))))
    }

    /// Returns the reason of the members that have refused, unless they differ.
    fn refusal(&self) -> Option<&str> {
        let mut reasons = self.latest.iter().filter_map(|failure| match failure {
            Some(Failure::Refused(reason)) => Some(reason.as_str()),
            _ => None,
        });
        reasons.next().filter(|first| reasons.all(|other| other == *first))
    }

    /// Lists each reason once, after the members that gave it.
    fn describe(&self) -> String {
        let mut reasons: Vec<(String, &str)> = Vec::new();
        for (address, failure) in self.addresses.iter().zip(&self.latest) {
            let Some(Failure::Refused(reason) | Failure::Unfit(reason) | Failure::Unavailable(reason)) =
                failure
            else {
                continue;
            };
            match reasons.iter_mut().find(|(_, known)| known == reason) {
                Some((members, _)) => *members = format!("{members}, {address}"),
                None => reasons.push((address.clone(), reason)),
            }
        }
        let reasons: Vec<_> =
            reasons.iter().map(|(members, reason)| format!("{members}: {reason}")).collect();
        reasons.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks members that behave as they are named. Returns the result and the time that it took.
    async fn join(members: &[&str]) -> (Result<String, String>, Duration) {
        let start = Instant::now();
        let ask = async |member: String| match member.as_str() {
            "refuses" => Err(Failure::Refused("unknown token".to_owned())),
            "unfit" => Err(Failure::Unfit("no key".to_owned())),
            "silent" => {
                time::sleep(CALL_TIMEOUT).await;
                Err(Failure::Unavailable("timed out".to_owned()))
            }
            "late" if start.elapsed() < REFUSAL_WAIT / 2 => Err(Failure::Unavailable("busy".to_owned())),
            "very late" if start.elapsed() < REFUSAL_WAIT * 6 => Err(Failure::Unavailable("busy".to_owned())),
            _ => Ok(member),
        };
        let members: Vec<_> = members.iter().map(|&member| member.to_owned()).collect();
        (ask_all(&members, ask).await.map_err(|error| error.to_string()), start.elapsed())
    }

    fn refused(reason: &str) -> Result<String, String> {
        Err(format!("the cluster refuses this node: {reason}"))
    }

    #[tokio::test(start_paused = true)]
    async fn silent_members_hardly_delay_the_one_that_answers() {
        assert_eq!(join(&["silent", "silent", "admits"]).await, (Ok("admits".to_owned()), STAGGER * 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_waits_for_a_member_that_may_know_better() {
        assert_eq!(join(&["refuses", "refuses", "late"]).await.0, Ok("late".to_owned()));
        assert_eq!(join(&["refuses", "silent"]).await, (refused("unknown token"), REFUSAL_WAIT));
    }

    #[tokio::test(start_paused = true)]
    async fn the_node_gives_up_once_no_member_may_help() {
        assert_eq!(join(&["unfit", "refuses"]).await, (refused("unknown token"), STAGGER));
        assert_eq!(join(&["unfit", "unfit"]).await, (refused("unfit, unfit: no key"), STAGGER));
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_refusal_the_node_keeps_asking() {
        assert_eq!(join(&["unfit", "very late"]).await.0, Ok("very late".to_owned()));
    }
}
