//! Tells the console which OpenID providers it can log in with. The browser calls them itself, so that a visitor who
//! has not logged in cannot make the node call out.

use axum::{
    http::{HeaderValue, header::CONTENT_TYPE},
    response::{IntoResponse as _, Response},
};
use serde_json::{Value, json};
use skein_node_config::{IssuerConfig, LoginMethod, Logins};

use super::CONTENT_POLICY;

pub(super) const PATH: &str = "/console/issuers.json";

pub(super) struct SignOn {
    issuers: Value,
    /// The console's content security policy, which lets it call these providers.
    pub(super) content_policy: HeaderValue,
}

impl SignOn {
    pub(super) fn new(issuers: &[IssuerConfig]) -> Self {
        let offered = || issuers.iter().filter_map(|issuer| Some((issuer, issuer.console.as_ref()?)));
        let issuers = offered().map(|(issuer, client)| {
            json!({
                "url": issuer.url,
                "audience": issuer.audience,
                "client_id": client.client_id,
                "scopes": client.scopes,
                "label": client.label,
            })
        });
        let mut directive = vec!["connect-src".to_owned()];
        directive.extend(offered().flat_map(|(issuer, _)| issuer.origins()));
        let policy = CONTENT_POLICY.replace("connect-src", &directive.join(" "));
        Self { issuers: issuers.collect(), content_policy: policy.try_into().expect("host names are ASCII") }
    }

    /// Lists the providers for a listener that accepts these logins.
    pub(super) fn list(&self, logins: Logins) -> Response {
        let list = if logins.allows(LoginMethod::Jwt) { self.issuers.to_string() } else { "[]".to_owned() };
        ([(CONTENT_TYPE, "application/json")], list).into_response()
    }
}
