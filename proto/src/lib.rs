//! The vocabulary of Skein: the gRPC schema as Rust types, ids, names and limits. Depends on no other crate of Skein.
//!
//! [`broker`] is the API as clients use it. [`node`] is the same schema as a node reads it: a batch of messages is one
//! `bytes` field there, so that it travels from publisher to log to consumer without being taken apart.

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
mod secrets;
pub mod status;

/// The client API, package `skein.broker.v1`, with every message decoded.
#[allow(
    missing_docs,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod broker {
    include!(concat!(env!("OUT_DIR"), "/client/skein.broker.v1.rs"));
}

/// The client API as nodes see it: fields of type `Message` and `MessageBatch` are `Bytes`.
#[allow(
    missing_docs,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod node {
    include!(concat!(env!("OUT_DIR"), "/node/skein.broker.v1.rs"));
}

/// The API between nodes, package `skein.peer.v1`.
#[allow(
    missing_docs,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod peer {
    include!(concat!(env!("OUT_DIR"), "/node/skein.peer.v1.rs"));
}

/// The data that is replicated and checkpointed, package `skein.storage.v1`.
#[allow(
    missing_docs,
    unused_qualifications,
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod storage {
    include!(concat!(env!("OUT_DIR"), "/node/skein.storage.v1.rs"));

    /// The package with the fields that feature levels from 7 on added. The types above keep their released fields.
    #[doc(hidden)]
    pub mod current {
        pub use super::*;
        include!(concat!(env!("OUT_DIR"), "/current/skein.storage.v1.rs"));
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

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::storage;

    #[test]
    fn a_released_storage_type_keeps_its_fields_and_skips_later_ones() {
        let current = storage::current::PublishEach {
            queue_id: 7,
            only_group: Some("receipt".to_owned()),
            ..Default::default()
        };
        // A full literal, as a program for the release may have it.
        let released = storage::PublishEach {
            queue_id: 7,
            producer: None,
            batch: bytes::Bytes::new(),
            messages: Vec::new(),
            routed: None,
            partitions: 0,
            partial: false,
            body_lengths: Vec::new(),
        };
        assert_eq!(storage::PublishEach::decode(current.encode_to_vec().as_slice()).unwrap(), released);
    }
}
