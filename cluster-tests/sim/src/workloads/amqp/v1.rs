//! The same roles over AMQP 1.0, with drawn frame sizes and session windows.

use std::{collections::BTreeMap, io};

use anyhow::{Context as _, Result, bail, ensure};
use skein_amqp1::{
    Condition,
    address::of_queue,
    frame::{Body, Disposition, FRAME_BYTES_MIN, Outcome},
    types::performatives::{Begin, Flow, Open},
};
use skein_cluster_tests::amqp1::{self, Delivery, Ended, Event, frames};
use skein_node_env::net::{Network as _, Socket};
use tokio::time::{self, Instant};

use super::{
    COPY, EXCHANGE, Role, Session, WORK, Workload,
    connection::{ANSWER_LIMIT, CONNECT_LIMIT},
    draw_pause,
    history::{Channel, State},
    pause,
};
use crate::{
    network::{Host, Interface, address},
    system, trace,
    world::AMQP_PORT,
};

/// The only link. The node's handle for it differs.
const LINK: u32 = 3;

/// A body of this length takes three of the smallest frames.
const LONG_BODY_BYTES: usize = 1_000;

pub(super) struct Connection {
    client: amqp1::Client<Box<dyn Socket>>,
    frame_max: u32,
    /// How many more messages may arrive. Lowering the credit changes this only once the node has answered.
    allowed: u32,
}

/// Limits a call's time. The errors that a fault may cause become [`io::Error`]s.
async fn answered<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    time::timeout(ANSWER_LIMIT, call).await.map_err(io::Error::from)?.map_err(|error| {
        if error.downcast_ref::<Ended>().is_none_or(|ended| ended.condition != Condition::CONNECTION_FORCED.0)
        {
            return error;
        }
        trace::count("AMQP connections forced", 1);
        io::Error::other(error).into()
    })
}

impl Connection {
    pub(super) async fn open(network: &Interface, node: Host) -> Result<Self> {
        let socket = network.connect(&address(node, AMQP_PORT).to_string(), CONNECT_LIMIT).await?;
        let frame_max = if rand::random_ratio(1, 3) { 1 << 14 } else { FRAME_BYTES_MIN };
        let open = Open { max_frame_size: frame_max.into(), ..frames::open() };
        let begin = Begin {
            incoming_window: [2, 8, 1_000][rand::random_range(0..3_usize)],
            // The ids soon wrap around.
            next_outgoing_id: u32::MAX - 5,
            ..frames::begin()
        };
        match answered(Box::pin(amqp1::Client::guest(socket, &open, &begin))).await {
            // The node may not have applied the feature level yet.
            Err(error) if error.is::<Ended>() => Err(io::Error::other(error).into()),
            client => Ok(Self { client: client?, frame_max, allowed: 0 }),
        }
    }

    async fn subscribe(&mut self, queue: &str) -> Result<()> {
        answered(self.client.attach(&frames::receiver(LINK, &of_queue(queue)))).await.map(drop)
    }

    async fn next(&mut self) -> Result<Event> {
        answered(async { Ok(self.client.next_event().await?.unless_ended()?) }).await
    }
}

impl Workload<'_> {
    /// Polls the queue that has no other consumer, and settles nothing: a deliverable message that has not come is
    /// ready. It does not reconnect, since a broken connection may hold any message.
    pub(super) async fn check_drains(&self) -> Result<()> {
        let (cx, node, opened_at) = (self.cx, rand::random_range(1..=self.cx.world.nodes), system::now());
        let polling = async {
            let mut connection = Connection::open(&cx.network, node).await?;
            connection.subscribe(COPY).await?;
            let mut held = 0;
            while cx.is_running() {
                let deliverable = self.history.borrow().deliverable_count(system::now());
                let count = answered(connection.client.drain(LINK, rand::random_range(1..=8))).await?.len();
                let channel = Channel { node, during: opened_at..system::now(), broken_by: None };
                if !channel.is_spared(cx) {
                    break;
                }
                ensure!(
                    count > 0 || deliverable <= held,
                    "a drain was empty after {held} of {deliverable} messages"
                );
                trace::count("AMQP 1.0 drains judged", (deliverable > held).into());
                held += count;
                pause(cx).await;
            }
            answered(connection.client.close()).await
        };
        polling.await.or_else(|error| if error.is::<io::Error>() { Ok(()) } else { Err(error) })
    }
}

