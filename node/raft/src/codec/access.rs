//! Encodes and decodes the commands and records of users, namespaces and the owners of queues.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use skein_node_core::broker::{
    AccessCommand, AccessKey, AccessRecord, Acl, ApiToken, FormerPassword, PasswordVerifier, Permission,
    QueueType, Quota, Role, ScramVerifier, SecretBytes, User,
};
use skein_proto::{
    ids::{NamespaceId, UserId},
    schema::storage::{self as wire, catalog_access::Command as WireCommand},
};

use super::{DecodeError, labels};

/// Encodes a command by itself, for a node that asks the catalog's leader to propose it.
pub fn encode_access_command(command: &AccessCommand) -> Bytes {
    command_to_wire(command).encode_to_vec().into()
}

/// Reads what [`encode_access_command`] wrote.
///
/// # Errors
/// If the bytes are not a command that this version knows.
pub fn decode_access_command(bytes: Bytes) -> Result<AccessCommand, DecodeError> {
    command_from_wire(Message::decode(bytes)?)
}

pub(super) fn command_to_wire(command: &AccessCommand) -> wire::CatalogAccess {
    let set_password =
        |user, password: Option<_>| wire::SetPassword { user, password: password.map(password_to_wire) };
    let command = match command.clone() {
        AccessCommand::CreateUser { name, role, password, quota } => {
            let (password, quota) = (password.map(password_to_wire), Some(quota_to_wire(quota)));
            WireCommand::CreateUser(wire::CreateUser { name, role: role_to_wire(role), password, quota })
        }
        AccessCommand::CreateFirstAdmin { name, password } => {
            WireCommand::CreateFirstAdmin(set_password(name, Some(password)))
        }
        AccessCommand::ResetAdmin { name, password } => {
            WireCommand::ResetAdmin(set_password(name, Some(password)))
        }
        AccessCommand::UpdateUser { name, role, quota } => {
            let (role, quota) = (role.map(role_to_wire), quota.map(quota_to_wire));
            WireCommand::UpdateUser(wire::UpdateUser { name, role, quota })
        }
        AccessCommand::DeleteUser { name } => WireCommand::DeleteUser(name),
        AccessCommand::SetPassword { user, password } => {
            WireCommand::SetPassword(set_password(user, password))
        }
        AccessCommand::SetPermission { user, namespace, permission } => {
            let permission = Some(permission_to_wire((namespace, permission)));
            WireCommand::SetPermission(wire::SetPermission { user, permission })
        }
        AccessCommand::CreateToken { user, name, token } => {
            let token = Some(token_to_wire((name, token)));
            WireCommand::CreateToken(wire::CreateToken { user_id: user.get(), token })
        }
        AccessCommand::RevokeToken { user, name } => {
            WireCommand::RevokeToken(wire::RevokeToken { user, name })
        }
        AccessCommand::SetJwtSubjects { user, subjects } => {
            WireCommand::SetJwtSubjects(wire::SetJwtSubjects { user, subjects: Vec::from_iter(subjects) })
        }
        AccessCommand::SetLabels(of, new) => WireCommand::SetLabels(labels::command_to_wire(of, new)),
        AccessCommand::SetDecoySecret { secret } => {
            WireCommand::SetDecoySecret(wire::DecoySecret { secret: secret.0.into() })
        }
        AccessCommand::CreateNamespace { name, quota } => {
            WireCommand::CreateNamespace(namespace_to_wire(name, quota))
        }
        AccessCommand::UpdateNamespace { name, quota } => {
            WireCommand::UpdateNamespace(namespace_to_wire(name, quota))
        }
        AccessCommand::SetDefaultQueueType { namespace, queue_type } => {
            let is_quorum = queue_type == QueueType::Quorum;
            WireCommand::SetDefaultQueueType(wire::SetDefaultQueueType { namespace, is_quorum })
        }
        AccessCommand::DeleteNamespace { name } => WireCommand::DeleteNamespace(name),
        AccessCommand::RequireAuthentication { is_required } => {
            WireCommand::RequireAuthentication(is_required)
        }
        AccessCommand::ConfigureGroup { group, changes } => {
            WireCommand::ConfigureGroup(wire::GroupConfigRecord { group, values: changes })
        }
        AccessCommand::ChangeAcls { namespace, add, remove } => acls_to_wire(namespace, [add, remove]),
        AccessCommand::SetScramCredential { user, is_sha512, verifier } => {
            let verifier = verifier.map(scram_to_wire);
            WireCommand::SetScramCredential(wire::SetScramCredential { user, is_sha512, verifier })
        }
        AccessCommand::SetPublishRate { user, bytes_per_s } => {
            WireCommand::SetPublishRate(wire::SetPublishRate { user, bytes_per_s })
        }
    };
    wire::CatalogAccess { command: Some(command) }
}

