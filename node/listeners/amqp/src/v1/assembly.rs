//! Puts the frames of a message together, within the memory that its connection and its node have for that.

use std::mem;

use bytes::{Bytes, BytesMut};
use skein_amqp::{Code, Exception};
use skein_amqp1::{Condition, Error, frame::Transfer};
use skein_node_service::meter::MeterCharge;
use tokio::sync::OwnedSemaphorePermit;

use crate::memory::{ContentMemory, NO_MEMORY, OWN_BYTES_MAX};

/// Memory is reserved in steps of this size.
const STEP_BYTES: usize = 64 << 10;

/// A delivery from a client.
pub(super) struct Message {
    /// `None` if the client expects no outcome.
    pub(super) delivery_id: Option<u32>,
    pub(super) content: Content,
    /// Its part of the node's memory for large messages.
    _permit: Option<OwnedSemaphorePermit>,
}

pub(super) enum Content {
    Whole(Bytes),
    Aborted,
    Refused(Box<Error>),
}

/// How far one link has come with a message.
#[derive(Default)]
pub(super) struct Assembly {
    /// `None` between messages.
    delivery_id: Option<u32>,
    is_settled: bool,
    bytes: BytesMut,
    /// If this is set, the remaining frames are skipped.
    refusal: Option<Error>,
    charges: Vec<MeterCharge>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Assembly {
    /// Takes a link's next frame, and returns the message that it completes.
    pub(super) fn accept(
        &mut self,
        transfer: Transfer,
        part: Bytes,
        memory: &mut ContentMemory,
    ) -> Result<Option<Message>, Exception> {
        self.delivery_id = self.delivery_id.or(transfer.delivery_id);
        if self.delivery_id.is_none() || transfer.delivery_id.is_some_and(|id| Some(id) != self.delivery_id) {
            return Err(Exception::new(
                Code::UnexpectedFrame,
                "a transfer lacks the delivery-id of its message",
            ));
        }
        self.is_settled |= transfer.is_settled;
        let (size, max) = (self.bytes.len() + part.len(), memory.message_bytes_max);
        if transfer.is_unsupported {
            self.refuse(
                Condition::NOT_IMPLEMENTED,
                "transactions, resumed deliveries and other message formats are not supported",
            );
        } else if size > max {
            self.refuse(
                Condition::MESSAGE_SIZE_EXCEEDED,
                &format!("message size exceeds maximum message size ({max} bytes)"),
            );
        }
        if transfer.has_more && !transfer.is_aborted {
            if self.refusal.is_none() {
                self.bytes.extend_from_slice(&part);
                self.reserve(memory);
            }
            return Ok(None);
        }
        let Self { delivery_id, is_settled, mut bytes, refusal, permit, .. } = mem::take(self);
        let content = match refusal {
            _ if transfer.is_aborted => Content::Aborted,
            Some(error) => Content::Refused(Box::new(error)),
            None if bytes.is_empty() => Content::Whole(part),
            None => {
                bytes.extend_from_slice(&part);
                Content::Whole(bytes.freeze())
            }
        };
        let _permit = permit.and_then(|mut permit| permit.split(size.min(permit.num_permits())));
        Ok(Some(Message { delivery_id: delivery_id.filter(|_| !is_settled), content, _permit }))
    }

    /// Ends the wait for the node's memory.
    pub(super) fn resume(&mut self, permit: Option<OwnedSemaphorePermit>) {
        match (&mut self.permit, permit) {
            (_, None) => self.refuse(Condition::RESOURCE_LIMIT_EXCEEDED, NO_MEMORY),
            (Some(held), Some(permit)) => held.merge(permit),
            (held, permit) => *held = permit,
        }
    }

    /// No frame tells the size of a message, and a connection may wait for the node's memory only while it holds none.
    /// So its only large message reserves the largest size at once.
    fn reserve(&mut self, memory: &mut ContentMemory) {
        let (size, reserved) = (self.bytes.len(), self.charges.iter().map(MeterCharge::amount).sum());
        if size <= reserved {
            return;
        }
        let is_alone = memory.used.used() == reserved;
        let total = if is_alone && size > OWN_BYTES_MAX {
            memory.message_bytes_max
        } else {
            size.next_multiple_of(STEP_BYTES)
        };
        let Some((charge, permit)) = memory.reserve(total - reserved) else { return self.resume(None) };
        self.charges.push(charge);
        if permit.is_some() {
            self.resume(permit);
        }
    }

    fn refuse(&mut self, condition: Condition, why: &str) {
        self.refusal.get_or_insert_with(|| Error::new(condition, why));
        (self.bytes, self.charges, self.permit) = Default::default();
    }
}
