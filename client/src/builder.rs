//! Connects a client to its cluster.

use std::{sync::Arc, time::Duration};

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use skein_proto::{limits, names::DEFAULT_NAMESPACE};
use tonic::metadata::AsciiMetadataValue;

use crate::{
    client::Client,
    config::{Security, Servers, Timeouts},
    connector::Connector,
    credentials::{Credentials, RenewableToken},
    error::ConnectError,
    tls::Tls,
};

/// Time for one TCP connection. A node on the same continent answers in a tenth of it; a dead machine never does.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for one call with its retries. Longer than the cluster needs to replace a leader by timers alone (1.5 s).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a cluster with TLS, credentials, a namespace or other timeouts. [`ClientBuilder::from_env`] takes these
/// from environment variables.
///
/// ```no_run
/// # async fn run(password: String) -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// let client = skein_client::Client::builder()
///     .servers(["10.0.0.1:7101", "10.0.0.2:7101"])
///     .tls(skein_client::Tls::with_ca_pem(&std::fs::read("ca.pem")?)?)
///     .password("billing", password)
///     .namespace("shop")
///     .request_timeout(Duration::from_secs(3))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    servers: Servers,
    /// The servers to use if none is added.
    default_servers: Vec<String>,
    timeouts: Timeouts,
    tls: Option<Tls>,
    credentials: Option<Credentials>,
    namespace: Option<String>,
    connector: Option<Arc<dyn Connector>>,
}

impl Client {
    /// Connects to a cluster with the default timeouts. One of the `servers`, given as `host:port`, is enough.
    ///
    /// # Errors
    /// When an address is invalid, no server answers within 10 s, or the servers belong to different clusters.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub async fn connect<S: Into<String>>(
        servers: impl IntoIterator<Item = S>,
    ) -> Result<Self, ConnectError> {
        Self::builder().servers(servers).connect().await
    }

    /// Prepares to connect with other settings.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }
}

impl ClientBuilder {
    fn new() -> Self {
        let timeouts = Timeouts { connect: CONNECT_TIMEOUT, request: REQUEST_TIMEOUT };
        let (servers, default_servers) = Default::default();
        Self {
            servers,
            default_servers,
            timeouts,
            tls: None,
            credentials: None,
            namespace: None,
            connector: None,
        }
    }

    /// Adds nodes to ask for the topology, as `host:port`. One that answers is enough. They decide which cluster the
    /// client talks to: an address at which another cluster answers is never used, whoever advertises it.
    ///
    /// `https://host:port` turns TLS on for all nodes, with the system's CAs unless [`Self::tls`] names others.
    #[must_use]
    pub fn servers<S: Into<String>>(mut self, servers: impl IntoIterator<Item = S>) -> Self {
        self.servers.given.extend(servers.into_iter().map(Into::into));
        self
    }

    /// Sets whether to connect to the given servers only, and never to the addresses that nodes advertise. The given
    /// nodes then forward calls to the leaders. Default: `false`; advertised addresses are used once they have
    /// answered.
    #[must_use]
    pub fn only_given_servers(mut self, only_given: bool) -> Self {
        self.servers.only_given = only_given;
        self
    }

    /// Uses TLS for every connection, to given and to advertised addresses. Default: plain text.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Logs in with a password, in place of any token. Without TLS, it can be read on the network.
    #[must_use]
    pub fn password(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::password(&user.into(), &password.into()));
        self
    }

    /// Logs in with an API token or a JWT, in place of any password. Without TLS, it can be read on the network.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::token(&token.into()));
        self
    }

    /// Like [`Self::token`], with a token that the application replaces before it expires.
    #[must_use]
    pub fn renewable_token(mut self, token: &RenewableToken) -> Self {
        self.credentials = Some(token.credentials());
        self
    }

    /// Sets the namespace of all queues and topics that the client names. Default: `default`.
    #[must_use]
    pub fn namespace(mut self, name: impl Into<String>) -> Self {
        self.namespace = Some(name.into());
        self
    }

    /// Sets how long opening one TCP connection may take. Default: 1 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.connect = timeout;
        self
    }

    /// Sets how long a call may take, including its retries. Also bounds [`ClientBuilder::connect`]. Default: 10 s.
    /// Producers and consumers have their own limits.
    #[must_use]
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request = timeout;
        self
    }

    /// Asks the servers for the topology until one answers, and then waits up to the connect timeout for the others.
    ///
    /// # Errors
    /// When an address or a setting is invalid, none of the servers answers within the request timeout, or they belong
    /// to different clusters. A failure of TLS or of the login is [reported](ConnectError::Refused) without that wait.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        let Self { servers, default_servers, timeouts, tls, credentials, namespace, connector } = self;
        let written = if servers.given.is_empty() { &default_servers } else { &servers.given };
        if written.is_empty() {
            return Err(ConnectError::NoServers);
        }
        let given = written.iter().map(|server| normalized(server)).collect::<Result<_, _>>()?;
        let tls = tls_for(written, tls)?;
        credentials.as_ref().map(Credentials::authorization).transpose()?;
        let namespace = namespace.filter(|name| name != DEFAULT_NAMESPACE);
        let namespace =
            namespace.map(|name| encoded_namespace(&name).map(|encoded| (name, encoded))).transpose()?;
        Client::start(
            Servers { given, ..servers },
            timeouts,
            Security { tls, credentials, namespace, connector },
        )
        .await
    }

    /// Connects by other means than TCP.
    #[doc(hidden)]
    #[must_use]
    pub fn connector(mut self, connector: Arc<dyn Connector>) -> Self {
        self.connector = Some(connector);
        self
    }

    pub(crate) fn default_servers(mut self, servers: Vec<String>) -> Self {
        self.default_servers = servers;
        self
    }
}

