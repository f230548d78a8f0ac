//! Checks the positions in a queue that clients name.

use skein_node_core::broker::Position;
use skein_node_env::clock::Clock;
use skein_proto::{
    ids::Offset,
    schema::node::{GroupStart, Position as PositionRequest, Reason, position::Position as Choice},
};

use super::{Error, ErrorKind, errors};

/// The clock skew that is allowed between clients and nodes. Only a time that is further ahead counts as future.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// Whether a time is in the future by every clock of clients and nodes.
pub fn is_future(clock: &Clock, time_ms: u64) -> bool {
    time_ms > clock.wall_ms().saturating_add(CLOCK_SKEW_MS_MAX)
}

/// Checks the position of a consumer group.
pub fn check(clock: &Clock, position: PositionRequest) -> Result<Position, Error> {
    let refused = |message: &str| Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message);
    match position.position {
        Some(Choice::Start(start)) => check_start(start),
        Some(Choice::Offset(offset)) => Ok(Position::Offset(Offset::new(offset))),
        Some(Choice::TimeMs(time_ms)) if is_future(clock, time_ms) => Err(refused(
            "time_ms is in the future, where a group cannot be positioned; give a past time, or next",
        )),
        Some(Choice::TimeMs(time_ms)) => Ok(Position::Time(time_ms)),
        None => Err(refused("position is not given; give a start, an offset or a time_ms")),
    }
}

pub fn check_start(start: i32) -> Result<Position, Error> {
    match GroupStart::try_from(start) {
        Ok(GroupStart::First) => Ok(Position::First),
        Ok(GroupStart::Next) => Ok(Position::Next),
        Ok(GroupStart::Last) => Ok(Position::Last),
        Err(_) => Err(errors::invalid_setting("start is neither the first, the last nor the next message")),
    }
}
