//! Finds out from the given servers which cluster is meant.

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{self, Instant};

use super::connection::Connection;
use crate::{cause::Cause, config::Timeouts, error::ConnectError, retry::Backoff, topology::Topology};

/// What came of asking one server.
pub(super) type Answer = Result<(Connection, Topology), Cause>;

/// Asks all servers until at least one answers. Returns an answer for each, in their order; all views are of one
/// cluster.
pub(super) async fn find_cluster(
    servers: &[String],
    timeouts: Timeouts,
) -> Result<Vec<Answer>, ConnectError> {
    let deadline = Instant::now() + timeouts.request;
    let mut backoff = Backoff::default();
    loop {
        let answers = ask_all(servers, timeouts, deadline).await;
        if answers.iter().any(Result::is_ok) {
            return check_one_cluster(&answers).map(|()| answers);
        }
        // Another server may yet start, whatever one that is no node says.
        let failures = answers.into_iter().filter_map(Result::err);
        let cause = failures.max_by_key(Cause::is_retryable).ok_or(ConnectError::NoServers)?;
        let delay = backoff.next_delay(rand::random());
        if Instant::now() + delay >= deadline || !cause.is_retryable() {
            return Err(ConnectError::NoneAnswered { servers: servers.to_vec(), cause });
        }
        time::sleep(delay).await;
    }
}

/// Asks all servers at once. After the first answer the others still get the connect timeout: if the fastest server
/// decided, a list that names two clusters would lead to either.
async fn ask_all(servers: &[String], timeouts: Timeouts, mut deadline: Instant) -> Vec<Answer> {
    let mut answers: Vec<Answer> = servers.iter().map(|server| Err(Cause::no_answer(server))).collect();
    let mut asked = FuturesUnordered::new();
    for (place, server) in servers.iter().enumerate() {
        asked.push(async move { (place, Connection::open(server, timeouts).await) });
    }
    while let Ok(Some((place, answer))) = time::timeout_at(deadline, asked.next()).await {
        if answer.is_ok() {
            deadline = deadline.min(Instant::now() + timeouts.connect);
        }
        answers[place] = answer;
    }
    answers
}

fn check_one_cluster(answers: &[Answer]) -> Result<(), ConnectError> {
    let mut answered = answers.iter().flatten();
    let Some(first) = answered.next() else { return Ok(()) };
    let Some(other) = answered.find(|(_, view)| view.cluster_id != first.1.cluster_id) else { return Ok(()) };
    Err(ConnectError::DifferentClusters {
        servers: [first, other].map(|(connection, _)| connection.address.clone()),
        cluster_ids: [first, other].map(|(_, view)| view.cluster_id.clone()),
    })
}
