//! Serves the calls that other nodes forward, which have passed the guard there.

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use prost::Message;
use skein_node_peer::forward::{
    self, AllocateProducerIdsRequest, CallHeader, CallReceiver, CallSender, ChangeQueuesRequest,
    CheckCaKeyRequest, IncomingCall, NodeOverviewRequest, ProposeAccessRequest, ProposeRestoreRequest,
    RecordEnrollmentRequest, RedriveRoundRequest, SendToGroupRequest, UseQueueRequest,
};
use skein_node_service_archive::ArchiveRequest;
use skein_node_service_base::{
    Charged, Error, ErrorKind, RequestContext, Requests, Responses, errors,
    forwarding::{
        BROWSE, CONSUME, Call as _, CatalogRevisionRequest, ClaimGroupRequest, ConfirmPreparedRequest,
        PUBLISH, PUBLISH_SHARES, READ_SHARD, READ_STREAM, StableOffsetRequest,
    },
};
use skein_proto::schema::node::{
    self, ConsumeRequest, PublishRequest, consume_request::Request::Subscribe, publish_request::Request::Open,
};
use tokio_util::sync::CancellationToken;

use crate::ServiceParts;

/// Serves a call to its end. `parts` is an error while the node is starting.
pub async fn serve_forwarded(parts: Result<&ServiceParts, Error>, call: IncomingCall) {
    let IncomingCall { header, mut requests, mut replies } = call;
    let evict = CancellationToken::new();
    let context = context_of(&header, evict.clone());
    let serving = async {
        let parts = parts?;
        // These prove their right with a join token.
        if ![node::JoinNodeRequest::METHOD, node::EnrollNodeRequest::METHOD].contains(&header.method.as_str())
        {
            parts.guard.admit_forwarded(&context)?;
        }
        let first = requests.message().await.ok_or_else(|| malformed("it has no request"))?;
        let call = ForwardedCall { parts, context: &context, replies: &replies };
        call.start(&header, first, requests)?.await
    };
    let outcome = tokio::select! {
        biased;
        () = replies.closed() => return,
        () = evict.cancelled() => {
            replies.discard();
            Err(errors::evicted())
        }
        outcome = serving => outcome,
    };
    replies.set_outcome(outcome.map_err(Into::into));
}

fn context_of(header: &CallHeader, evict: CancellationToken) -> RequestContext {
    let context = RequestContext::forwarded(header.principal.as_deref(), header.remote_addr);
    let mut context = context.with_timeout(header.timeout);
    context.evict = Some(evict);
    context
}

/// One forwarded call.
#[derive(Clone, Copy)]
pub(super) struct ForwardedCall<'a> {
    pub(super) parts: &'a ServiceParts,
    pub(super) context: &'a RequestContext,
    replies: &'a CallSender,
}

/// Boxed for each method, so that a waiting call is not as large as the largest one.
pub(super) type CallFuture<'a> = BoxFuture<'a, Result<(), Error>>;

