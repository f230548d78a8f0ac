//! Manages queues, consumer groups, topics and the cluster.

mod access;
mod catalog_writer;
mod cluster;
mod cluster_view;
mod enrollment;
mod groups;
mod local_view;
mod nodes;
mod queues;
mod security;
mod settings;
mod topics;

pub use self::{
    access::AccessAdmin, cluster::ClusterAdmin, enrollment::EnrollmentAdmin, groups::GroupAdmin,
    nodes::NodeAdmin, queues::QueueAdmin, security::SecurityAdmin, topics::TopicAdmin,
};
pub(super) use self::{access::describe_user, local_view::LocalView};
