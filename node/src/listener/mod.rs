//! The protocols that clients speak.

pub(crate) mod amqp;
pub mod grpc;
pub(crate) mod http;
pub(crate) mod kafka;
