//! The vocabulary of Skein: the gRPC schema as Rust types, ids, names and limits. Depends on no other crate of Skein.
//!
//! [`broker`] is the API as clients use it. [`node`] is the same schema as a node reads it: a batch of messages is one
//! `bytes` field there, so that it travels from publisher to log to consumer without being taken apart.
//!
//! The generated types keep the fields and variants with which they were released, so that full literals and matches
//! compile with every later release. They skip the fields that the schema has gained since.

#[doc(hidden)]
#[macro_use]
pub mod generated;

pub mod archive;
pub mod arguments;
pub mod dead_letter;
pub mod features;
pub mod ids;
pub mod leaders;
pub mod limits;
pub mod names;
pub mod partitions;
pub mod patterns;
pub mod routing;
#[doc(hidden)]
pub mod runtime;
pub mod status;

/// The schema as it is now. Its types gain fields and variants, so it is for Skein's own crates.
#[doc(hidden)]
#[allow(
    missing_docs,
    unused,
    unused_qualifications,
    clippy::all,
    clippy::restriction,
    reason = "generated code"
)]
pub mod schema {
    /// The client API, with every message decoded.
    pub mod broker {
        include!(concat!(env!("OUT_DIR"), "/broker.rs"));
    }

    /// The client API as nodes see it.
    pub mod node {
        include!(concat!(env!("OUT_DIR"), "/node.rs"));
    }

    /// The API between nodes.
    pub mod peer {
        include!(concat!(env!("OUT_DIR"), "/peer.rs"));
    }

    /// The data that is replicated and checkpointed.
    pub mod storage {
        include!(concat!(env!("OUT_DIR"), "/storage.rs"));
    }
}

/// The client API, package `skein.broker.v1`, with every message decoded.
#[allow(
    missing_docs,
    unused,
    unused_qualifications,
    clippy::all,
    clippy::restriction,
    reason = "generated code"
)]
pub mod broker {
    pub use crate::schema::broker::*;
    include!(concat!(env!("OUT_DIR"), "/released_broker.rs"));
}

/// The client API as nodes see it: fields of type `Message` and `MessageBatch` are `Bytes`.
#[allow(
    missing_docs,
    unused,
    unused_qualifications,
    clippy::all,
    clippy::restriction,
    reason = "generated code"
)]
pub mod node {
    pub use crate::schema::node::*;
    include!(concat!(env!("OUT_DIR"), "/released_node.rs"));
}

/// The API between nodes, package `skein.peer.v1`.
#[allow(
    missing_docs,
    unused,
    unused_qualifications,
    clippy::all,
    clippy::restriction,
    reason = "generated code"
)]
pub mod peer {
    pub use crate::schema::peer::*;
    include!(concat!(env!("OUT_DIR"), "/released_peer.rs"));
}

/// The data that is replicated and checkpointed, package `skein.storage.v1`.
#[allow(
    missing_docs,
    unused,
    unused_qualifications,
    clippy::all,
    clippy::restriction,
    reason = "generated code"
)]
pub mod storage {
    pub use self::current::*;
    include!(concat!(env!("OUT_DIR"), "/earlier_storage.rs"));

    /// The package with the fields that feature levels 7 to 10 added.
    #[doc(hidden)]
    pub mod current {
        pub use crate::schema::storage::*;
        include!(concat!(env!("OUT_DIR"), "/released_storage.rs"));
    }
}

/// The compiled schema, for gRPC server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The trailer that carries the name of an error's machine-readable [`broker::Reason`].
pub const REASON_TRAILER: &str = "skein-reason";

/// The metadata in which a call names the cluster that it is meant for. Nodes of other clusters refuse the call.
pub const CLUSTER_ID_METADATA: &str = "skein-cluster-id";

/// The metadata in which `Publish` and `Consume` say who handles a change of leader: `client`, the default, or `node`.
pub const FAILOVER_METADATA: &str = "skein-failover";

/// The metadata in which `GetCluster` names the node whose view is wanted. Any other node passes the call on to it.
pub const ASKED_NODE_METADATA: &str = "skein-asked-node-id";

/// The metadata in which a call names its namespace, percent-encoded. Nodes below feature level 3 ignore it.
pub const NAMESPACE_METADATA: &str = "skein-namespace";
