//! Applies the rules of feature level 7 for logins, and keeps their records.

use std::{collections::BTreeSet, sync::Arc};

use skein_proto::{features::FeatureLevel, ids::UserId};

use super::{
    AccessCommand, AccessKey, AccessOutcome, AccessRecord, AccessResult, AccessStore, PasswordVerifier,
    has_credential,
};
use crate::broker::access::{FormerPassword, Logins, SecretBytes, User};

/// The replaced passwords that are kept of a user: a forgotten client may miss more than one change.
const FORMER_PASSWORDS_MAX: usize = 3;

impl AccessStore {
    /// Like [`Self::apply`], with the rules of the cluster's feature level.
    pub(in crate::broker) fn apply_at(
        &mut self,
        level: FeatureLevel,
        command: &AccessCommand,
        now_ms: u64,
    ) -> AccessOutcome {
        let name = match command {
            AccessCommand::CreateUser { name, .. }
            | AccessCommand::ResetAdmin { name, .. }
            | AccessCommand::SetScramCredential { user: name, .. }
            | AccessCommand::SetPassword { user: name, .. } => name,
            _ => return self.apply(command, now_ms),
        };
        let before = self.access.users.get(name).cloned();
        let had_no_jwt_login = before.as_ref().is_none_or(|user| !self.access.accepts_own_name(user));
        let outcome = self.apply(command, now_ms);
        if let (Some(before), AccessOutcome::Changed | AccessOutcome::Unchanged) = (&before, &outcome) {
            self.note_rotation(before, is_rotation(command));
        }
        if let Some(after) =
            self.access.users.get(name).cloned().filter(|_| level >= FeatureLevel::LOGIN_RECORDS)
        {
            // A new user, or `admin` as it loses its password. Logins that worked before are left alone.
            if had_no_jwt_login && self.access.is_exposed_to_jwts(&after) {
                self.put_jwt_subjects(after.id, Some(BTreeSet::new()));
            }
            if let Some(before) = before.filter(|before| before.password != after.password) {
                self.note_replaced_password(&before, &after);
            }
        }
        outcome
    }

    pub(super) fn set_decoy_secret(&mut self, secret: &SecretBytes) -> AccessOutcome {
        if self.access.decoy_secret().is_some() {
            return AccessOutcome::Unchanged;
        }
        self.logins().decoy_secret = Some(secret.clone());
        self.changed.insert(AccessKey::DecoySecret, Some(AccessRecord::DecoySecret(secret.clone())));
        AccessOutcome::Changed
    }

    pub(super) fn set_jwt_subjects(
        &mut self,
        user: &str,
        subjects: &BTreeSet<String>,
        now_ms: u64,
    ) -> AccessResult {
        let user = self.access.user(user).ok_or(AccessOutcome::UserNotFound)?;
        let (id, logins) = (user.id, &self.access.logins);
        for subject in subjects {
            let holder = logins.jwt_users.get(subject).filter(|holder| **holder != id);
            if let Some(user) = holder.and_then(|holder| self.access.user_names.get(holder)) {
                return Err(AccessOutcome::JwtSubjectTaken { subject: subject.clone(), user: user.clone() });
            }
        }
        if logins.jwt_subjects.get(&id) == Some(subjects) {
            return Ok(AccessOutcome::Unchanged);
        }
        if subjects.is_empty() && !has_credential(user, now_ms) && self.is_indispensable(user) {
            return Err(AccessOutcome::LastCredential);
        }
        self.put_jwt_subjects(id, Some(subjects.clone()));
        Ok(AccessOutcome::Changed)
    }

    /// Removes the records of a user that is deleted.
    pub(super) fn delete_logins(&mut self, user: UserId) {
        self.put_jwt_subjects(user, None);
        self.put_former_passwords(user, Vec::new());
        self.logins().unrotated_passwords.0.remove(&user);
    }

    pub(super) fn login_records(&self) -> impl Iterator<Item = (AccessKey, AccessRecord)> {
        let Logins { decoy_secret, jwt_subjects, former_passwords, .. } = &*self.access.logins;
        let secret =
            decoy_secret.clone().map(|secret| (AccessKey::DecoySecret, AccessRecord::DecoySecret(secret)));
        let subjects = jwt_subjects.iter().map(|(user, subjects)| {
            (AccessKey::JwtSubjects(*user), AccessRecord::JwtSubjects(subjects.clone()))
        });
        let passwords = former_passwords.iter().map(|(user, passwords)| {
            (AccessKey::FormerPasswords(*user), AccessRecord::FormerPasswords(passwords.clone()))
        });
        secret.into_iter().chain(subjects).chain(passwords)
    }

