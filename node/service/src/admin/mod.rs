//! Manages queues, consumer groups, topics and the cluster.

pub(super) mod access;
mod arguments;
pub(super) mod catalog_writer;
mod client_connections;
mod cluster;
mod cluster_view;
mod declarations;
mod dry_run;
mod enrollment;
mod every_node;
mod group_waits;
pub(super) mod groups;
mod invitations;
mod local_view;
mod member_hosts;
mod nodes;
mod overview;
pub(super) mod policies;
pub(super) mod queues;
mod scratch_catalog;
mod security;
pub(super) mod settings;
mod tls_files;
pub(super) mod topics;

pub use self::client_connections::ListedConnection;
pub(super) use self::{
    access::{AccessAdmin, describe_user},
    client_connections::ConnectionAdmin,
    cluster::ClusterAdmin,
    declarations::QueueDeclarations,
    dry_run::DryRuns,
    enrollment::EnrollmentAdmin,
    groups::GroupAdmin,
    invitations::InvitationAdmin,
    local_view::LocalView,
    nodes::NodeAdmin,
    overview::OverviewAdmin,
    policies::PolicyAdmin,
    queues::QueueAdmin,
    scratch_catalog::ScratchCatalog,
    security::SecurityAdmin,
    topics::TopicAdmin,
};
