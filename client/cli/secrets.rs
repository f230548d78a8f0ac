//! Reads passwords and tokens from terminals, stdin and files. Arguments would show them to every local user.

use std::{
    fs::File,
    io::{self, IsTerminal as _, Read},
    path::Path,
};

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use skein_client::Secret;

/// The most that is read as one secret. More than any JWT that a node accepts.
const SECRET_BYTES_MAX: u64 = 64 << 10;

/// A generated password has 128 bits.
const GENERATED_BYTES: usize = 16;

/// Where a user's new password comes from. Without any of these, it is asked for on the terminal.
#[derive(Debug, Clone, Copy, Args)]
#[group(multiple = false)]
pub(crate) struct NewPasswordArgs {
    /// Read the new password from stdin.
    #[arg(long)]
    password_stdin: bool,
    /// Make a random password, and print it once.
    #[arg(long)]
    pub(crate) generate: bool,
    /// Have no password: the user logs in with a token, a JWT or a certificate.
    #[arg(long)]
    no_password: bool,
}

impl NewPasswordArgs {
    pub(crate) fn read(self, user: &str) -> anyhow::Result<Option<Secret>> {
        if self.no_password {
            return Ok(None);
        }
        if self.generate {
            return generate().map(Some);
        }
        if self.password_stdin {
            return from_stdin().map(Some);
        }
        let password = prompt(&format!("New password for {user:?}: "))?.context(
            "there is no terminal to ask for the password; use --password-stdin, --generate or --no-password",
        )?;
        ensure!(prompt("Again: ")?.as_ref() == Some(&password), "the two passwords differ");
        Ok(Some(password))
    }
}

/// Asks on the terminal, without echo. `None` if stdin is no terminal: a script must not hang.
pub(crate) fn prompt(question: &str) -> anyhow::Result<Option<Secret>> {
    if !io::stdin().is_terminal() {
        return Ok(None);
    }
    let password = rpassword::prompt_password(question).context("cannot ask for the password")?;
    ensure!(!password.is_empty(), "the password is empty");
    Ok(Some(password.into()))
}

pub(crate) fn from_stdin() -> anyhow::Result<Secret> {
    read(io::stdin()).context("cannot read the password from stdin")
}

/// Reads the file that `flag` names. The error leaves the path out: it may be the secret, given by mistake.
pub(crate) fn from_file(path: &Path, flag: &str) -> anyhow::Result<Secret> {
    let secret = File::open(path).map_err(anyhow::Error::from).and_then(read);
    secret.with_context(|| format!("cannot read the file given with {flag}"))
}

/// Reads one line. Spaces are part of the secret; the line break is not.
fn read(input: impl Read) -> anyhow::Result<Secret> {
    let mut text = String::new();
    let length = input.take(SECRET_BYTES_MAX + 1).read_to_string(&mut text)?;
    ensure!(length as u64 <= SECRET_BYTES_MAX, "it has more than {SECRET_BYTES_MAX} bytes");
    let line = text.trim_end_matches(['\r', '\n']);
    ensure!(!line.is_empty(), "it is empty");
    ensure!(!line.contains('\n'), "it has more than one line");
    Ok(line.into())
}

fn generate() -> anyhow::Result<Secret> {
    let mut bytes = [0; GENERATED_BYTES];
    #[expect(deprecated, reason = "for its key exchanges, which are not used here")]
    let random = rustls::crypto::ring::default_provider().secure_random;
    random.fill(&mut bytes).map_err(|_| anyhow!("the system gives no random numbers"))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_one_line_with_its_spaces() {
        assert_eq!(read(&b" open sesame \r\n"[..]).unwrap().expose(), " open sesame ");
        for wrong in [&b"\n"[..], b"open\nsesame", b"\xff"] {
            assert!(read(wrong).is_err());
        }
        assert!(read(io::repeat(b'a')).unwrap_err().to_string().contains("more than"));
    }
}
