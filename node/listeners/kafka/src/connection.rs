//! Serves the requests of a client that has logged in, and answers them in order.

use std::{
    pin::pin,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::{self, BoxFuture};
use skein_kafka::{
    AnyRequest, AnyResponse, ELEMENTS_MAX, Header, Request, StrBytes,
    messages::{ApiKey, ProduceResponse},
};
use skein_node_config::KafkaConfig;
use skein_node_service::{
    ListedConnection, RequestContext, Service,
    kafka::{Fetcher, QuotaClient, Traffic},
};
use skein_proto::schema::node::ClientProtocol;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Mutex, Semaphore, SemaphorePermit, mpsc, watch},
    time,
};

use super::{
    call::Call,
    closing::Closing,
    dispatch::{self, DecodedFrame},
    frames::{Frame, FrameMemory, IDLE_MAX, Reader, Records, SMALL_BYTES_MAX, Writer},
    memory::{Allowance, AnswerCharge},
    produce,
    ranks::Rank,
    transactions::BUMPS_EPOCH_SINCE,
};

/// The most requests that wait for their answer, before backpressure sets in. An idempotent producer sends five.
const IN_FLIGHT_MAX: usize = 64;

/// How long the requests of a client that has gone are still served, such as its last commit.
const LINGER: Duration = Duration::from_secs(1);

/// The state that the reading and the answering half of a connection share.
pub(super) struct Connection<'a> {
    service: &'a Arc<Service>,
    context: &'a RequestContext,
    config: &'a KafkaConfig,
    rank: &'a Rank<'a>,
    fetcher: Mutex<Fetcher>,
    /// Set once nothing more is read from the client.
    is_lingering: AtomicBool,
    /// In bytes, for the requests that wait to be served.
    backlog: Semaphore,
    /// For the topics and partitions of unanswered Produce requests: each costs far more memory than it takes to name.
    elements: Semaphore,
    allowance: Allowance<'a>,
    /// How many requests wait that are no Fetch. A Fetch does not hurry another: the two would spin.
    urgent_count: AtomicUsize,
    hurry: watch::Sender<bool>,
    listed: ListedConnection,
    /// The list shows the client id of the first request.
    named: Once,
}

/// A request that waits for its turn to be answered.
enum PendingRequest<'a> {
    /// A Produce whose batches are proposed.
    Proposed {
        header: Header,
        wants_answer: bool,
        outcome: BoxFuture<'static, ProduceResponse>,
        charge: AnswerCharge<'a>,
        _elements: SemaphorePermit<'a>,
    },
    Unserved {
        frame: Frame<'a>,
        _backlog: SemaphorePermit<'a>,
    },
}

#[allow(clippy::large_enum_variant, reason = "nearly all are responses")]
enum Answer<'a> {
    Response(Header, AnyResponse, Records, AnswerCharge<'a>),
    /// The encoded response to a request that is not served.
    Refusal(Vec<u8>),
}

impl<'a> Connection<'a> {
    pub(super) fn new(
        service: &'a Arc<Service>,
        context: &'a RequestContext,
        config: &'a KafkaConfig,
        memory: &'a FrameMemory,
        rank: &'a Rank<'a>,
        is_tls: bool,
    ) -> Self {
        let (backlog, hurry) = (Semaphore::new(SMALL_BYTES_MAX), watch::Sender::new(false));
        let elements = Semaphore::new(ELEMENTS_MAX);
        let (listed, named) = (service.list_connection(context, ClientProtocol::Kafka, is_tls), Once::new());
        Self {
            service,
            context,
            config,
            rank,
            fetcher: Mutex::default(),
            is_lingering: AtomicBool::new(false),
            backlog,
            elements,
            allowance: memory.answers.allowance(),
            urgent_count: AtomicUsize::new(0),
            hurry,
            listed,
            named,
        }
    }

