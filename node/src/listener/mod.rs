//! The protocols that clients speak.

pub(crate) mod http;

pub mod grpc {
    pub use skein_node_grpc::{
        BrokerService, ClusterService, QueuesService, TopicsService, http2_streams_max, routes,
    };
}
