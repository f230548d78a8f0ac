//! The details of a gRPC status besides its code and message.

use std::error::Error as _;

use tonic::{ConnectError, Status};

/// Whether the call never left this machine, because no connection could be made.
#[must_use]
pub fn was_never_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}
