//! The settings and tokens of a single sign-on, as a context saves them.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use anyhow::Context as _;
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::output::unix_ms;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SignOn {
    pub(super) client: OAuthClient,
    /// `None` after a logout.
    pub(super) session: Option<Session>,
}

/// The registration of this program at a provider.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OAuthClient {
    pub(super) issuer: String,
    pub(super) ca: Option<PathBuf>,
    pub(super) client_id: String,
    pub(super) audience: String,
    pub(super) scopes: Vec<String>,
    pub(super) redirect_port: Option<u16>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) jwt: String,
    pub(super) refresh_token: Option<String>,
    /// By this machine's clock, which may differ from the provider's.
    received_at_ms: u64,
    lifetime_s: u32,
}

impl SignOn {
    pub(crate) fn jwt(&self) -> Option<String> {
        Some(self.session.as_ref()?.jwt.clone())
    }
}

impl OAuthClient {
    /// Returns the parameter `scope`.
    pub(super) fn scope(&self) -> String {
        let others = self.scopes.iter().map(String::as_str).filter(|scope| *scope != "openid");
        ["openid"].into_iter().chain(others).collect::<Vec<_>>().join(" ")
    }
}

impl Session {
    /// Reads the answer of a token endpoint. Some providers' access tokens are no JWTs, so the ID token is the second
    /// choice. Only the nodes verify a token.
    pub(super) fn from_answer(answer: &Value, audience: &str) -> anyhow::Result<Self> {
        let received_at_ms = unix_ms(SystemTime::now());
        let usable = |name: &str| {
            let jwt = answer[name].as_str()?;
            let claims = BASE64_URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1)?).ok()?;
            let claims: Value = serde_json::from_slice(&claims).ok()?;
            let audiences =
                claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
            let issued_at_s = claims["iat"].as_f64().unwrap_or(received_at_ms as f64 / 1e3);
            // Some providers backdate `iat`.
            let announced_s = answer["expires_in"].as_f64().unwrap_or(f64::MAX);
            let lifetime_s = (claims["exp"].as_f64()? - issued_at_s).min(announced_s) as u32;
            audiences.iter().any(|named| named == audience).then(|| (jwt.to_owned(), lifetime_s))
        };
        let (jwt, lifetime_s) = usable("access_token").or_else(|| usable("id_token")).with_context(|| {
            format!(
                "the provider has issued no JWT for the audience {audience:?}; see --audience and --scopes"
            )
        })?;
        let refresh_token = answer["refresh_token"].as_str().map(str::to_owned);
        Ok(Self { jwt, refresh_token, received_at_ms, lifetime_s })
    }

    /// Whether this percentage of the token's lifetime has passed.
    pub(super) fn has_used(&self, percent: u32) -> bool {
        let age = Duration::from_millis(unix_ms(SystemTime::now()).abs_diff(self.received_at_ms));
        age >= Duration::from_secs(self.lifetime_s.into()) * percent / 100
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn jwt(audience: &Value) -> String {
        let claims = json!({ "aud": audience, "iat": 1_000, "exp": 4_600 });
        format!("e30.{}.c2ln", BASE64_URL_SAFE_NO_PAD.encode(claims.to_string()))
    }

    #[test]
    fn the_token_for_the_audience_is_chosen() {
        let (listed, single, other) = (jwt(&json!(["a", "skein"])), jwt(&json!("skein")), jwt(&json!("a")));
        let chosen = |access: &str, id: &str| {
            let session = Session::from_answer(&json!({ "access_token": access, "id_token": id }), "skein");
            session.ok().map(|session| session.jwt)
        };
        assert_eq!(chosen(&listed, &single).as_ref(), Some(&listed));
        assert_eq!(chosen("opaque", &single).as_ref(), Some(&single));
        assert_eq!(chosen(&other, &single).as_ref(), Some(&single));
        assert_eq!(chosen("a.b.c", &other), None);
    }

    #[test]
    fn a_tokens_age_does_not_depend_on_the_providers_clock() {
        let mut session =
            Session::from_answer(&json!({ "id_token": jwt(&json!("skein")) }), "skein").unwrap();
        assert!(!session.has_used(50));
        session.received_at_ms -= 1_900_000;
        assert!(session.has_used(50) && !session.has_used(75));
    }
}
