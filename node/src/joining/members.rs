//! Asks the members of a cluster in turn, until one of them decides.

use std::time::Duration;

use tonic::{Code, Status, transport::Endpoint};

use super::JoinError;

/// How long to wait for a node's answer before asking the next one.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before all nodes are asked again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// How many rounds pass between two log lines that say that no node lets this one in.
const LOG_EVERY: u32 = 20;

/// Why a member did not help.
#[derive(Debug)]
pub(super) enum Failure {
    /// Every member would answer the same.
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

/// Asks one member after the other, until one answers or refuses for good, or all are unfit.
pub(super) async fn ask_all<T, F: Future<Output = Result<T, Failure>>>(
    addresses: &[String],
    ask: impl Fn(String) -> F,
) -> Result<T, JoinError> {
    if addresses.is_empty() {
        return Err(JoinError::Refused(
            "neither the token nor cluster.members names another node".to_owned(),
        ));
    }
    for round in 0_u32.. {
        let (mut reasons, mut may_change) = (Vec::new(), false);
        for address in addresses {
            let reason = match ask(address.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(Failure::Refused(reason)) => return Err(JoinError::Refused(reason)),
                Err(Failure::Unfit(reason)) => reason,
                Err(Failure::Unavailable(reason)) => {
                    may_change = true;
                    reason
                }
            };
            match reasons.iter_mut().find(|(_, known)| *known == reason) {
                Some((members, _)) => *members = format!("{members}, {address}"),
                None => reasons.push((address.clone(), reason)),
            }
        }
        let reasons: Vec<_> =
            reasons.iter().map(|(members, reason)| format!("{members}: {reason}")).collect();
        let reason = reasons.join("; ");
        if !may_change {
            return Err(JoinError::Refused(reason));
        }
        if round % LOG_EVERY == 0 {
            tracing::info!(reason, "no member has admitted this node yet; retrying");
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
    unreachable!("members are asked until one answers")
}
