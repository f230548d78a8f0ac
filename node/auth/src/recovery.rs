//! The files that give administrator access to anyone who controls a node's disk: the initial password, and the
//! requests that `skein-node reset-password` leaves in the data directory.
//!
//! A request has a name of its own. The node renames it before it acts, and deletes it when it is done. So the command
//! can tell a request that it has withdrawn from one whose outcome is unknown.

use std::{
    io,
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use skein_node_core::broker::{self, PasswordVerifier, ScramVerifier, SecretBytes};
use skein_node_env::{Env, disk};
use skein_proto::limits::{self, PASSWORD_BYTES_MAX};

/// The name of the first administrator.
pub const INITIAL_ADMIN: &str = broker::INITIAL_ADMIN;

const PREFIX: &str = "reset-password-";
const WAITING: &str = "request";
const TAKEN: &str = "taken";

/// Asks for a user to be an administrator with a new password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetRequest {
    /// The name of the user.
    pub user: String,
    /// The password's verifier.
    pub password: PasswordVerifier,
    /// From when on it is void, in milliseconds since the Unix epoch: its command may have been interrupted.
    pub expires_at_ms: u64,
}

/// The file of a request, waiting or taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetFile(PathBuf);

#[derive(Serialize, Deserialize)]
struct RequestText {
    user: String,
    expires_at_ms: u64,
    sha256: VerifierText,
    sha512: VerifierText,
}

/// The bytes are in base64.
#[derive(Serialize, Deserialize)]
struct VerifierText {
    iterations: u32,
    salt: String,
    stored_key: String,
    server_key: String,
}

/// Reads a file that holds a password.
///
/// # Errors
/// When it cannot be read, and as [`password_in`].
pub fn read_password(env: &Env, file: &Path) -> io::Result<String> {
    password_in(&disk::read_text_from(env.disk().as_ref(), file)?).map(str::to_owned)
}

/// Returns the password in a text: all but a byte order mark and one line ending.
///
/// # Errors
/// When nothing is left, or too much.
pub fn password_in(text: &str) -> io::Result<&str> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let password = text.strip_suffix("\r\n").or_else(|| text.strip_suffix('\n')).unwrap_or(text);
    match password.len() {
        0 => Err(invalid("the password is empty")),
        1..=PASSWORD_BYTES_MAX => Ok(password),
        _ => Err(invalid(&format!("the password is longer than {PASSWORD_BYTES_MAX} bytes"))),
    }
}

impl ResetRequest {
    /// Returns the content of its file.
    pub fn to_text(&self) -> String {
        let text = |verifier: &ScramVerifier| VerifierText {
            iterations: verifier.iterations,
            salt: STANDARD.encode(&verifier.salt.0),
            stored_key: STANDARD.encode(&verifier.stored_key.0),
            server_key: STANDARD.encode(&verifier.server_key.0),
        };
        let (sha256, sha512) = (text(&self.password.sha256), text(&self.password.sha512));
        let request =
            RequestText { user: self.user.clone(), expires_at_ms: self.expires_at_ms, sha256, sha512 };
        serde_json::to_string(&request).expect("strings and numbers are JSON")
    }

    /// The parsers' errors are left out, since they repeat parts of the text.
    fn from_text(text: &str) -> Option<Self> {
        let bytes = |text: String| STANDARD.decode(text).ok().map(SecretBytes);
        let verifier = |text: VerifierText| {
            let (salt, stored_key, server_key) =
                (bytes(text.salt)?, bytes(text.stored_key)?, bytes(text.server_key)?);
            Some(ScramVerifier { iterations: text.iterations, salt, stored_key, server_key })
        };
        let RequestText { user, expires_at_ms, sha256, sha512 } = serde_json::from_str(text).ok()?;
        let password = PasswordVerifier { sha256: verifier(sha256)?, sha512: verifier(sha512)? };
        limits::is_valid_user_name(&user).then_some(Self { user, password, expires_at_ms })
    }
}

