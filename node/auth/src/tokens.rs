//! API tokens: `skein_`, the user's id, `_`, and 256 random bits in hexadecimal.

use ring::digest::{SHA256, digest};
use skein_node_core::broker::{Access, SecretBytes};
use skein_node_env::random::Random;
use skein_proto::ids::UserId;
use subtle::ConstantTimeEq as _;

use super::{
    error::LoginError,
    login::{Login, Proof},
};

/// Tells an API token from a JWT, and lets secret scanners find one.
pub(super) const PREFIX: &str = "skein_";

/// Returns the secret of a new API token, and the digest that is stored in its place.
pub fn new_token(random: &Random, user: UserId) -> (String, SecretBytes) {
    let secret = format!("{PREFIX}{user}_{}{}", random.name(), random.name());
    let digest = SecretBytes(digest(&SHA256, secret.as_bytes()).as_ref().to_vec());
    (secret, digest)
}

pub(super) fn login(secret: &str, access: &Access, now_ms: u64) -> Result<Login, LoginError> {
    let login = find(secret, access)
        .ok_or_else(|| LoginError::invalid("the API token is wrong, or has been revoked"))?;
    login.check(access, now_ms)?;
    Ok(login)
}

fn find(secret: &str, access: &Access) -> Option<Login> {
    let given = digest(&SHA256, secret.as_bytes());
    let (id, _) = secret.strip_prefix(PREFIX)?.split_once('_')?;
    let user = access.user_by_id(UserId::new(id.parse().ok()?))?;
    let (name, token) = user.tokens.iter().find(|(_, token)| token.digest.0.ct_eq(given.as_ref()).into())?;
    Some(Login::new(user, Proof::Token { name: name.clone(), digest: token.digest.clone() }))
}
