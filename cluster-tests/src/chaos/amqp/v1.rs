//! A publisher and a consumer that speak AMQP 1.0, with small frames and a small session window.

use std::{collections::BTreeMap, io, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use rand::{Rng as _, RngExt as _, seq::IndexedRandom as _};
use skein_amqp1::{
    address::of_queue,
    frame::{self, Body},
    types::{
        performatives::{Attach, Begin, Flow, Open},
        sasl::SaslCode,
    },
};
use tokio::{net::TcpStream, sync::watch, time};

use super::{BURST_EVERY, BURST_MESSAGES_MAX, CONNECT_AGAIN_AFTER, CONNECT_LIMIT, Member, PREFETCH, QUEUE};
use crate::{
    amqp1::{self, Ended, Event, frames},
    history::{Outcome, SettlementKind},
};

type Client = amqp1::Client<TcpStream>;

const LINK: u32 = 0;
const WINDOW: u32 = 32;

/// The node is asked for a frame this often, and given up after twice as long.
const IDLE_MS: u32 = 2_000;

impl Member {
    async fn attach(&mut self, attach: &Attach) -> Client {
        let max_frame_size = frame::FRAME_BYTES_MIN.into();
        let open = Open { max_frame_size, idle_time_out: Some(IDLE_MS), ..frames::open() };
        loop {
            let address = *self.addresses.choose(&mut self.random).expect("a cluster has nodes");
            let (user, password) = self.login();
            let opening = async {
                let socket = TcpStream::connect(address).await?;
                socket.set_nodelay(true)?;
                let mut client = Client::new(socket);
                ensure!(
                    client.log_in("PLAIN", format!("\0{user}\0{password}").as_bytes()).await? == SaslCode::Ok
                );
                client.open(&open).await?;
                client.begin(&Begin { incoming_window: WINDOW, ..frames::begin() }).await?;
                client.attach(attach).await?;
                anyhow::Ok(client)
            };
            if let Ok(Ok(client)) = time::timeout(CONNECT_LIMIT, opening).await {
                self.number = self.random.next_u64();
                return client;
            }
            time::sleep(CONNECT_AGAIN_AFTER).await;
        }
    }
}

pub(super) async fn publish(mut member: Member, stop: watch::Receiver<bool>) -> Result<()> {
    while !*stop.borrow() {
        let mut client = member.attach(&frames::sender(LINK, &of_queue(QUEUE))).await;
        let mut sequence = 0;
        while !*stop.borrow() && burst(&mut member, &mut client, &mut sequence).await? {
            time::sleep(BURST_EVERY).await;
        }
    }
    Ok(())
}

/// Publishes some messages, and returns whether the connection survived. No fault excuses a refusal.
async fn burst(member: &mut Member, client: &mut Client, sequence: &mut u64) -> Result<bool> {
    let mut unsettled = BTreeMap::new();
    for _ in 0..member.random.random_range(1..=BURST_MESSAGES_MAX) {
        let (call, uuid, body) = member.draw_message(sequence);
        unsettled.insert(client.send(LINK, frames::message(body)), (call, uuid));
    }
    while !unsettled.is_empty() {
        match next(client).await {
            Ok(Event::Frame(Body::Disposition(it))) if it.outcome == Some(frame::Outcome::Accepted) => {
                for id in it.first..=it.last {
                    let (call, uuid) = unsettled.remove(&id).context("a confirm without a publish")?;
                    member.recorder.publish_returned(call, Outcome::Ok(uuid));
                }
            }
            Ok(Event::Frame(Body::Flow(_) | Body::Heartbeat)) => {}
            Err(error) if error.is::<io::Error>() || error.is::<Ended>() => {
                for (call, _) in unsettled.into_values() {
                    member.recorder.publish_returned(call, Outcome::Unknown(error.to_string()));
                }
                return Ok(false);
            }
            other => bail!("a publish was answered with {other:?}"),
        }
    }
    Ok(true)
}

pub(super) async fn consume(mut member: Member) {
    loop {
        let mut client = member.attach(&frames::receiver(LINK, &of_queue(QUEUE))).await;
        // The call returns when the connection breaks.
        let _ = consume_on(&mut member, &mut client).await;
    }
}

async fn consume_on(member: &mut Member, client: &mut Client) -> Result<()> {
    loop {
        // New credit may be less than what is left.
        if client.session.links[&LINK].credit() <= 0 || member.random.random_ratio(1, 50) {
            let flow = client.session.link_flow(LINK, member.random.random_range(1..=PREFETCH).into());
            client.send_frame(&Flow { drain: member.random.random_ratio(1, 4), ..flow });
        }
        let Event::Delivery(delivery) = next(client).await? else { continue };
        let kind = member.draw_settlement(delivery.body().unwrap_or_default(), !delivery.is_first_acquirer());
        match (kind, member.random.random_range(0..20)) {
            (SettlementKind::Nack, 0..10) => client.settle(delivery.id, frames::RELEASED),
            (SettlementKind::Nack, _) => client.settle(delivery.id, frames::modified(true, false)),
            // Without a dead-letter exchange, this has the effect of an ack.
            (_, 0) => client.settle(delivery.id, frames::REJECTED),
            _ => client.accept(delivery.id),
        }
    }
}

async fn next(client: &mut Client) -> Result<Event> {
    let limit = 2 * Duration::from_millis(IDLE_MS.into());
    let event = time::timeout(limit, client.next_event()).await.map_err(io::Error::from)??;
    if matches!(event, Event::Frame(Body::Heartbeat)) {
        frame::heartbeat(&mut client.output);
    }
    Ok(event.unless_ended()?)
}
