//! AMQP clients, which connect to any node. An exchange feeds two queues; one is consumed, and has dead letters.

mod connection;
mod history;
pub(super) mod operator_actions;
mod v1;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::{try_join, try_join_all};
use skein_amqp::{
    AMQPClass, Ack, Payload,
    protocol::{
        basic::{self, AMQPMethod as Basic},
        confirm, exchange, queue, tx,
    },
    types::{AMQPValue, FieldTable},
};
use skein_client::Position;
use skein_cluster_tests::{by_hand::stored_bodies, workload::KEEPING_GROUP};
use skein_proto::names::DEFAULT_GROUP;
use tokio::time::{self, Instant};

use self::{
    connection::Connection,
    history::{Channel, Delivery, History, OpenCommit, State},
};
use crate::{clients::Clients, network::Host, system, trace, world::Work};

const EXCHANGE: &str = "amqp.in";
const DEAD_EXCHANGE: &str = "amqp.rejected";
const WORK: &str = "amqp.work";
const COPY: &str = "amqp.copy";
const DEAD: &str = "amqp.dead";

const REJECT_EVERY: usize = 11;
const PAUSE_MAX: Duration = Duration::from_secs(2);
const DRAINING_PAUSE: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
const CHANNEL_LIFE_MAX: Duration = Duration::from_secs(12);

struct Workload<'a> {
    cx: &'a Clients,
    history: RefCell<History>,
    is_quorum: bool,
    is_single_active: bool,
    /// Whether a fault may have prevented a node from receiving the declarations.
    must_redeclare: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Publisher,
    Consumer,
    Getter,
}

/// A client during one connection.
struct Session<'a, C> {
    cx: &'a Clients,
    history: &'a RefCell<History>,
    connection: C,
    channel: usize,
    ends_at: Duration,
    /// The delivery tag of the last confirm or delivery.
    last_tag: u64,
    /// The indices of unsettled deliveries, by their tags.
    held: BTreeMap<u64, usize>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let (is_quorum, is_single_active) = (rand::random(), rand::random_ratio(1, 3));
    let mut workload =
        Workload { cx, history: RefCell::default(), is_quorum, is_single_active, must_redeclare: false };
    cx.retry("declaring", async || {
        let node = rand::random_range(1..=cx.world.nodes);
        workload.declare(&mut Connection::open(&cx.network, node).await?).await?;
        Ok(cx.client.create_group(WORK, KEEPING_GROUP, Position::First).await?)
    })
    .await?;
    workload.must_redeclare = cx.faults.iter().any(|fault| fault.during.start <= system::now());
    let working = async {
        let roles = [Role::Publisher; 2].into_iter().chain((!is_single_active).then_some(Role::Getter));
        let drains =
            async { if workload.has_v1() { Box::pin(workload.check_drains()).await } else { Ok(()) } };
        try_join(try_join_all(roles.map(|role| workload.client(role))), drains).await?;
        cx.retry("draining", async || workload.drained().await).await
    };
    let [work, copy, dead] = tokio::select! {
        biased;
        Err(error) = try_join_all([Role::Consumer; 2].map(|role| workload.client(role))) => return Err(error),
        stored = working => stored?,
    };
    let history = workload.history.borrow();
    history.check_stored(&work).context(WORK)?;
    history.check_stored(&copy).context(COPY)?;
    let mut rejected = history.messages(State::Rejected);
    for message in &dead {
        ensure!(rejected.remove(message), "message {message} is dead-lettered twice, or without a reject");
    }
    if is_single_active {
        history.check_order(&work)?;
    }
    trace::count("AMQP confirms", history.confirmed.len());
    trace::count("AMQP messages stored without a confirm", work.len() - history.confirmed.len());
    trace::count("AMQP dead letters", dead.len());
    history.check_channels(cx)
}

/// Acks so many messages of a queue as they come, and closes its channel.
pub(super) async fn ack_each(cx: &Clients, queue: &str, prefetch_count: u16, count: usize) -> Result<()> {
    let mut connection = Connection::open(&cx.network, 1).await?;
    connection.call(&AMQPClass::Basic(Basic::Qos(basic::Qos { prefetch_count, global: false }))).await?;
    let consume = basic::Consume { queue: queue.into(), ..Default::default() };
    connection.call(&AMQPClass::Basic(Basic::Consume(consume))).await?;
    for _ in 0..count {
        let Payload::Deliver(deliver) = connection.next().await? else { bail!("expected a delivery") };
        connection.body().await?;
        let ack = basic::Ack { delivery_tag: deliver.delivery_tag, multiple: false };
        connection.send(&AMQPClass::Basic(Basic::Ack(ack)));
    }
    connection.close().await
}