    /// Takes back one of [`Self::login_records`].
    pub(super) fn restore_login(&mut self, key: AccessKey, record: AccessRecord) -> Result<(), &'static str> {
        let logins = self.logins();
        match (key, record) {
            (AccessKey::DecoySecret, AccessRecord::DecoySecret(secret)) => logins.decoy_secret = Some(secret),
            (AccessKey::JwtSubjects(user), AccessRecord::JwtSubjects(subjects)) => {
                if subjects.iter().any(|subject| logins.jwt_users.insert(subject.clone(), user).is_some()) {
                    return Err("another user has the same JWT subject");
                }
                logins.jwt_subjects.insert(user, subjects);
            }
            (AccessKey::FormerPasswords(user), AccessRecord::FormerPasswords(passwords)) => {
                logins.former_passwords.insert(user, passwords);
            }
            _ => return Err("it belongs under another key"),
        }
        Ok(())
    }

    /// `None` removes the record. No other user may have one of the subjects.
    pub(super) fn put_jwt_subjects(&mut self, user: UserId, subjects: Option<BTreeSet<String>>) {
        if self.access.logins.jwt_subjects.get(&user) == subjects.as_ref() {
            return;
        }
        self.changed.insert(AccessKey::JwtSubjects(user), subjects.clone().map(AccessRecord::JwtSubjects));
        let logins = self.logins();
        for subject in logins.jwt_subjects.remove(&user).unwrap_or_default() {
            logins.jwt_users.remove(&subject);
        }
        if let Some(subjects) = subjects {
            logins.jwt_users.extend(subjects.iter().map(|subject| (subject.clone(), user)));
            logins.jwt_subjects.insert(user, subjects);
        }
    }

    /// Begins a series of rotations, or ends it.
    fn note_rotation(&mut self, before: &User, is_rotation: bool) {
        match (self.access.unrotated_password(before), &before.password) {
            (None, Some(password)) if is_rotation => {
                self.logins().unrotated_passwords.0.insert(before.id, password.clone());
            }
            (Some(_), _) if !is_rotation => drop(self.logins().unrotated_passwords.0.remove(&before.id)),
            _ => {}
        }
    }

    /// A client hashes its password with the salt that it is sent, so keys of other salts would recognise nobody.
    fn note_replaced_password(&mut self, before: &User, after: &User) {
        let keys = |password: &PasswordVerifier| FormerPassword {
            sha256: password.sha256.stored_key.clone(),
            sha512: password.sha512.stored_key.clone(),
        };
        let former = match before.password.as_ref().zip(after.password.as_ref()) {
            Some((old, new)) if !old.sha256.is_imported() && old.sha256.salt == new.sha256.salt => {
                let current = keys(new);
                let all = [keys(old)].into_iter().chain(self.access.former_passwords(before).iter().cloned());
                all.filter(|former| *former != current).take(FORMER_PASSWORDS_MAX).collect()
            }
            _ => Vec::new(),
        };
        self.put_former_passwords(after.id, former);
    }

    fn put_former_passwords(&mut self, user: UserId, passwords: Vec<FormerPassword>) {
        let key = AccessKey::FormerPasswords(user);
        if !passwords.is_empty() {
            self.changed.insert(key, Some(AccessRecord::FormerPasswords(passwords.clone())));
            self.logins().former_passwords.insert(user, passwords);
        } else if self.access.logins.former_passwords.contains_key(&user) {
            self.changed.insert(key, None);
            self.logins().former_passwords.remove(&user);
        }
    }

    fn logins(&mut self) -> &mut Logins {
        Arc::make_mut(&mut Arc::make_mut(&mut self.access).logins)
    }
}

fn is_rotation(command: &AccessCommand) -> bool {
    match command {
        AccessCommand::SetScramCredential { .. } => true,
        AccessCommand::SetPassword { password: Some(password), .. } => password.for_plain().is_imported(),
        _ => false,
    }
}
