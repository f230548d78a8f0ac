//! The client's side of flow control. It splits messages into frames, and joins them again.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context as _, Result};
use bytes::{Buf as _, Bytes, BytesMut};
use skein_amqp1::{
    frame::{Body, Transfer},
    types::{
        definitions::{Role, SenderSettleMode},
        performatives::{Attach, Begin, Flow},
    },
};

use super::frames::{Delivery, Ended};

/// Input from the broker. Deliveries, `flow` and `detach` have the client's handles.
#[derive(Debug, Clone)]
pub enum Event {
    /// A whole message.
    Delivery(Delivery),
    /// Any frame but a transfer.
    Frame(Body),
}

impl Event {
    /// Turns a `detach`, an `end` or a `close` into an error.
    pub fn unless_ended(self) -> Result<Self, Ended> {
        match self {
            Self::Frame(Body::Detach(it)) => Err(Ended::new("detach", it.error)),
            Self::Frame(Body::End(it)) => Err(Ended::new("end", it.error)),
            Self::Frame(Body::Close(it)) => Err(Ended::new("close", it.error)),
            other => Ok(other),
        }
    }
}

/// A sender or a receiver.
#[derive(Debug, Default)]
pub struct Link {
    name: String,
    is_sender: bool,
    sends_settled: bool,
    delivery_count: u32,
    /// The delivery count at which the credit is used up.
    limit: u32,
    /// The first frame and the bytes of a message that is still arriving.
    partial: Option<(Transfer, BytesMut)>,
}

impl Link {
    /// Returns the remaining credit. It is negative if more messages came than the last `flow` allowed.
    #[must_use]
    pub const fn credit(&self) -> i32 {
        self.limit.wrapping_sub(self.delivery_count).cast_signed()
    }
}

/// The state of a session.
#[derive(Debug, Default)]
pub struct Session {
    /// The links, by the client's handles.
    pub links: BTreeMap<u32, Link>,
    /// The size to which the incoming window is renewed once half of it is used. With 0, it never is.
    pub window: u32,
    /// The client's handles, by the broker's.
    handles: BTreeMap<u32, u32>,
    incoming_window: u32,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The transfer id at which the broker's window is used up.
    outgoing_limit: u32,
    next_delivery_id: u32,
    unsent: VecDeque<(Transfer, Bytes)>,
}

impl Session {
    pub(super) fn new(begin: &Begin) -> Self {
        let &Begin { incoming_window, next_outgoing_id, .. } = begin;
        Self { window: incoming_window, incoming_window, next_outgoing_id, ..Self::default() }
    }

    pub(super) fn add_link(&mut self, attach: &Attach) {
        let delivery_count = attach.initial_delivery_count.unwrap_or_default();
        let link = Link {
            name: attach.name.clone(),
            is_sender: attach.role == Role::Sender,
            sends_settled: attach.snd_settle_mode == SenderSettleMode::Settled,
            delivery_count,
            limit: delivery_count,
            partial: None,
        };
        self.links.insert(attach.handle.0, link);
    }

    /// No frame may follow an `end` or a `close`.
    pub(super) fn stop(&mut self) {
        self.window = 0;
        self.unsent.clear();
    }

