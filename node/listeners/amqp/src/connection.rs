//! An open connection. In each round it reads, lets its channels run, and writes.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_amqp::{
    AMQPClass, Code, Exception, Frame, Payload, encode,
    protocol::connection::{self, AMQPMethod as Method},
    types::ShortString,
};
use skein_node_service::{
    Error, ErrorKind,
    listener::{GaugeGuard, Shed},
    meter::MeterCharge,
};
use tokio::time::{self, Instant, Sleep};

use super::{
    channels::{Channels, during},
    closing::{Closing, ConnectionStatus, Step},
    context::ChannelContext,
    counters::{self, Count},
    exceptions::go_elsewhere,
    handshake::NegotiatedConnection,
    liveness::Liveness,
    shared::Shared,
    wakeup::Wakeup,
    wire::Wire,
};

/// The most reads before the channels run. Their messages go into the same batches.
const READS_MAX: usize = 4;

/// No more is read while a client leaves so many bytes of answers unread, beyond its output's capacity. The first
/// limit applies until all clients together have the node's budget, and has room for the return of the largest message.
const OVERRUN_BYTES_MAX: usize = 20 << 20;
const OVERRUN_BYTES_SCARCE: usize = 64 << 10;

/// How often to look again while the connection is blocked or closes, and while something else has a deadline.
const SHORT_PERIOD: Duration = Duration::from_millis(100);
const LONG_PERIOD: Duration = Duration::from_secs(1);

/// How long the deletion of exclusive queues is waited for.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(60);

pub(super) struct Connection {
    shared: Arc<Shared>,
    context: ChannelContext,
    wire: Wire,
    input: Input,
    is_writable: bool,
    channels: Channels,
    events: FuturesUnordered<BoxFuture<'static, Event>>,
    liveness: Liveness,
    timer: Pin<Box<Sleep>>,
    ticked_at: Instant,
    overrun: MeterCharge,
    has_published: bool,
    blocked: Option<GaugeGuard>,
    /// The publish that has found the node short of disk or memory.
    blocked_frame: Option<Box<Frame>>,
    is_renewing: bool,
    /// Whether the last round has left input unread on purpose.
    was_paused: bool,
    closing: Option<Box<Closing>>,
    _counted: (GaugeGuard, counters::Opened),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Input {
    Open,
    /// The client sends no more, and may still read.
    Ended,
    HungUp,
}

enum Event {
    Forced(Exception),
    Shed(Shed),
    Evicted,
    Renewed(Result<(), Error>),
    Released,
}

impl Connection {
    pub(super) fn new(shared: Arc<Shared>, opened: NegotiatedConnection) -> Self {
        let NegotiatedConnection { wire, info, context, tuned, mut admitted } = opened;
        let (now, node, closed) = (Instant::now(), Arc::clone(&shared), info.closed);
        let (host, stats) = (info.remote_addr.ip(), context.request.stats.clone().unwrap_or_default());
        let forced = async move {
            tokio::select! {
                biased;
                exception = node.stopped() => Event::Forced(exception),
                shed = node.shedding.wait(host) => Event::Shed(shed),
                reason = stats.dismissed() => Event::Forced(Exception::new(Code::ConnectionForced, reason)),
                cause = admitted.revoked() => Event::Forced(Exception::new(Code::ConnectionForced, cause)),
            }
        };
        let evicted = closed.cancelled_owned().map(|()| Event::Evicted);
        Self {
            channels: Channels::new(context.clone(), tuned.channel_max, &shared),
            events: [forced.boxed(), evicted.boxed()].into_iter().collect(),
            liveness: Liveness::new(tuned.heartbeat, now),
            timer: Box::pin(time::sleep_until(now)),
            ticked_at: now,
            overrun: shared.overrun.charge(0),
            _counted: (
                GaugeGuard::new(&shared.connections),
                context.counters.open(Count::ConnectionsOpened, Count::ConnectionsClosed),
            ),
            shared,
            context,
            wire,
            input: Input::Open,
            is_writable: true,
            has_published: false,
            blocked: None,
            blocked_frame: None,
            is_renewing: false,
            was_paused: false,
            closing: None,
        }
    }

