//! A connection to the HTTP port: once it has logged in, it counts as a client's, and is closed when it idles.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use axum::http::HeaderMap;
use skein_node_env::{net::ConnectionInfo, tasks, watches::UpdateWatch as _};
use skein_node_grpc::Listing;
use skein_node_service::{ListenerPolicy, RequestContext, Service};
use tokio::{sync::watch, time};
use tokio_util::sync::CancellationToken;

/// How long a client has to read an answer and send its next request. Longer than common clients keep an idle
/// connection, so that they close it first.
const IDLE_MAX: Duration = Duration::from_mins(2);

/// State shared by the requests of one connection. Cheap to clone.
#[derive(Clone)]
pub struct HttpConnection(Arc<Shared>);

type TakeSlot = dyn Fn(&ConnectionInfo) -> bool + Send + Sync;

struct Shared {
    info: ConnectionInfo,
    listener: Arc<ListenerPolicy>,
    listing: Listing,
    take_slot: Box<TakeSlot>,
    is_busy: watch::Sender<bool>,
    watchdog: Once,
}

/// A request that has no answer yet.
pub(super) struct RequestGuard(HttpConnection);

impl HttpConnection {
    /// `take_slot` counts the connection as a client's, unless their limit is reached.
    pub fn new(
        info: ConnectionInfo,
        listener: Arc<ListenerPolicy>,
        listing: Listing,
        take_slot: impl Fn(&ConnectionInfo) -> bool + Send + Sync + 'static,
    ) -> Self {
        let (take_slot, is_busy) = (Box::new(take_slot), watch::Sender::new(false));
        Self(Arc::new(Shared {
            info,
            listener,
            listing: listing.for_http(),
            take_slot,
            is_busy,
            watchdog: Once::new(),
        }))
    }

    pub(super) fn info(&self) -> &ConnectionInfo {
        &self.0.info
    }

    pub(super) fn listener(&self) -> &Arc<ListenerPolicy> {
        &self.0.listener
    }

    pub(super) fn begin_request(&self) -> RequestGuard {
        self.0.is_busy.send_replace(true);
        RequestGuard(self.clone())
    }

    /// Shows the connection in the list of connections, with the caller of a request that has authenticated.
    pub(super) fn note_call(&self, service: &Service, context: &mut RequestContext, headers: &HeaderMap) {
        self.0.listing.note_call(service, context, headers);
    }

    /// Makes the connection safe from newer ones. At the limit of connections it stays among those of probes, and is
    /// served all the same: that is when an operator needs the console.
    pub(super) fn admit(&self) {
        let Shared { info, take_slot, is_busy, watchdog, .. } = &*self.0;
        take_slot(info);
        watchdog.call_once(|| drop(tasks::spawn(close_when_idle(is_busy.subscribe(), info.closed.clone()))));
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.0.is_busy.send_replace(false);
    }
}

async fn close_when_idle(mut is_busy: watch::Receiver<bool>, closed: CancellationToken) {
    loop {
        let was_busy = *is_busy.current_and_update();
        match time::timeout(IDLE_MAX, is_busy.changed()).await {
            Ok(Err(_gone)) => return,
            Err(_) if !was_busy => return closed.cancel(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_closed_when_it_idles_and_not_while_it_waits_for_an_answer() {
        let (closed, authenticated) = (CancellationToken::new(), CancellationToken::new());
        let remote_addr = ([127, 0, 0, 1], 1).into();
        let info =
            ConnectionInfo { remote_addr, closed: closed.clone(), client_certificate: None, authenticated };
        let connection =
            HttpConnection::new(info, Arc::default(), Listing::new(false, Arc::default()), |_| true);
        let busy = connection.begin_request();
        connection.admit();
        assert!(time::timeout(3 * IDLE_MAX, closed.cancelled()).await.is_err());
        drop(busy);
        let idle_since = time::Instant::now();
        closed.cancelled().await;
        assert_eq!(idle_since.elapsed(), IDLE_MAX);
    }
}
