//! One issuer of JWTs: its keys, and the users that its JWTs log in as.

use std::sync::Arc;

use jsonwebtoken::Algorithm;
use prometheus_client::metrics::gauge::Gauge;
use skein_node_config::{IssuerConfig, JwtConfig, UserRule};
use skein_node_core::broker::Access;
use skein_node_env::{Env, tasks::TaskGroup};

use super::{
    advice,
    claims::Claims,
    key_file::KeyFile,
    key_set::{KeySet, NoKey},
    refresh::{Refresh, Refresher},
};
use crate::{
    error::{AuthConfigError, LoginError},
    jwt_key::Key,
    login::{JwtHolder, LEEWAY_MS, Login, Proof},
};

pub(super) struct Issuer {
    /// The value of `iss`.
    pub(super) name: String,
    /// Empty if the subjects of users in the catalog decide.
    pub(super) rules: Vec<UserRule>,
    audience: String,
    user_claim: String,
    groups_claim: String,
    keys: KeySet,
    /// `None` if the keys are in a file.
    refresh: Option<Refresh>,
}

impl Issuer {
    /// Returns the issuer of `[auth.jwt]`. A task of `tasks` follows its file.
    pub(super) fn of_file(
        env: &Env,
        config: &JwtConfig,
        faulty: &Gauge,
        tasks: &TaskGroup,
    ) -> Result<Self, AuthConfigError> {
        let required = |name, value: &str| match value {
            "" => Err(AuthConfigError::Empty(name)),
            _ => Ok(value.to_owned()),
        };
        let issuer = Self {
            name: required("issuer", &config.issuer)?,
            rules: Vec::new(),
            audience: required("audience", &config.audience)?,
            user_claim: required("user_claim", config.user_claim.as_deref().unwrap_or("sub"))?,
            groups_claim: String::new(),
            keys: KeySet::new(&config.keys.display().to_string(), faulty),
            refresh: None,
        };
        let file = KeyFile::open(env, &config.keys, &issuer.keys);
        tasks.spawn(
            file.map_err(|cause| AuthConfigError::KeySet { path: config.keys.clone(), cause })?.watch(),
        );
        Ok(issuer)
    }

    /// Returns one of `[[auth.issuers]]`. A task of `tasks` fetches its keys.
    pub(super) fn discovered(
        env: &Env,
        config: &IssuerConfig,
        faulty: &Gauge,
        tasks: &TaskGroup,
    ) -> Result<Self, AuthConfigError> {
        let keys = KeySet::new(&config.url, faulty);
        let (refresher, refresh) = Refresher::open(env, config, &keys)
            .map_err(|cause| AuthConfigError::Issuer { url: config.url.clone(), cause })?;
        tasks.spawn(refresher.run());
        let IssuerConfig { url, users, audience, user_claim, groups_claim, .. } = config.clone();
        Ok(Self { name: url, rules: users, audience, user_claim, groups_claim, keys, refresh: Some(refresh) })
    }

    pub(super) const fn has_key_file(&self) -> bool {
        self.refresh.is_none()
    }

    pub(super) fn warning(&self) -> Option<String> {
        let fault = self.keys.fault()?;
        Some(match self.has_key_file() {
            true => format!("mend the file auth.jwt.keys: {fault}"),
            false => format!("the keys of the issuer {}: {fault}", self.name),
        })
    }

    /// Returns the key that has signed a JWT with this header. If none has, the keys are fetched: the issuer may have
    /// a new one, also under an old id.
    pub(super) async fn signing_key(
        &self,
        id: Option<&str>,
        algorithm: Algorithm,
        has_signed: impl Fn(&Arc<Key>) -> bool,
    ) -> Result<Arc<Key>, LoginError> {
        let find =
            || self.keys.find(id, algorithm)?.into_iter().find(&has_signed).ok_or(NoKey::WrongSignature);
        let found = match (find(), &self.refresh) {
            (Err(_), Some(refresh)) => match (refresh.now().await, find()) {
                (false, Err(NoKey::Unknown)) => return Err(LoginError::Busy),
                (_, found) => found,
            },
            (Err(NoKey::Unknown), None) => {
                return Err(LoginError::Invalid(format!("{} (auth.jwt.keys)", NoKey::Unknown)));
            }
            (found, _) => found,
        };
        found.map_err(|missing| LoginError::Invalid(missing.to_string()))
    }

    /// Checks the claims that `key` has signed.
    pub(super) fn login(
        &self,
        key: Arc<Key>,
        claims: &Claims,
        access: &Access,
        now_ms: u64,
    ) -> Result<Login, LoginError> {
        if claims.text("iss")? != self.name {
            return Err(LoginError::Invalid(format!("the issuer of the JWT is not {:?}", self.name)));
        }
        if !claims.audiences()?.iter().any(|audience| *audience == self.audience) {
            return Err(LoginError::Invalid(format!("the audience of the JWT is not {:?}", self.audience)));
        }
        if claims.0.contains_key("nbf") && claims.time_ms("nbf")? > now_ms.saturating_add(LEEWAY_MS) {
            return Err(LoginError::invalid(
                "the JWT is not valid yet; compare the clocks of issuer and node",
            ));
        }
        let valid_until_ms = claims.time_ms("exp")?.saturating_add(LEEWAY_MS);
        let subject = claims.text(&self.user_claim)?;
        let (user, holder) = if self.rules.is_empty() {
            let user = access
                .jwt_user(subject)
                .ok_or_else(|| LoginError::Invalid(advice::no_user(subject, access)))?;
            (user, JwtHolder::SubjectOfUser(subject.to_owned()))
        } else {
            let name = self.user_by_rule(claims, subject)?;
            let user =
                access.user(name).ok_or_else(|| LoginError::no_such_user("the rule for the JWT", name))?;
            (user, JwtHolder::ByRule(format!("{}#{subject}", self.name)))
        };
        let login = Login::new(user, Proof::Jwt { key, holder, valid_until_ms });
        login.check(access, now_ms)?;
        Ok(login)
    }

    fn user_by_rule(&self, claims: &Claims, subject: &str) -> Result<&str, LoginError> {
        let rule = self.rules.iter().find(|rule| claims.has(&rule.claim, subject, &self.groups_claim));
        rule.map(|rule| rule.user.as_str()).ok_or_else(|| {
            LoginError::Invalid(format!(
                "no rule in auth.issuers gives the JWT a user, by its scopes, its groups (the claim {:?}) or its \
                 subject {subject:?}",
                self.groups_claim
            ))
        })
    }
}