impl<'a> ForwardedCall<'a> {
    fn start(self, header: &CallHeader, first: Bytes, rest: CallReceiver) -> Result<CallFuture<'a>, Error> {
        let Self { parts, context, .. } = self;
        Ok(match header.method.as_str() {
            PUBLISH => {
                let PublishRequest { request: Some(Open(open)) } = decode(first)? else {
                    return Err(malformed("it does not begin with open"));
                };
                let opened = parts.publishing.publish(context, open, decoded(rest));
                self.stream(async { Ok(opened.await?.map_ok(Charged::free).boxed()) })
            }
            PUBLISH_SHARES => {
                let opened = parts.publishing.store_shares(context, decode(first)?, decoded(rest));
                self.stream(async { Ok(opened.await?.map_ok(Charged::free).boxed()) })
            }
            CONSUME => {
                let ConsumeRequest { request: Some(Subscribe(subscribe)) } = decode(first)? else {
                    return Err(malformed("it does not begin with subscribe"));
                };
                self.stream(parts.consuming.consume(context, subscribe, decoded(rest)))
            }
            BROWSE => self.stream(parts.consuming.browse(context, decode(first)?)),
            READ_STREAM => self.stream(parts.consuming.read_stream(context, decode(first)?)),
            READ_SHARD => {
                let opened = parts.backups.read(context, decode(first)?);
                self.stream(async { Ok(opened.await?.map_ok(Charged::free).boxed()) })
            }
            node::ReceiveRequest::METHOD => self.answer(parts.consuming.receive(context, decode(first)?)),
            node::SendRequest::METHOD if header.dead_letter => {
                self.unary(parts.publishing.send_dead_letters(context, decode(first)?))
            }
            RedriveRoundRequest::METHOD => self.unary(parts.redriver.rounds.run(context, decode(first)?)),
            SendToGroupRequest::METHOD => {
                let SendToGroupRequest { send, group } = decode(first)?;
                let send = decode(send)?;
                self.unary(async move { parts.publishing.send_to_group(context, send, &group).await })
            }
            ProposeAccessRequest::METHOD => self.unary(parts.access.propose(context, decode(first)?)),
            NodeOverviewRequest::METHOD => self.unary(parts.overview.of_node(context, decode(first)?)),
            ProposeRestoreRequest::METHOD => {
                self.unary(parts.restorer.propose_restore(context, decode(first)?))
            }
            RecordEnrollmentRequest::METHOD => self.unary(parts.invitations.record(context, decode(first)?)),
            CatalogRevisionRequest::METHOD => self.unary(parts.router.catalog_revision(context)),
            CheckCaKeyRequest::METHOD => self.unary(parts.enrollment.check_ca_key(decode(first)?)),
            ChangeQueuesRequest::METHOD => {
                self.unary(parts.declarations.change_queues(context, decode(first)?))
            }
            UseQueueRequest::METHOD => self.unary(parts.declarations.use_queue(context, decode(first)?)),
            AllocateProducerIdsRequest::METHOD => {
                self.unary(parts.kafka.allocate_producer_ids(context, decode(first)?))
            }
            forward::NodeUsageRequest::METHOD => {
                self.unary(async { Ok(crate::usage::usage_here(&parts.handles)) })
            }
            method => return self.start_unary(method, first),
        })
    }

    fn start_unary(self, method: &str, request: Bytes) -> Result<CallFuture<'a>, Error> {
        macro_rules! dispatch {
            ($($request:ty => $part:ident.$call:ident,)*) => {
                match method {
                    $(<$request>::METHOD => {
                        Ok(self.unary(self.parts.$part.$call(self.context, decode(request)?)))
                    })*
                    _ => self.start_from_table(method, request),
                }
            };
        }
        dispatch! {
            node::QueueEndsRequest => kafka.queue_ends,
            node::ShardKafkaGroupsRequest => kafka.groups_of_shard,
            ClaimGroupRequest => kafka.claim_group,
            StableOffsetRequest => consuming.stable_offset,
            ConfirmPreparedRequest => backups.confirm_prepared,
            ArchiveRequest => archive.serve,
            node::SendRequest => publishing.send,
            forward::StageSharesRequest => publishing.stage_shares,
            node::ListQueuesRequest => queues.list,
            node::DeclareTopicRequest => declared_topics.declare,
            node::RemoveTopicRequest => declared_topics.remove,
            node::DeclareBindingRequest => declared_topics.declare_binding,
            node::RemoveBindingRequest => declared_topics.remove_binding,
            node::SetPolicyRequest => policies.set,
            node::DeletePolicyRequest => policies.delete,
            node::ShardUsageRequest => quotas.shard_usage,
            forward::NodeConnectionsRequest => clients.traffic_of_node,
            forward::CopyFramesRequest => history.frames_to_copy,
            forward::LastReadingRequest => history.keep_last_reading,
            forward::NodeHistoryRequest => history.of_node,
            forward::NodeReadingRequest => history.reading,
            forward::NodeReportRequest => placement.report,
            forward::FindOffsetRequest => kafka.find_offset,
            forward::KafkaReadersRequest => kafka.readers,
            forward::ShardBacklogsRequest => backlogs.of_shard,
            forward::HomeTransactionsRequest => open_transactions.of_home,
            forward::InDoubtRequest => open_transactions.of_participant,
            forward::FindOrphansRequest => transactions.serve_find_orphans,
            forward::HomeStepRequest => transactions.serve_home,
            forward::ResolveRequest => transactions.serve_resolve,
        }
    }

    pub(super) fn unary<A: Message + 'static>(
        self,
        call: impl Future<Output = Result<A, Error>> + Send + 'a,
    ) -> CallFuture<'a> {
        self.answer(call.map(|answer| answer.map(Charged::free)))
    }

    fn answer<A: Message + 'static>(
        self,
        call: impl Future<Output = Result<Charged<A>, Error>> + Send + 'a,
    ) -> CallFuture<'a> {
        async move {
            let sent = self.reply(call.await?);
            // A small answer shares its frame with the end of the call.
            if !self.replies.has_credit() {
                sent.await;
            }
            Ok(())
        }
        .boxed()
    }

    fn stream<A: Message + 'static>(
        self,
        open: impl Future<Output = Result<Responses<Charged<A>>, Error>> + Send + 'a,
    ) -> CallFuture<'a> {
        // Opening needs far more memory than the open stream.
        let open = open.boxed();
        async move {
            let mut responses = open.await?;
            self.replies.accept();
            while let Some(response) = responses.next().await {
                self.reply(response?).await;
            }
            Ok(())
        }
        .boxed()
    }

    /// Resolves once the link has taken the response: that is the backpressure of the client at the other node.
    fn reply<A: Message>(
        self,
        Charged { response, charge }: Charged<A>,
    ) -> impl Future<Output = ()> + use<'a, A> {
        self.replies.send(charge.attach(response.encode_to_vec()));
        self.replies.ready(0)
    }
}

pub(super) fn decode<Q: Message + Default>(request: Bytes) -> Result<Q, Error> {
    Q::decode(request).map_err(|error| malformed(&error.to_string()))
}

/// The forwarding node has decoded each request before, so one that cannot be decoded just ends the stream.
fn decoded<Q: Message + Default + 'static>(requests: CallReceiver) -> Requests<Q> {
    let next =
        |mut requests: CallReceiver| async move { Some((decode(requests.message().await?).ok()?, requests)) };
    stream::unfold(requests, next).fuse().boxed()
}

fn malformed(why: &str) -> Error {
    Error::without_reason(ErrorKind::Internal, format!("a forwarded call is malformed: {why}"))
}
