//! The forwarding node's end: keeps a link for each leader and shard, and opens calls on them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    future::{BoxFuture, Shared},
    stream::BoxStream,
};
use skein_node_env::{lock::Mutex, tasks};
use skein_proto::{
    features::FeatureLevel,
    ids::{NodeId, ShardId},
    limits::{BATCH_BYTES_MAX, GRPC_MESSAGE_BYTES_MAX},
    schema::{broker::Reason, peer::ForwardFrames},
};
use tokio::time::{self, Instant};
use tonic::{Code, Streaming};

use super::{
    FRAMES_BYTES_MAX,
    call::{CallEvent, CallHeader, Failure, ForwardError},
    legacy,
    link::{CallReceiver, CallSender, Link, Role},
};
use crate::Connections;

/// How long a leader may take to accept a link.
const CONNECT_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long a node that knows no links is not asked for one again.
const LEGACY_FOR: Duration = Duration::from_secs(1);

/// The bytes of a client's requests that may wait for credit. They cross the link together, in one round trip.
const REQUEST_BACKLOG_BYTES_MAX: u64 = 256 << 10;

/// Forwards calls to other nodes.
pub struct Forwarder {
    connections: Arc<Connections>,
    paths: Mutex<BTreeMap<(NodeId, ShardId), LinkAttempt>>,
}

/// The latest attempt to open a link, and then its result.
type LinkAttempt = Shared<BoxFuture<'static, Path>>;

/// How a leader is reached.
#[derive(Clone)]
enum Path {
    Link(Link),
    Legacy { until: Instant },
    Unreachable,
}

/// The leader's side of a call. Dropping it cancels the call.
pub struct Replies {
    source: ReplyStream,
    /// Set if the requests were cut off before one that the leader may be too old for.
    refusal: Arc<OnceLock<ForwardError>>,
}

enum ReplyStream {
    Link(CallReceiver),
    Legacy(Box<Streaming<Bytes>>),
}

impl Forwarder {
    /// Creates a forwarder, which opens links on first use.
    pub fn new(connections: Arc<Connections>) -> Self {
        Self { connections, paths: Mutex::default() }
    }

    /// Opens a call with its first message. `rest` is read as fast as the leader takes it.
    ///
    /// # Errors
    /// See [`ForwardError`].
    pub async fn call(
        &self,
        (node, shard): (NodeId, ShardId),
        header: CallHeader,
        first: Bytes,
        rest: Option<BoxStream<'static, Bytes>>,
    ) -> Result<Replies, ForwardError> {
        check_size(&self.connections, &first)?;
        let refusal = Arc::<OnceLock<_>>::default();
        let rest = rest.map(|rest| {
            let (connections, refusal) = (Arc::clone(&self.connections), Arc::clone(&refusal));
            let fits = move |request: &Bytes| {
                let checked = check_size(&connections, request).map_err(|error| refusal.set(error));
                std::future::ready(checked.is_ok())
            };
            rest.take_while(fits).boxed()
        });
        match self.path(node, shard).await {
            Path::Link(link) => {
                let (sender, receiver) = link.open(header, first).ok_or(ForwardError::Unreachable)?;
                if let Some(rest) = rest {
                    tasks::spawn(pump(rest, sender));
                }
                Ok(Replies { source: ReplyStream::Link(receiver), refusal })
            }
            Path::Legacy { .. } => {
                let channel = self.connections.clients(node).ok_or(ForwardError::Unreachable)?;
                let replies = Box::pin(legacy::call(channel, &header, first, rest)).await?;
                Ok(Replies { source: ReplyStream::Legacy(Box::new(replies)), refusal })
            }
            Path::Unreachable => Err(ForwardError::Unreachable),
        }
    }

    /// Whether calls to this leader go through its client API, which has none of the calls that only nodes make.
    pub async fn is_legacy(&self, (node, shard): (NodeId, ShardId)) -> Result<bool, ForwardError> {
        match self.path(node, shard).await {
            Path::Link(_) => Ok(false),
            Path::Legacy { .. } => Ok(true),
            Path::Unreachable => Err(ForwardError::Unreachable),
        }
    }

