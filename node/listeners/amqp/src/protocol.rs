//! The part of an open connection that depends on the version of the protocol.

use std::task::Context;

use bytes::BytesMut;
use skein_amqp::Exception;
use skein_proto::schema::node::ClientProtocol;

use super::{memory::ContentMemory, wire::Wire};

/// The meaning of a frame for its connection.
pub(super) enum Received {
    Close,
    CloseOk,
    Other,
}

/// Decodes a connection's frames, and runs its channels. Any exception closes the connection.
pub(super) trait Protocol: Send {
    fn name(&self) -> ClientProtocol;

    /// Whether another frame may be received.
    fn has_capacity(&self) -> bool;

    /// Takes the next frame that has arrived whole. A connection that is closing accepts no more requests.
    fn receive(&mut self, wire: &mut Wire, is_closing: bool) -> Result<Option<Received>, Exception>;

    /// Lets the channels run.
    fn poll(&mut self, cx: &mut Context<'_>) -> Option<Exception>;

    fn memory(&mut self) -> &mut ContentMemory;

    /// Whether nothing is read until a [`Self::tick`] finds that the node has disk and memory again.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Called periodically while input is left unread.
    fn tick(&mut self) {}

    /// Lets each channel end when it has served its requests. Unfinished messages are dropped.
    fn finish(&mut self);

    /// Whether all channels have ended.
    fn have_ended(&self) -> bool;

    /// Drops the channels wherever they wait.
    fn abort(&mut self);

    fn heartbeat(&self, out: &mut BytesMut);

    /// Writes the frame that closes the connection, or without an exception the answer to the client's.
    fn close(&mut self, out: &mut BytesMut, exception: Option<Exception>);
}
