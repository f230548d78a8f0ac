//! The protocols that clients speak. A listener does framing and error mapping, and holds no broker logic: that is in
//! [`crate::service`].

pub(crate) mod amqp;
pub mod grpc;
pub(crate) mod http;
pub(crate) mod kafka;
mod stream;

pub(crate) use self::stream::IncomingConnection;
