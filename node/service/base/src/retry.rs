//! Carries an idempotent call across changes of leader, for clients that do not retry by themselves.

use std::time::Duration;

use skein_node_env::watches::ReadWatch as _;
use skein_proto::schema::node::Reason;
use tokio::time::{self, Instant};

use crate::{Error, ErrorKind, NodeHandles, Origin, RequestContext, failover::backoff, health::Health};

/// How long a call goes without a leader before its client gets the error.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The same on a node whose disk is stalled, which may itself be the cause: enough for it to hand its shards over.
const STALLED_OUTAGE_MAX: Duration = Duration::from_millis(200);

/// How long one attempt may take. A leader that freezes never answers, and another one has long been elected by then.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);

/// Repeats `attempt` while it fails as unavailable, also after an unknown outcome. A call that another node has
/// forwarded is attempted once: that node retries.
pub async fn across_leaders<T, F: Future<Output = Result<T, Error>>>(
    handles: &NodeHandles,
    context: &RequestContext,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Error> {
    let attempt = move || Box::pin(attempt());
    let gives_up = |outage: Duration| {
        let is_stalled = outage >= STALLED_OUTAGE_MAX && Health::new(handles).is_stalled();
        is_stalled || *handles.stopping.current()
    };
    context.until_deadline(repeat(gives_up, context.origin, attempt)).await
}

async fn repeat<T, F: Future<Output = Result<T, Error>>>(
    gives_up: impl Fn(Duration) -> bool,
    origin: Origin,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        let error = match time::timeout(ATTEMPT_MAX, attempt()).await {
            Ok(Err(error)) if error.kind() == ErrorKind::Unavailable => error,
            Ok(answer) => return answer,
            Err(_) => no_answer(),
        };
        let outage = began.elapsed();
        if origin == Origin::Peer || outage >= OUTAGE_MAX || gives_up(outage) {
            return Err(error);
        }
        time::sleep(backoff(outage)).await;
    }
}

fn no_answer() -> Error {
    let message =
        "the leader does not answer: the call may have taken effect or not; making it again is safe";
    Error::new(ErrorKind::Unavailable, Reason::OutcomeUnknown, message)
}

#[cfg(test)]
mod tests {
    use std::future;

    use futures::FutureExt as _;

    use super::*;
    use crate::errors;

    #[tokio::test(start_paused = true)]
    async fn only_a_missing_leader_is_waited_for_and_not_for_ever() {
        let mut attempts = [
            future::ready(Err(errors::leader_gone())).boxed(),
            future::pending().boxed(),
            future::ready(Err(errors::queue_not_found("q"))).boxed(),
            future::ready(Ok(())).boxed(),
        ]
        .into_iter();
        let answer = repeat(|_| false, Origin::Client, || attempts.next().unwrap()).await;
        assert_eq!(answer, Err(errors::queue_not_found("q")));

        let gone = || future::ready(Err::<(), _>(errors::leader_gone()));
        let began = Instant::now();
        assert_eq!(repeat(|_| false, Origin::Peer, gone).await, Err(errors::leader_gone()));
        assert_eq!(began.elapsed(), Duration::ZERO, "the node that has forwarded the call retries");
        assert_eq!(repeat(|_| false, Origin::Client, gone).await, Err(errors::leader_gone()));
        assert!((OUTAGE_MAX..=OUTAGE_MAX + 2 * backoff(OUTAGE_MAX)).contains(&began.elapsed()));
    }
}
