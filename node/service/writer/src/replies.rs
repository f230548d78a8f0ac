//! Direct replies: messages that go straight to a requester's memory, on whichever node it is connected to. They are
//! in no log, and are dropped if the requester is gone or does not read.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, MutexGuard},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use skein_node_core::batch::{self, Allowances, CheckedBatch, MessageLimits};
use skein_node_env::lock::Mutex;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, Requests, Responses, errors,
    health::Pauses,
    meter::{Meter, MeterCharge},
    router::Router,
    stopping::unless_stopping,
    topic_routing::entry_shard,
};
use skein_proto::{
    ids::{NodeId, ShardId},
    limits,
    names::{self, DIRECT_REPLY_TO},
    schema::node::{Confirm, PublishOpened, PublishRequest, PublishResponse, SendRequest, SendResponse},
};

use super::session;

/// A requester that has this many bytes unread gets no more replies.
const MAILBOX_BYTES_MAX: usize = 16 << 20;

/// With this many bytes unread on a node, only requesters that have read everything get replies; with twice as many,
/// none.
const NODE_BYTES: usize = 64 << 20;

/// The overhead charged per reply, in addition to its bytes.
const REPLY_OVERHEAD_BYTES: usize = 64;

/// How long another node may take to accept replies. Their publishers' confirms wait for that.
const CALL_WAIT_MAX: Duration = Duration::from_secs(3);

/// The qualified name `amq.rabbitmq.reply-to.NODE.BOOT.TOKEN`. Whoever knows it can reply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplyAddress {
    pub node: NodeId,
    pub name: Arc<str>,
}

/// The direct replies of one node.
pub struct Replies {
    handles: Arc<NodeHandles>,
    router: Router,
    /// Tells this run of the node from its others.
    boot: u64,
    mailboxes: Mutex<BTreeMap<Arc<str>, Arc<Mutex<UnreadReplies>>>>,
    unread: Meter,
}

/// Receives the replies to one address, until it is dropped.
pub struct ReplyMailbox {
    replies: Arc<Replies>,
    name: Arc<str>,
    unread: Arc<Mutex<UnreadReplies>>,
}

#[derive(Default)]
struct UnreadReplies {
    messages: VecDeque<(Bytes, MeterCharge)>,
    bytes: usize,
    reader: Option<Waker>,
    has_dropped: bool,
}

impl ReplyAddress {
    /// Returns `None` for a qualified name that no node can have made.
    pub fn parse(name: &str) -> Option<Self> {
        let suffix = names::local(name).strip_prefix(DIRECT_REPLY_TO)?.strip_prefix('.')?;
        let (node, rest) = suffix.split_once('.')?;
        let (boot, token) = rest.split_once('.')?;
        let is_hex =
            |text: &str, length| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let node = NodeId::new(node.parse().ok()?);
        (is_hex(boot, 16) && is_hex(token, 32)).then(|| Self { node, name: name.into() })
    }
}

impl Replies {
    pub(super) fn new(handles: &Arc<NodeHandles>, router: &Router) -> Arc<Self> {
        Arc::new(Self {
            handles: Arc::clone(handles),
            router: router.clone(),
            boot: handles.connections.env().random().u64(),
            mailboxes: Mutex::default(),
            unread: Meter::new(2 * NODE_BYTES),
        })
    }

    pub fn open(self: &Arc<Self>, namespace: &str) -> ReplyMailbox {
        let token = self.handles.connections.env().random().name();
        let address = format!("{DIRECT_REPLY_TO}.{}.{:016x}.{token}", self.handles.node, self.boot);
        let (name, unread) = (Arc::<str>::from(names::qualify(namespace, &address)), Arc::default());
        lock(&self.mailboxes).insert(Arc::clone(&name), Arc::clone(&unread));
        ReplyMailbox { replies: Arc::clone(self), name, unread }
    }

    /// Whether a requester receives the replies to this address, as far as its node can be asked.
    pub async fn is_alive(&self, namespace: &str, name: &str) -> bool {
        let name = limits::is_valid_name(name).then(|| names::qualify(namespace, name));
        match name.as_deref().and_then(ReplyAddress::parse) {
            Some(address) => self.send(&address, Bytes::new()).await,
            None => false,
        }
    }

    /// Serves a publish stream to an address. It answers as a topic does that has one queue, or none.
    pub(super) fn stream(
        self: &Arc<Self>,
        address: ReplyAddress,
        batches: Requests<PublishRequest>,
    ) -> Responses<PublishResponse> {
        let shard = entry_shard(&address.name, self.handles.shard_count);
        let opened =
            PublishOpened { is_topic: true, ..session::opened(shard, self.handles.message_bytes_max) };
        let next = |(this, address, mut batches): (Arc<Self>, ReplyAddress, Requests<PublishRequest>)| async move {
            let mut stopping = this.handles.stopping.clone();
            let next = unless_stopping(&mut stopping, session::next_batch(&mut batches)).await;
            let Some(batch) = next.ok_or_else(errors::shutting_down)?? else { return Ok(None) };
            let confirms = vec![this.confirm(&address, batch.sequence, batch.batch).await?];
            Ok(Some((PublishResponse { opened: None, confirms }, (this, address, batches))))
        };
        let first = PublishResponse { opened: Some(opened), confirms: Vec::new() };
        stream::iter([Ok(first)])
            .chain(stream::try_unfold((Arc::clone(self), address, batches), next))
            .boxed()
    }

