//! Puts the frames of a publish together, within the memory that its connection and its node have for that.

use std::mem;

use bytes::{Bytes, BytesMut};
use skein_amqp::{Code, ContentHeader, Exception, Payload, Publish, Published, protocol::basic};
use skein_node_service::meter::MeterCharge;
use tokio::sync::OwnedSemaphorePermit;

use super::request::Request;
use crate::memory::{ContentMemory, NO_MEMORY};

/// How far one channel has come with a publish.
#[derive(Default)]
pub(super) enum Content {
    #[default]
    None,
    AwaitsHeader(Publish),
    AwaitsBody(PartialMessage),
    /// The message is refused, and so many bytes of it are still to come.
    Skips(u64),
}

pub(super) struct PartialMessage {
    method: Publish,
    properties: Bytes,
    body: BytesMut,
    missing_bytes: usize,
    /// Whether its parts have been copied out of the buffers that they were read into.
    is_detached: bool,
    permit: Option<OwnedSemaphorePermit>,
    _charge: MeterCharge,
}

impl Content {
    /// Takes a channel's next frame, and returns the request that it completes.
    pub(super) fn accept(
        &mut self,
        payload: Payload,
        memory: &mut ContentMemory,
    ) -> Result<Option<Request>, Exception> {
        match (mem::take(self), payload) {
            (Self::None, Payload::Publish(method)) => *self = Self::AwaitsHeader(method),
            (Self::None, Payload::Ack(ack)) => return Ok(Some(Request::Ack(ack))),
            (Self::None, Payload::Method(method)) => return Ok(Some(Request::Method(method))),
            (Self::None, Payload::Deliver(_)) => {
                let exception = Exception::new(Code::CommandInvalid, "unimplemented method");
                return Err(exception.during(basic::CLASS_ID, basic::Deliver::METHOD_ID));
            }
            (Self::None, _) => {
                let explanation = "expected method frame, got non method frame instead";
                return Err(Exception::new(Code::UnexpectedFrame, explanation));
            }
            (Self::AwaitsHeader(method), Payload::Header(header)) => {
                return Ok(self.begin(method, header, memory));
            }
            (Self::AwaitsHeader(_), _) => {
                let explanation =
                    "expected content header for class 60, got non content header frame instead";
                return Err(of_publish(Code::UnexpectedFrame, explanation));
            }
            (Self::AwaitsBody(partial), Payload::Body(part)) if part.len() <= partial.missing_bytes => {
                return Ok(self.extend(partial, part));
            }
            (Self::Skips(missing), Payload::Body(part)) if part.len() as u64 <= missing => {
                self.skip(missing - part.len() as u64);
            }
            (_, Payload::Body(_)) => {
                return Err(of_publish(
                    Code::FrameError,
                    "content body frame exceeds remaining content size",
                ));
            }
            _ => {
                let explanation = "expected content body, got non content body frame instead";
                return Err(of_publish(Code::UnexpectedFrame, explanation));
            }
        }
        Ok(None)
    }

    pub(super) const fn is_unfinished(&self) -> bool {
        !matches!(self, Self::None)
    }

    /// Copies the bytes received so far, so that they do not pin whole read buffers while other channels go on.
    pub(super) fn detach(&mut self) {
        let copy = |bytes: &mut Bytes| *bytes = Bytes::copy_from_slice(bytes);
        let method = match self {
            Self::AwaitsHeader(method) => method,
            Self::AwaitsBody(partial) if !partial.is_detached => {
                partial.is_detached = true;
                copy(&mut partial.properties);
                &mut partial.method
            }
            _ => return,
        };
        copy(&mut method.exchange);
        copy(&mut method.routing_key);
    }

    /// Ends the wait for the node's memory. Without a permit, it returns the refusal.
    pub(super) fn resume(&mut self, permit: Option<OwnedSemaphorePermit>) -> Option<Request> {
        let Self::AwaitsBody(partial) = self else { return None };
        if permit.is_some() {
            partial.permit = permit;
            return None;
        }
        *self = Self::Skips(partial.missing_bytes as u64);
        Some(Request::Refused(no_memory()))
    }

