//! Says which command lets a JWT log in whose subject is no user's.

use skein_node_core::broker::{Access, INITIAL_ADMIN};
use skein_proto::limits::{self, NAME_BYTES_MAX};

/// How the subjects of Kubernetes' service accounts begin. The namespace, a colon and the name follow.
const SERVICE_ACCOUNT: &str = "system:serviceaccount:";

/// Returns the refusal. It shows whether a user exists, so the subject must be one that the issuer has signed. It is
/// short, since AMQP cuts a refusal at 255 bytes.
pub(super) fn no_user(subject: &str, access: &Access) -> String {
    if !limits::is_valid_name(subject) {
        return format!(
            "no user can have the subject of the JWT: it must be 1 to {NAME_BYTES_MAX} bytes without control \
             characters; choose another auth.jwt.user_claim"
        );
    }
    let account = subject.strip_prefix(SERVICE_ACCOUNT).filter(|account| !account.is_empty());
    let name = account.unwrap_or(subject).replace(':', ".");
    let (user, quoted) = (shell_word(&name), shell_word(subject));
    let options_end = if name.starts_with('-') { "-- " } else { "" };
    if access.user(&name).is_some() {
        return format!(
            "the user {name:?} does not accept this JWT; if it should, run \
             `skein user jwt add {options_end}{user} {quoted}`"
        );
    }
    // This form needs no feature level 7.
    let is_default = name == subject && name != INITIAL_ADMIN;
    let option = if is_default { String::new() } else { format!("--jwt-subject={quoted} ") };
    format!(
        "the JWT's user does not exist; run `skein user create --no-password {option}{options_end}{user}`"
    )
}

/// Quotes text for a shell, so that an untrusted subject cannot inject commands into an administrator's shell.
fn shell_word(text: &str) -> String {
    if text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:/@+,".contains(&byte)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
