//! AMQP 1.0.
//!
//! A session takes the place of a channel. Its links from the client (`incoming`) and those to the client (`outgoing`)
//! run independently, so that settlements and deliveries go on while publishes wait.

mod assembly;
mod confirms;
mod delivery;
mod handshake;
mod incoming;
mod link;
mod management;
mod numbers;
mod outcome;
mod outgoing;
mod queue_source;
mod session;
mod sessions;
mod terminus;
mod writer;

pub(crate) use self::handshake::open;
