//! The service behind AMQP: producers that single messages share, subscriptions with a prefetch, declarations, and
//! policies. It knows no frames, so it serves any version of the protocol.
//!
//! Listeners get only the [`AmqpService`], and the publishers and subscriptions that it opens.

#![allow(
    missing_docs,
    reason = "only the service uses this crate, so its items are documented like private ones"
)]

mod declarations;
mod policies;
mod publish;
mod service;
pub mod subscription;
mod topics;

pub use self::{
    declarations::{DeadLetterSources, QueueDeclarations, QueueDetails},
    policies::PolicyAdmin,
    publish::{PublishOutcomes, Publisher, Refusal},
    service::{AmqpDeps, AmqpService},
    topics::TopicDeclarations,
};

/// The changes of declarations and policies that a dry run can make. Each fails where its call would.
pub mod dry_run {
    pub use crate::{
        declarations::check_not_reserved,
        policies::{try_delete as delete_policy, try_set as set_policy},
        topics::{try_bind as declare_binding, try_declare as declare_topic, try_unbind as remove_binding},
    };
}