    /// Checks a client's batch and passes it on. Its messages count as unrouted if the requester was not reached.
    pub(super) async fn confirm(
        &self,
        address: &ReplyAddress,
        sequence: u64,
        batch: Bytes,
    ) -> Result<Confirm, Error> {
        let limits = MessageLimits::up_to(self.handles.message_bytes_max);
        let allowances = Allowances::new(None, self.handles.groups.catalog().feature_level());
        let CheckedBatch { count, .. } =
            batch::check_with(&batch, &limits, allowances).map_err(errors::from_batch)?;
        let routed_copies = if self.send(address, batch).await { count } else { 0 };
        Ok(Confirm {
            sequence,
            count,
            routed_copies,
            unrouted_messages: count - routed_copies,
            ..Confirm::default()
        })
    }

    /// Passes a checked batch on, which may be empty, and returns whether the requester was reached.
    async fn send(&self, address: &ReplyAddress, batch: Bytes) -> bool {
        if address.node == self.handles.node {
            return self.deliver(&address.name, &batch);
        }
        let request = SendRequest { queue: address.name.to_string(), batch, ..SendRequest::default() };
        self.call(address.node, request).await.is_ok_and(|response| response.confirm.is_some())
    }

    /// Takes the replies that another node passes on. There is a confirm if the first one's requester is here.
    pub(super) fn receive(&self, request: &SendRequest) -> SendResponse {
        let is_here = self.deliver(&request.queue, &request.batch);
        for also in &request.also {
            self.deliver(&also.queue, &also.batch);
        }
        SendResponse { confirm: is_here.then(Confirm::default), also: Vec::new() }
    }

    /// Passes checked replies to the node of their requesters.
    pub async fn call(&self, node: NodeId, request: SendRequest) -> Result<SendResponse, Error> {
        if !Pauses::new(&self.handles).wait_out(node).await {
            return Err(errors::leader_unresponsive(self.handles.node, node));
        }
        let context = RequestContext::internal().with_timeout(Some(CALL_WAIT_MAX));
        let remote = self.router.remote(node, ShardId::CATALOG);
        context.until_deadline(Box::pin(remote.call(&context, request))).await
    }

    /// Puts checked replies into their mailbox, and returns whether the requester is on this node.
    pub fn deliver(&self, name: &str, batch: &[u8]) -> bool {
        let Some(unread) = lock(&self.mailboxes).get(name).cloned() else { return false };
        let mut unread = lock(&unread);
        batch::encoded_messages(batch).for_each(|(_, message)| unread.push(message, &self.unread));
        let reader = unread.reader.take();
        drop(unread);
        if let Some(reader) = reader {
            reader.wake();
        }
        true
    }
}

impl UnreadReplies {
    fn push(&mut self, message: &[u8], budget: &Meter) {
        let is_behind = !self.messages.is_empty() && budget.is_half_used();
        if self.bytes >= MAILBOX_BYTES_MAX || is_behind || budget.is_used_up() {
            if !std::mem::replace(&mut self.has_dropped, true) {
                tracing::warn!(unread_bytes = self.bytes, "dropping direct replies: too many are unread");
            }
            return;
        }
        let cost = message.len() + REPLY_OVERHEAD_BYTES;
        self.bytes += cost;
        // A slice would keep its whole buffer in memory.
        self.messages.push_back((Bytes::copy_from_slice(message), budget.charge(cost)));
    }

    fn pop(&mut self) -> Option<Bytes> {
        let (message, _charge) = self.messages.pop_front()?;
        self.bytes -= message.len() + REPLY_OVERHEAD_BYTES;
        Some(message)
    }
}

impl ReplyMailbox {
    /// Returns the name to which replies are published, within the requester's namespace.
    pub fn address(&self) -> &str {
        names::local(&self.name)
    }

    /// Takes the next reply, as an encoded `Message`.
    pub fn poll_next(&self, context: &Context<'_>) -> Poll<Bytes> {
        let mut unread = lock(&self.unread);
        let Some(message) = unread.pop() else {
            unread.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(message)
    }
}

impl Drop for ReplyMailbox {
    fn drop(&mut self) {
        lock(&self.replies.mailboxes).remove(&self.name);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_the_exact_form_are_addresses() {
        let (boot, token) = ("0".repeat(16), "f".repeat(32));
        let address = format!("{DIRECT_REPLY_TO}.7.{boot}.{token}");
        for name in [address.clone(), names::qualify("shop", &address)] {
            assert_eq!(ReplyAddress::parse(&name).map(|address| address.node), Some(NodeId::new(7)));
        }
        for suffix in
            ["", ".", ".mine", ".7.a.b", &format!(".x.{boot}.{token}"), &format!(".7.{boot}.{token}.")]
        {
            assert_eq!(ReplyAddress::parse(&format!("{DIRECT_REPLY_TO}{suffix}")), None, "{suffix}");
        }
    }

    #[test]
    fn a_requester_that_does_not_read_loses_replies_and_leaves_memory_to_others() {
        let budget = Meter::new(1_000);
        let (mut slow, mut quick) = (UnreadReplies::default(), UnreadReplies::default());
        (0..10).for_each(|number| slow.push(&[number; 200], &budget));
        quick.push(b"reply", &budget);
        assert_eq!(quick.pop().as_deref(), Some(&b"reply"[..]));
        assert_eq!(std::iter::from_fn(|| slow.pop()).map(|message| message[0]).collect::<Vec<_>>(), [0, 1]);
        assert!(slow.bytes == 0 && !budget.is_half_used());

        let budget = Meter::new(usize::MAX);
        (0..3).for_each(|_| slow.push(&vec![0; MAILBOX_BYTES_MAX / 2], &budget));
        assert_eq!(slow.messages.len(), 2);
    }
}
