//! `skein user`: manages users, their passwords, their API tokens and their JWT subjects.

mod jwt;
mod view;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};
use skein_client::{Client, Error, NewUser, Quota, Role, Secret};

pub(crate) use self::jwt::JwtCommand;
use self::view::{token_value, user_table, user_text, user_value};
use crate::{args, output::Output, quota::QuotaArgs, secrets::NewPasswordArgs};

const CREATE_EXAMPLES: &str = "\
Examples:
  skein user create ann --role admin                 asks for the password
  skein user create billing --generate               prints a random one
  skein user create ci --password-stdin < password.txt
  skein user create sensors --no-password --max-connections 100
  skein user create mailer --no-password --jwt-subject system:serviceaccount:shop:mailer

A new user without a role may do nothing; see skein permission set.";

const TOKEN_EXAMPLES: &str = "\
Example:
  export SKEIN_TOKEN=$(skein user token create billing deploy --ttl 90d)

The token is printed once, and has all the rights of its user. skein user show lists a user's tokens.";

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user.
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// Name of the user: up to 255 bytes, without control characters or a colon.
        name: String,
        /// What the user may do in all namespaces.
        #[arg(long, value_enum, default_value = "none")]
        role: RoleArg,
        #[command(flatten)]
        password: NewPasswordArgs,
        /// Let the JWTs with this subject log in as the user, in place of those with its name; can be repeated.
        #[arg(long, value_name = "SUBJECT", value_parser = jwt::subject)]
        jwt_subject: Vec<String>,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// List users.
    List,
    /// Show a user with its permissions, tokens, JWT subjects and quota.
    Show {
        /// The user.
        name: String,
    },
    /// Change the role or the given limits of a user.
    #[command(after_help = "Example:\n  skein user update billing --max-publish-rate 1000 --max-queues none")]
    Update {
        /// The user.
        name: String,
        /// What the user may do in all namespaces.
        #[arg(long, value_enum)]
        role: Option<RoleArg>,
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Delete a user with its tokens and permissions, and end its streams; its queues stay.
    Delete {
        /// The user.
        name: String,
    },
    /// Change or remove a password, and end the streams that were opened with the old one.
    #[command(
        after_help = "Examples:\n  skein user set-password\n  skein user set-password billing --generate\n  \
                      skein user set-password billing --keep-connections"
    )]
    SetPassword {
        /// The user [default: you]
        name: Option<String>,
        #[command(flatten)]
        password: NewPasswordArgs,
        /// Affect only new logins: leave open streams, and AMQP and Kafka connections, alone.
        #[arg(long)]
        keep_connections: bool,
    },
    /// Show whom you are logged in as, and what you may do.
    Whoami,
    /// Create and revoke API tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Decide which JWTs log in as a user.
    #[command(subcommand)]
    Jwt(JwtCommand),
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create an API token, and print it.
    #[command(after_help = TOKEN_EXAMPLES)]
    Create {
        /// The user whom the token logs in as.
        user: String,
        /// A name that distinguishes the token from the user's others.
        name: String,
        /// How long the token is valid, such as 90d [default: until it is revoked]
        #[arg(long, value_name = "DURATION", value_parser = token_ttl)]
        ttl: Option<Duration>,
    },
    /// Revoke an API token, and end the streams that were opened with it.
    Revoke {
        /// The user.
        user: String,
        /// The name of the token.
        name: String,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum RoleArg {
    /// Only what its permissions allow.
    None,
    /// Also see metrics and describe everything, but read no messages and change nothing.
    Monitor,
    /// Everything.
    Admin,
}

pub(crate) async fn run(client: &Client, command: UserCommand, output: &Output) -> anyhow::Result<()> {
    match command {
        UserCommand::Create { name, role, password, jwt_subject, quota } => {
            let user = NewUser::new(&name).role(role.into()).quota(quota.apply_to(Quota::default()));
            create(client, &name, user, password, &jwt_subject, output).await?;
        }
        UserCommand::List => {
            let users = client.list_users().await?;
            output.list(&users, user_value, || user_table(&users))?;
        }
        UserCommand::Show { name } => {
            let user = client.get_user(&name).await?;
            let (mut value, subjects) = (user_value(&user), jwt::subjects_of(client, &name).await?);
            value["jwt_subjects"] = json!(subjects);
            output.result(&value, || user_text(&user, None, subjects.as_deref()))?;
        }
        UserCommand::Update { name, role, quota } => {
            let names_one = role.is_some() || !quota.is_empty();
            ensure!(names_one, "name a role or a limit to change; `skein user update --help` lists them");
            let quota = if quota.is_empty() {
                None
            } else {
                Some(quota.apply_to(client.get_user(&name).await?.quota))
            };
            let user = client.update_user(&name, role.map(Role::from), quota).await?;
            output.result(&user_value(&user), || format!("updated user {name}"))?;
        }
        UserCommand::Delete { name } => {
            client.delete_user(&name).await?;
            output.result(&json!({ "user": name, "deleted": true }), || format!("deleted user {name}"))?;
        }
        UserCommand::SetPassword { name, password, keep_connections } => {
            set_password(client, name, password, keep_connections, output).await?;
        }
        UserCommand::Whoami => {
            let identity = client.who_am_i().await?;
            let mut value = identity.user.as_ref().map_or_else(|| json!({ "user": null }), user_value);
            value["method"] = json!(identity.method);
            output.result(&value, || match &identity.user {
                Some(user) => user_text(user, identity.method.as_deref(), None),
                None => "anonymous".to_owned(),
            })?;
        }
        UserCommand::Token(TokenCommand::Create { user, name, ttl }) => {
            let (token, secret) = client.create_token(&user, &name, ttl).await?;
            let done = format!("created token {name} of {user}");
            report(token_value(&user, &token), &done, Some(("token", secret)), output)?;
        }
        UserCommand::Token(TokenCommand::Revoke { user, name }) => {
            client.revoke_token(&user, &name).await?;
            let value = json!({ "user": user, "name": name, "revoked": true });
            output.result(&value, || format!("revoked token {name} of {user}"))?;
        }
        UserCommand::Jwt(command) => jwt::run(client, command, output).await?,
    }
    Ok(())
}

async fn create(
    client: &Client,
    name: &str,
    user: NewUser,
    source: NewPasswordArgs,
    jwt_subjects: &[String],
    output: &Output,
) -> anyhow::Result<()> {
    if !jwt_subjects.is_empty() {
        jwt::require_level(client).await?;
    }
    let password = source.read(name)?;
    let created = client.create_user(password.iter().cloned().fold(user, NewUser::password)).await;
    let generated = password.filter(|_| source.generate).map(|password| ("password", password));
    if let Err(error) = created {
        return report_failure(error, name, generated, output);
    }
    // A generated password is printed even if the subjects are refused.
    let reported =
        report(json!({ "user": name, "created": true }), &format!("created user {name}"), generated, output);
    if !jwt_subjects.is_empty()
        && let Err(refused) = client.set_jwt_subjects(name, jwt_subjects).await
    {
        // Clear the subjects. Otherwise the user's name would remain a subject, although the given ones were meant to
        // replace it.
        client.set_jwt_subjects(name, &[] as &[&str]).await.ok();
        return Err(refused).context("the user did not get its JWT subjects; see `skein user jwt add`");
    }
    reported
}

async fn set_password(
    client: &Client,
    name: Option<String>,
    source: NewPasswordArgs,
    keeps_connections: bool,
    output: &Output,
) -> anyhow::Result<()> {
    let name = match name {
        Some(name) => name,
        None => client.who_am_i().await?.user.context("you are not logged in; name the user")?.name,
    };
    let password = source.read(&name)?;
    let exposed = password.as_ref().map(Secret::expose);
    let changed = match keeps_connections {
        true => client.rotate_password(&name, exposed).await,
        false => client.set_password(&name, exposed).await,
    };
    let value = json!({ "user": name, "has_password": password.is_some() });
    let done = format!("{} the password of {name}", if password.is_some() { "changed" } else { "removed" });
    let generated = password.filter(|_| source.generate).map(|password| ("password", password));
    match changed {
        Ok(()) => report(value, &done, generated, output),
        Err(error) => report_failure(error, &name, generated, output),
    }
}

/// Returns the error, after printing a generated password that may have taken effect: nobody else knows it.
fn report_failure(
    error: Error,
    name: &str,
    generated: Option<(&str, Secret)>,
    output: &Output,
) -> anyhow::Result<()> {
    // A rotation takes two entries, and a transient refusal may be that of the second.
    if generated.is_some() && (matches!(error, Error::OutcomeUnknown(_)) || error.is_retryable()) {
        report(json!({ "user": name }), &format!("{name} may have the new password"), generated, output)?;
    }
    Err(error.into())
}

/// Reports what was done. A new secret is alone on stdout, so that a script can take it from there.
fn report(
    mut value: Value,
    done: &str,
    secret: Option<(&str, Secret)>,
    output: &Output,
) -> anyhow::Result<()> {
    let Some((kind, secret)) = secret else { return Ok(output.result(&value, || done.to_owned())?) };
    if !output.is_json() {
        output.note(&format!("{done}; the {kind} is shown only this once"));
    }
    value[kind] = json!(secret.expose());
    Ok(output.result(&value, || secret.expose().to_owned())?)
}

fn token_ttl(text: &str) -> Result<Duration, String> {
    match args::duration(text)? {
        Duration::ZERO => Err("must be greater than 0; omit it for a token that does not expire".to_owned()),
        ttl => Ok(ttl),
    }
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::None => Self::None,
            RoleArg::Monitor => Self::Monitor,
            RoleArg::Admin => Self::Admin,
        }
    }
}
