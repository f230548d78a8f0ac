//! An open connection. In each round it reads, lets its channels run, and writes.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use skein_amqp::{Code, Exception};
use skein_node_service::{
    ListedConnection, OpenConnection,
    listener::{GaugeGuard, Shed},
    meter::MeterCharge,
};
use skein_proto::schema::node::ClientProtocol;
use tokio::time::{self, Instant, Sleep};

use super::{
    closing::{Closing, ConnectionStatus, Step},
    context::ChannelContext,
    counters::{self, Count},
    exceptions::go_elsewhere,
    handshake::Handshake,
    liveness::Liveness,
    protocol::{Protocol, Received},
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
    protocol: Box<dyn Protocol>,
    events: FuturesUnordered<BoxFuture<'static, Event>>,
    liveness: Liveness,
    timer: Pin<Box<Sleep>>,
    ticked_at: Instant,
    overrun: MeterCharge,
    /// Whether the last round has left input unread on purpose.
    was_paused: bool,
    closing: Option<Box<Closing>>,
    _counted: (GaugeGuard, counters::Opened, ListedConnection),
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
    Released,
}

impl Connection {
    pub(super) fn boxed(
        handshake: Handshake,
        context: ChannelContext,
        mut admitted: OpenConnection,
        liveness: Liveness,
        protocol: Box<dyn Protocol>,
    ) -> Box<Self> {
        let Handshake { shared, wire, info, is_tls, .. } = handshake;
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
        Box::new(Self {
            events: [forced.boxed(), evicted.boxed()].into_iter().collect(),
            liveness,
            timer: Box::pin(time::sleep_until(now)),
            ticked_at: now,
            overrun: shared.overrun.charge(0),
            _counted: (
                GaugeGuard::new(&shared.connections),
                context.counters.open(Count::ConnectionsOpened, Count::ConnectionsClosed),
                context.add_to_list(protocol.name(), is_tls),
            ),
            shared,
            context,
            wire,
            input: Input::Open,
            is_writable: true,
            was_paused: false,
            closing: None,
            protocol,
        })
    }

    pub(super) async fn run(&mut self) {
        let wakeup = Arc::new(Wakeup::default());
        poll_fn(|task| wakeup.poll(task, |cx| self.round(cx))).await;
    }

    fn round(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let now = Instant::now();
        if self.was_paused {
            self.liveness.record_read(now);
            self.protocol.memory().reset_deadline();
        }
        while let Poll::Ready(Some(event)) = self.events.poll_next_unpin(cx) {
            self.on_event(event, cx);
        }
        self.receive(cx, now);
        if let Some(exception) = self.protocol.poll(cx) {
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
            Event::Released => self.begin_closing().released(),
        }
    }

    /// Reads, and passes on all frames that have arrived, until the socket is dry or the connection must wait.
    fn receive(&mut self, cx: &mut Context<'_>, now: Instant) {
        let mut reads = 0;
        loop {
            self.was_paused = self.is_paused();
            if self.was_paused || self.input != Input::Open {
                return;
            }
            match self.protocol.receive(&mut self.wire, self.closing.is_some()) {
                Ok(Some(Received::Other)) => {}
                Ok(Some(Received::Close)) => self.begin_closing().received_close(),
                Ok(Some(Received::CloseOk)) => self.begin_closing().received_close_ok(),
                Err(exception) => self.fail(&exception),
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

    fn is_paused(&self) -> bool {
        let waits = self.is_overrun() || !self.protocol.has_capacity();
        waits && self.closing.is_none()
    }

    fn is_overrun(&self) -> bool {
        let bytes = self.overrun.amount();
        bytes > OVERRUN_BYTES_MAX
            || (bytes > OVERRUN_BYTES_SCARCE && self.shared.overrun.used() > self.shared.overrun_bytes_max)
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
        if self.protocol.is_blocked() || self.closing.is_some() {
            return Some(SHORT_PERIOD);
        }
        let is_watched = self.was_paused || self.protocol.memory().due().is_some();
        self.liveness.period().into_iter().chain(is_watched.then_some(LONG_PERIOD)).min()
    }

    fn tick(&mut self, cx: &mut Context<'_>, now: Instant) {
        self.ticked_at = now;
        if self.liveness.needs_heartbeat(now) && self.wire.is_flushed() {
            self.wire.output.append(|out| self.protocol.heartbeat(out));
        }
        if self.closing.is_some() {
            return;
        }
        if let Some(why) = self.liveness.verdict(now) {
            // AMQP 0-9-1 prescribes closing without a word.
            if self.protocol.name() == ClientProtocol::Amqp1 {
                let exception = Exception::new(Code::ResourceError, why);
                self.wire.output.append_own(|out| self.protocol.close(out, Some(exception)));
                self.write(cx, now);
            }
            self.drop_client(why, cx);
        } else if self.protocol.memory().due().is_some_and(|due| now >= due) {
            self.fail(&Exception::new(
                Code::ResourceError,
                "the body of a large message has not arrived in time",
            ));
        } else {
            self.protocol.tick();
        }
    }

    /// Takes the steps of closing that are due. Returns whether the connection has ended.
    fn close_further(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        while let Some(closing) = &mut self.closing {
            let seen = ConnectionStatus {
                have_channels_ended: self.protocol.have_ended(),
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
                    self.protocol.abort();
                    let ChannelContext { service, request, .. } = self.context.clone();
                    let release = async move { service.amqp().close_connection(&request).await };
                    self.events
                        .push(time::timeout(RELEASE_WAIT_MAX, release).map(|_| Event::Released).boxed());
                }
                Step::SendClose(exception) => {
                    output.seal();
                    output.append_own(|out| self.protocol.close(out, Some(exception)));
                }
                Step::SendCloseOk => {
                    output.seal();
                    output.append_own(|out| self.protocol.close(out, None));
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
            self.protocol.finish();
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
}