/// Draws the time until a client's next call. Calls are few, so they are timed to be in flight when a fault begins.
pub(super) fn draw_pause(cx: &Clients) -> Duration {
    if !cx.is_running() {
        return DRAINING_PAUSE;
    }
    let up_to = |time| rand::random_range(Duration::ZERO..time);
    let flight = cx.world.flight_time();
    let aimed = cx.faults.iter().filter_map(|fault| fault.during.start.checked_sub(system::now() + flight));
    aimed.map(|pause| pause + up_to(flight)).fold(up_to(PAUSE_MAX), Duration::min)
}

pub(super) async fn pause(cx: &Clients) {
    _ = time::timeout(draw_pause(cx), cx.until_healed()).await;
}

impl Workload<'_> {
    fn has_v1(&self) -> bool {
        self.cx.world.work.contains(&Work::Amqp1)
    }

    async fn declare(&self, connection: &mut Connection) -> Result<()> {
        for name in [EXCHANGE, DEAD_EXCHANGE] {
            let declare =
                exchange::Declare { exchange: name.into(), kind: "fanout".into(), ..Default::default() };
            connection.call(&AMQPClass::Exchange(exchange::AMQPMethod::Declare(declare))).await?;
        }
        let mut of_work = FieldTable::default();
        of_work.insert("x-dead-letter-exchange".into(), AMQPValue::LongString(DEAD_EXCHANGE.into()));
        of_work.insert("x-single-active-consumer".into(), AMQPValue::Boolean(self.is_single_active));
        if self.is_quorum {
            of_work.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
            of_work.insert("x-delivery-limit".into(), AMQPValue::LongInt(1_000));
        }
        for (name, source) in [(DEAD, DEAD_EXCHANGE), (COPY, EXCHANGE), (WORK, EXCHANGE)] {
            let arguments = if name == WORK { of_work.clone() } else { FieldTable::default() };
            let declare =
                queue::Declare { queue: name.into(), durable: true, arguments, ..Default::default() };
            connection.call(&AMQPClass::Queue(queue::AMQPMethod::Declare(declare))).await?;
            let bind = queue::Bind { queue: name.into(), exchange: source.into(), ..Default::default() };
            connection.call(&AMQPClass::Queue(queue::AMQPMethod::Bind(bind))).await?;
        }
        Ok(())
    }

    /// Runs a client, which reconnects whenever its connection ends. A consumer returns only with an error.
    async fn client(&self, role: Role) -> Result<()> {
        while self.cx.is_running() || role == Role::Consumer {
            match self.connect(role).await {
                Err(error) if error.is::<io::Error>() => time::sleep(RECONNECT_PAUSE).await,
                ended => ended.with_context(|| format!("{role:?}"))?,
            }
        }
        Ok(())
    }

    async fn connect(&self, role: Role) -> Result<()> {
        let (network, node) = (&self.cx.network, rand::random_range(1..=self.cx.world.nodes));
        let must_declare = self.must_redeclare && role == Role::Publisher;
        if self.has_v1() && rand::random_ratio(2, 3) {
            if must_declare {
                self.declare(&mut Connection::open(network, node).await?).await?;
            }
            let connection = v1::Connection::open(network, node).await?;
            return self.record(role, node, connection, async |it| Box::pin(it.play(role)).await).await;
        }
        let mut connection = Connection::open(network, node).await?;
        if must_declare {
            self.declare(&mut connection).await?;
        }
        self.record(role, node, connection, async |session| match role {
            Role::Publisher => session.publish().await,
            Role::Consumer => session.consume().await,
            Role::Getter => session.get().await,
        })
        .await
    }

    /// Runs a client on a connection, which becomes a channel of the history.
    async fn record<C>(
        &self,
        role: Role,
        node: Host,
        connection: C,
        play: impl AsyncFnOnce(&mut Session<'_, C>) -> Result<()>,
    ) -> Result<()> {
        let (cx, history) = (self.cx, &self.history);
        let (channel, now) = (history.borrow().channels.len(), system::now());
        history.borrow_mut().channels.push(Channel { node, during: now..Duration::MAX, broken_by: None });
        let ends_at = rand::random_range(now..now + CHANNEL_LIFE_MAX);
        let mut session =
            Session { cx, history, connection, channel, ends_at, last_tag: 0, held: BTreeMap::new() };
        trace::note(format_args!("client: AMQP channel {channel} is a {role:?} on node {node}"));
        let ended = play(&mut session).await;
        let broken_by = ended.as_ref().err().map(ToString::to_string);
        trace::note(format_args!(
            "client: AMQP channel {channel}: {}",
            broken_by.as_deref().unwrap_or("closed")
        ));
        history.borrow_mut().channels[channel] = Channel { node, during: now..system::now(), broken_by };
        ended
    }

    /// Returns the messages of the three queues. Fails if a message is still missing or unsettled.
    async fn drained(&self) -> Result<[Vec<usize>; 3]> {
        let group = self.cx.client.get_group(WORK, DEFAULT_GROUP).await?;
        ensure!(group.unacked_count + group.dead_letters_waiting_count == 0, "{group:?}");
        let (confirmed, rejected, acked) = {
            let history = self.history.borrow();
            (history.confirmed.clone(), history.messages(State::Rejected), history.messages(State::Acked))
        };
        let work = self.stored(WORK, &confirmed).await?;
        for message in &work {
            ensure!(
                acked.contains(message) || rejected.contains(message),
                "no consumer settled message {message}"
            );
        }
        Ok([work, self.stored(COPY, &confirmed).await?, self.stored(DEAD, &rejected).await?])
    }

    async fn stored(&self, queue: &str, expected: &BTreeSet<usize>) -> Result<Vec<usize>> {
        let bodies = stored_bodies(&self.cx.client, queue).await?;
        let stored: Vec<usize> = bodies.iter().map(|body| body.parse()).collect::<Result<_, _>>()?;
        let lost: Vec<_> = expected.iter().filter(|message| !stored.contains(message)).collect();
        ensure!(lost.is_empty(), "{queue} lacks the messages {lost:?}");
        Ok(stored)
    }
}

