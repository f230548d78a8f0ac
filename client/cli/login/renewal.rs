//! Renews the token of a context before a command, and while it runs.

use std::time::Duration;

use anyhow::Context as _;
use skein_client::RenewableToken;
use tokio::{task, time};

use super::{
    provider::{Provider, Refusal},
    session::{OAuthClient, Session, SignOn},
};
use crate::{context::Contexts, output::Output, text::visible};

/// The used part of a token's lifetime from which a starting command renews it.
const AT_START_PERCENT: u32 = 50;

/// The same for a running command. It is later, so that a short command does not exit during a renewal, which would
/// lose the new refresh token.
const RUNNING_PERCENT: u32 = 75;

/// Timers stop while a laptop sleeps, so the token's age is polled.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(3);

/// Longer than the renewal of another command takes.
const LOCK_WAIT: Duration = Duration::from_secs(25);

struct Renewal {
    context: String,
    client: OAuthClient,
    session: Session,
    timeout: Option<Duration>,
}

/// Returns the token of a context that has a single sign-on, and keeps it valid until the program ends.
pub(crate) async fn resume(
    context: String,
    timeout: Option<Duration>,
    output: &Output,
) -> anyhow::Result<Option<RenewableToken>> {
    let Some(SignOn { client, session: Some(session) }) = Contexts::load()?.sign_on(&context).cloned() else {
        return Ok(None);
    };
    let mut renewal = Renewal { context, client, session, timeout };
    if renewal.session.has_used(AT_START_PERCENT)
        && let Err(error) = renewal.renew().await
    {
        let sentence = renewal.explain(&error);
        anyhow::ensure!(!renewal.session.has_used(100), sentence);
        output.note(&visible(&sentence));
    }
    let token = RenewableToken::new(&renewal.session.jwt);
    tokio::spawn(renewal.keep_valid(token.clone(), output.clone()));
    Ok(Some(token))
}

impl Renewal {
    async fn keep_valid(mut self, token: RenewableToken, output: Output) {
        let mut has_warned = false;
        loop {
            time::sleep(if has_warned { RETRY_AFTER } else { CHECK_EVERY }).await;
            if self.session.has_used(RUNNING_PERCENT) {
                let renewed = self.renew().await;
                match &renewed {
                    Ok(()) => token.renew(&self.session.jwt),
                    Err(error) if !has_warned => output.note(&visible(&self.explain(error))),
                    Err(_) => {}
                }
                has_warned = renewed.is_err();
            }
        }
    }

    async fn renew(&mut self) -> anyhow::Result<()> {
        let provider = Provider::discover(&self.client, self.timeout).await?;
        // Held until the new tokens are saved: a provider may end a login whose refresh token is used twice.
        let locked = time::timeout(LOCK_WAIT, task::spawn_blocking(Contexts::lock)).await;
        let mut locked = locked.context("another command keeps the contexts locked")???;
        let saved = locked.contexts.sign_on(&self.context).filter(|saved| saved.client == self.client);
        self.session = saved.and_then(|saved| saved.session.clone()).context("it has been ended")?;
        if !self.session.has_used(AT_START_PERCENT) {
            // Another command has renewed it.
            return Ok(());
        }
        let refresh_token = self.session.refresh_token.clone().context("it has no refresh token")?;
        let grant = [("grant_type", "refresh_token"), ("refresh_token", &refresh_token)];
        let redeemed = match provider.redeem(&grant).await {
            Err(error) if Refusal::code_of(&error) != Some("invalid_grant") => return Err(error),
            answer => answer.and_then(|answer| Session::from_answer(&answer, &self.client.audience)),
        };
        match &redeemed {
            Ok(renewed) => {
                self.session = renewed.clone();
                self.session.refresh_token.get_or_insert(refresh_token);
            }
            // It is spent, or no longer valid.
            Err(_) => self.session.refresh_token = None,
        }
        let sign_on = SignOn { client: self.client.clone(), session: Some(self.session.clone()) };
        locked.contexts.set_sign_on(&self.context, sign_on);
        locked.save().and(redeemed.map(drop))
    }

    fn explain(&self, error: &anyhow::Error) -> String {
        format!(
            "the login of context {:?} cannot be renewed: {error:#}; `skein login` starts a new one",
            self.context
        )
    }
}
