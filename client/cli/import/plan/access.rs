//! Plans users and permissions. Where Skein cannot grant the same rights as RabbitMQ, it grants fewer, or reports the
//! difference.

use std::collections::BTreeSet;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use sha2::{Digest as _, Sha256, Sha512};
use skein_client::{Permission, Role, limits};

use super::{Action, Planner, has_content, skip};
use crate::import::file::{self, Definitions, TopicPermission};

/// RabbitMQ's salt, which comes before the digest.
const SALT_BYTES: usize = 4;

/// The name of RabbitMQ's first user, and its password.
const GUEST: &str = "guest";

#[derive(PartialEq, Eq)]
pub(in crate::import) enum Password {
    Plain(String),
    Hashed { salt: Vec<u8>, digest: Vec<u8> },
}

/// Why a password cannot be imported.
enum PasswordError {
    /// Its hash is of this kind.
    Algorithm(String),
    Malformed(&'static str),
}

impl Planner<'_> {
    pub(super) fn add_access(&mut self, definitions: &Definitions) {
        definitions.users.iter().flatten().for_each(|user| self.add_user(user));
        let by_key = definitions.topic_permissions.iter().flatten();
        let restricted: BTreeSet<_> =
            by_key.clone().map(|of| (of.user.as_str(), self.namespace(of.vhost.as_deref()))).collect();
        for file::Permission { user, vhost, configure, write, read } in
            definitions.permissions.iter().flatten()
        {
            let namespace = self.namespace(vhost.as_deref());
            // An empty expression would match every name. In RabbitMQ, it matches none.
            let patterns = |pattern: &String| (!pattern.is_empty()).then(|| pattern.clone());
            let action = if self.is_left_out("user", None, user) {
                skip("its user is not imported")
            } else if restricted.contains(&(user.as_str(), namespace.clone())) {
                skip(
                    "the user has topic permissions here, without which it could use every routing key; if that is \
                     acceptable, use skein permission set --regex",
                )
            } else if [configure, write, read].iter().all(|pattern| pattern.is_empty()) {
                skip("it allows nothing, so the user cannot connect to this virtual host")
            } else {
                let permission = Permission::new(namespace).regex(true).configure(patterns(configure));
                Action::Permission(permission.publish(patterns(write)).consume(patterns(read)))
            };
            self.add_in(vhost.as_deref(), "permission", user, action);
        }
        for TopicPermission { user, vhost, exchange } in by_key {
            let why = skip("Skein has no permissions by routing key");
            self.add_in(vhost.as_deref(), "topic permission", &format!("{user} on {exchange}"), why);
        }
    }

    fn add_user(&mut self, user: &file::User) {
        let name = user.name.as_str();
        let (mut password, algorithm) = match password(user) {
            Ok(password) => (password, None),
            Err(PasswordError::Algorithm(algorithm)) => (None, Some(algorithm)),
            Err(PasswordError::Malformed(why)) => {
                return self.add("user", name, None, Action::Fail(why.to_owned()));
            }
        };
        if name == GUEST
            && (algorithm.is_some() || password.as_ref().is_some_and(|password| password.is(GUEST)))
        {
            let why = "everybody knows its default password, which Skein would accept from any host";
            return self.add("user", name, None, skip(why));
        }
        if name.contains(':') {
            return self.add(
                "user",
                name,
                None,
                Action::Fail("the name of a user cannot have a colon".to_owned()),
            );
        }
        let has = |tag: &str| user.tags.iter().any(|has| has == tag);
        let (role, note) = match (has("administrator"), has("monitoring")) {
            (true, _) => {
                (Role::Admin, Some("its role admin allows everything, whatever its permissions are"))
            }
            (false, true) => (Role::Monitor, None),
            (false, false) => (Role::None, None),
        };
        let from_anywhere = (name == GUEST).then_some("it can log in from any host, not only on loopback");
        let is_empty = password.take_if(|password| password.is("")).is_some();
        let without_password =
            is_empty.then_some("its password is empty, so it cannot log in with a password");
        let notes: Vec<_> = note.into_iter().chain(from_anywhere).chain(without_password).collect();
        let place = self.steps.len();
        self.add("user", name, None, Action::User(role, password));
        if let Some(step) = self.steps.get_mut(place).filter(|_| !notes.is_empty()) {
            step.note = Some(notes.join("; "));
        }
        if let Some(algorithm) = algorithm {
            let why = format!("hashes of {algorithm} are not accepted; set one with skein user set-password");
            self.add("password", name, None, Action::Skip(why));
        }
        // A role sees at least as much.
        if (has("management") || has("policymaker")) && role == Role::None {
            self.add("management tag", name, None, Action::ManagementTag);
        }
        for tag in user
            .tags
            .iter()
            .filter(|tag| !["administrator", "monitoring", "management"].contains(&tag.as_str()))
        {
            let why = skip("it is no role; set it with the management API");
            self.add("user tag", &format!("{tag} of {name}"), None, why);
        }
        if has_content(&user.limits) {
            let why = "quotas count in another way; set them with skein user update";
            self.add("user limits", name, None, skip(why));
        }
    }
}

/// As in RabbitMQ, the hash takes precedence over a plain password. Old releases do not name the algorithm, but the
/// length identifies it.
fn password(user: &file::User) -> Result<Option<Password>, PasswordError> {
    let Some(hash) = user.password_hash.as_ref().filter(|hash| !hash.is_empty()) else {
        let password = user.password.clone().filter(|password| !password.is_empty());
        if password.as_ref().is_some_and(|password| password.len() > limits::PASSWORD_BYTES_MAX) {
            return Err(PasswordError::Malformed("its password is too long"));
        }
        return Ok(password.map(Password::Plain));
    };
    // Skein's management API writes this in place of a hash.
    if ["<redacted>", "redacted"].contains(&hash.as_str()) {
        return Err(PasswordError::Algorithm("an export from Skein".to_owned()));
    }
    let named =
        user.hashing_algorithm.as_deref().map(|name| name.trim_start_matches("rabbit_password_hashing_"));
    let named = named.map(str::to_uppercase).filter(|name| !name.is_empty());
    if let Some(other) = named.as_ref().filter(|name| !["SHA256", "SHA512"].contains(&name.as_str())) {
        return Err(PasswordError::Algorithm(other.clone()));
    }
    let hash = BASE64_STANDARD
        .decode(hash.trim())
        .map_err(|_| PasswordError::Malformed("its password_hash is not Base64"))?;
    let (salt, digest) = hash.split_at(SALT_BYTES.min(hash.len()));
    match (named.as_deref(), digest.len()) {
        (None | Some("SHA256"), 32) | (None | Some("SHA512"), 64) => {
            Ok(Some(Password::Hashed { salt: salt.to_vec(), digest: digest.to_vec() }))
        }
        (None, 16) => Err(PasswordError::Algorithm("MD5".to_owned())),
        _ => Err(PasswordError::Malformed(
            "its password_hash does not have the length of its hashing_algorithm",
        )),
    }
}

impl Password {
    fn is(&self, text: &str) -> bool {
        match self {
            Self::Plain(password) => password == text,
            Self::Hashed { salt, digest } => {
                let salted = [&salt[..], text.as_bytes()].concat();
                digest[..] == Sha256::digest(&salted)[..] || digest[..] == Sha512::digest(&salted)[..]
            }
        }
    }
}
