//! The device authorization flow, in which the user enters a code in any browser (RFC 8628).

use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use tokio::time;

use super::provider::{Provider, Refusal};
use crate::{output::Output, text::visible};

/// The RFC's default pause between polls, and its increase when the provider asks for one or does not answer.
const POLL_STEP_S: u64 = 5;

/// Returns the answer of the provider's token endpoint.
pub(super) async fn log_in(provider: &Provider<'_>, output: &Output) -> anyhow::Result<Value> {
    let answer =
        provider.post("device_authorization_endpoint", &[("scope", &provider.client.scope())]).await?;
    let text = |name: &str| answer[name].as_str().with_context(|| format!("the provider has sent no {name}"));
    let url = text("verification_uri_complete").or_else(|_| text("verification_uri"))?;
    output.note(&visible(&format!("log in with the code {} at {url}", text("user_code")?)));
    let grant = [
        ("grant_type", "urn:ietf:params:oauth:grant-type:device_code"),
        ("device_code", text("device_code")?),
    ];
    let mut pause_s = answer["interval"].as_u64().unwrap_or(POLL_STEP_S).max(1);
    loop {
        time::sleep(Duration::from_secs(pause_s)).await;
        let redeemed = provider.redeem(&grant).await;
        match redeemed.as_ref().map_err(Refusal::code_of) {
            Err(Some("authorization_pending")) => {}
            Err(Some("slow_down") | None) => pause_s += POLL_STEP_S,
            _ => return redeemed,
        }
    }
}