impl<C> Session<'_, C> {
    fn goes_on(&self) -> bool {
        self.cx.is_running() && system::now() < self.ends_at
    }

    fn draw_burst(&self) -> Range<usize> {
        let published = &mut self.history.borrow_mut().published;
        let messages = published.len()..published.len() + rand::random_range(1..=5);
        published.resize(messages.end, self.channel);
        messages
    }

    fn hold(&mut self, tag: u64, message: usize, is_redelivered: bool) -> Result<()> {
        let delivery = Delivery {
            message,
            channel: self.channel,
            at: system::now(),
            is_redelivered,
            state: State::Held,
        };
        let deliveries = &mut self.history.borrow_mut().deliveries;
        let is_held = self.held.values().any(|index| deliveries[*index].message == message);
        ensure!(!is_held, "a channel got a message that it holds: {delivery:?}");
        self.held.insert(tag, deliveries.len());
        deliveries.push(delivery);
        Ok(())
    }

    /// Records new states for most unacked messages, and returns them by tag. No message is both acked and rejected, so
    /// its outcome is known whichever settlement takes effect.
    fn draw_settlements(&mut self) -> Vec<(u64, State)> {
        let sometimes = || self.cx.is_running() && rand::random_ratio(1, 8);
        let mut settlements = Vec::new();
        for (tag, index) in self.held.extract_if(.., |_, _| !sometimes()) {
            let delivery = &mut self.history.borrow_mut().deliveries[index];
            delivery.state = if sometimes() {
                State::Requeued(system::now())
            } else if delivery.message.is_multiple_of(REJECT_EVERY) {
                State::Rejected
            } else {
                State::Acked
            };
            settlements.push((tag, delivery.state));
        }
        settlements
    }

    fn give_up_held(&self) {
        for index in self.held.values() {
            self.history.borrow_mut().deliveries[*index].state = State::Requeued(system::now());
        }
    }
}

