//! Sends single appends between two nodes, mostly heartbeats of all their shards, on one stream that stays open.
//!
//! A separate call for each append would cost several times as much, and an idle cluster does little else. Answers come
//! in any order, so that a slow shard, such as one that installs a snapshot, does not hold up the others.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::{Stream, StreamExt as _};
use skein_node_env::tasks;
use skein_node_raft::{
    TransportError,
    wire::{AppendRequest, AppendResult},
};
use skein_proto::{
    ids::NodeId,
    schema::peer::{AppendEachRequest, AppendEachResponse, AppendRequest as AppendMessage, AppendResponse},
};
use tokio::{
    sync::{mpsc, oneshot},
    time,
};
use tonic::Streaming;

use super::{Connections, connections::CALL_TIMEOUT, convert};

/// The most appends that wait to be sent to one peer, and the most that wait for its answers. Each shard has one append
/// under way, plus those that were given up because they took too long.
const WAITING_MAX: usize = 1_024;

/// Answers the appends of one peer, each as soon as `answer` completes. After `CALL_TIMEOUT`, when the peer no longer
/// waits, the response is empty.
pub(super) fn answer_each<F>(
    requests: impl Stream<Item = AppendEachRequest>,
    answer: impl Fn(AppendMessage) -> F,
) -> impl Stream<Item = AppendEachResponse>
where
    F: Future<Output = Option<AppendResponse>>,
{
    let answers = requests.map(move |AppendEachRequest { number, append }| {
        let answered = time::timeout(CALL_TIMEOUT, answer(append.unwrap_or_default()));
        async move { AppendEachResponse { number, append: answered.await.ok().flatten() } }
    });
    answers.buffer_unordered(WAITING_MAX)
}

type Answer = oneshot::Sender<Result<AppendResult, TransportError>>;

/// A handle for sending single appends to one peer. Cheap to clone.
#[derive(Clone)]
pub(super) struct Heartbeats {
    requests: mpsc::Sender<(AppendRequest, Answer)>,
}

impl Heartbeats {
    /// Starts the task that owns the stream. The task ends when the last handle is dropped.
    pub(super) fn start(node: NodeId, connections: Arc<Connections>) -> Self {
        let (requests, waiting) = mpsc::channel(WAITING_MAX);
        tasks::spawn(Link { node, connections }.run(waiting));
        Self { requests }
    }

    /// Sends one append and waits for its answer, however long that takes.
    pub(super) async fn send(
        &self,
        node: NodeId,
        request: AppendRequest,
    ) -> Result<AppendResult, TransportError> {
        let (answer, answered) = oneshot::channel();
        let broken = || TransportError::Broken { node, reason: "the stream of appends ended".to_owned() };
        self.requests.send((request, answer)).await.map_err(|_| broken())?;
        answered.await.unwrap_or_else(|_| Err(broken()))
    }
}

struct Link {
    node: NodeId,
    connections: Arc<Connections>,
}

impl Link {
    /// Opens a stream when there is something to send, and keeps it until it breaks.
    async fn run(self, mut waiting: mpsc::Receiver<(AppendRequest, Answer)>) {
        while let Some((request, answer)) = waiting.recv().await {
            let (requests, outgoing) = mpsc::channel(WAITING_MAX);
            let mut unanswered = PendingAppends::default();
            // Cannot fail: the channel is empty and its receiver is here.
            let _ = requests.try_send(unanswered.add(request, answer));
            match self.open(outgoing).await {
                Ok(answers) => self.exchange(&mut waiting, requests, answers, unanswered).await,
                Err(error) => unanswered.fail_first(error),
            }
        }
    }

    async fn open(
        &self,
        outgoing: mpsc::Receiver<AppendEachRequest>,
    ) -> Result<Streaming<AppendEachResponse>, TransportError> {
        let node = self.node;
        let unreachable = |reason: String| TransportError::Unreachable { node, reason };
        let peer = self.connections.peer(node);
        let mut client = peer.ok_or_else(|| unreachable("it is not a member".to_owned()))?;
        let opened = client.append_each(OutgoingAppends(outgoing)).await;
        Ok(opened.map_err(|status| unreachable(status.message().to_owned()))?.into_inner())
    }

