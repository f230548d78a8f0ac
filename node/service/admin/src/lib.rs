//! Manages queues, consumer groups, topics and the cluster.

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

pub(crate) mod access;
mod backlogs;
pub mod catalog_writer;
mod client_connections;
mod cluster;
mod cluster_view;
pub mod dry_run;
mod enrollment;
mod every_node;
mod group_waits;
pub(crate) mod groups;
mod health;
mod history;
mod invitations;
mod kafka_readers;
mod member_hosts;
mod node_refusals;
mod nodes;
mod open_transactions;
mod overview;
mod placement;
pub(crate) mod queues;
pub mod reconciler;
mod recovery;
mod scratch_catalog;
mod security;
mod shard_topology;
mod tls_files;
pub(crate) mod topics;

pub use self::{
    access::{AccessAdmin, checked_acl, configure_group, describe_user, refused_name},
    backlogs::BacklogAdmin,
    client_connections::{ConnectionAdmin, ListedConnection},
    cluster::ClusterAdmin,
    enrollment::EnrollmentAdmin,
    every_node::ask_others,
    groups::GroupAdmin,
    health::HealthAdmin,
    history::HistoryAdmin,
    invitations::InvitationAdmin,
    kafka_readers::KafkaReaders,
    nodes::NodeAdmin,
    open_transactions::TransactionAdmin,
    overview::OverviewAdmin,
    placement::{LogSize, PlacementAdmin},
    queues::{QueueAdmin, known_parts},
    recovery::RecoveryAdmin,
    scratch_catalog::ScratchCatalog,
    security::SecurityAdmin,
    topics::{TopicAdmin, declaration as topic_declaration, topology},
};