    /// Returns a `flow` with the session's state.
    #[must_use]
    pub const fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: self.incoming_window,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: u32::MAX,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }

    /// Sets a receiver's credit, and returns the `flow` that says so.
    pub fn link_flow(&mut self, handle: u32, credit: u32) -> Flow {
        let link = self.links.entry(handle).or_default();
        link.limit = link.delivery_count.wrapping_add(credit);
        let delivery_count = Some(link.delivery_count);
        Flow { handle: Some(handle.into()), delivery_count, link_credit: Some(credit), ..self.flow() }
    }

    pub(super) fn renew_window(&mut self) -> Option<Flow> {
        (self.incoming_window < self.window.div_ceil(2)).then(|| {
            self.incoming_window = self.window;
            self.flow()
        })
    }

    pub(super) fn enqueue(&mut self, handle: u32, message: Bytes) -> u32 {
        let (id, is_settled) = (self.next_delivery_id, self.links[&handle].sends_settled);
        self.next_delivery_id = id.wrapping_add(1);
        self.unsent.push_back((
            Transfer { handle, delivery_id: Some(id), is_settled, ..Transfer::default() },
            message,
        ));
        id
    }

    pub(super) fn write_transfers(&mut self, out: &mut BytesMut, frame_max: u32) {
        while let Some((transfer, message)) = self.unsent.front_mut()
            && let Some(link) = self.links.get_mut(&transfer.handle).filter(|link| link.credit() > 0)
            && self.next_outgoing_id != self.outgoing_limit
        {
            let mut rest = &message[..];
            transfer.encode(out, 0, frame_max, &mut rest);
            let written = message.len() - rest.len();
            message.advance(written);
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
            if message.is_empty() {
                link.delivery_count = link.delivery_count.wrapping_add(1);
                self.unsent.pop_front();
            }
        }
    }

    /// Returns `None` for a part of a message.
    pub(super) fn apply(&mut self, mut body: Body) -> Result<Option<Event>> {
        match &mut body {
            Body::Transfer(transfer, part) => return self.join(*transfer, std::mem::take(part)),
            Body::Begin(begin) => {
                self.next_incoming_id = begin.next_outgoing_id;
                self.outgoing_limit = self.next_outgoing_id.wrapping_add(begin.incoming_window);
            }
            Body::Attach(attach) => {
                let is_sender = attach.role == Role::Receiver;
                let own =
                    self.links.iter_mut().find(|(_, it)| it.name == attach.name && it.is_sender == is_sender);
                let (handle, link) = own.context("the broker attached an unknown link")?;
                self.handles.insert(attach.handle.0, *handle);
                if !is_sender {
                    link.delivery_count = attach.initial_delivery_count.unwrap_or_default();
                    link.limit = link.delivery_count;
                }
            }
            Body::Flow(flow) => self.apply_flow(flow)?,
            Body::Detach(detach) => {
                detach.handle.0 =
                    self.handles.remove(&detach.handle.0).context("an unknown link was detached")?;
                self.links.remove(&detach.handle.0);
                self.unsent.retain(|(transfer, _)| transfer.handle != detach.handle.0);
            }
            Body::End(_) | Body::Close(_) => self.stop(),
            _ => {}
        }
        Ok(Some(Event::Frame(body)))
    }

    fn apply_flow(&mut self, flow: &mut Flow) -> Result<()> {
        let received = flow.next_incoming_id.context("a flow has no next-incoming-id")?;
        // A broker may shrink its window while frames are in flight.
        let in_flight = self.next_outgoing_id.wrapping_sub(received);
        self.outgoing_limit = received.wrapping_add(flow.incoming_window.max(in_flight));
        let Some(handle) = &mut flow.handle else { return Ok(()) };
        let (own, link) = self.link_of(handle.0)?;
        handle.0 = own;
        let count = flow.delivery_count.context("a link's flow has no delivery-count")?;
        if link.is_sender {
            link.limit = count.wrapping_add(flow.link_credit.unwrap_or_default());
        } else if link.partial.is_none() {
            link.delivery_count = count;
        }
        Ok(())
    }

    fn join(&mut self, transfer: Transfer, part: Bytes) -> Result<Option<Event>> {
        self.incoming_window =
            self.incoming_window.checked_sub(1).context("the session's window is exceeded")?;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        let (handle, link) = self.link_of(transfer.handle)?;
        if transfer.has_more || link.partial.is_some() {
            link.partial.get_or_insert_with(|| (transfer, BytesMut::new())).1.extend_from_slice(&part);
        }
        if transfer.has_more {
            return Ok(None);
        }
        let (first, message) =
            link.partial.take().map_or((transfer, part), |(first, all)| (first, all.freeze()));
        link.delivery_count = link.delivery_count.wrapping_add(1);
        let id = first.delivery_id.context("a message has no delivery-id")?;
        Ok(Some(Event::Delivery(Delivery { handle, id, is_settled: first.is_settled, message })))
    }

    fn link_of(&mut self, peer_handle: u32) -> Result<(u32, &mut Link)> {
        let link = self.handles.get(&peer_handle).and_then(|own| Some((*own, self.links.get_mut(own)?)));
        link.with_context(|| format!("the broker has not attached the handle {peer_handle}"))
    }
}