pub(super) fn command_from_wire(command: wire::CatalogAccess) -> Result<AccessCommand, DecodeError> {
    let required = |given: Option<_>| password_from_wire(given.ok_or(DecodeError::Missing("password"))?);
    Ok(match command.command.ok_or(DecodeError::Missing("command"))? {
        WireCommand::CreateUser(wire::CreateUser { name, role, password, quota }) => {
            let (role, password) = (role_from_wire(role)?, password.map(password_from_wire).transpose()?);
            AccessCommand::CreateUser { name, role, password, quota: quota_or_none(quota) }
        }
        WireCommand::CreateFirstAdmin(wire::SetPassword { user, password }) => {
            AccessCommand::CreateFirstAdmin { name: user, password: required(password)? }
        }
        WireCommand::ResetAdmin(wire::SetPassword { user, password }) => {
            AccessCommand::ResetAdmin { name: user, password: required(password)? }
        }
        WireCommand::UpdateUser(wire::UpdateUser { name, role, quota }) => {
            let (role, quota) = (role.map(role_from_wire).transpose()?, quota.map(quota_from_wire));
            AccessCommand::UpdateUser { name, role, quota }
        }
        WireCommand::DeleteUser(name) => AccessCommand::DeleteUser { name },
        WireCommand::SetPassword(wire::SetPassword { user, password }) => {
            AccessCommand::SetPassword { user, password: password.map(password_from_wire).transpose()? }
        }
        WireCommand::SetPermission(wire::SetPermission { user, permission }) => {
            let (namespace, permission) =
                permission_from_wire(permission.ok_or(DecodeError::Missing("permission"))?);
            AccessCommand::SetPermission { user, namespace, permission }
        }
        WireCommand::CreateToken(wire::CreateToken { user_id, token }) => {
            let (name, token) = token_from_wire(token.ok_or(DecodeError::Missing("token"))?);
            AccessCommand::CreateToken { user: UserId::new(user_id), name, token }
        }
        WireCommand::RevokeToken(wire::RevokeToken { user, name }) => {
            AccessCommand::RevokeToken { user, name }
        }
        WireCommand::SetJwtSubjects(wire::SetJwtSubjects { user, subjects }) => {
            AccessCommand::SetJwtSubjects { user, subjects: subjects.into_iter().collect() }
        }
        WireCommand::SetDecoySecret(wire::DecoySecret { secret }) => {
            AccessCommand::SetDecoySecret { secret: SecretBytes(secret.to_vec()) }
        }
        WireCommand::CreateNamespace(wire::NamespaceRecord { name, quota }) => {
            AccessCommand::CreateNamespace { name, quota: quota_or_none(quota) }
        }
        WireCommand::UpdateNamespace(wire::NamespaceRecord { name, quota }) => {
            AccessCommand::UpdateNamespace { name, quota: quota_or_none(quota) }
        }
        WireCommand::SetDefaultQueueType(wire::SetDefaultQueueType { namespace, is_quorum }) => {
            let queue_type = if is_quorum { QueueType::Quorum } else { QueueType::Classic };
            AccessCommand::SetDefaultQueueType { namespace, queue_type }
        }
        WireCommand::DeleteNamespace(name) => AccessCommand::DeleteNamespace { name },
        WireCommand::RequireAuthentication(is_required) => {
            AccessCommand::RequireAuthentication { is_required }
        }
        WireCommand::SetLabels(set) => labels::command_from_wire(set),
        WireCommand::ConfigureGroup(wire::GroupConfigRecord { group, values }) => {
            AccessCommand::ConfigureGroup { group, changes: values }
        }
        WireCommand::ChangeAcls(change) => acls_from_wire(change),
        WireCommand::SetScramCredential(wire::SetScramCredential { user, is_sha512, verifier }) => {
            AccessCommand::SetScramCredential { user, is_sha512, verifier: verifier.map(scram_from_wire) }
        }
        WireCommand::SetPublishRate(wire::SetPublishRate { user, bytes_per_s }) => {
            AccessCommand::SetPublishRate { user, bytes_per_s }
        }
        WireCommand::SetLayout(_) | WireCommand::Invitation(_) => {
            return Err(DecodeError::Missing("a change of access"));
        }
    })
}

