//! Passes the frames of one session to its two halves.

use std::{collections::BTreeMap, sync::Arc};

use skein_amqp::{Code, Exception};
use skein_amqp1::{
    Condition, Error,
    frame::Body,
    types::{
        definitions::Role,
        performatives::{Attach, Begin},
    },
};
use skein_node_service::meter::{Meter, MeterCharge};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    assembly::Assembly,
    incoming::{self, IncomingLinks},
    link::Link,
    numbers::{Number, Numbers},
    outgoing::{self, OutgoingLinks},
    writer::SessionWriter,
};
use crate::{context::ChannelContext, inbox::Inbox, memory::ContentMemory, shared::Shared};

/// The highest handle of a link, as with RabbitMQ.
const HANDLE_MAX: u16 = 255;

pub(super) struct Session {
    writer: Arc<SessionWriter>,
    incoming: Inbox<incoming::Request>,
    outgoing: Inbox<outgoing::Request>,
    handles: Numbers,
    /// The highest handle that the client accepts.
    handle_max: u16,
    /// By the client's handle, until the client detaches them.
    routes: BTreeMap<u32, Route>,
    /// The client's handle of the last transfer, whose message may wait for memory.
    last_handle: u32,
    is_finished: bool,
}

struct Route {
    handle: Number,
    /// `Some` for a link on which the client sends.
    assembly: Option<Box<Assembly>>,
    _counted: MeterCharge,
}

impl Session {
    /// Answers `begin`. When the future ends, the session's messages are stored, and its unsettled deliveries are back
    /// in their queues.
    pub(super) fn begin(
        shared: &Arc<Shared>,
        context: ChannelContext,
        remote_channel: u16,
        begin: &Begin,
        backlog: &Meter,
    ) -> (Self, impl Future<Output = Result<(), Error>> + use<>) {
        let writer = Arc::new(SessionWriter::begin(context, remote_channel, begin, HANDLE_MAX));
        let (incoming, outgoing) = (Inbox::new(backlog), Inbox::new(backlog));
        let receiving = IncomingLinks::boxed(&writer, outgoing.clone());
        let sending = OutgoingLinks::boxed(&writer, shared, begin.incoming_window);
        let session = Self {
            writer,
            incoming: incoming.clone(),
            outgoing: outgoing.clone(),
            handles: Numbers::default(),
            handle_max: begin.handle_max.0.try_into().unwrap_or(u16::MAX),
            routes: BTreeMap::new(),
            last_handle: 0,
            is_finished: false,
        };
        let served = async move {
            let finish = || {
                incoming.finish();
                outgoing.finish();
            };
            match tokio::join!(receiving.run(&incoming, finish), sending.run(&outgoing, finish)) {
                (_, Err(error)) if error.condition == Condition::CONNECTION_FORCED => Err(error),
                (received, sent) => received.and(sent),
            }
        };
        (session, served)
    }

    /// Takes a frame other than `end`.
    pub(super) fn accept(
        &mut self,
        body: Body,
        memory: &mut ContentMemory,
        links: &Meter,
    ) -> Result<(), Exception> {
        match body {
            // The client has sent this before it knew.
            _ if self.is_finished => {}
            Body::Attach(attach) => self.attach(attach, links)?,
            Body::Transfer(transfer, part) => {
                self.last_handle = transfer.handle;
                self.writer.count_received_transfer();
                let Some(Route { handle, assembly: Some(assembly), .. }) =
                    self.routes.get_mut(&transfer.handle)
                else {
                    self.fail(Condition::UNATTACHED_HANDLE, transfer.handle);
                    return Ok(());
                };
                if let Some(message) = assembly.accept(transfer, part, memory)? {
                    self.incoming.push(incoming::Request::Message(**handle, message));
                }
            }
            Body::Disposition(disposition) if disposition.is_receiver => {
                self.outgoing.push(outgoing::Request::Disposition(disposition));
            }
            // The node settles first, so a sender's disposition changes nothing.
            Body::Disposition(_) => {}
            Body::Flow(flow) => {
                match flow.handle.as_ref().map(|handle| self.routes.get(&handle.0).ok_or(handle.0)) {
                    Some(Err(handle)) => self.fail(Condition::UNATTACHED_HANDLE, handle),
                    Some(Ok(Route { handle, assembly: Some(_), .. })) => {
                        if flow.echo {
                            self.incoming.push(incoming::Request::Echo(**handle));
                        }
                        self.outgoing.push(outgoing::Request::Flow(Some(**handle), flow));
                    }
                    Some(Ok(route)) => self.outgoing.push(outgoing::Request::Flow(Some(*route.handle), flow)),
                    None => self.outgoing.push(outgoing::Request::Flow(None, flow)),
                }
            }
            Body::Detach(detach) => match self.routes.remove(&detach.handle.0) {
                Some(Route { handle, assembly: Some(_), .. }) => {
                    self.incoming.push(incoming::Request::Detach(handle, detach.closed));
                }
                Some(Route { handle, .. }) => {
                    self.outgoing.push(outgoing::Request::Detach(handle, detach.closed));
                }
                // RabbitMQ tolerates a second detach.
                None => {}
            },
            _ => {
                return Err(Exception::new(
                    Code::UnexpectedFrame,
                    "the frame is not allowed within a session",
                ));
            }
        }
        Ok(())
    }

    /// Ends the wait of the last transfer for the node's memory.
    pub(super) fn resume(&mut self, permit: Option<OwnedSemaphorePermit>) {
        if let Some(Route { assembly: Some(assembly), .. }) = self.routes.get_mut(&self.last_handle) {
            assembly.resume(permit);
        }
    }

    /// Takes no more frames. The session ends when it has served its requests.
    pub(super) fn finish(&mut self) {
        self.is_finished = true;
        self.routes.clear();
        self.incoming.finish();
        self.outgoing.finish();
    }

    fn attach(&mut self, attach: Box<Attach>, links: &Meter) -> Result<(), Exception> {
        let remote = attach.handle.0;
        if self.routes.contains_key(&remote) {
            self.fail(Condition::HANDLE_IN_USE, remote);
            return Ok(());
        } else if links.is_used_up() {
            return Err(Exception::new(Code::ResourceError, "this node has reached its limit of links"));
        }
        // Links that are being detached need handles too.
        let handle =
            self.handles.take(self.handle_max.min(2 * HANDLE_MAX)).filter(|_| remote <= HANDLE_MAX.into());
        let handle = handle.ok_or_else(|| {
            Exception::new(
                Code::FrameError,
                format_args!("too many links: the highest handle is {HANDLE_MAX}"),
            )
        })?;
        let assembly = (attach.role == Role::Sender).then(Box::default);
        let link = Box::new(Link::new(&self.writer, Arc::clone(&handle), attach));
        match assembly {
            Some(_) => self.incoming.push(incoming::Request::Attach(link)),
            None => self.outgoing.push(outgoing::Request::Attach(link)),
        }
        self.routes.insert(remote, Route { handle, assembly, _counted: links.charge(1) });
        Ok(())
    }

    fn fail(&mut self, condition: Condition, handle: u32) {
        let error = Error::new(condition, format_args!("the frame cannot refer to link handle {handle}"));
        self.outgoing.push(outgoing::Request::Fail(error));
        self.finish();
    }
}
