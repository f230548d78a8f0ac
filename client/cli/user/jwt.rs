//! `skein user jwt`: decides which JWTs log in as a user.

use std::collections::BTreeSet;

use anyhow::ensure;
use clap::Subcommand;
use serde_json::json;
use skein_client::{Client, Error, Reason, limits};
use skein_proto::features::FeatureLevel;

use crate::{output::Output, text::shell_word};

const ADD_EXAMPLES: &str = "\
Examples:
  skein user jwt add billing system:serviceaccount:shop:billing
  skein user jwt add admin 8d6e1f0c-ann

The subject of a JWT is its claim sub, or the one that auth.jwt.user_claim names. skein user show lists a user's.";

#[derive(Debug, Subcommand)]
pub(crate) enum JwtCommand {
    /// Let the JWTs with a subject log in as a user.
    #[command(after_help = ADD_EXAMPLES)]
    Add {
        /// The user.
        user: String,
        /// The subject.
        #[arg(value_parser = subject)]
        subject: String,
    },
    /// Remove a subject from a user, and end the streams that were opened with it.
    Remove {
        /// The user.
        user: String,
        /// The subject.
        subject: String,
    },
}

pub(super) async fn run(client: &Client, command: JwtCommand, output: &Output) -> anyhow::Result<()> {
    let (JwtCommand::Add { user, subject } | JwtCommand::Remove { user, subject }) = &command;
    let mut subjects = BTreeSet::from_iter(client.jwt_subjects(user).await?.subjects);
    if matches!(command, JwtCommand::Add { .. }) {
        subjects.insert(subject.clone());
    } else {
        ensure!(
            subjects.remove(subject),
            "user {user:?} has no JWT subject {subject:?}; see `skein user show`"
        );
    }
    let subjects = Vec::from_iter(subjects);
    client.set_jwt_subjects(user, &subjects).await?;
    let value = json!({ "user": user, "jwt_subjects": subjects });
    Ok(output.result(&value, || format!("JWT subjects of {user}: {}", text(&subjects)))?)
}

/// Returns the subjects of a user; `None` if the node is too old to report them.
pub(super) async fn subjects_of(client: &Client, user: &str) -> Result<Option<Vec<String>>, Error> {
    match client.jwt_subjects(user).await {
        Err(error) if error.reason() == Reason::NodeTooOld => Ok(None),
        found => Ok(Some(found?.subjects)),
    }
}

/// Fails before a user is created that could not get its subjects.
pub(super) async fn require_level(client: &Client) -> anyhow::Result<()> {
    let level = client.topology().await?.feature_level;
    ensure!(
        level >= FeatureLevel::LOGIN_RECORDS.get(),
        "JWT subjects need feature level 7, and the cluster is at {level}; see `skein cluster status`"
    );
    Ok(())
}

pub(super) fn text(subjects: &[String]) -> String {
    let words: Vec<_> = subjects.iter().map(|subject| shell_word(subject)).collect();
    if words.is_empty() { "(none)".to_owned() } else { words.join(" ") }
}

pub(super) fn subject(text: &str) -> Result<String, String> {
    match limits::is_valid_name(text) {
        true => Ok(text.to_owned()),
        false => Err(format!("must be 1 to {} bytes without control characters", limits::NAME_BYTES_MAX)),
    }
}
