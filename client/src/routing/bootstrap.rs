//! Identifies the cluster from the given servers.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::{self, Instant};

use super::connection::Connection;
use crate::{
    cause::Cause,
    config::{Security, Timeouts},
    error::ConnectError,
    retry::Backoff,
    topology::Topology,
};

/// How much longer to wait for a server that the others advertise as one of their nodes. It is unlikely to belong to
/// another cluster, and if its host has vanished, every new client waits this long.
const MEMBER_WAIT: Duration = Duration::from_millis(200);

/// The result of asking one server.
pub(super) type Answer = Result<(Connection, Topology), Cause>;

/// Asks all servers until at least one answers. Returns an answer for each, in their order; all views are of one
/// cluster.
pub(super) async fn find_cluster(
    servers: &[String],
    timeouts: Timeouts,
    security: &Arc<Security>,
) -> Result<Vec<Answer>, ConnectError> {
    let started = Instant::now();
    let deadline = started + timeouts.request;
    let mut backoff = Backoff::default();
    let mut answers: Vec<Answer> = servers.iter().map(|server| Err(Cause::no_answer(server))).collect();
    loop {
        ask_all(servers, &mut answers, timeouts, security, deadline).await;
        if answers.iter().any(Result::is_ok) {
            return check_one_cluster(&answers).map(|()| answers);
        }
        let failures: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().err()).collect();
        let delay = backoff.next_delay(rand::random());
        let retry_at = Instant::now() + delay;
        // Prefer a retryable cause: another server may still start, even if one address is not a node at all.
        let cause =
            *failures.iter().max_by_key(|cause| cause.is_retryable()).ok_or(ConnectError::NoServers)?;
        let is_over = retry_at >= deadline || !cause.is_retryable();
        let barred = servers.iter().zip(&failures).filter(|(_, cause)| cause.bars_connection());
        if let Some((server, cause)) = barred.min_by_key(|(_, cause)| !cause.is_denial()) {
            // Wait for a node that is starting. Addresses where nothing listens get only the connect timeout.
            let is_starting = |cause: &&Cause| cause.is_retryable() && !cause.was_never_sent();
            let has_hope = failures.iter().any(is_starting) || retry_at < started + timeouts.connect;
            if is_over || cause.is_denial() || !has_hope {
                return Err(ConnectError::Refused { server: server.clone(), cause: (*cause).clone() });
            }
        }
        if is_over {
            return Err(ConnectError::NoneAnswered { servers: servers.to_vec(), cause: cause.clone() });
        }
        time::sleep(delay).await;
    }
}

/// Asks all servers at once, except those that have refused the client. After the first answer the others still get the
/// connect timeout: if the fastest server decided, a list that names two clusters would lead to either.
async fn ask_all(
    servers: &[String],
    answers: &mut [Answer],
    timeouts: Timeouts,
    security: &Arc<Security>,
    mut deadline: Instant,
) {
    let (mut asked, mut pending, asked_at) = (FuturesUnordered::new(), Vec::new(), Instant::now());
    for (place, server) in servers.iter().enumerate() {
        if !answers[place].as_ref().is_err_and(Cause::bars_connection) {
            answers[place] = Err(Cause::no_answer(server));
            pending.push(server);
            asked.push(async move { (place, ask(server, timeouts, security).await) });
        }
    }
    while let Ok(Some((place, answer))) = time::timeout_at(deadline, asked.next()).await {
        if answer.as_ref().err().is_none_or(Cause::is_denial) {
            deadline = deadline.min(Instant::now() + timeouts.connect);
        }
        answers[place] = answer;
        pending.retain(|server| **server != servers[place]);
        let nodes = || answers.iter().flatten().flat_map(|(_, view)| &view.nodes);
        if pending.iter().all(|server| nodes().any(|node| node.grpc_address == **server)) {
            deadline = deadline.min(Instant::now() + asked_at.elapsed() + MEMBER_WAIT);
        }
    }
}

async fn ask(server: &str, timeouts: Timeouts, security: &Arc<Security>) -> Answer {
    let (connection, view) = Connection::open(server, timeouts, security).await?;
    security.check_level(server, view.feature_level)?;
    Ok((connection, view))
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
