//! Formats users and their tokens.

use std::time::SystemTime;

use serde_json::{Value, json};
use skein_client::{Token, User};

use super::jwt;
use crate::{
    output::{table, unix_ms},
    permission::{self, permission_table},
    quota,
};

pub(super) fn user_value(user: &User) -> Value {
    json!({
        "user": user.name,
        "role": user.role.name(),
        "has_password": user.has_password,
        "permissions": user.permissions.iter().map(|of| permission::value(&user.name, of)).collect::<Value>(),
        "tokens": user.tokens.iter().map(|token| token_value(&user.name, token)).collect::<Value>(),
        "quota": quota::value(&user.quota),
    })
}

pub(super) fn token_value(user: &str, token: &Token) -> Value {
    json!({
        "user": user,
        "name": token.name,
        "created_at_ms": unix_ms(token.created_at),
        "expires_at_ms": token.expires_at.map(unix_ms),
    })
}

pub(super) fn user_table(users: &[User]) -> String {
    let heading = ["USER", "ROLE", "PASSWORD", "TOKENS", "NAMESPACES", "QUOTA"];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(users.iter().map(|user| {
        vec![
            user.name.clone(),
            user.role.name().to_owned(),
            has_password(user),
            user.tokens.len().to_string(),
            user.permissions.len().to_string(),
            quota::text(&user.quota),
        ]
    }));
    table(&rows)
}

/// Formats everything about a user, and how it has logged in and its JWT subjects if those are given.
pub(super) fn user_text(user: &User, method: Option<&str>, jwt_subjects: Option<&[String]>) -> String {
    let facts = [
        ("user", Some(user.name.clone())),
        ("logged in by", method.map(str::to_owned)),
        ("role", Some(user.role.name().to_owned())),
        ("has password", Some(has_password(user))),
        ("JWT subjects", jwt_subjects.map(jwt::text)),
        ("quota", Some(quota::text(&user.quota))),
    ];
    let facts: Vec<_> =
        facts.into_iter().filter_map(|(name, value)| Some(vec![name.to_owned(), value?])).collect();
    let mut parts = vec![table(&facts)];
    if !user.permissions.is_empty() {
        let permissions: Vec<_> = user.permissions.iter().map(|of| (user.name.as_str(), of)).collect();
        parts.push(permission_table(&permissions));
    }
    if !user.tokens.is_empty() {
        let mut rows = vec![["TOKEN", "CREATED", "EXPIRES"].map(str::to_owned).to_vec()];
        rows.extend(user.tokens.iter().map(|Token { name, created_at, expires_at, .. }| {
            vec![name.clone(), time(*created_at), expires_at.map_or_else(|| "never".to_owned(), time)]
        }));
        parts.push(table(&rows));
    }
    parts.join("\n\n")
}

fn has_password(user: &User) -> String {
    if user.has_password { "yes" } else { "no" }.to_owned()
}

/// Formats a time to the second, in any year.
fn time(time: SystemTime) -> String {
    prost_types::Timestamp { nanos: 0, ..time.into() }.to_string()
}
