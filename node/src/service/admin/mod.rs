//! Manages queues, consumer groups, topics and the cluster.

mod access;
mod arguments;
pub(super) mod catalog_writer;
mod client_connections;
mod cluster;
mod cluster_view;
mod declarations;
mod enrollment;
mod every_node;
mod group_waits;
mod groups;
mod local_view;
mod nodes;
mod overview;
pub(super) mod policies;
mod queues;
pub(super) mod retry;
mod security;
pub(super) mod settings;
mod topics;

pub(crate) use self::client_connections::ListedConnection;
pub(super) use self::{
    access::{AccessAdmin, describe_user},
    client_connections::ConnectionAdmin,
    cluster::ClusterAdmin,
    declarations::QueueDeclarations,
    enrollment::EnrollmentAdmin,
    groups::GroupAdmin,
    local_view::LocalView,
    nodes::NodeAdmin,
    overview::OverviewAdmin,
    policies::PolicyAdmin,
    queues::QueueAdmin,
    security::SecurityAdmin,
    topics::TopicAdmin,
};
