//! Communication between nodes over gRPC: the service that answers peers, and the connections for calling them.
//!
//! Each peer has three connections: one for raft, one for snapshots and other large transfers, and one for forwarded
//! client calls. A flood on one of them does not delay the others. They go through a third node while the direct link
//! is broken. A fourth connection, for the heartbeats that measure that link, is always direct.

mod clock_check;
#[doc(hidden)]
pub mod cluster_ids;
mod connections;
mod convert;
mod dial;
mod failure_detector;
mod fence;
pub mod forward;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod generations;
mod health;
mod health_monitor;
mod heartbeats;
mod identity;
mod identity_check;
mod link_service;
mod listener_addresses;
#[allow(deprecated, reason = "implements the deprecated type")]
mod presence;
mod probe;
mod queues;
mod raft_channels;
mod service;
mod snapshots;
mod status_reports;
#[doc(hidden)]
pub mod survivor;
mod transport;
mod tunnel;
mod versions;

#[doc(hidden)]
pub use clock_check::ClockCheck;
pub use connections::{Connections, Peer, is_host_and_port};
#[cfg(any(test, feature = "testing"))]
pub use dial::dial;
pub use dial::{dial_member, dial_with_config};
pub use failure_detector::{FailureDetector, PeerHealth, RemovalNotice};
pub use health::view::{ClusterHealth, LinkHealth, LinkState, NodeHealth, Shedding, Symptom, Verdict};
pub use health_monitor::HealthMonitor;
pub use identity::{Identity, MemberList, Members};
#[doc(hidden)]
pub use identity_check::says_other_cluster;
pub use identity_check::{IdentityCheck, says_removed, says_too_old};
pub use link_service::LinkService;
pub use listener_addresses::ListenerAddresses;
#[allow(deprecated, reason = "exports the deprecated type")]
pub use presence::Presence;
pub use service::PeerService;
pub use transport::PeerTransport;
pub use versions::{LevelSurvey, NodeVersion};

/// The former name of [`PeerHealth`].
#[deprecated(note = "use `PeerHealth`")]
pub type Sightings = PeerHealth;

/// The former name of [`MemberList`].
#[deprecated(note = "use `MemberList`")]
pub type Roster = MemberList;

/// The former name of [`IdentityCheck`].
#[deprecated(note = "use `IdentityCheck`")]
pub type Incoming = IdentityCheck;
