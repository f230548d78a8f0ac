//! Login state besides a user's password and tokens: JWT subjects, replaced passwords, and the decoy secret.

use std::collections::{BTreeMap, BTreeSet};

use skein_proto::ids::UserId;

use super::{Access, PasswordVerifier, Role, SecretBytes, User};

/// The administrator that nodes create from their own files. With a password, no JWT is this user just by its name.
pub const INITIAL_ADMIN: &str = "admin";

/// Empty below feature level 7.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Logins {
    pub(super) decoy_secret: Option<SecretBytes>,
    /// A user without an entry has the default: its own name.
    pub(super) jwt_subjects: BTreeMap<UserId, BTreeSet<String>>,
    /// Derived from `jwt_subjects`.
    pub(super) jwt_users: BTreeMap<String, UserId>,
    /// The newest first.
    pub(super) former_passwords: BTreeMap<UserId, Vec<FormerPassword>>,
    pub(super) unrotated_passwords: UnrotatedPasswords,
}

/// See [`Access::unrotated_password`]. They serve only the connections of one process, so they are in no record, and
/// replicas that differ in them are equal.
#[derive(Debug, Clone, Default, Eq)]
pub(super) struct UnrotatedPasswords(pub(super) BTreeMap<UserId, PasswordVerifier>);

impl PartialEq for UnrotatedPasswords {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

/// The stored keys of a replaced password. They tell a stale SCRAM client from a guesser, and log nobody in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerPassword {
    /// For SCRAM-SHA-256.
    pub sha256: SecretBytes,
    /// For SCRAM-SHA-512.
    pub sha512: SecretBytes,
}

impl Access {
    /// Returns the user that a JWT with this subject logs in as.
    pub fn jwt_user(&self, subject: &str) -> Option<&User> {
        match self.logins.jwt_users.get(subject) {
            Some(id) => self.user_by_id(*id),
            None => self.user(subject).filter(|user| self.accepts_own_name(user)),
        }
    }

    /// Returns the subjects that log in as a user.
    pub fn jwt_subjects(&self, user: &User) -> BTreeSet<String> {
        let default = || {
            let is_own = self.jwt_user(&user.name).is_some_and(|found| found.id == user.id);
            is_own.then(|| user.name.clone()).into_iter().collect()
        };
        self.logins.jwt_subjects.get(&user.id).cloned().unwrap_or_else(default)
    }

    /// Whether the subjects of a user have never been set.
    pub fn has_default_jwt_subject(&self, user: &User) -> bool {
        !self.logins.jwt_subjects.contains_key(&user.id)
    }

    /// Whether a user has a role, seems meant for other logins, and yet accepts a JWT just because that has its name.
    pub fn is_exposed_to_jwts(&self, user: &User) -> bool {
        let seems_local = user.password.is_some() || !user.tokens.is_empty() || user.name == INITIAL_ADMIN;
        user.role != Role::None && seems_local && self.accepts_own_name(user)
    }

    /// Returns the former passwords that are kept for a user.
    pub fn former_passwords(&self, user: &User) -> &[FormerPassword] {
        self.logins.former_passwords.get(&user.id).map_or(&[], Vec::as_slice)
    }

    /// Returns the password that a user had before a series of rotations; `None` if its last change was no rotation.
    ///
    /// A *rotation* sets a SCRAM credential or another broker's hash. As on those brokers, the logins that were made
    /// with any password of the series go on. A replica that installs a snapshot forgets the series, which ends them.
    pub fn unrotated_password(&self, user: &User) -> Option<&PasswordVerifier> {
        self.logins.unrotated_passwords.0.get(&user.id)
    }

    /// Returns the key for the SCRAM salts of unknown users. It serves nothing else.
    pub fn decoy_secret(&self) -> Option<&SecretBytes> {
        self.logins.decoy_secret.as_ref()
    }

    /// An `admin` without a password may have no other way in than a JWT.
    pub(super) fn accepts_own_name(&self, user: &User) -> bool {
        self.has_default_jwt_subject(user) && (user.name != INITIAL_ADMIN || user.password.is_none())
    }
}
