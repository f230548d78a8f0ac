//! Leases the records of a ShareFetch, within one limit for all its partitions.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use skein_node_core::dispatch::Credit;
use skein_node_env::watches::UpdateWatch as _;
use skein_node_service_base::RequestContext;
use tokio::time;

use super::{
    ShareFetch, ShareFetchService, ShareResponse,
    read::{Capacity, ShareSource},
};
use crate::records::{PartitionError, fetch::response_bytes_max};

/// The most records of a response, as for the native Receive.
const RECORDS_MAX: u32 = 10_000;

/// While a download is awaited, the other partitions are looked at this often.
const COLD_PAUSE_MAX: Duration = Duration::from_millis(50);

impl ShareFetchService {
    /// Adds the records that are ready to a response, or else the first that come.
    pub(super) async fn acquire(
        &self,
        context: &RequestContext,
        mut sources: Vec<ShareSource<'_>>,
        fetch: &ShareFetch,
        hurried: impl Future<Output = ()> + Send,
        response: &mut ShareResponse,
    ) {
        let (state, access, mut changes) = (&self.fetches, self.guard.access(), self.leaders.changes());
        // The client can mend other errors by looking up leaders. After these, it would only ask again.
        let is_urgent = |error: &PartitionError| !matches!(error, PartitionError::Failed(_));
        let has_failed =
            response.partitions.values().any(|outcome| outcome.fetch_error.as_ref().is_some_and(is_urgent));
        let wait_max = state.wait_max(*changes.current_and_update(), false);
        let timeout = time::sleep(if has_failed { Duration::ZERO } else { fetch.wait.min(wait_max) });
        let mut ended = pin!(async {
            tokio::select! {
                () = timeout => {}
                () = hurried => {}
                Ok(()) = changes.changed() => {}
            }
        });
        let (records, bytes_max) =
            (fetch.records_max.min(RECORDS_MAX), response_bytes_max(&self.deliveries, fetch.bytes_max));
        loop {
            // Each partition is sometimes the first, so none starves behind others that fill the response.
            let first = state.first_of(sources.len());
            sources.rotate_left(first);
            let has_ended =
                lease(&mut sources, Credit { messages: records, bytes: bytes_max as u64 }, &mut ended).await;
            let blocks =
                || sources.iter().flat_map(|source| &source.items).map(|item| item.slice.length as usize);
            let bytes = blocks().sum::<usize>().min(blocks().fold(bytes_max, usize::max));
            // The caller may have lost its rights meanwhile. It asks again at once.
            let may_read = bytes > 0 && Arc::ptr_eq(&access, &self.guard.access());
            let reservation = if may_read { self.deliveries.reserve(bytes).await.ok() } else { None };
            let records = if reservation.is_some() { records } else { 0 };
            let (mut capacity, mut has_unmatched) = (Capacity { records, bytes_max, used_bytes: 0 }, false);
            let mut awaited = None;
            for source in &mut sources {
                if !source.items.is_empty() {
                    let outcome = response.partitions.entry(source.partition).or_default();
                    let downloads = source.local.server.bodies().cold().finished();
                    let (has_settled, awaits_cold) =
                        source.read(&self.compressor, &mut capacity, outcome).await;
                    has_unmatched |= has_settled;
                    awaited = awaited.or(awaits_cold.then_some(downloads));
                }
            }
            let may_find_more = has_unmatched || awaited.is_some();
            if capacity.used_bytes > 0 || !may_find_more || has_ended || (&mut ended).now_or_never().is_some()
            {
                let charge = reservation.map(|reserved| reserved.hand_over(capacity.used_bytes, context));
                response.charge = charge.unwrap_or_default();
                return;
            }
            drop(reservation);
            if let Some(mut downloads) = awaited.filter(|_| !has_unmatched) {
                tokio::select! {
                    biased;
                    () = &mut ended => return,
                    _ = time::timeout(COLD_PAUSE_MAX, downloads.changed()) => {}
                }
            }
        }
    }
}

/// Offers the credit to one partition after the other, and waits if none takes any. Records that arrive in several
/// partitions at once may exceed it. Returns whether the wait has `ended`.
async fn lease(sources: &mut [ShareSource<'_>], credit: Credit, ended: impl Future<Output = ()>) -> bool {
    let (mut left, mut started, mut has_ended) = (credit, 0, false);
    for source in &mut *sources {
        started += 1;
        source.consumer.start(left).await;
        source.take_waiting();
        for item in &source.items {
            left.messages = left.messages.saturating_sub(item.delivery.count);
            left.bytes = left.bytes.saturating_sub(item.delivery.bytes);
        }
        if left.messages == 0 || left.bytes == 0 {
            break;
        }
    }
    if left == credit {
        let mut arrivals = FuturesUnordered::new();
        for ShareSource { consumer, items, .. } in &mut *sources {
            arrivals.push(consumer.subscription.outbox().receive(items, 1));
        }
        tokio::select! {
            biased;
            Some(_) = arrivals.next() => {}
            () = ended => has_ended = true,
        }
    }
    for source in &mut sources[..started] {
        source.consumer.stop().await;
        source.take_waiting();
    }
    has_ended
}
