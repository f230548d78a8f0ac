//! Says which feature level each replicated command needs.
//!
//! An older node stops at a command that it does not know, and silently skips a field that it does not know. So every
//! command and field that was added after the first level must be named here.

use skein_proto::{
    features::FeatureLevel,
    storage::{Settings, command::Command},
};

/// Returns the lowest level at which every replica applies this command in the same way.
pub(super) fn needed_by(command: &Command) -> FeatureLevel {
    match command {
        Command::CatalogRaiseFeatureLevel(raise) => FeatureLevel::new(raise.feature_level),
        Command::RaiseFeatureLevel(raise) => FeatureLevel::new(raise.feature_level).max(FeatureLevel::SECOND),
        Command::Unpark(_) => FeatureLevel::SECOND,
        Command::OpenQueue(open) => needed_by_settings(open.settings.as_ref()),
        Command::CatalogCreateQueue(create) => needed_by_settings(create.settings.as_ref()),
        Command::CatalogUpdateQueue(update) => {
            needed_by_settings(update.expected.as_ref()).max(needed_by_settings(update.settings.as_ref()))
        }
        Command::CloseQueue(_)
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
        | Command::CatalogDeleteQueue(_)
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

fn needed_by_settings(settings: Option<&Settings>) -> FeatureLevel {
    let sets_parking = settings.is_some_and(|settings| settings.park_ms != 0 || settings.drop_exhausted);
    if sets_parking { FeatureLevel::SECOND } else { FeatureLevel::FIRST }
}