/// Returns the message of a record, without the version before it.
pub(super) fn encode_record(record: &AccessRecord) -> Vec<u8> {
    match record {
        AccessRecord::Head { next_user, next_namespace, is_authentication_required } => wire::AccessRecord {
            next_user_id: next_user.get(),
            next_namespace_id: next_namespace.get(),
            authentication_required: *is_authentication_required,
        }
        .encode_to_vec(),
        AccessRecord::DecoySecret(secret) => {
            wire::DecoySecret { secret: secret.0.clone().into() }.encode_to_vec()
        }
        AccessRecord::GroupConfig { group, values } => {
            wire::GroupConfigRecord { group: group.clone(), values: values.clone() }.encode_to_vec()
        }
        AccessRecord::JwtSubjects(subjects) => {
            wire::JwtSubjectsRecord { subjects: subjects.iter().cloned().collect() }.encode_to_vec()
        }
        AccessRecord::FormerPasswords(passwords) => {
            let passwords = passwords.iter().cloned().map(|FormerPassword { sha256, sha512 }| {
                wire::FormerPassword { sha256: sha256.0.into(), sha512: sha512.0.into() }
            });
            wire::FormerPasswordsRecord { passwords: passwords.collect() }.encode_to_vec()
        }
        AccessRecord::Labels(stored) => labels::to_wire(stored.clone()).encode_to_vec(),
        AccessRecord::Acl { namespace, acl } => {
            wire::AclRecord { namespace: namespace.clone(), acl: Some(acl_to_wire(Acl::clone(acl))) }
                .encode_to_vec()
        }
        AccessRecord::User(user) => user_to_wire(User::clone(user)).encode_to_vec(),
        AccessRecord::Namespace { name, quota, defaults_to_quorum } => {
            let (name, quota) = (name.clone(), Some(quota_to_wire(*quota)));
            wire::StoredNamespace { name, quota, defaults_to_quorum: *defaults_to_quorum }.encode_to_vec()
        }
        AccessRecord::Owner(user) => wire::OwnerRecord { user_id: user.get() }.encode_to_vec(),
    }
}

