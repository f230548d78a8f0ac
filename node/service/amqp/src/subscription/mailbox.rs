//! The requests of a consume stream that the service has not taken yet.

use std::{
    collections::VecDeque,
    sync::{Arc, MutexGuard},
    task::{Poll, Waker},
};

use futures::{StreamExt as _, stream};
use skein_node_env::lock::Mutex;
use skein_node_service_base::Requests;
use skein_proto::schema::node::{ConsumeRequest, consume_request::Request};

/// The sending end. Sending never waits: each settlement ends a delivery, so the limit on unacked messages bounds them,
/// and a credit replaces the pending one. Dropping it ends the requests.
pub(super) struct Mailbox(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// It goes first, so that a settlement frees no capacity that a lower credit was meant to take away.
    credit: Option<Request>,
    others: VecDeque<Request>,
    receiver: Option<Waker>,
    is_closed: bool,
}

impl Mailbox {
    pub(super) fn new() -> (Self, Requests<ConsumeRequest>) {
        let shared = Arc::<Mutex<State>>::default();
        let mailbox = Self(Arc::clone(&shared));
        let requests = stream::poll_fn(move |cx| {
            let mut state = lock(&shared);
            match state.credit.take().or_else(|| state.others.pop_front()) {
                None if state.is_closed => Poll::Ready(None),
                None => {
                    state.receiver = Some(cx.waker().clone());
                    Poll::Pending
                }
                request => Poll::Ready(Some(ConsumeRequest { request })),
            }
        });
        (mailbox, requests.boxed())
    }

    pub(super) fn send(&self, request: Request) {
        self.change(|state| match request {
            Request::Credit(_) => state.credit = Some(request),
            _ => state.others.push_back(request),
        });
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.0);
        change(&mut state);
        let receiver = state.receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        self.change(|state| state.is_closed = true);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock()
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::node::{Cancel, Credit};

    use super::*;

    #[tokio::test]
    async fn only_the_newest_credit_waits_and_nothing_is_lost_at_the_end() {
        let (mailbox, requests) = Mailbox::new();
        let credit = |messages| Request::Credit(Credit { messages, bytes: 0 });
        [credit(1), Request::Cancel(Cancel {}), credit(2)]
            .into_iter()
            .for_each(|request| mailbox.send(request));
        drop(mailbox);
        let taken: Vec<_> = requests.map(|request| request.request.unwrap()).collect().await;
        assert_eq!(taken, [credit(2), Request::Cancel(Cancel {})]);
    }
}