    /// Serves requests until the client wants to renew its login, and all that it has sent before is answered.
    pub(super) async fn run<'m: 'a>(
        &'a self,
        reader: &mut Reader<'m, impl AsyncRead + Unpin>,
        writer: &mut Writer<'_, impl AsyncWrite + Unpin>,
    ) -> Result<(), Closing> {
        let (queue, waiting) = mpsc::channel(IN_FLIGHT_MAX);
        let mut answering = pin!(self.answer(waiting, writer));
        let read = tokio::select! {
            biased;
            read = self.read(reader, queue) => read,
            Err(closing) = &mut answering => return Err(closing),
        };
        self.count_urgent(true);
        if read.is_ok() {
            return answering.await.map(|()| self.count_urgent(false));
        }
        self.is_lingering.store(true, Relaxed);
        // However that ends, the connection is over.
        let _ = time::timeout(LINGER, answering).await;
        read
    }

    async fn read<'m: 'a>(
        &'a self,
        reader: &mut Reader<'m, impl AsyncRead + Unpin>,
        queue: mpsc::Sender<PendingRequest<'a>>,
    ) -> Result<(), Closing> {
        let is_by_sasl = self.context.login.as_ref().is_some_and(|login| login.method() != "certificate");
        loop {
            let permit = queue.reserve().await.map_err(|_| Closing::Ended)?;
            let frame = reader.next(true).await?;
            if is_by_sasl && frame.is(ApiKey::SaslHandshake) {
                reader.put_back(frame);
                return Ok(());
            }
            if !frame.is(ApiKey::Fetch) {
                self.count_urgent(true);
            }
            if !frame.is(ApiKey::Produce) {
                permit.send(self.hold(frame).await?);
                continue;
            }
            let (proposed, client_id, throttle) = self.propose(frame).await?;
            permit.send(proposed);
            // As in Kafka, the answer does not wait: its client would time out, resend, and be charged again.
            if !throttle.is_zero() {
                let kafka = self.service.kafka();
                let client = QuotaClient { context: self.context, id: &client_id, traffic: Traffic::Produce };
                let paused = future::join(
                    kafka.producing().pause(self.context, throttle),
                    kafka.quotas().pause(client),
                );
                Box::pin(paused).await;
            }
        }
    }

    /// Also returns the client id and the throttle time.
    async fn propose(
        &'a self,
        Frame { bytes, memory: _memory }: Frame<'_>,
    ) -> Result<(PendingRequest<'a>, StrBytes, Duration), Closing> {
        let charge = self.allowance.charge(&bytes).await?;
        let (header, Request::Produce(request)) = skein_kafka::decode_request(bytes)? else {
            unreachable!("the frame has the key of Produce");
        };
        let wants_answer = request.acks != 0;
        let count: usize = request.topic_data.iter().map(|topic| 1 + topic.partition_data.len()).sum();
        let count = u32::try_from(count.min(ELEMENTS_MAX)).expect("a small number");
        let _elements = self.elements.acquire_many(count).await.map_err(|_| Closing::Ended)?;
        let context = self.context.for_request();
        let (outcome, throttle) = produce::produce(&self.call(&header, &context, &charge), request).await;
        let client_id =
            if throttle.is_zero() { StrBytes::default() } else { header.client_id.to_string().into() };
        Ok((
            PendingRequest::Proposed { header, wants_answer, outcome, charge, _elements },
            client_id,
            throttle,
        ))
    }