impl ResetFile {
    /// Returns a file for a new request.
    pub fn new(env: &Env, data_dir: &Path) -> Self {
        Self(data_dir.join(format!("{PREFIX}{}.{WAITING}", env.random().name())))
    }

    /// Returns the requests in a data directory.
    ///
    /// # Errors
    /// Whatever the disk reports; the same applies to all functions here.
    pub fn all_in(env: &Env, data_dir: &Path) -> io::Result<Vec<Self>> {
        let is_request = |name: &String| {
            let stage = name.strip_prefix(PREFIX).and_then(|rest| rest.rsplit_once('.'));
            matches!(stage, Some((_, WAITING | TAKEN)))
        };
        Ok(env
            .disk()
            .list(data_dir)?
            .into_iter()
            .filter(is_request)
            .map(|name| Self(data_dir.join(name)))
            .collect())
    }

    /// Returns where it is.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the file that it becomes when the node takes it.
    pub fn taken(&self) -> Self {
        Self(self.0.with_extension(TAKEN))
    }

    /// Reads the request.
    ///
    /// # Errors
    /// Also when the file holds none.
    pub fn read(&self, env: &Env) -> io::Result<ResetRequest> {
        let text = disk::read_text_from(env.disk().as_ref(), &self.0)?;
        ResetRequest::from_text(&text)
            .ok_or_else(|| invalid(&format!("{:?} is malformed; delete it", self.0)))
    }

    /// Marks the request as taken, unless it is.
    ///
    /// # Errors
    /// Also when it has been withdrawn.
    pub fn take(&self, env: &Env) -> io::Result<Self> {
        let taken = self.taken();
        if taken != *self {
            env.disk().rename(&self.0, &taken.0)?;
        }
        Ok(taken)
    }

    /// Deletes the file.
    ///
    /// # Errors
    /// Also when it is gone.
    pub fn remove(&self, env: &Env) -> io::Result<()> {
        env.disk().remove(&self.0)
    }
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_editors_add_is_not_part_of_a_password() {
        let cases =
            [("a b", "a b"), ("a\n", "a"), ("\u{feff}a\r\n", "a"), (" a \n\n", " a \n"), ("a\r", "a\r")];
        for (text, password) in cases {
            assert_eq!(password_in(text).unwrap(), password);
        }
        for text in ["", "\n", "\u{feff}\r\n", &"p".repeat(PASSWORD_BYTES_MAX + 1)] {
            assert!(password_in(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_request_is_found_until_it_is_removed_and_cannot_be_taken_once_withdrawn() {
        let (env, dir) = (Env::real(), tempfile::tempdir().unwrap());
        let scram = |byte: u8| {
            let [salt, stored_key, server_key] = [0, 1, 2].map(|more| SecretBytes(vec![byte + more; 32]));
            ScramVerifier { iterations: byte.into(), salt, stored_key, server_key }
        };
        let password = PasswordVerifier { sha256: scram(10), sha512: scram(20) };
        let request = ResetRequest { user: "Jörg".into(), password, expires_at_ms: 7 };
        let write = |file: &ResetFile, text: &str| {
            let name = file.path().file_name().unwrap().to_str().unwrap();
            disk::replace_text(env.disk().as_ref(), dir.path(), name, text).unwrap();
        };
        let all = || ResetFile::all_in(&env, dir.path()).unwrap();
        let file = ResetFile::new(&env, dir.path());
        write(&ResetFile(file.path().with_extension("partial")), "{");
        write(&file, &request.to_text());
        assert_eq!(all(), std::slice::from_ref(&file));
        let taken = file.take(&env).unwrap();
        assert_eq!((all(), taken.take(&env).unwrap().read(&env).unwrap()), (vec![file.taken()], request));
        write(&taken, "{");
        assert!(taken.read(&env).is_err());
        taken.remove(&env).unwrap();
        assert!(all().is_empty() && file.take(&env).is_err());
    }
}