impl Session<'_, Connection> {
    pub(super) async fn play(&mut self, role: Role) -> Result<()> {
        trace::note(format_args!("client: AMQP channel {} speaks 1.0", self.channel));
        match role {
            Role::Publisher => self.publish().await?,
            Role::Consumer => self.consume().await?,
            Role::Getter => self.get().await?,
        }
        self.give_up_held();
        let client = &mut self.connection.client;
        match rand::random_range(0..3) {
            0 => answered(client.detach(LINK)).await,
            1 => answered(client.end()).await,
            _ => answered(client.close()).await,
        }
    }

    /// Publishes bursts. No fault excuses an outcome other than `accepted`.
    async fn publish(&mut self) -> Result<()> {
        answered(self.connection.client.attach(&frames::sender(LINK, &format!("/exchanges/{EXCHANGE}"))))
            .await?;
        let mut unsettled = BTreeMap::new();
        while self.goes_on() {
            let until = Instant::now() + draw_pause(self.cx);
            while let Ok(confirmed) = time::timeout_at(until, self.confirm(&mut unsettled)).await {
                confirmed?;
            }
            for message in self.draw_burst() {
                let width = if rand::random_ratio(1, 4) { LONG_BODY_BYTES } else { 0 };
                let encoded = frames::message(format!("{message:0width$}"));
                unsettled.insert(self.connection.client.send(LINK, encoded), message);
            }
        }
        while !unsettled.is_empty() {
            self.confirm(&mut unsettled).await?;
        }
        Ok(())
    }

    async fn confirm(&mut self, unsettled: &mut BTreeMap<u32, usize>) -> Result<()> {
        let ids = match self.connection.next().await? {
            Event::Frame(Body::Disposition(Disposition {
                first,
                last,
                outcome: Some(Outcome::Accepted),
                ..
            })) => first..=last,
            Event::Frame(Body::Flow(_) | Body::Heartbeat) => return Ok(()),
            other => bail!("no confirm: {other:?}"),
        };
        for id in ids {
            let message = unsettled.remove(&id).context("a second confirm, or one without a publish")?;
            self.history.borrow_mut().confirmed.insert(message);
            trace::count("AMQP 1.0 confirms", 1);
        }
        Ok(())
    }

    async fn consume(&mut self) -> Result<()> {
        let is_healed = !self.cx.is_running();
        self.connection.subscribe(WORK).await?;
        while self.goes_on() || is_healed {
            match rand::random_range(0..6) {
                _ if is_healed => self.set_credit(500),
                0 => self.drain().await?,
                1 => self.stop().await?,
                _ => self.set_credit((1 << rand::random_range(0..6)) - 1),
            }
            let until = Instant::now() + draw_pause(self.cx);
            while let Ok(flow) = time::timeout_at(until, self.receive_until_flow()).await {
                flow?;
            }
            self.settle();
        }
        Ok(())
    }

    async fn get(&mut self) -> Result<()> {
        self.connection.subscribe(WORK).await?;
        while self.goes_on() {
            self.drain().await?;
            pause(self.cx).await;
            self.settle();
        }
        Ok(())
    }

    fn set_credit(&mut self, credit: u32) {
        self.connection.allowed = self.connection.allowed.max(credit);
        self.connection.client.credit(LINK, credit);
    }

    /// Withdraws the credit. No message may follow the node's answer.
    async fn stop(&mut self) -> Result<()> {
        let flow = Flow { echo: true, ..self.connection.client.session.link_flow(LINK, 0) };
        self.connection.client.send_frame(&flow);
        while !matches!(*self.receive_until_flow().await?, Flow { link_credit: Some(0), drain: false, .. }) {}
        trace::count("AMQP 1.0 credits withdrawn", std::mem::take(&mut self.connection.allowed) as usize);
        Ok(())
    }

    async fn drain(&mut self) -> Result<()> {
        let Connection { client, allowed, .. } = &mut self.connection;
        *allowed += rand::random_range(1..=3_u32);
        let deliveries = answered(client.drain(LINK, *allowed)).await?;
        deliveries.iter().try_for_each(|delivery| self.receive(delivery))?;
        self.connection.allowed = 0;
        Ok(())
    }

    async fn receive_until_flow(&mut self) -> Result<Box<Flow>> {
        loop {
            match self.connection.next().await? {
                Event::Delivery(delivery) => self.receive(&delivery)?,
                Event::Frame(Body::Flow(flow)) => return Ok(flow),
                Event::Frame(Body::Heartbeat) => {}
                Event::Frame(other) => bail!("no delivery: {other:?}"),
            }
        }
    }

    fn receive(&mut self, delivery: &Delivery) -> Result<()> {
        self.connection.allowed = self.connection.allowed.checked_sub(1).context("the credit is exceeded")?;
        let is_split = delivery.message.len() > self.connection.frame_max as usize;
        trace::count("AMQP 1.0 deliveries in several frames", is_split.into());
        let message = str::from_utf8(delivery.body()?)?.parse()?;
        self.hold(delivery.id.into(), message, !delivery.is_first_acquirer())
    }

    fn settle(&mut self) {
        for (id, state) in self.draw_settlements() {
            let (client, id) = (&mut self.connection.client, id as u32);
            match (state, rand::random()) {
                (State::Requeued(_), true) => {
                    client.settle(id, frames::RELEASED);
                    trace::count("AMQP 1.0 releases", 1);
                }
                (State::Requeued(_), false) => client.settle(id, frames::modified(rand::random(), false)),
                (State::Rejected, true) => client.settle(id, frames::REJECTED),
                (State::Rejected, false) => client.settle(id, frames::modified(rand::random(), true)),
                _ => client.accept(id),
            }
        }
    }
}
