//! Decodes a request.

use bytes::{Buf as _, Bytes};

use crate::{
    AnyRequest, ELEMENTS_MAX, Request, StrBytes, apis,
    messages::ApiKey,
    newer,
    shape::{STRING_BYTES_MAX, Walker},
};

/// The header of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The API.
    pub api: ApiKey,
    /// Its version, for the request and the response.
    pub version: i16,
    /// The number that the response repeats.
    pub correlation_id: i32,
    /// The name that the client gives. Empty if it is null.
    pub client_id: StrBytes,
}

/// The amount of elements and strings in a request, which its answer may repeat.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Extent {
    /// The elements of all its arrays.
    pub elements: usize,
    /// The bytes of all its strings.
    pub string_bytes: usize,
}

/// Why a request cannot be served. Except for the first, Kafka has no answer to these, and closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// To be answered in version 0 with `UNSUPPORTED_VERSION`, so that the client asks again.
    #[error("this version of ApiVersions is not supported; ask again in an older one")]
    ApiVersionsTooNew {
        /// The number that the response repeats.
        correlation_id: i32,
    },
    /// The API or its version is not served.
    #[error("{}", explain_unsupported(*key, *version))]
    Unsupported {
        /// The API's number.
        key: i16,
        /// Its version.
        version: i16,
    },
    /// The bytes are not a request, or one that is too large.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// What is wrong with the bytes of a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// A field, or what a length or count announces, goes past the end.
    #[error("the request is shorter than its fields claim; check that the client speaks Kafka's protocol")]
    Truncated,
    /// A length or count is negative or overlong, or a tagged field does not have its stated size.
    #[error("the request has an invalid length; check that the client speaks Kafka's protocol")]
    Length,
    /// A string is longer than Kafka allows.
    #[error("the request has a string of more than {STRING_BYTES_MAX} bytes; send a shorter one")]
    StringTooLong,
    /// The request is over [`ELEMENTS_MAX`].
    #[error("the request has more than {ELEMENTS_MAX} topics, partitions and other elements; split it")]
    TooManyElements,
    /// A field has a value that its type does not allow, such as null, or text that is not UTF-8.
    #[error("the request has an invalid field ({0}); check that the client speaks Kafka's protocol")]
    Field(String),
}

/// Like [`decode_any_request`], for the APIs of [`Request`] only.
///
/// # Errors
/// See [`DecodeError`].
pub fn decode_request(frame: Bytes) -> Result<(Header, Request), DecodeError> {
    match decode_any_request(frame)? {
        (header, AnyRequest::Basic(request)) => Ok((header, request)),
        (header, _) => Err(DecodeError::Unsupported { key: header.api as i16, version: header.version }),
    }
}

/// Decodes a frame without its length. Allocates only for elements that are there, and at most [`ELEMENTS_MAX`].
///
/// # Errors
/// See [`DecodeError`].
pub fn decode_any_request(mut frame: Bytes) -> Result<(Header, AnyRequest), DecodeError> {
    let (mut fixed, rest) = frame.split_at_checked(8).ok_or(Malformed::Truncated)?;
    let (key, version, correlation_id) = (fixed.get_i16(), fixed.get_i16(), fixed.get_i32());
    let api = match apis::find(key) {
        Some(api) if api.versions.contains(&version) => api,
        Some(api) if api.key == ApiKey::ApiVersions => {
            return Err(DecodeError::ApiVersionsTooNew { correlation_id });
        }
        _ => return Err(DecodeError::Unsupported { key, version }),
    };
    let mut walker = Walker::new(rest, version, api.key.request_header_version(version) >= 2);
    let client_id = walker.header()?;
    let header_bytes = frame.len() - walker.remaining_bytes();
    // Bytes after the body are ignored, as by Kafka: librdkafka sends some when it asks for all topics.
    walker.structure(api.shape)?;
    let client_id = StrBytes::from_utf8(frame.slice_ref(client_id)).unwrap_or_else(|_| {
        StrBytes::from_string(client_id.escape_ascii().take(255).map(char::from).collect())
    });
    frame.advance(header_bytes);
    let mut body = newer::downgrade(api, version, frame)?;
    let request =
        (api.decode)(&mut body, newer::known_version(api.key, version)).map_err(Malformed::Field)?;
    Ok((Header { api: api.key, version, correlation_id, client_id }, request))
}

/// Measures a frame without its length, and allocates nothing. `None` if it cannot be decoded.
#[doc(hidden)]
#[must_use]
pub fn extent(frame: &[u8]) -> Option<Extent> {
    let (mut fixed, rest) = frame.split_at_checked(8)?;
    let (key, version) = (fixed.get_i16(), fixed.get_i16());
    let api = apis::find(key).filter(|api| api.versions.contains(&version))?;
    let mut walker = Walker::new(rest, version, api.key.request_header_version(version) >= 2);
    walker.header().ok()?;
    walker.structure(api.shape).ok()?;
    Some(walker.extent())
}

fn explain_unsupported(key: i16, version: i16) -> String {
    let Ok(name) = ApiKey::try_from(key) else {
        return format!("API {key} is not known; check that the client speaks Kafka's protocol");
    };
    if let Some(api) = apis::find(key).filter(|api| !api.versions.contains(&version)) {
        let (min, max) = (api.versions.start(), api.versions.end());
        return format!(
            "version {version} of {name:?} is not supported, only {min} to {max}; let the client negotiate \
             versions, or set it to Kafka 2.1 or later"
        );
    }
    format!("{name:?} is not supported; use only the APIs that ApiVersions lists")
}
