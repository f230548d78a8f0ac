//! Says which feature level each replicated command needs.
//!
//! An older node stops at a command that it does not know, and silently skips a field that it does not know. So every
//! command and field that was added after the first level must be named here.

use skein_proto::{features::FeatureLevel, storage::command::Command};

/// Returns the lowest level at which every replica applies this command in the same way.
pub(super) fn needed_by(command: &Command) -> FeatureLevel {
    match command {
        Command::CatalogRaiseFeatureLevel(raise) => FeatureLevel::new(raise.feature_level),
        Command::OpenQueue(_)
        | Command::CloseQueue(_)
        | Command::PurgeQueue(_)
        | Command::Publish(_)
        | Command::CreateGroup(_)
        | Command::DeleteGroup(_)
        | Command::Settle(_)
        | Command::DeadLettersMoved(_)
        | Command::SeekGroup(_)
        | Command::Trim(_)
        | Command::UpdateGroup(_)
        | Command::PublishEach(_)
        | Command::PublishTogether(_)
        | Command::RetireQueue(_)
        | Command::ReviveQueue(_)
        | Command::CatalogCreateQueue(_)
        | Command::CatalogDeleteQueue(_)
        | Command::CatalogUpdateQueue(_)
        | Command::CatalogCreateTopic(_)
        | Command::CatalogUpdateTopic(_)
        | Command::CatalogDeleteTopic(_)
        | Command::CatalogBind(_)
        | Command::CatalogUnbind(_)
        | Command::CatalogFoundNodes(_)
        | Command::CatalogInviteNode(_)
        | Command::CatalogJoinNode(_)
        | Command::CatalogRemoveNode(_)
        | Command::CatalogForgetNode(_)
        | Command::CatalogDrainNode(_)
        | Command::CatalogSetReplicas(_)
        | Command::CatalogKeepNode(_) => FeatureLevel::FIRST,
    }
}
