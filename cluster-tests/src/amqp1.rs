//! An AMQP 1.0 client with one session, on channel 0. It has no tasks and no timers, so the simulator can run it.
//!
//! Methods that are not `async` only buffer their frames. They are sent when the client next waits for input.
//! A call fails with an [`io::Error`], with [`Ended`], or because the broker has violated the protocol.

pub mod frames;
mod session;

use std::{collections::VecDeque, io};

use anyhow::{Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use serde::Serialize;
use skein_amqp1::{
    PROTOCOL_HEADER, SASL_HEADER,
    frame::{self, Body, Frame, Outcome},
    types::{
        definitions::Role,
        messaging::DeliveryState,
        performatives::{Attach, Begin, Close, Detach, Disposition, End, Flow, Open},
        sasl::{SaslCode, SaslInit},
    },
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub use self::{
    frames::{Delivery, Ended},
    session::{Event, Link, Session},
};

const READ_BYTES: usize = 128 << 10;

/// A connection.
pub struct Client<S> {
    socket: S,
    input: BytesMut,
    /// Encoded frames that are not yet sent.
    pub output: BytesMut,
    /// The state of flow control.
    pub session: Session,
    /// The events that arrived while a call waited for another.
    pub skipped: VecDeque<Event>,
    own_frame_max: u32,
    peer_frame_max: u32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// Returns a client that has sent nothing.
    pub fn new(socket: S) -> Self {
        let (input, output, session, skipped) = Default::default();
        let (own_frame_max, peer_frame_max) = (frame::FRAME_BYTES_MIN, frame::FRAME_BYTES_MIN);
        Self { socket, input, output, session, skipped, own_frame_max, peer_frame_max }
    }

    /// Logs in as `guest`, opens the connection, and begins the session.
    pub async fn guest(socket: S, open: &Open, begin: &Begin) -> Result<Self> {
        let mut client = Self::new(socket);
        let code = client.log_in("PLAIN", b"\0guest\0guest").await?;
        ensure!(code == SaslCode::Ok, "the login failed with {code:?}");
        client.open(open).await?;
        client.begin(begin).await?;
        Ok(client)
    }

    /// Runs the SASL exchange, and returns its result.
    pub async fn log_in(&mut self, mechanism: &str, response: &[u8]) -> Result<SaslCode> {
        self.exchange_headers(SASL_HEADER).await?;
        let offer = self.next_frame().await?.body;
        let Body::SaslMechanisms(offer) = offer else { bail!("no mechanisms: {offer:?}") };
        ensure!(offer.sasl_server_mechanisms.contains(&mechanism.into()), "{mechanism} is not offered");
        let initial_response = Some(response.to_vec().into());
        frame::encode_sasl(
            &mut self.output,
            &SaslInit { mechanism: mechanism.into(), initial_response, hostname: None },
        );
        match self.next_frame().await?.body {
            Body::SaslOutcome(outcome) => Ok(outcome.code),
            other => bail!("a login was answered with {other:?}"),
        }
    }

    async fn exchange_headers(&mut self, header: &[u8; 8]) -> Result<()> {
        self.output.extend_from_slice(header);
        while self.input.len() < header.len() {
            self.exchange().await?;
        }
        let answer = self.input.split_to(header.len());
        ensure!(answer[..] == header[..], "the broker's protocol header is {answer:?}");
        Ok(())
    }

    /// Opens the connection, and returns the answer.
    pub async fn open(&mut self, open: &Open) -> Result<Open> {
        self.exchange_headers(PROTOCOL_HEADER).await?;
        self.own_frame_max = open.max_frame_size.0;
        self.send_frame(open);
        let answer =
            self.answer(|body| if let Body::Open(it) = body { Some(it.clone()) } else { None }).await?;
        self.peer_frame_max = answer.max_frame_size.0.min(self.own_frame_max);
        Ok(*answer)
    }

    /// Begins the session, and returns the answer.
    pub async fn begin(&mut self, begin: &Begin) -> Result<Begin> {
        self.session = Session::new(begin);
        self.send_frame(begin);
        self.answer(|body| if let Body::Begin(it) = body { Some((**it).clone()) } else { None }).await
    }

    /// Attaches a link, and returns the answer. A refusal is an error.
    pub async fn attach(&mut self, attach: &Attach) -> Result<Attach> {
        self.session.add_link(attach);
        self.send_frame(attach);
        let is_granted =
            |it: &Attach| if it.role == Role::Sender { it.source.is_some() } else { it.target.is_some() };
        self.answer(|body| match body {
            Body::Attach(it) if it.name == attach.name && is_granted(it) => Some((**it).clone()),
            _ => None,
        })
        .await
    }

    /// Sets a receiver's credit.
    pub fn credit(&mut self, handle: u32, credit: u32) {
        let flow = self.session.link_flow(handle, credit);
        self.send_frame(&flow);
    }

    /// Sets a receiver's credit, has the broker use it up, and returns the messages that came.
    pub async fn drain(&mut self, handle: u32, credit: u32) -> Result<Vec<Delivery>> {
        let flow = Flow { drain: true, ..self.session.link_flow(handle, credit) };
        self.send_frame(&flow);
        while self.session.links[&handle].credit() > 0 {
            let event = self.read_event().await?;
            self.skip(event)?;
        }
        let mut deliveries = Vec::new();
        for event in std::mem::take(&mut self.skipped) {
            match event {
                Event::Delivery(delivery) if delivery.handle == handle => deliveries.push(delivery),
                other => self.skipped.push_back(other),
            }
        }
        Ok(deliveries)
    }

    /// Sends an encoded message once the link's credit and the session's window allow it. Returns its delivery id.
    pub fn send(&mut self, handle: u32, message: Bytes) -> u32 {
        let id = self.session.enqueue(handle, message);
        self.session.write_transfers(&mut self.output, self.peer_frame_max);
        id
    }

    /// Sends an encoded message, and waits for its outcome.
    pub async fn publish(&mut self, handle: u32, message: Bytes) -> Result<Outcome> {
        let id = self.send(handle, message);
        self.answer(|body| match body {
            Body::Disposition(it) if it.is_receiver && (it.first..=it.last).contains(&id) => {
                it.outcome.clone()
            }
            _ => None,
        })
        .await
    }

    /// Returns the next message of any link. Cancel-safe.
    pub async fn receive(&mut self) -> Result<Delivery> {
        self.wait_for(|event| if let Event::Delivery(it) = event { Some(it.clone()) } else { None }).await
    }

    /// Accepts a delivery.
    pub fn accept(&mut self, id: u32) {
        frame::Disposition::encode_accepted(&mut self.output, 0, id, id);
    }

    /// Settles a delivery with any outcome.
    pub fn settle(&mut self, id: u32, state: DeliveryState) {
        let (role, state) = (Role::Receiver, Some(state));
        self.send_frame(&Disposition { role, first: id, last: None, settled: true, state, batchable: false });
    }

    /// Closes a link, and waits for the answer.
    pub async fn detach(&mut self, handle: u32) -> Result<()> {
        self.send_frame(&Detach { handle: handle.into(), closed: true, error: None });
        self.answer(|body| {
            matches!(body, Body::Detach(it) if it.handle.0 == handle && it.error.is_none()).then_some(())
        })
        .await
    }

    /// Ends the session, and waits for the answer.
    pub async fn end(&mut self) -> Result<()> {
        self.session.stop();
        self.send_frame(&End { error: None });
        self.answer(|body| matches!(body, Body::End(it) if it.error.is_none()).then_some(())).await
    }

    /// Closes the connection, and waits for the answer.
    pub async fn close(&mut self) -> Result<()> {
        self.session.stop();
        self.send_frame(&Close { error: None });
        self.answer(|body| matches!(body, Body::Close(it) if it.error.is_none()).then_some(())).await
    }

    /// Waits for the first frame that `pick` takes. Any other `detach`, `end` or `close` is an error. Cancel-safe.
    pub async fn answer<T>(&mut self, pick: impl Fn(&Body) -> Option<T>) -> Result<T> {
        self.wait_for(|event| if let Event::Frame(body) = event { pick(body) } else { None }).await
    }

    async fn wait_for<T>(&mut self, pick: impl Fn(&Event) -> Option<T>) -> Result<T> {
        if let Some((index, picked)) =
            self.skipped.iter().enumerate().find_map(|(index, it)| Some((index, pick(it)?)))
        {
            self.skipped.remove(index);
            return Ok(picked);
        }
        loop {
            let event = self.read_event().await?;
            match pick(&event) {
                Some(picked) => return Ok(picked),
                None => self.skip(event)?,
            }
        }
    }

    /// Keeps an event for later. A `flow` is dropped, since the session has applied it.
    fn skip(&mut self, event: Event) -> Result<()> {
        if !matches!(event, Event::Frame(Body::Flow(_) | Body::Heartbeat)) {
            self.skipped.push_back(event.unless_ended()?);
        }
        Ok(())
    }

    /// Returns the next event, beginning with the skipped ones. Cancel-safe.
    pub async fn next_event(&mut self) -> Result<Event> {
        match self.skipped.pop_front() {
            Some(event) => Ok(event),
            None => self.read_event().await,
        }
    }

    async fn read_event(&mut self) -> Result<Event> {
        loop {
            match self.decode_event()? {
                Some(event) => return Ok(event),
                None => self.exchange().await?,
            }
        }
    }

    /// Returns the next event in the input that [`Self::exchange`] has read.
    pub fn decode_event(&mut self) -> Result<Option<Event>> {
        while let Some(frame) = frame::decode(&mut self.input, self.own_frame_max)? {
            if let Some(event) = self.session.apply(frame.body)? {
                self.session.write_transfers(&mut self.output, self.peer_frame_max);
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Sends any performative, which the session does not see.
    pub fn send_frame(&mut self, performative: &impl Serialize) {
        frame::encode(&mut self.output, 0, performative);
    }

    /// Returns the next frame as it came, which the session does not see. Cancel-safe.
    pub async fn next_frame(&mut self) -> Result<Frame> {
        loop {
            match frame::decode(&mut self.input, self.own_frame_max)? {
                Some(frame) => return Ok(frame),
                None => self.exchange().await?,
            }
        }
    }

    /// Sends the output. Cancel-safe.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.socket.write_all_buf(&mut self.output).await?;
        self.socket.flush().await
    }

    /// Sends the output, and waits for more input. Cancel-safe.
    pub async fn exchange(&mut self) -> io::Result<()> {
        // The window is renewed only between reads, so that a burst that exceeds it is noticed.
        if let Some(flow) = self.session.renew_window() {
            self.send_frame(&flow);
        }
        self.flush().await?;
        self.input.reserve(READ_BYTES.min(self.own_frame_max as usize));
        match self.socket.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}
