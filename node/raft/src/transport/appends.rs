//! Append requests on their way to a follower, and the guard that ends them.

use std::{
    collections::BTreeSet,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures::{
    FutureExt as _, Stream, StreamExt as _,
    stream::{self, BoxStream},
};
use skein_node_env::{lock::Mutex, watches::ReadWatch as _};
use skein_proto::ids::NodeId;
use tokio::sync::watch;

use super::{AppendResults, TransportError};
use crate::wire::AppendRequest;

/// Append requests on their way to a follower. They end when nothing waits for the answers any more. This is a type of
/// its own because the compiler cannot see that a future holding a boxed stream of any lifetime is `Send`.
pub struct AppendRequests(Shared);

/// Held by the task that waits for the answers. Dropping it ends the requests and drops the openraft stream that they
/// come from, wherever [`AppendRequests`] is by then. Otherwise a connection to a stalled node would keep that stream
/// for as long as the connection lives, and with it openraft's lock on reading the log for that node.
pub(crate) struct AppendGuard(Shared);

type Shared = Arc<Mutex<Requests>>;

#[derive(Default)]
struct Requests {
    /// `None` once nothing waits for answers any more.
    stream: Option<BoxStream<'static, AppendRequest>>,
    waker: Option<Waker>,
}

impl AppendRequests {
    pub(crate) fn new(stream: impl Stream<Item = AppendRequest> + Send + 'static) -> (Self, AppendGuard) {
        let shared = Shared::new(Mutex::new(Requests { stream: Some(stream.boxed()), waker: None }));
        (Self(Arc::clone(&shared)), AppendGuard(shared))
    }
}

impl Stream for AppendRequests {
    type Item = AppendRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<AppendRequest>> {
        let mut requests = self.0.lock();
        if !requests.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            requests.waker = Some(context.waker().clone());
        }
        match &mut requests.stream {
            Some(stream) => stream.poll_next_unpin(context),
            None => Poll::Ready(None),
        }
    }
}

impl Drop for AppendGuard {
    fn drop(&mut self) {
        let Requests { stream, waker } = std::mem::take(&mut *self.0.lock());
        drop(stream);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// Waits until a follower is abandoned, and returns the error that its answers end with. openraft purges no entry that
/// it is about to send, until it learns of an error.
pub(crate) async fn abandoned_error(
    node: NodeId,
    mut abandoned: watch::Receiver<BTreeSet<NodeId>>,
) -> TransportError {
    // An error means that the group is stopping.
    while abandoned.changed().await.is_ok() && !abandoned.current().contains(&node) {}
    TransportError::Broken { node, reason: "the leader has ended the stream".to_owned() }
}

/// Ends the answers of a follower with an error when it is abandoned.
pub(crate) fn until_abandoned(
    answers: AppendResults,
    node: NodeId,
    abandoned: watch::Receiver<BTreeSet<NodeId>>,
) -> AppendResults {
    let mut open = Some((answers, abandoned_error(node, abandoned).boxed()));
    let answers = stream::poll_fn(move |context| {
        let Some((answers, is_abandoned)) = &mut open else { return Poll::Ready(None) };
        let Poll::Ready(error) = is_abandoned.poll_unpin(context) else {
            return answers.poll_next_unpin(context);
        };
        // openraft reads a stream that it has closed to its end, even after an error.
        open = None;
        Poll::Ready(Some(Err(error)))
    });
    answers.boxed()
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::ShardId;

    use super::*;
    use crate::wire::{AppendResult, Vote};

    #[tokio::test]
    async fn the_responses_of_an_abandoned_follower_end_with_an_error() {
        let sender = watch::Sender::new(BTreeSet::new());
        let answers = stream::iter([Ok(AppendResult::Matched(None))]).chain(stream::pending()).boxed();
        let mut answers = until_abandoned(answers, NodeId::new(2), sender.subscribe());
        assert!(answers.next().await.unwrap().is_ok());
        sender.send_replace([NodeId::new(3)].into());
        assert!(answers.next().now_or_never().is_none(), "another one was given up");
        sender.send_replace([NodeId::new(2), NodeId::new(3)].into());
        assert!(answers.next().await.unwrap().is_err());
        assert!(answers.next().await.is_none());
    }

    #[tokio::test]
    async fn requests_end_when_nobody_waits_for_answers_and_let_go_of_their_source() {
        let vote = Vote { term: 1, node: NodeId::new(1), committed: true };
        let request = AppendRequest {
            shard: ShardId::new(1),
            vote,
            previous: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        // As in openraft, the stream locks the source of the requests while it waits for the next request.
        let source = Arc::new(tokio::sync::Mutex::new(Some(request)));
        let stream = stream::unfold(Arc::clone(&source), |source| async {
            let mut source_guard = Arc::clone(&source).lock_owned().await;
            match source_guard.take() {
                Some(request) => Some((request, source)),
                None => std::future::pending().await,
            }
        });
        let (mut requests, awaited) = AppendRequests::new(stream);
        assert!(requests.next().await.is_some());
        let waiting = skein_node_env::tasks::spawn(async move { requests.next().await.is_none() });
        while source.try_lock().is_ok() {
            tokio::task::yield_now().await;
        }
        drop(awaited);
        assert!(source.try_lock().is_ok());
        assert!(waiting.await.unwrap());
    }
}
