//! Tests TLS, logins, permissions, namespaces and quotas.

pub(crate) mod acls;
mod admin_recovery;
mod audit_log;
mod certificate_acls;
mod changing_logins;
mod issuers;
mod jwt_logins;
mod listeners;
mod logins;
mod namespaces;
mod permissions;
mod quotas;
mod scram_logins;
mod secure_clients;
mod securing;
pub(crate) mod share_acls;
mod tls;