    /// All calls that find no link wait for the same attempt to open one.
    fn path(&self, node: NodeId, shard: ShardId) -> LinkAttempt {
        let mut paths = self.paths.lock();
        if let Some(path) = paths.get(&(node, shard)).filter(|path| path.peek().is_none_or(Path::is_usable)) {
            return path.clone();
        }
        let path = connect(Arc::clone(&self.connections), node).boxed().shared();
        // Goes on without its callers, so that later ones find a current result.
        tasks::spawn(path.clone());
        paths.insert((node, shard), path.clone());
        path
    }
}

impl Path {
    fn is_usable(&self) -> bool {
        match self {
            Self::Link(link) => link.is_open(),
            Self::Legacy { until } => Instant::now() < *until,
            Self::Unreachable => false,
        }
    }
}

/// Refuses a request that a leader from before feature level 4 would answer by closing the link, with all its calls.
fn check_size(connections: &Connections, request: &Bytes) -> Result<(), ForwardError> {
    if request.len() <= GRPC_MESSAGE_BYTES_MAX || connections.cluster_level() >= FeatureLevel::AMQP {
        return Ok(());
    }
    Err(ForwardError::Refused(Failure {
        code: Code::InvalidArgument.into(),
        reason: Reason::BatchTooLarge.as_str_name().to_owned(),
        message: format!(
            "the request has {} bytes; a batch may have {BATCH_BYTES_MAX}, and larger messages need feature level 4",
            request.len()
        ),
    }))
}

async fn connect(connections: Arc<Connections>, node: NodeId) -> Path {
    let Some(client) = connections.forwarding(node) else { return Path::Unreachable };
    let mut client = client.max_decoding_message_size(FRAMES_BYTES_MAX);
    let link = Link::new(Role::Caller);
    let path = match time::timeout(CONNECT_WAIT_MAX, client.forward(link.frames())).await {
        Ok(Ok(frames)) => {
            tasks::spawn(read(link.clone(), frames.into_inner()));
            return Path::Link(link);
        }
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            Path::Legacy { until: Instant::now() + LEGACY_FOR }
        }
        Ok(Err(_)) | Err(_) => Path::Unreachable,
    };
    link.close("it was not accepted");
    path
}

async fn read(link: Link, mut frames: Streaming<ForwardFrames>) {
    let why = loop {
        match frames.message().await.map(|frames| frames.map(|frames| link.receive(frames))) {
            Ok(Some(Ok(_))) => {}
            Ok(Some(Err(error))) => break error.to_string(),
            Ok(None) => break "the leader closed it".to_owned(),
            Err(status) => break status.message().to_owned(),
        }
    };
    link.close(&why);
}

/// Runs apart from the replies: a client that reads nothing can still ack.
pub(super) async fn pump(mut requests: BoxStream<'static, Bytes>, sender: CallSender) {
    let pumping = async {
        loop {
            // The first message is in the backlog too, and the leader closes a link that announces too much.
            sender.ready(REQUEST_BACKLOG_BYTES_MAX).await;
            let Some(request) = requests.next().await else { break };
            sender.send(request);
        }
    };
    tokio::select! {
        biased;
        () = sender.closed() => {}
        () = pumping => {}
    }
}

impl Replies {
    /// Waits until the leader has accepted a streaming call.
    ///
    /// # Errors
    /// When it refuses the call.
    pub async fn accepted(&mut self) -> Result<(), ForwardError> {
        match &mut self.source {
            ReplyStream::Link(receiver) => receiver.accepted().await,
            ReplyStream::Legacy(_) => Ok(()),
        }
    }

    /// Waits for the call's next event.
    ///
    /// # Errors
    /// When the call has failed, after the messages that came before.
    pub async fn next(&mut self) -> Result<CallEvent, ForwardError> {
        let next = match &mut self.source {
            ReplyStream::Link(receiver) => receiver.next().await?,
            ReplyStream::Legacy(replies) => legacy::next(replies).await?,
        };
        match (next, self.refusal.get()) {
            (CallEvent::End, Some(refusal)) => Err(refusal.clone()),
            (next, _) => Ok(next),
        }
    }

    /// Ends a unary call that has its answer.
    pub async fn finish(self) {
        if let ReplyStream::Legacy(mut replies) = self.source {
            // Dropped before its trailers, the stream would be reset, and HTTP/2 ends a connection with many resets.
            let _ = replies.trailers().await;
        }
    }

    /// Grants the leader credit for the bytes that it has announced.
    pub fn grant(&self) {
        if let ReplyStream::Link(receiver) = &self.source {
            receiver.grant();
        }
    }
}
