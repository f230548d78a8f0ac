//! A Skein broker node, in the order in which a published batch meets its parts.
//!
//! A [`listener`] decodes it. The [`service`] checks it ([`batch`]) and finds the leader of its queue's shard. There
//! the shard's [`raft`] group gathers it with others into one entry, which goes to the [`log`] and through [`peer`] to
//! the other nodes' logs. Once a quorum has it on disk, every node applies it to the [`broker`] core, and the leader
//! confirms. On the leader, the [`shard`]'s delivery task is notified, the [`dispatch`]er picks a consumer, and the
//! consumer's stream reads the body from the log. [`node`] wires the parts; [`controller`] brings the cluster to the
//! state that it should have.
#![allow(deprecated, reason = "deprecated names are released too")]

#[deprecated(since = "0.2.0", note = "use `service` and `listener::grpc`")]
pub mod api;
pub mod auth;
pub mod batch;
pub mod bootstrap;
pub mod broker;
pub mod checkpoint;
/// The clock of a node.
pub mod clock {
    pub use skein_node_env::clock::{Clock, TimeSource, millis};
}
pub mod config;
pub mod controller;
pub mod datadir;
/// The file system, behind a trait.
pub mod disk {
    pub use skein_node_env::disk::{
        Access, DirLock, Disk, DiskFile, FreeSpace, RealDisk, WRITE_ALIGNMENT_BYTES, is_readable_by_others,
        read_text, read_text_from, replace_secret, replace_text,
    };

    #[cfg(feature = "fuzzing")]
    #[doc(hidden)]
    pub mod faulty {
        pub use skein_node_env::disk::faulty::{Fault, FaultyDisk};
    }
}
pub mod dispatch;
/// The environment that a node is started in: its clock, randomness, disk and network.
pub mod env {
    pub use skein_node_env::Env;

    /// The network, behind a trait.
    pub mod net {
        pub use skein_node_env::net::{ConnectionInfo, Listener, ListenerRole, Network, Socket, Tcp};
    }
}
pub mod formation;
#[doc(hidden)]
pub mod free_space {
    pub use skein_node_env::free_space::{DiskState, Watched, watch};
}
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
pub mod http;
pub mod joining;
pub mod listener;
pub mod log;
pub mod node;
pub mod offsets;
pub mod peer;
pub mod pki;
#[doc(hidden)]
pub mod planted {
    pub use skein_node_planted::{Bug, is_planted};
}
pub mod program;
pub mod raft;
/// The source of random numbers.
pub mod random {
    pub use skein_node_env::random::{Random, random_name, random_u64};
}
pub mod service;
pub mod shard;
#[doc(hidden)]
pub mod tasks {
    pub use skein_node_env::tasks::{TaskGroup, spawn, spawn_blocking, spawn_thread};
}
#[doc(hidden)]
pub mod telemetry {
    pub use skein_node_env::telemetry::{
        Counted, Histogram, Metrics, TRACES, TelemetryError, TraceId, Traces, start,
    };
}
pub mod tls;
