//! Append requests on their way to a follower, and the guard that ends them.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use futures::{
    FutureExt as _, Stream, StreamExt as _,
    future::BoxFuture,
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

/// Ends the open streams of entries to followers. openraft purges no entry that it is about to send, until its stream
/// has ended. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Abandonments {
    /// How often each follower was abandoned. A set of the latest ones could be replaced before a stream has seen it.
    counts: watch::Sender<BTreeMap<NodeId, u64>>,
}

impl Abandonments {
    pub(crate) fn abandon(&self, nodes: &BTreeSet<NodeId>) {
        self.counts.send_if_modified(|counts| {
            nodes.iter().for_each(|node| *counts.entry(*node).or_default() += 1);
            !nodes.is_empty()
        });
    }

    /// Completes when the follower is abandoned after this call, with the error that ends its answers.
    pub(crate) fn next(&self, node: NodeId) -> BoxFuture<'static, TransportError> {
        let mut counts = self.counts.subscribe();
        let before = counts.current().get(&node).copied();
        Box::pin(async move {
            // An error means that the group is gone.
            let _ = counts.wait_for(|counts| counts.get(&node).copied() != before).await;
            TransportError::Broken { node, reason: "the leader has ended the stream".to_owned() }
        })
    }
}

/// Ends the answers of a follower with an error when it is abandoned.
pub(crate) fn until_abandoned(
    answers: AppendResults,
    abandoned: BoxFuture<'static, TransportError>,
) -> AppendResults {
    let mut open = Some((answers, abandoned));
    let answers = stream::poll_fn(move |context| {
        let Some((answers, abandoned)) = &mut open else { return Poll::Ready(None) };
        let Poll::Ready(error) = abandoned.poll_unpin(context) else {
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
        let abandonments = Abandonments::default();
        let abandon = |node| abandonments.abandon(&[NodeId::new(node)].into());
        abandon(2);
        let answers = stream::iter([Ok(AppendResult::Matched(None))]).chain(stream::pending()).boxed();
        let mut answers = until_abandoned(answers, abandonments.next(NodeId::new(2)));
        assert!(answers.next().await.unwrap().is_ok());
        abandon(3);
        assert!(answers.next().now_or_never().is_none(), "another one was given up");
        abandon(2);
        abandon(3);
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
