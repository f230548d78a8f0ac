//! Manages queues, consumer groups, topics and the cluster.

mod catalog_writer;
mod cluster;
mod cluster_view;
mod groups;
mod local_view;
mod nodes;
mod queues;
mod settings;
mod topics;

pub(super) use self::local_view::LocalView;
pub use self::{
    cluster::ClusterAdmin, groups::GroupAdmin, nodes::NodeAdmin, queues::QueueAdmin, topics::TopicAdmin,
};
