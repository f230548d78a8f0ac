//! Tests AMQP 1.0, frame by frame.

mod access;
mod annotations;
mod failures;
mod links;
mod messages;
mod refusals;
pub(crate) mod steps;