    fn begin(
        &mut self,
        method: Publish,
        header: ContentHeader,
        memory: &mut ContentMemory,
    ) -> Option<Request> {
        let ContentHeader { body_bytes, properties } = header;
        let max = memory.message_bytes_max;
        let refusal = if method.immediate {
            of_publish(Code::NotImplemented, "immediate=true")
        } else if body_bytes > max as u64 {
            let explanation = format!("message size {body_bytes} is larger than configured max size {max}");
            of_publish(Code::PreconditionFailed, &explanation)
        } else if body_bytes == 0 {
            return Some(Request::Publish(Published::new(method, properties, Bytes::new()), None));
        } else if let Some((_charge, permit)) = memory.reserve(properties.len() + body_bytes as usize) {
            let (body, missing_bytes, is_detached) = (BytesMut::new(), body_bytes as usize, false);
            *self = Self::AwaitsBody(PartialMessage {
                method,
                properties,
                body,
                missing_bytes,
                is_detached,
                permit,
                _charge,
            });
            return None;
        } else {
            no_memory()
        };
        self.skip(body_bytes);
        Some(Request::Refused(refusal))
    }

    fn extend(&mut self, mut partial: PartialMessage, part: Bytes) -> Option<Request> {
        let body = if partial.body.is_empty() && part.len() == partial.missing_bytes {
            part
        } else {
            partial.body.reserve(partial.missing_bytes);
            partial.body.extend_from_slice(&part);
            partial.missing_bytes -= part.len();
            if partial.missing_bytes > 0 {
                *self = Self::AwaitsBody(partial);
                return None;
            }
            partial.body.freeze()
        };
        Some(Request::Publish(Published::new(partial.method, partial.properties, body), partial.permit))
    }

    fn skip(&mut self, missing_bytes: u64) {
        *self = if missing_bytes == 0 { Self::None } else { Self::Skips(missing_bytes) };
    }
}

fn no_memory() -> Exception {
    of_publish(Code::ContentTooLarge, NO_MEMORY)
}

fn of_publish(code: Code, explanation: &str) -> Exception {
    Exception::new(code, explanation).during(basic::CLASS_ID, basic::Publish::METHOD_ID)
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, sync::Arc};

    use tokio::sync::Semaphore;

    use super::*;
    use crate::memory::OWN_BYTES_MAX;

    const MIB: usize = 1 << 20;

    /// Sends a method and a header, and returns the code of a refusal.
    fn announce(content: &mut Content, memory: &mut ContentMemory, bytes: usize) -> Option<Code> {
        assert!(content.accept(Payload::Publish(Publish::default()), memory).unwrap().is_none());
        let header = ContentHeader { body_bytes: bytes as u64, properties: Bytes::new() };
        match content.accept(Payload::Header(header), memory).unwrap()? {
            Request::Refused(exception) => Some(exception.code()),
            _ => panic!("the message has a body"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_messages_share_the_nodes_memory_and_small_ones_need_none() {
        let node = Arc::new(Semaphore::new(3 * MIB));
        let [mut first, mut second] = [(); 2].map(|()| ContentMemory::new(&node, 2 * MIB));
        let [mut large, mut beside, mut late] = [(); 3].map(|()| Content::None);
        assert_eq!(announce(&mut Content::None, &mut first, 2 * MIB + 1), Some(Code::PreconditionFailed));
        assert_eq!(announce(&mut large, &mut first, 2 * MIB), None);
        assert_eq!(
            announce(&mut beside, &mut first, 2 * MIB),
            Some(Code::ContentTooLarge),
            "it must not wait"
        );
        assert_eq!(announce(&mut Content::None, &mut second, OWN_BYTES_MAX), None);
        assert!(first.due().is_some() && second.due().is_none() && !second.is_waiting());

        assert_eq!(announce(&mut late, &mut second, 2 * MIB), None);
        assert!(second.is_waiting());
        let mut half = |byte| large.accept(Payload::Body(vec![byte; MIB].into()), &mut first).unwrap();
        let (None, Some(Request::Publish(message, permit))) = (half(1), half(2)) else { panic!("not whole") };
        assert_eq!((message.body.len(), message.body[MIB - 1], message.body[MIB]), (2 * MIB, 1, 2));
        assert_eq!((first.due(), node.available_permits()), (None, MIB), "the permit goes with the message");
        drop(permit);
        assert!(late.resume(poll_fn(|cx| second.poll_waiting(cx)).await).is_none());

        // That one never comes.
        assert_eq!(announce(&mut large, &mut first, 2 * MIB), None);
        let refused = large.resume(poll_fn(|cx| first.poll_waiting(cx)).await);
        assert!(matches!(refused, Some(Request::Refused(_))));
        drop(late);
        assert_eq!(node.available_permits(), 3 * MIB);
    }
}
