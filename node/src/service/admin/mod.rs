//! Manages queues, consumer groups, topics and the cluster.

mod access;
mod arguments;
mod catalog_writer;
mod cluster;
mod cluster_view;
mod enrollment;
mod groups;
mod local_view;
mod nodes;
mod queues;
mod retry;
mod security;
mod settings;
mod topics;

pub(super) use self::{
    access::{AccessAdmin, describe_user},
    cluster::ClusterAdmin,
    enrollment::EnrollmentAdmin,
    groups::GroupAdmin,
    local_view::LocalView,
    nodes::NodeAdmin,
    queues::QueueAdmin,
    security::SecurityAdmin,
    topics::TopicAdmin,
};
