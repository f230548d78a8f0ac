//! Communication between nodes over gRPC: the service that answers peers, and the connections for calling them.
//!
//! Each peer has three connections: one for raft, one for snapshots and other large transfers, and one for forwarded
//! client calls. A flood on one of them does not delay the others.

mod connections;
mod convert;
mod credentials;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod heartbeats;
mod presence;
mod probe;
mod queues;
mod service;
mod snapshots;
mod transport;
mod versions;

pub use connections::{Connections, Members, Peer, is_host_and_port};
pub use credentials::{Incoming, says_removed, says_too_old};
pub use presence::{Dismissal, Presence, Sightings};
pub use service::{Identity, PeerService, Roster};
pub use transport::PeerTransport;
pub use versions::{LevelSurvey, NodeVersion};