    pub(super) async fn run(&mut self) {
        let wakeup = Arc::new(Wakeup::default());
        poll_fn(|task| wakeup.poll(task, |cx| self.round(cx))).await;
    }

    fn round(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let now = Instant::now();
        if self.was_paused {
            self.liveness.record_read(now);
            self.channels.memory.reset_deadline();
        }
        while let Poll::Ready(Some(event)) = self.events.poll_next_unpin(cx) {
            self.on_event(event, cx);
        }
        self.receive(cx, now);
        if let Some(exception) = self.channels.poll(cx) {
            self.fail(&exception);
        }
        // After the read: a node that was itself held up must not blame the client.
        if self.period().is_some_and(|period| now >= self.ticked_at + period) {
            self.tick(cx, now);
        }
        self.write(cx, now);
        if self.close_further(cx, now) {
            return Poll::Ready(());
        }
        if self.was_paused && !self.is_paused() {
            cx.waker().wake_by_ref();
        }
        if let Some(due) = self.period().map(|period| self.ticked_at + period) {
            if due < self.timer.deadline() || self.timer.deadline() <= now {
                self.timer.as_mut().reset(due);
            }
            if self.timer.poll_unpin(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    fn on_event(&mut self, event: Event, cx: &mut Context<'_>) {
        match event {
            Event::Forced(exception) => self.fail(&exception),
            Event::Shed(Shed { reason, is_mandatory }) => {
                // The messages of a client that has already left are still stored, however long that takes.
                if is_mandatory && self.closing.is_none() {
                    self.begin_closing().hurry();
                }
                // Advice must not turn an orderly close into an error.
                if is_mandatory || self.closing.is_none() {
                    self.fail(&go_elsewhere(&reason));
                }
            }
            Event::Evicted => self.drop_client("the client does not read its deliveries", cx),
            Event::Renewed(Ok(())) => {
                self.is_renewing = false;
                self.send(Method::UpdateSecretOk(connection::UpdateSecretOk {}));
            }
            Event::Renewed(Err(error)) => {
                // Any other error, such as a throttle, may pass, and clients reconnect after 320.
                let is_wrong = error.kind() == ErrorKind::Unauthenticated;
                let code = if is_wrong { Code::NotAllowed } else { Code::ConnectionForced };
                let exception = Exception::new(code, format_args!("New secret was refused: {error}"));
                self.fail(&exception.during(connection::CLASS_ID, connection::UpdateSecret::METHOD_ID));
            }
            Event::Released => self.begin_closing().released(),
        }
    }

    /// Reads, and passes on all frames that have arrived, until the socket is dry or the connection must wait.
    fn receive(&mut self, cx: &mut Context<'_>, now: Instant) {
        let (mut reads, mut has_checked_pressure) = (0, false);
        loop {
            self.was_paused = self.is_paused();
            if self.was_paused || self.input != Input::Open {
                return;
            }
            let frame = match self.blocked_frame.take() {
                Some(blocked_frame) => Ok(Some(*blocked_frame)),
                None => self.wire.next_frame(self.context.client.frame_max),
            };
            match frame {
                Ok(Some(frame)) if self.closing.is_some() => self.on_frame_while_closing(&frame),
                Ok(Some(frame)) => {
                    if matches!(frame.payload, Payload::Publish(_)) && !has_checked_pressure {
                        (has_checked_pressure, self.has_published) = (true, true);
                        if self.block_if_short() {
                            self.blocked_frame = Some(Box::new(frame));
                            continue;
                        }
                    }
                    if let Err(exception) = self.on_frame(frame, cx) {
                        self.fail(&exception);
                    }
                }
                Err(bad) => self.fail(&bad.exception),
                Ok(None) if reads == READS_MAX => return cx.waker().wake_by_ref(),
                Ok(None) => match self.wire.poll_read(cx) {
                    Poll::Pending => return,
                    Poll::Ready(true) => {
                        reads += 1;
                        self.liveness.record_read(now);
                    }
                    Poll::Ready(false) => {
                        self.input = Input::Ended;
                        self.begin_closing();
                        // Further deliveries would never be settled.
                        self.wire.output.seal();
                    }
                },
            }
        }
    }

    fn on_frame(&mut self, Frame { channel, payload }: Frame, cx: &Context<'_>) -> Result<(), Exception> {
        match (channel, payload) {
            (0, Payload::Heartbeat) => {}
            (0, Payload::Method(AMQPClass::Connection(Method::Close(_)))) => {
                self.begin_closing().received_close();
            }
            (0, Payload::Method(AMQPClass::Connection(Method::UpdateSecret(update)))) => {
                let ChannelContext { service, request, .. } = self.context.clone();
                let secret = String::from_utf8_lossy(update.new_secret.as_bytes()).into_owned();
                self.is_renewing = true;
                self.events
                    .push(async move { Event::Renewed(service.renew_login(&request, secret).await) }.boxed());
                cx.waker().wake_by_ref();
            }
            (0, Payload::Header(_) | Payload::Body(_)) => {
                return Err(Exception::new(Code::UnexpectedFrame, "content on channel 0"));
            }
            (0, other) => {
                let exception =
                    Exception::new(Code::ChannelError, "unexpected method in connection state running");
                return Err(during(exception, &other));
            }
            (_, Payload::Heartbeat) => {
                return Err(Exception::new(
                    Code::UnexpectedFrame,
                    format_args!("heartbeat on channel {channel}"),
                ));
            }
            (_, payload) => return self.channels.accept(channel, payload, &self.shared),
        }
        Ok(())
    }

    fn on_frame_while_closing(&mut self, frame: &Frame) {
        match (frame.channel, &frame.payload) {
            (0, Payload::Method(AMQPClass::Connection(Method::Close(_)))) => {
                self.begin_closing().received_close();
            }
            (0, Payload::Method(AMQPClass::Connection(Method::CloseOk(_)))) => {
                self.begin_closing().received_close_ok();
            }
            _ => {}
        }
    }

    fn is_paused(&self) -> bool {
        let waits =
            self.blocked.is_some() || self.is_renewing || self.is_overrun() || !self.channels.has_capacity();
        waits && self.closing.is_none()
    }

    fn is_overrun(&self) -> bool {
        let bytes = self.overrun.amount();
        bytes > OVERRUN_BYTES_MAX
            || (bytes > OVERRUN_BYTES_SCARCE && self.shared.overrun.used() > self.shared.overrun_bytes_max)
    }

    /// Blocks the connection if the node is short of disk or memory, and returns whether it has.
    fn block_if_short(&mut self) -> bool {
        let Some(reason) = self.context.service.amqp().pressure() else { return false };
        self.blocked = Some(GaugeGuard::new(&self.shared.blocked));
        if self.context.client.capabilities.connection_blocked {
            self.send(Method::Blocked(connection::Blocked { reason: ShortString::truncated(reason) }));
        }
        true
    }

    fn write(&mut self, cx: &mut Context<'_>, now: Instant) {
        if self.is_writable {
            match self.wire.write(cx) {
                Ok(0) => {}
                Ok(_) => self.liveness.written_at = now,
                // Input that the client sent before it disconnected is still read.
                Err(_) => {
                    self.is_writable = false;
                    self.wire.shut_down(cx);
                }
            }
        }
        self.overrun.set(self.wire.output.overrun_bytes());
        self.liveness.set_stalled(!self.is_writable || self.is_overrun(), now);
    }

    /// Returns how often [`tick`](Self::tick) is needed.
    fn period(&mut self) -> Option<Duration> {
        if self.blocked.is_some() || self.closing.is_some() {
            return Some(SHORT_PERIOD);
        }
        let is_watched = self.was_paused || self.channels.memory.due().is_some();
        self.liveness.period().into_iter().chain(is_watched.then_some(LONG_PERIOD)).min()
    }

    fn tick(&mut self, cx: &mut Context<'_>, now: Instant) {
        self.ticked_at = now;
        if self.liveness.needs_heartbeat(now) && self.wire.is_flushed() {
            self.wire.output.append(encode::heartbeat);
        }
        if self.closing.is_some() {
            return;
        }
        if let Some(why) = self.liveness.verdict(now) {
            self.drop_client(why, cx);
        } else if self.channels.memory.due().is_some_and(|due| now >= due) {
            self.fail(&Exception::new(
                Code::ResourceError,
                "the body of a large message has not arrived in time",
            ));
        } else if self.blocked.is_none() {
            // A publisher that has filled its channels sends no publish that would be noticed.
            if self.has_published && !self.channels.has_capacity() {
                self.block_if_short();
            }
        } else if self.context.service.amqp().pressure().is_none() {
            self.blocked = None;
            if self.context.client.capabilities.connection_blocked {
                self.send(Method::Unblocked(connection::Unblocked {}));
            }
        }
    }

    /// Takes the steps of closing that are due. Returns whether the connection has ended.
    fn close_further(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        while let Some(closing) = &mut self.closing {
            let seen = ConnectionStatus {
                have_channels_ended: self.channels.have_ended(),
                has_input_ended: self.input != Input::Open,
                is_garbled: self.wire.is_garbled(),
                is_flushed: self.wire.is_flushed(),
                has_hung_up: self.input == Input::HungUp || !self.is_writable,
                written_at: self.liveness.written_at,
            };
            let Some(step) = closing.next(seen, now) else { break };
            let output = &self.wire.output;
            match step {
                Step::Release => {
                    self.channels.abort();
                    let ChannelContext { service, request, .. } = self.context.clone();
                    let release = async move { service.amqp().close_connection(&request).await };
                    self.events
                        .push(time::timeout(RELEASE_WAIT_MAX, release).map(|_| Event::Released).boxed());
                }
                Step::SendClose(exception) => {
                    output.seal();
                    output.append_own(|out| encode::close(out, 0, &exception));
                }
                Step::SendCloseOk => {
                    output.seal();
                    let method = AMQPClass::Connection(Method::CloseOk(connection::CloseOk {}));
                    output.append_own(|out| encode::method(out, 0, &method));
                }
                Step::HangUp => self.hang_up(cx),
                Step::End => return true,
            }
            cx.waker().wake_by_ref();
        }
        false
    }

    /// Closes the connection with an exception.
    fn fail(&mut self, exception: &Exception) {
        if self.begin_closing().fail(exception) {
            self.report(exception.text());
        }
    }

    /// Closes the connection of a client that cannot be told why.
    fn drop_client(&mut self, why: &str, cx: &mut Context<'_>) {
        self.report(why);
        self.begin_closing();
        self.hang_up(cx);
    }

    fn begin_closing(&mut self) -> &mut Closing {
        self.closing.get_or_insert_with(|| {
            (self.blocked, self.blocked_frame) = (None, None);
            self.channels.finish();
            Box::new(Closing::new(Instant::now()))
        })
    }

    /// The socket stays until the cleanup is done, since it holds the connection's slot.
    fn hang_up(&mut self, cx: &mut Context<'_>) {
        (self.input, self.is_writable) = (Input::HungUp, false);
        self.wire.discard_input();
        self.wire.shut_down(cx);
    }

    fn report(&self, why: &str) {
        self.shared.errors.inc();
        if self.shared.warnings.allows() {
            let ChannelContext { request, client, .. } = &self.context;
            let remote_addr = request.remote_addr.map(tracing::field::display);
            tracing::info!(remote_addr, user = ?client.user, name = ?client.name, why, "an AMQP connection is closed");
        }
    }

    fn send(&self, method: Method) {
        self.wire.output.append(|out| encode::method(out, 0, &AMQPClass::Connection(method)));
    }
}
