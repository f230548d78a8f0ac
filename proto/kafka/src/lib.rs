//! Kafka's wire protocol without I/O: requests, responses, and record batches with their mapping to Skein's messages.
//!
//! The types of requests and responses are those of `kafka-protocol`. That crate allocates by the counts that a request
//! claims, so [`decode_request`] checks them first.

mod apis;
#[doc(hidden)]
pub mod configs;
mod decode;
mod encode;
mod newer;
pub mod records;
mod refusals;
mod shape;
#[doc(hidden)]
pub mod spliced;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;

pub use kafka_protocol::{ResponseError, messages, protocol::StrBytes};
pub use uuid::Uuid;

#[doc(hidden)]
pub use self::encode::encode_fetch_response;
pub use self::{
    apis::{AnyRequest, AnyResponse, Request, Response, all_api_versions, api_versions},
    decode::{DecodeError, Extent, Header, Malformed, decode_any_request, decode_request, extent},
    encode::{EncodeError, encode_any_response, encode_response},
    newer::ADDED_FIELD,
    refusals::refusal,
    shape::ELEMENTS_MAX,
};