    async fn hold(&'a self, frame: Frame<'a>) -> Result<PendingRequest<'a>, Closing> {
        let bytes = u32::try_from(frame.bytes.len().min(SMALL_BYTES_MAX)).expect("a small number");
        let _backlog = self.backlog.acquire_many(bytes).await.map_err(|_| Closing::Ended)?;
        Ok(PendingRequest::Unserved { frame, _backlog })
    }

    /// Answers that are ready together take one write.
    async fn answer(
        &'a self,
        mut waiting: mpsc::Receiver<PendingRequest<'a>>,
        writer: &mut Writer<'_, impl AsyncWrite + Unpin>,
    ) -> Result<(), Closing> {
        loop {
            if waiting.is_empty() {
                writer.flush().await?;
            }
            let next = time::timeout(IDLE_MAX, waiting.recv()).await.map_err(|_| Closing::Ended)?;
            let Some(next) = next else { return Ok(()) };
            let mut serving = pin!(self.serve(next));
            let served = match future::poll_immediate(&mut serving).await {
                Some(served) => served,
                None => {
                    writer.flush().await?;
                    serving.await
                }
            };
            match served {
                Ok(Some(Answer::Response(header, response, records, charge))) => {
                    writer.push_charged(&header, response, records, charge).await?;
                }
                Ok(Some(Answer::Refusal(response))) => {
                    writer.push_raw(&response);
                    writer.flush().await?;
                }
                Ok(None) => {}
                Err(closing) => return writer.flush().await.and(Err(closing)),
            }
        }
    }

    async fn serve(&'a self, request: PendingRequest<'a>) -> Result<Option<Answer<'a>>, Closing> {
        if !matches!(&request, PendingRequest::Unserved { frame, .. } if frame.is(ApiKey::Fetch)) {
            self.count_urgent(false);
        }
        match request {
            PendingRequest::Proposed { header, wants_answer: true, outcome, charge, .. } => {
                let response = outcome.await;
                if first_error(&response).is_some() {
                    self.close_if_lapsed()?;
                }
                Ok(Some(Answer::Response(header, response.into(), Records::default(), charge)))
            }
            // Closing is the only way to make such a producer look for the leader again.
            PendingRequest::Proposed { outcome, .. } => {
                first_error(&outcome.await).map_or(Ok(None), |code| Err(Closing::Unacknowledged(code)))
            }
            PendingRequest::Unserved { frame: Frame { bytes, memory: _memory }, _backlog: backlog } => {
                drop(backlog);
                if let Some(response) = skein_kafka::refusal(&bytes) {
                    return Ok(Some(Answer::Refusal(response)));
                }
                let charge = self.allowance.charge(&bytes).await?;
                let (header, request) = match dispatch::decode(self.service, bytes)? {
                    DecodedFrame::Request(header, request) => (header, request),
                    DecodedFrame::Answered(header, response) => {
                        return Ok(Some(Answer::Response(header, response, Records::default(), charge)));
                    }
                };
                self.refuse_delayed(&request, header.version)?;
                let context = self.context.for_request();
                let call = self.call(&header, &context, &charge);
                let (response, records) = charge.unless_refused(dispatch::serve(&call, request)).await?;
                self.close_if_lapsed()?;
                Ok(Some(Answer::Response(header, response, records, charge)))
            }
        }
    }

    /// The protocol has no error for a login that has expired or been revoked, so the response would report a missing
    /// permission, which clients take as final. Without a response, they log in again and repeat the request.
    fn close_if_lapsed(&self) -> Result<(), Closing> {
        self.service.check_login(self.context).map_err(|error| Closing::Refused(error.to_string()))
    }

    /// Refuses a request that its producer may have repeated elsewhere, and that would hit a later transaction.
    fn refuse_delayed(&self, request: &AnyRequest, version: i16) -> Result<(), Closing> {
        match request {
            AnyRequest::EndTxn(end)
                if version < BUMPS_EPOCH_SINCE && self.rank.is_superseded(end.producer_id.0) =>
            {
                Err(Closing::Superseded)
            }
            AnyRequest::Basic(Request::InitProducerId(_))
            | AnyRequest::AddPartitionsToTxn(_)
            | AnyRequest::AddOffsetsToTxn(_)
            | AnyRequest::TxnOffsetCommit(_)
            | AnyRequest::EndTxn(_)
                if self.is_lingering.load(Relaxed) =>
            {
                Err(Closing::Ended)
            }
            _ => Ok(()),
        }
    }

    /// Both halves run in one task, so nothing comes between the two steps.
    fn count_urgent(&self, arrives: bool) {
        let before = self.urgent_count.load(Relaxed);
        let count = if arrives { before + 1 } else { before - 1 };
        self.urgent_count.store(count, Relaxed);
        self.hurry.send_if_modified(|is_hurried| std::mem::replace(is_hurried, count > 0) != (count > 0));
    }

    fn call<'c>(
        &'c self,
        header: &Header,
        context: &'c RequestContext,
        charge: &'c AnswerCharge<'c>,
    ) -> Call<'c> {
        self.named.call_once(|| self.listed.set_client_name(&header.client_id));
        let Self { service, config, rank, hurry, .. } = self;
        Call {
            service,
            context,
            config,
            rank,
            fetcher: &self.fetcher,
            version: header.version,
            client_id: header.client_id.clone(),
            hurry,
            charge,
        }
    }
}

fn first_error(response: &ProduceResponse) -> Option<i16> {
    let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    partitions.map(|partition| partition.error_code).find(|code| *code != 0)
}
