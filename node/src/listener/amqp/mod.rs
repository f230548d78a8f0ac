//! AMQP 0-9-1, as RabbitMQ speaks it.
//!
//! One task serves a connection. It reads frames, passes them to their channels, lets the channels run, and writes what
//! they have put out. A channel is a future within that task, so a message changes no thread on its way, and a channel
//! that waits holds up no other.

mod consumers;
mod context;
mod exceptions;
mod output;
mod publishes;
mod replies;
