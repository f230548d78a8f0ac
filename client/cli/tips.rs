//! Removes those suggestions from a usage error that could be destructive if followed.

use clap::error::{ContextKind, ContextValue};

/// The subcommands that delete or end something, with their aliases.
const DESTRUCTIVE: [&str; 9] =
    ["abort", "clear", "close", "delete", "purge", "remove", "revoke", "rm", "seek"];

/// Suggestions are based on spelling, so they may mean the opposite: `last` for `lowest`. The error lists all values
/// anyway.
pub(crate) fn without_risky_tips(mut error: clap::Error) -> clap::Error {
    error.remove(ContextKind::SuggestedValue);
    if let Some(ContextValue::Strings(mut commands)) = error.remove(ContextKind::SuggestedSubcommand) {
        commands.retain(|command| !DESTRUCTIVE.contains(&command.as_str()));
        if !commands.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(commands));
        }
    }
    error
}