pub(super) fn decode_record(key: AccessKey, value: Bytes) -> Result<AccessRecord, DecodeError> {
    Ok(match key {
        AccessKey::Head => {
            let record = wire::AccessRecord::decode(value)?;
            AccessRecord::Head {
                next_user: UserId::new(record.next_user_id),
                next_namespace: NamespaceId::new(record.next_namespace_id),
                is_authentication_required: record.authentication_required,
            }
        }
        AccessKey::DecoySecret => {
            AccessRecord::DecoySecret(SecretBytes(wire::DecoySecret::decode(value)?.secret.to_vec()))
        }
        AccessKey::GroupConfig(_) => {
            let wire::GroupConfigRecord { group, values } = Message::decode(value)?;
            AccessRecord::GroupConfig { group, values }
        }
        AccessKey::JwtSubjects(_) => {
            AccessRecord::JwtSubjects(wire::JwtSubjectsRecord::decode(value)?.subjects.into_iter().collect())
        }
        AccessKey::FormerPasswords(_) => {
            let passwords = wire::FormerPasswordsRecord::decode(value)?.passwords.into_iter();
            let passwords = passwords.map(|wire::FormerPassword { sha256, sha512 }| FormerPassword {
                sha256: SecretBytes(sha256.to_vec()),
                sha512: SecretBytes(sha512.to_vec()),
            });
            AccessRecord::FormerPasswords(passwords.collect())
        }
        AccessKey::Labels(_) => AccessRecord::Labels(labels::from_wire(Message::decode(value)?)),
        AccessKey::Acl(_) => {
            let wire::AclRecord { namespace, acl } = Message::decode(value)?;
            let acl = acl_from_wire(acl.ok_or(DecodeError::Missing("acl"))?);
            AccessRecord::Acl { namespace, acl: Arc::new(acl) }
        }
        AccessKey::User(id) => AccessRecord::User(Arc::new(user_from_wire(id, Message::decode(value)?)?)),
        AccessKey::Namespace(_) => {
            let wire::StoredNamespace { name, quota, defaults_to_quorum } = Message::decode(value)?;
            AccessRecord::Namespace { name, quota: quota_or_none(quota), defaults_to_quorum }
        }
        AccessKey::Owner(_) => AccessRecord::Owner(UserId::new(wire::OwnerRecord::decode(value)?.user_id)),
    })
}

fn user_to_wire(user: User) -> wire::UserRecord {
    wire::UserRecord {
        name: user.name,
        role: role_to_wire(user.role),
        password: user.password.map(password_to_wire),
        tokens: user.tokens.into_iter().map(token_to_wire).collect(),
        permissions: user.permissions.into_iter().map(permission_to_wire).collect(),
        quota: Some(quota_to_wire(user.quota)),
    }
}

fn user_from_wire(id: UserId, user: wire::UserRecord) -> Result<User, DecodeError> {
    Ok(User {
        id,
        name: user.name,
        role: role_from_wire(user.role)?,
        password: user.password.map(password_from_wire).transpose()?,
        tokens: user.tokens.into_iter().map(token_from_wire).collect(),
        permissions: user.permissions.into_iter().map(permission_from_wire).collect(),
        quota: quota_or_none(user.quota),
    })
}

fn role_to_wire(role: Role) -> i32 {
    match role {
        Role::None => wire::Role::None,
        Role::Monitor => wire::Role::Monitor,
        Role::Admin => wire::Role::Admin,
    }
    .into()
}

fn role_from_wire(role: i32) -> Result<Role, DecodeError> {
    match wire::Role::try_from(role) {
        Ok(wire::Role::None) => Ok(Role::None),
        Ok(wire::Role::Monitor) => Ok(Role::Monitor),
        Ok(wire::Role::Admin) => Ok(Role::Admin),
        Err(_) => Err(DecodeError::Unknown { field: "role", value: role.into() }),
    }
}

fn password_to_wire(password: PasswordVerifier) -> wire::PasswordVerifier {
    let ScramVerifier { salt, stored_key, .. } = password.sha256.clone();
    if password == PasswordVerifier::imported(salt.0.clone(), stored_key.0.clone()) {
        let imported = Some(wire::SaltedHash { salt: salt.0.into(), digest: stored_key.0.into() });
        return wire::PasswordVerifier { imported, ..wire::PasswordVerifier::default() };
    }
    let scram = |verifier| Some(scram_to_wire(verifier));
    wire::PasswordVerifier { sha256: scram(password.sha256), sha512: scram(password.sha512), imported: None }
}

