//! `skein login` and `skein logout`: single sign-on for a context, as a public client of an OpenID provider.

mod browser;
mod device;
mod provider;
mod renewal;
mod session;

use std::{
    path::{self, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use clap::Args;
use serde_json::json;
use skein_client::ConnectOptions;
use tokio::time;

use self::{
    provider::Provider,
    session::{OAuthClient, Session},
};
pub(crate) use self::{renewal::resume, session::SignOn};
use crate::{
    connect::{self, ConnectArgs},
    context::Contexts,
    output::Output,
    text::visible,
};

/// How long a person has to log in at the provider.
const WAIT_DEFAULT: Duration = Duration::from_mins(10);

const EXAMPLES: &str = "\
Examples:
  skein context add prod --servers mq.example.org:7101 --tls
  skein login --issuer https://id.example.org/realms/shop
  skein login             again, with the options that the context has saved
  skein login --device    on a machine without a browser

The context keeps the tokens, and commands renew them.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct LoginArgs {
    /// The provider, as in the nodes' auth.issuers [default: that of the last login, with its options]
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// Trust the CAs in this PEM file for the provider, instead of the system's.
    #[arg(long, value_name = "FILE", requires = "issuer")]
    issuer_ca: Option<PathBuf>,
    /// The id under which the provider knows this program.
    #[arg(long, value_name = "ID", default_value = "skein", requires = "issuer")]
    client_id: String,
    /// The audience that the nodes expect in a token.
    #[arg(long, value_name = "NAME", default_value = "skein", requires = "issuer")]
    audience: String,
    /// Ask for these scopes, besides openid.
    #[arg(long, value_name = "SCOPE,...", value_delimiter = ',', requires = "issuer")]
    scopes: Vec<String>,
    /// The local port to which the browser returns [default: a free one]
    #[arg(long, value_name = "PORT", requires = "issuer")]
    redirect_port: Option<u16>,
    /// Show a code to enter in the browser of another device.
    #[arg(long)]
    device: bool,
}

pub(crate) async fn log_in(args: LoginArgs, flags: &ConnectArgs, output: &Output) -> anyhow::Result<()> {
    let contexts = Contexts::load()?;
    let name = context_name(&contexts, flags)?;
    let (saved, earlier) = (contexts.get(&name)?, contexts.sign_on(&name));
    ensure!(
        saved.token.is_none() && saved.password.is_none() || earlier.is_some(),
        "context {name:?} has credentials of its own; add another context for this login"
    );
    let LoginArgs { issuer, issuer_ca, client_id, audience, scopes, redirect_port, device } = args;
    let ca = issuer_ca.map(path::absolute).transpose()?;
    let given = issuer.map(|issuer| OAuthClient { issuer, ca, client_id, audience, scopes, redirect_port });
    let client = given.or_else(|| Some(earlier?.client.clone()));
    let client = client.context("name the provider with --issuer; the context then remembers it")?;

    let granted = time::timeout(flags.timeout.unwrap_or(WAIT_DEFAULT), async {
        let provider = Provider::discover(&client, flags.timeout).await?;
        if device {
            device::log_in(&provider, output).await
        } else {
            browser::log_in(&provider, output).await
        }
    });
    let answer =
        granted.await.ok().context("the login was not completed in time; --timeout waits longer")??;
    let session = Session::from_answer(&answer, &client.audience)?;

    let mut options = saved.clone();
    (options.token, options.namespace) = (Some(session.jwt.clone().into()), None);
    connect::warn_of_plain_text(&options, output);
    let cluster = connect::connect(&connect::builder(&options, flags.timeout)?, output).await?;
    let user = cluster.who_am_i().await?.user.context("the cluster has no users, so it needs no login")?.name;
    if session.refresh_token.is_none() {
        output.note(
            "this login ends when its token expires; the provider may renew it with --scopes offline_access",
        );
    }
    Contexts::change(|contexts| {
        ensure!(
            contexts.get(&name)?.servers == saved.servers,
            "context {name:?} was replaced during the login"
        );
        contexts.set_sign_on(&name, SignOn { client, session: Some(session) });
        Ok(())
    })?;
    Ok(output
        .result(&json!({ "context": name, "user": user }), || format!("logged in to {name} as {user}"))?)
}

pub(crate) async fn log_out(flags: &ConnectArgs, output: &Output) -> anyhow::Result<()> {
    let mut locked = Contexts::lock()?;
    let name = context_name(&locked.contexts, flags)?;
    let sign_on = locked.contexts.sign_on(&name).cloned();
    let SignOn { client, session } = sign_on.with_context(|| {
        format!(
            "context {name:?} has no login of `skein login`; `skein context remove` deletes other credentials"
        )
    })?;
    locked.contexts.set_sign_on(&name, SignOn { client: client.clone(), session: None });
    locked.save()?;
    if let Some(token) = session.and_then(|session| session.refresh_token) {
        let revoked = async { Provider::discover(&client, flags.timeout).await?.revoke(&token).await };
        if let Err(error) = revoked.await {
            output.note(&visible(&format!("the tokens are deleted here, but not revoked: {error:#}")));
        }
    }
    Ok(output.result(&json!({ "context": name, "logged_out": true }), || format!("logged out of {name}"))?)
}

fn context_name(contexts: &Contexts, flags: &ConnectArgs) -> anyhow::Result<String> {
    let advice = "a login belongs to a context; save the connection options with `skein context add` first";
    let mut given = flags.flags()?;
    // It may come from a variable.
    given.only_given_servers = false;
    ensure!(given == ConnectOptions::default(), advice);
    flags.context_name().or_else(|| contexts.current().map(str::to_owned)).context(advice)
}