    /// Returns when the stream breaks. Callers that still wait for an answer then see their channel close.
    async fn exchange(
        &self,
        waiting: &mut mpsc::Receiver<(AppendRequest, Answer)>,
        requests: mpsc::Sender<AppendEachRequest>,
        mut answers: Streaming<AppendEachResponse>,
        mut unanswered: PendingAppends,
    ) {
        loop {
            tokio::select! {
                answer = answers.next() => {
                    let Some(Ok(answer)) = answer else { return };
                    unanswered.settle(self.node, answer);
                }
                request = waiting.recv(), if unanswered.answers.len() < WAITING_MAX => {
                    let Some((request, answer)) = request else { return };
                    if requests.send(unanswered.add(request, answer)).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}

/// The appends of one stream that are not answered yet, by number.
#[derive(Default)]
struct PendingAppends {
    next: u64,
    answers: BTreeMap<u64, Answer>,
}

impl PendingAppends {
    fn add(&mut self, request: AppendRequest, answer: Answer) -> AppendEachRequest {
        let number = self.next;
        self.next += 1;
        self.answers.insert(number, answer);
        AppendEachRequest { number, append: Some(convert::append_to_proto(request)) }
    }

    fn settle(&mut self, node: NodeId, AppendEachResponse { number, append }: AppendEachResponse) {
        let broken = |reason: String| TransportError::Broken { node, reason };
        let result = match append.map(convert::append_result_from_proto) {
            Some(result) => result.map_err(|incomplete| broken(incomplete.to_string())),
            None => Err(broken("the shard does not answer there".to_owned())),
        };
        if let Some(answer) = self.answers.remove(&number) {
            // The caller may have given up.
            let _ = answer.send(result);
        }
    }

    fn fail_first(mut self, error: TransportError) {
        if let Some((_, answer)) = self.answers.pop_first() {
            // The caller may have given up.
            let _ = answer.send(Err(error));
        }
    }
}

/// A stream whose type contains no lifetime; see [`AppendRequests`](skein_node_raft::AppendRequests).
struct OutgoingAppends(mpsc::Receiver<AppendEachRequest>);

impl Stream for OutgoingAppends {
    type Item = AppendEachRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future, stream};
    use skein_node_raft::wire::Vote;
    use skein_node_storage::log::EntryId;
    use skein_proto::{ids::ShardId, schema::peer::append_response};

    use super::*;

    fn request(shard: u32) -> AppendRequest {
        let vote = Vote { term: 1, node: NodeId::new(1), committed: true };
        let shard = ShardId::new(shard);
        AppendRequest { shard, vote, previous: None, leader_commit: None, entries: Vec::new() }
    }

    fn matched(index: u64) -> AppendResult {
        AppendResult::Matched(Some(EntryId { term: 1, index }))
    }

    #[tokio::test]
    async fn a_shard_that_takes_long_holds_no_other_one_up() {
        let mut unanswered = PendingAppends::default();
        let requests: Vec<_> =
            (1..=3).map(|shard| unanswered.add(request(shard), oneshot::channel().0)).collect();
        let answer = |append: AppendMessage| match append.shard_id {
            1 => future::pending().boxed(),
            shard => future::ready(Some(convert::append_result_to_proto(matched(shard.into())))).boxed(),
        };
        let answers: Vec<_> = answer_each(stream::iter(requests), answer).collect().await;
        let has_answer = |answer: &AppendEachResponse| (answer.number, answer.append.is_some());
        let answers: Vec<_> = answers.iter().map(has_answer).collect();
        assert_eq!(answers, [(1, true), (2, true), (0, false)], "the first one is given up in the end");
    }

    #[tokio::test]
    async fn responses_reach_their_callers_in_any_order() {
        let mut unanswered = PendingAppends::default();
        let mut ask = |shard| {
            let (answer, answered) = oneshot::channel();
            (unanswered.add(request(shard), answer).number, answered)
        };
        let [(first, first_answered), (second, second_answered), (third, third_answered)] =
            [1, 2, 3].map(&mut ask);
        let node = NodeId::new(2);
        let mut settle = |number, append| unanswered.settle(node, AppendEachResponse { number, append });
        settle(third, Some(AppendResponse { result: None::<append_response::Result> }));
        settle(second, Some(convert::append_result_to_proto(matched(2))));
        settle(first, Some(convert::append_result_to_proto(matched(1))));
        settle(9, None);
        assert_eq!(first_answered.await.unwrap().unwrap(), matched(1));
        assert_eq!(second_answered.await.unwrap().unwrap(), matched(2));
        assert!(third_answered.await.unwrap().is_err());
    }
}