/// Turns TLS on if an address starts with `https://`. With TLS on, refuses addresses that start with `http://`.
fn tls_for(servers: &[String], mut tls: Option<Tls>) -> Result<Option<Tls>, ConnectError> {
    let with_scheme = |scheme| servers.iter().find(|server| server.trim().starts_with(scheme));
    let is_wanted = tls.is_some() || with_scheme("https://").is_some();
    if let Some(plain) = with_scheme("http://").filter(|_| is_wanted) {
        let sentence = format!("{plain:?} asks for plain text, and other settings for TLS; write host:port");
        return Err(ConnectError::InvalidSettings(sentence));
    }
    if is_wanted && tls.is_none() {
        tls =
            Some(Tls::with_system_roots().map_err(|error| ConnectError::InvalidSettings(error.to_string()))?);
    }
    Ok(tls)
}

fn encoded_namespace(name: &str) -> Result<AsciiMetadataValue, ConnectError> {
    let encoded = utf8_percent_encode(name, NON_ALPHANUMERIC).to_string().parse().ok();
    encoded.filter(|_| limits::is_valid_name(name)).ok_or_else(|| {
        ConnectError::InvalidSettings(format!(
            "{name:?} is not the name of a namespace; use 1 to {} bytes without control characters",
            limits::NAME_BYTES_MAX
        ))
    })
}

/// Returns an address as it is used as a map key and in a URI: `host:port`, without a scheme.
fn normalized(server: &str) -> Result<String, ConnectError> {
    let trimmed = server.trim();
    let without_scheme = trimmed.strip_prefix("http://").or_else(|| trimmed.strip_prefix("https://"));
    let address = without_scheme.unwrap_or(trimmed).trim_end_matches('/');
    // Errors include addresses, so an address must not contain a password.
    if let Some((_, host)) = address.rsplit_once('@') {
        let sentence = format!("the address of {host:?} has credentials in it; give those separately");
        return Err(ConnectError::InvalidSettings(sentence));
    }
    let valid = address
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok() && !host.contains('/'));
    if valid {
        Ok(address.to_owned())
    } else {
        Err(ConnectError::InvalidAddress { address: server.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for (given, expected) in [
            ("127.0.0.1:7101", "127.0.0.1:7101"),
            (" http://node-1.local:7101/ ", "node-1.local:7101"),
            ("[::1]:7101", "[::1]:7101"),
            ("https://localhost:7101", "localhost:7101"),
        ] {
            assert_eq!(normalized(given).unwrap(), expected);
        }
        for given in ["", "localhost", ":7101", "localhost:port", "amqp://localhost:7101", "localhost:70000"]
        {
            assert!(normalized(given).is_err(), "{given}");
        }
    }

    #[test]
    fn an_address_with_a_password_is_refused_and_not_repeated() {
        let refused = normalized("https://ann:sesame@localhost:7101").unwrap_err().to_string();
        assert!(refused.contains("localhost:7101") && !refused.contains("sesame"), "{refused}");
    }

    #[test]
    fn tls_and_plain_text_are_never_mixed() {
        assert!(tls_for(&["http://a:1".into(), "b:1".into()], None).unwrap().is_none());
        assert!(tls_for(&["http://a:1".into(), "https://b:1".into()], None).is_err());
    }

    #[test]
    fn namespaces_are_percent_encoded() {
        assert_eq!(encoded_namespace("bü ro/%").unwrap(), "b%C3%BC%20ro%2F%25");
        assert!(encoded_namespace("").is_err() && encoded_namespace("a\n").is_err());
    }

    #[tokio::test]
    async fn a_client_needs_servers() {
        let servers: [&str; 0] = [];
        let refused = ClientBuilder::new().servers(servers).connect().await;
        assert!(matches!(refused, Err(ConnectError::NoServers)));
    }
}
