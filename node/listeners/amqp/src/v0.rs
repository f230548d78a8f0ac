//! AMQP 0-9-1.

mod channel;
mod channels;
mod consumers;
mod content;
mod frames;
mod handshake;
mod publishes;
mod replies;
mod request;

pub(crate) use self::handshake::open;
