//! Manages queues, consumer groups, topics and the cluster.

mod access;
mod arguments;
mod catalog_writer;
mod cluster;
mod cluster_view;
mod declarations;
mod enrollment;
mod groups;
mod local_view;
mod nodes;
pub(super) mod policies;
mod queues;
pub(super) mod retry;
mod security;
pub(super) mod settings;
mod topics;

pub(super) use self::{
    access::{AccessAdmin, describe_user},
    cluster::ClusterAdmin,
    declarations::QueueDeclarations,
    enrollment::EnrollmentAdmin,
    groups::GroupAdmin,
    local_view::LocalView,
    nodes::NodeAdmin,
    policies::PolicyAdmin,
    queues::QueueAdmin,
    security::SecurityAdmin,
    topics::TopicAdmin,
};