impl Session<'_, Connection> {
    /// Publishes bursts. A `commit-ok` and a `close-ok` count as confirms. No fault excuses a nack or a return.
    async fn publish(&mut self) -> Result<()> {
        if rand::random_ratio(1, 5) {
            self.connection.call(&AMQPClass::Tx(tx::AMQPMethod::Select(tx::Select {}))).await?;
            while self.goes_on() {
                pause(self.cx).await;
                let sent = self.burst();
                let confirmed_before = self.history.borrow().confirmed.len();
                self.history.borrow_mut().open_commits.insert(self.channel, OpenCommit { confirmed_before });
                self.connection.call(&AMQPClass::Tx(tx::AMQPMethod::Commit(tx::Commit {}))).await?;
                self.history.borrow_mut().open_commits.remove(&self.channel);
                self.history.borrow_mut().confirmed.extend(sent);
            }
            return self.close().await;
        }
        self.connection
            .call(&AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default())))
            .await?;
        let mut sent = Vec::new();
        while self.goes_on() {
            // Bursts do not wait for confirms, so that several are in flight during a failover.
            let until = Instant::now() + draw_pause(self.cx);
            while let Ok(frame) = time::timeout_at(until, self.connection.next()).await {
                let frame = frame?;
                let Payload::Ack(Ack { delivery_tag: tag, multiple }) = frame else {
                    bail!("no confirm: {frame:?}")
                };
                let is_next = tag == self.last_tag + 1 || (multiple && tag > self.last_tag);
                ensure!(is_next, "{frame:?} follows the confirm of {}", self.last_tag);
                self.last_tag = tag;
                let confirmed = sent.get(..usize::try_from(tag)?).context("a confirm without a publish")?;
                self.history.borrow_mut().confirmed.extend(confirmed);
            }
            sent.extend(self.burst());
        }
        self.close().await?;
        self.history.borrow_mut().confirmed.extend(sent);
        Ok(())
    }

    fn burst(&mut self) -> Range<usize> {
        let messages = self.draw_burst();
        for message in messages.clone() {
            self.connection.publish(EXCHANGE, message.to_string());
        }
        messages
    }

    async fn consume(&mut self) -> Result<()> {
        let is_draining = !self.cx.is_running();
        let prefetch_count = if is_draining { 500 } else { 1 << rand::random_range(0..6) };
        let qos = basic::Qos { prefetch_count, global: rand::random_ratio(1, 4) };
        self.connection.call(&AMQPClass::Basic(Basic::Qos(qos))).await?;
        let consume = basic::Consume { queue: WORK.into(), ..Default::default() };
        self.connection.call(&AMQPClass::Basic(Basic::Consume(consume))).await?;
        while self.goes_on() || is_draining {
            let until = Instant::now() + draw_pause(self.cx);
            while let Ok(frame) = time::timeout_at(until, self.connection.next()).await {
                match frame? {
                    Payload::Deliver(deliver) => {
                        self.receive(deliver.delivery_tag, deliver.redelivered).await?;
                    }
                    other => bail!("no delivery: {other:?}"),
                }
                ensure!(
                    self.held.len() <= prefetch_count.into(),
                    "the prefetch of {prefetch_count} is exceeded"
                );
            }
            trace::count("AMQP prefetches filled", (self.held.len() == usize::from(prefetch_count)).into());
            self.settle();
        }
        self.close().await
    }

    async fn get(&mut self) -> Result<()> {
        while self.goes_on() {
            self.connection
                .send(&AMQPClass::Basic(Basic::Get(basic::Get { queue: WORK.into(), no_ack: false })));
            match self.connection.next().await? {
                Payload::Method(AMQPClass::Basic(Basic::GetOk(got))) => {
                    self.receive(got.delivery_tag, got.redelivered).await?;
                    trace::count("AMQP gets", 1);
                }
                Payload::Method(AMQPClass::Basic(Basic::GetEmpty(_))) => {}
                other => bail!("a get was answered with {other:?}"),
            }
            pause(self.cx).await;
            self.settle();
        }
        self.close().await
    }

    async fn receive(&mut self, tag: u64, is_redelivered: bool) -> Result<()> {
        let message = self.connection.body().await?.parse()?;
        ensure!(tag == self.last_tag + 1, "the tag {tag} of message {message} follows {}", self.last_tag);
        self.last_tag = tag;
        self.hold(tag, message, is_redelivered)
    }

    fn settle(&mut self) {
        for (delivery_tag, state) in self.draw_settlements() {
            self.connection.send(&AMQPClass::Basic(match state {
                State::Requeued(_) => {
                    Basic::Nack(basic::Nack { delivery_tag, multiple: false, requeue: true })
                }
                State::Rejected => Basic::Reject(basic::Reject { delivery_tag, requeue: false }),
                _ => Basic::Ack(basic::Ack { delivery_tag, multiple: false }),
            }));
        }
    }

    async fn close(&mut self) -> Result<()> {
        self.give_up_held();
        self.connection.close().await
    }
}
