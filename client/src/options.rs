//! Connection settings as text and paths, the way that environment variables and files give them.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use crate::{builder::ClientBuilder, client::Client, credentials::Secret, error::ConnectError, tls::Tls};

/// Where the first node of `skein-node dev` listens.
const SERVER_DEFAULT: &str = "127.0.0.1:7101";

/// How to reach a cluster and log in. Each field names the environment variable that sets it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectOptions {
    /// `SKEIN_SERVERS`: addresses, separated by commas.
    pub servers: Vec<String>,
    /// `SKEIN_ONLY_GIVEN_SERVERS`: see [`ClientBuilder::only_given_servers`].
    pub only_given_servers: bool,
    /// `SKEIN_TLS`: use TLS, and trust the system's CAs unless `ca` is set. The next four fields imply it.
    pub tls: bool,
    /// `SKEIN_CA`: a PEM file with the CAs to trust.
    pub ca: Option<PathBuf>,
    /// `SKEIN_CERT`: a PEM file with a client certificate.
    pub cert: Option<PathBuf>,
    /// `SKEIN_KEY`: a PEM file with its key, if that is not in the same file.
    pub key: Option<PathBuf>,
    /// `SKEIN_TLS_SERVER_NAME`: see [`Tls::server_name`].
    pub tls_server_name: Option<String>,
    /// `SKEIN_USER`: the user to log in as with `password`.
    pub user: Option<String>,
    /// `SKEIN_PASSWORD`.
    pub password: Option<Secret>,
    /// `SKEIN_TOKEN`: an API token or a JWT. It is used instead of the password if both are set.
    pub token: Option<Secret>,
    /// `SKEIN_NAMESPACE`.
    pub namespace: Option<String>,
}

impl ClientBuilder {
    /// Takes TLS, credentials and the namespace from the [environment variables](ConnectOptions) that the command line
    /// reads too. Unless [servers](Self::servers) are added, it connects to `SKEIN_SERVERS`, or to `127.0.0.1:7101`.
    ///
    /// # Errors
    /// When a file cannot be used, or the variables are inconsistent.
    pub fn from_env() -> Result<Self, ConnectError> {
        let mut options = ConnectOptions::from_env()?;
        let mut servers = std::mem::take(&mut options.servers);
        if servers.is_empty() {
            servers.push(SERVER_DEFAULT.to_owned());
        }
        Ok(options.builder()?.default_servers(servers))
    }
}

impl ConnectOptions {
    /// Reads the environment variables. An empty one counts as not set.
    ///
    /// # Errors
    /// When a variable is not UTF-8.
    pub fn from_env() -> Result<Self, ConnectError> {
        let path = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
        let servers = variable("SKEIN_SERVERS")?.unwrap_or_default();
        Ok(Self {
            servers: servers.split(',').filter(|server| !server.trim().is_empty()).map(Into::into).collect(),
            only_given_servers: is_on("SKEIN_ONLY_GIVEN_SERVERS")?,
            tls: is_on("SKEIN_TLS")?,
            ca: path("SKEIN_CA"),
            cert: path("SKEIN_CERT"),
            key: path("SKEIN_KEY"),
            tls_server_name: variable("SKEIN_TLS_SERVER_NAME")?,
            user: variable("SKEIN_USER")?,
            password: variable("SKEIN_PASSWORD")?.map(Secret::from),
            token: variable("SKEIN_TOKEN")?.map(Secret::from),
            namespace: variable("SKEIN_NAMESPACE")?,
        })
    }

    /// Reads the files, and prepares to connect.
    ///
    /// # Errors
    /// When a file cannot be used, or a user, a password or a key comes without its counterpart.
    pub fn builder(&self) -> Result<ClientBuilder, ConnectError> {
        let mut builder =
            Client::builder().servers(&self.servers).only_given_servers(self.only_given_servers);
        if let Some(tls) = self.load_tls()? {
            builder = builder.tls(tls);
        }
        if let Some(namespace) = &self.namespace {
            builder = builder.namespace(namespace);
        }
        match (&self.token, &self.user, &self.password) {
            (Some(token), _, _) => Ok(builder.token(token.expose())),
            (None, Some(user), Some(password)) => Ok(builder.password(user, password.expose())),
            (None, Some(user), None) if self.cert.is_none() => {
                Err(invalid(format!("the password of {user:?} is missing; set SKEIN_PASSWORD")))
            }
            (None, None, Some(_)) => Err(invalid("there is a password, but no user; set SKEIN_USER".into())),
            (None, _, None) => Ok(builder),
        }
    }

    fn load_tls(&self) -> Result<Option<Tls>, ConnectError> {
        if self.key.is_some() && self.cert.is_none() {
            return Err(invalid("there is a key, but no client certificate; set SKEIN_CERT".into()));
        }
        let in_file = |path: &Path, error| invalid(format!("{}: {error}", path.display()));
        let mut tls = match &self.ca {
            Some(ca) => Tls::with_ca_pem(&read("CA certificate", ca)?).map_err(|error| in_file(ca, error))?,
            None if self.tls || self.cert.is_some() || self.tls_server_name.is_some() => {
                Tls::with_system_roots().map_err(|error| invalid(error.to_string()))?
            }
            None => return Ok(None),
        };
        if let Some(cert) = &self.cert {
            let key = self.key.as_ref().unwrap_or(cert);
            tls = tls
                .identity_pem(&read("client certificate", cert)?, &read("key", key)?)
                .map_err(|error| in_file(cert, error))?;
        }
        Ok(Some(match &self.tls_server_name {
            Some(name) => tls.server_name(name),
            None => tls,
        }))
    }
}

fn variable(name: &str) -> Result<Option<String>, ConnectError> {
    match env::var(name) {
        Ok(value) => Ok(Some(value).filter(|value| !value.is_empty())),
        Err(env::VarError::NotPresent) => Ok(None),
        Err(env::VarError::NotUnicode(_)) => Err(invalid(format!("{name} is not UTF-8"))),
    }
}

fn is_on(name: &str) -> Result<bool, ConnectError> {
    let is_off = |value: &str| ["0", "n", "no", "f", "false", "off"].contains(&value.to_lowercase().as_str());
    Ok(variable(name)?.is_some_and(|value| !is_off(&value)))
}

fn read(what: &str, path: &Path) -> Result<Vec<u8>, ConnectError> {
    // If a key's text was given in place of its path, it must not appear in an error.
    if path.to_string_lossy().contains("-----BEGIN") {
        return Err(invalid(format!("the {what} is given as PEM text; give the path of its file")));
    }
    fs::read(path).map_err(|error| invalid(format!("cannot read the {what} {}: {error}", path.display())))
}

fn invalid(sentence: String) -> ConnectError {
    ConnectError::InvalidSettings(sentence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_do_not_fit_together_are_refused() {
        let none = ConnectOptions::default;
        let cases = [
            (ConnectOptions { user: Some("ann".into()), ..none() }, "SKEIN_PASSWORD"),
            (ConnectOptions { password: Some("sesame".into()), ..none() }, "SKEIN_USER"),
            (ConnectOptions { key: Some("key.pem".into()), ..none() }, "SKEIN_CERT"),
            (ConnectOptions { ca: Some("no-such-ca.pem".into()), ..none() }, "no-such-ca.pem"),
            (ConnectOptions { ca: Some("-----BEGIN sesame".into()), ..none() }, "give the path"),
        ];
        for (options, expected) in cases {
            let refused = options.builder().unwrap_err().to_string();
            assert!(refused.contains(expected) && !refused.contains("sesame"), "{refused}");
        }
    }
}