fn password_from_wire(password: wire::PasswordVerifier) -> Result<PasswordVerifier, DecodeError> {
    if let Some(wire::SaltedHash { salt, digest }) = password.imported {
        return Ok(PasswordVerifier::imported(salt.to_vec(), digest.to_vec()));
    }
    let verifiers = password.sha256.map(scram_from_wire).zip(password.sha512.map(scram_from_wire));
    verifiers
        .map(|(sha256, sha512)| PasswordVerifier { sha256, sha512 })
        .ok_or(DecodeError::Missing("verifier"))
}

fn scram_to_wire(verifier: ScramVerifier) -> wire::ScramVerifier {
    let ScramVerifier { iterations, salt, stored_key, server_key } = verifier;
    let [salt, stored_key, server_key] = [salt, stored_key, server_key].map(|secret| Bytes::from(secret.0));
    wire::ScramVerifier { iterations, salt, stored_key, server_key }
}

fn scram_from_wire(verifier: wire::ScramVerifier) -> ScramVerifier {
    let wire::ScramVerifier { iterations, salt, stored_key, server_key } = verifier;
    let [salt, stored_key, server_key] =
        [salt, stored_key, server_key].map(|bytes| SecretBytes(bytes.to_vec()));
    ScramVerifier { iterations, salt, stored_key, server_key }
}

fn acls_to_wire(namespace: String, lists: [Vec<Acl>; 2]) -> WireCommand {
    let [add, remove] = lists.map(|acls| acls.into_iter().map(acl_to_wire).collect::<Vec<_>>());
    WireCommand::ChangeAcls(wire::ChangeAcls { namespace, add, remove })
}

fn acls_from_wire(wire::ChangeAcls { namespace, add, remove }: wire::ChangeAcls) -> AccessCommand {
    let [add, remove] = [add, remove].map(|acls| acls.into_iter().map(acl_from_wire).collect::<Vec<_>>());
    AccessCommand::ChangeAcls { namespace, add, remove }
}

fn acl_to_wire(Acl { user, resource, name, prefix, operation, host, deny }: Acl) -> wire::Acl {
    wire::Acl { user, resource, name, prefix, operation, host, deny }
}

fn acl_from_wire(wire::Acl { user, resource, name, prefix, operation, host, deny }: wire::Acl) -> Acl {
    Acl { user, resource, name, prefix, operation, host, deny }
}

fn token_to_wire((name, token): (String, ApiToken)) -> wire::ApiToken {
    let ApiToken { digest, created_at_ms, expires_at_ms } = token;
    wire::ApiToken { name, digest: digest.0.into(), created_at_ms, expires_at_ms }
}

fn token_from_wire(token: wire::ApiToken) -> (String, ApiToken) {
    let wire::ApiToken { name, digest, created_at_ms, expires_at_ms } = token;
    (name, ApiToken { digest: SecretBytes(digest.to_vec()), created_at_ms, expires_at_ms })
}

fn permission_to_wire((namespace, permission): (String, Permission)) -> wire::Permission {
    let Permission { configure, publish, consume, regex } = permission;
    wire::Permission { namespace, configure, publish, consume, regex }
}

fn permission_from_wire(permission: wire::Permission) -> (String, Permission) {
    let wire::Permission { namespace, configure, publish, consume, regex } = permission;
    (namespace, Permission { configure, publish, consume, regex })
}

const fn namespace_to_wire(name: String, quota: Quota) -> wire::NamespaceRecord {
    wire::NamespaceRecord { name, quota: Some(quota_to_wire(quota)) }
}

const fn quota_to_wire(quota: Quota) -> wire::Quota {
    let Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s } = quota;
    wire::Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s }
}

fn quota_or_none(quota: Option<wire::Quota>) -> Quota {
    quota.map(quota_from_wire).unwrap_or_default()
}

const fn quota_from_wire(quota: wire::Quota) -> Quota {
    let wire::Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s } =
        quota;
    Quota { connections, queues, stored_bytes, publish_messages_per_s, publish_bytes_per_s }
}
