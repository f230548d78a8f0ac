//! Connects a client to its cluster.

use std::time::Duration;

use crate::{
    client::Client,
    config::{Servers, Timeouts},
    error::ConnectError,
};

/// Time for one TCP connection. A node on the same continent answers in a tenth of it; a dead machine never does.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time for one call with its retries. Longer than the cluster needs to replace a leader by timers alone (1.5 s).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a cluster with timeouts that differ from the defaults.
///
/// ```no_run
/// # async fn run() -> Result<(), skein_client::ConnectError> {
/// # use std::time::Duration;
/// let client = skein_client::Client::builder()
///     .servers(["10.0.0.1:7101", "10.0.0.2:7101"])
///     .request_timeout(Duration::from_secs(3))
///     .connect()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ClientBuilder {
    servers: Servers,
    timeouts: Timeouts,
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

    /// Prepares to connect with other timeouts.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }
}

impl ClientBuilder {
    fn new() -> Self {
        let timeouts = Timeouts { connect: CONNECT_TIMEOUT, request: REQUEST_TIMEOUT };
        Self { servers: Servers::default(), timeouts }
    }

    /// Adds nodes to ask for the topology, as `host:port`. One that answers is enough. They decide which cluster the
    /// client talks to: an address at which another cluster answers is never used, whoever advertises it.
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

    /// Asks the servers for the topology until one answers. The others then have the connect timeout to answer too.
    ///
    /// # Errors
    /// When an address is invalid, none of the servers answers within the request timeout, or they belong to different
    /// clusters.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub async fn connect(self) -> Result<Client, ConnectError> {
        if self.servers.given.is_empty() {
            return Err(ConnectError::NoServers);
        }
        let given = self.servers.given.iter().map(|server| normalized(server)).collect::<Result<_, _>>()?;
        Client::start(Servers { given, ..self.servers }, self.timeouts).await
    }
}

/// Returns an address as it is used as a map key and in a URI: `host:port`, without a scheme.
fn normalized(server: &str) -> Result<String, ConnectError> {
    let trimmed = server.trim();
    let address = trimmed.strip_prefix("http://").unwrap_or(trimmed).trim_end_matches('/');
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
        ] {
            assert_eq!(normalized(given).unwrap(), expected);
        }
        for given in ["", "localhost", ":7101", "localhost:port", "https://localhost:7101", "localhost:70000"]
        {
            assert!(normalized(given).is_err(), "{given}");
        }
    }

    #[tokio::test]
    async fn a_client_needs_servers() {
        let servers: [&str; 0] = [];
        let refused = ClientBuilder::new().servers(servers).connect().await;
        assert!(matches!(refused, Err(ConnectError::NoServers)));
    }
}
