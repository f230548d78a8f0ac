//! Distinguishes a node that throttles a stream for a rate quota from one that is stuck.

use std::{convert::Infallible, time::Duration};

use tokio::time::{self, Instant};

use super::partition_stream::Shared;
use crate::{access::Quota, client::Client};

/// Quotas are checked this many times per timeout, which leaves time for the answer.
const CHECKS_PER_TIMEOUT: u32 = 4;

/// Keeps messages from timing out while their stream is open and a rate quota applies. At a low rate, a single batch
/// may take longer than the timeout.
pub(super) async fn wait_out(client: Client, shared: &Shared, timeout: Duration) -> Infallible {
    let interval = timeout / CHECKS_PER_TIMEOUT;
    loop {
        time::sleep(interval.max(Duration::from_millis(1))).await;
        let is_held_back = shared.lock().is_held_back(Instant::now(), interval);
        if is_held_back && has_rate_quota(&client).await {
            shared.lock().note_progress(Instant::now());
        }
    }
}

async fn has_rate_quota(client: &Client) -> bool {
    let has_rate = |quota: Quota| quota.publish_messages_per_s.or(quota.publish_bytes_per_s).is_some();
    let (identity, namespaces) = tokio::join!(client.who_am_i(), client.namespaces_without_types());
    let own = namespaces.into_iter().flatten().find(|namespace| namespace.name == client.namespace());
    let user = identity.ok().and_then(|identity| identity.user);
    user.is_some_and(|user| has_rate(user.quota))
        || own.is_some_and(|namespace| has_rate(namespace.quota.unwrap_or_default().into()))
}
