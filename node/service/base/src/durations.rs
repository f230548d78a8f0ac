//! Checks the leases and delays that clients ask for.

use skein_proto::limits;

use crate::{Error, errors};

/// The longest lease and the longest delay of a returned message: a day.
pub(crate) const DURATION_MS_MAX: u32 = limits::SETTLE_DURATION_MS_MAX;

pub fn check_duration(field: &str, duration_ms: u32) -> Result<u32, Error> {
    if duration_ms > DURATION_MS_MAX {
        let message = format!("{field} is {duration_ms}; a day, {DURATION_MS_MAX}, is the most");
        return Err(errors::invalid_setting(message));
    }
    Ok(duration_ms)
}
