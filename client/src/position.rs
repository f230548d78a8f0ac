//! Positions in a queue.

use std::time::SystemTime;

use prost::Message as _;
use skein_proto::{
    broker::{self, position},
    ids::Offset,
    node,
};

use crate::wire_time::unix_ms;

/// A position in a queue to read from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Position {
    /// The oldest retained message.
    #[default]
    First,
    /// The newest retained message or, if there is none, the next one that is published.
    Last,
    /// The next message that is published.
    Next,
    /// The message at this offset or, if it was deleted, the first retained message after it.
    Offset(Offset),
    /// The first message that was published at this time or later, by the clock of the leader at that time.
    Time(SystemTime),
}

impl Position {
    pub(crate) fn into_wire(self) -> broker::Position {
        let position = match self {
            Self::First => position::Position::Start(broker::GroupStart::First.into()),
            Self::Last => position::Position::Start(broker::GroupStart::Last.into()),
            Self::Next => position::Position::Start(broker::GroupStart::Next.into()),
            Self::Offset(offset) => position::Position::Offset(offset.get()),
            Self::Time(time) => position::Position::TimeMs(unix_ms(time)),
        };
        broker::Position { position: Some(position) }
    }

    /// Converts to the type used in calls whose messages are left as bytes.
    pub(crate) fn into_node_wire(self) -> node::Position {
        let encoded = self.into_wire().encode_to_vec();
        node::Position::decode(&*encoded).expect("both are compiled from the same schema")
    }
}
