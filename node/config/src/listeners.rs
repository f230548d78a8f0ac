//! Further ports for clients, beside those of `[listen]`: the sections `[[listeners]]`.

use std::{fmt, net::SocketAddr};

use serde::Deserialize;
use skein_proto::ids::NodeId;
use toml::Spanned;

use super::{
    AuthConfig, ClientTls, LoginMethod, Logins, PortConfig,
    advertise::{advertised, check_advertise},
    paths::Paths,
    port::{CertificateFile, PortFile},
    values::{Contradiction, address, refuse},
};

/// The most listeners of a node. Each has pools of pending connections, which take open files.
const LISTENERS_MAX: usize = 16;

/// The longest name of a listener.
const NAME_BYTES_MAX: usize = 32;

/// A port for the clients of one protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListenerConfig {
    /// The protocol.
    pub protocol: ListenerProtocol,
    /// Its clients are sent to the listeners of other nodes that have this name.
    pub name: String,
    /// The listen address.
    pub listen: SocketAddr,
    /// Its TLS, logins and proxies.
    pub port: PortConfig,
    advertise: Option<String>,
}

/// A protocol of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ListenerProtocol {
    /// Skein's own.
    Grpc,
    /// The HTTP API, the console, and monitoring.
    Http,
    /// AMQP.
    Amqp,
    /// Kafka's protocol.
    Kafka,
}

/// Repeats the fields of [`PortFile`]: `flatten` would lose their positions, and accept unknown fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListenerFile {
    protocol: ListenerProtocol,
    name: Spanned<String>,
    listen: Spanned<String>,
    advertise: Option<Spanned<String>>,
    tls: Option<Spanned<ClientTls>>,
    certificates: Option<Spanned<Vec<CertificateFile>>>,
    client_ca: Option<Spanned<String>>,
    logins: Option<Spanned<Vec<LoginMethod>>>,
    proxies: Option<Vec<Spanned<String>>>,
}

impl ListenerProtocol {
    /// Returns its name in the configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Amqp => "amqp",
            Self::Kafka => "kafka",
        }
    }

    /// Returns how the listener of this protocol with this name is known among the nodes.
    pub fn listener_id(self, name: &str) -> String {
        format!("{}/{name}", self.name())
    }

    /// Whether a client of this protocol can use any of these logins, with or without a certificate that logs it in.
    pub const fn can_use(self, logins: Logins, has_client_ca: bool) -> bool {
        logins.allows(LoginMethod::Anonymous)
            || logins.allows_plain()
            || logins.allows(LoginMethod::Scram) && matches!(self, Self::Kafka)
            || logins.allows(LoginMethod::Certificate) && has_client_ca
    }
}

impl ListenerConfig {
    /// Returns its protocol and name, as in `kafka/outside`.
    pub fn id(&self) -> String {
        self.protocol.listener_id(&self.name)
    }

    /// Sets the address that its clients are told for this node.
    pub fn set_advertise(&mut self, address: &str) -> Result<(), String> {
        if self.protocol == ListenerProtocol::Amqp {
            return Err("has no effect, since AMQP tells clients no addresses; leave it out".to_owned());
        }
        check_advertise(address)?;
        self.advertise = Some(address.to_owned());
        Ok(())
    }

    /// Returns the address that its clients are told for a node whose gRPC clients are told `clients`. `None` for AMQP.
    pub fn advertised(&self, node: NodeId, clients: &str) -> Option<String> {
        (self.protocol != ListenerProtocol::Amqp)
            .then(|| advertised(self.advertise.as_deref(), self.listen, node, clients))
    }
}

impl fmt::Display for ListenerConfig {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "listener {}", self.id())
    }
}

/// Checks all listeners. A setting that one leaves out is that of `clients`.
pub(super) fn check_all(
    files: Vec<ListenerFile>,
    clients: &PortConfig,
    paths: &Paths<'_>,
    auth: &AuthConfig,
) -> Result<Vec<ListenerConfig>, Contradiction> {
    let mut listeners: Vec<ListenerConfig> = Vec::new();
    for file in files {
        let name = file.name.clone();
        let listener = file.check(clients, paths, auth)?;
        if listeners.iter().any(|other| other.id() == listener.id()) {
            return refuse(
                &name,
                format!("{listener} is listed twice; give each listener of a protocol its own name"),
            );
        }
        if listeners.len() == LISTENERS_MAX {
            return refuse(&name, format!("a node has at most {LISTENERS_MAX} listeners"));
        }
        listeners.push(listener);
    }
    Ok(listeners)
}

impl ListenerFile {
    fn check(
        self,
        clients: &PortConfig,
        paths: &Paths<'_>,
        auth: &AuthConfig,
    ) -> Result<ListenerConfig, Contradiction> {
        let Self { protocol, name, listen, advertise, tls, certificates, client_ca, logins, proxies } = self;
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=NAME_BYTES_MAX).contains(&name.get_ref().len()) || !name.get_ref().bytes().all(is_allowed) {
            let message = format!(
                "the name of a listener is {:?}; write 1 to {NAME_BYTES_MAX} of the characters a-z, 0-9 and -",
                name.get_ref()
            );
            return refuse(&name, message);
        }
        let section = format!("listener {}: ", protocol.listener_id(name.get_ref()));
        let port = PortFile { tls, certificates, client_ca, logins, proxies }
            .check(&section, clients, paths, auth)?;
        let listen = address(&format!("{section}listen"), &listen)?;
        let mut config = ListenerConfig { protocol, name: name.into_inner(), listen, port, advertise: None };
        if let Some(given) = advertise {
            config
                .set_advertise(given.get_ref())
                .or_else(|why| refuse(&given, format!("{section}advertise {why}")))?;
        }
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Config, NodeConfig};

    const GOOD: &str = r#"data_dir = "data"
advertise = { grpc = "new:7101", http = "new:7201" }
listen = { grpc = "127.0.0.1:7101", http = "127.0.0.1:7201" }
[clients]
certificates = [{ cert = "mq.crt", key = "mq.key" }]
proxies = ["10.0.0.0/24", "::1"]
[[listeners]]
protocol = "kafka"
name = "outside"
listen = "0.0.0.0:9094"
"#;

    fn parse(text: &str) -> Result<NodeConfig, String> {
        let parsed = NodeConfig::parse(Path::new("/etc/node.toml"), text, None);
        parsed.map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }

    #[test]
    fn a_listener_has_the_settings_of_the_clients_section_that_it_leaves_out() {
        let NodeConfig { clients, listeners, .. } = parse(GOOD).unwrap();
        assert_eq!(
            (&listeners[0].port, &*clients.certificates[0].cert),
            (&clients, Path::new("/etc/mq.crt"))
        );
        let is_proxy = |ip: &str| clients.proxies.contains(ip.parse().unwrap());
        assert_eq!(
            ["10.0.0.9", "::ffff:10.0.0.9", "::1", "10.0.1.9"].map(is_proxy),
            [true, true, true, false]
        );
        assert_eq!(listeners[0].advertised(NodeId::new(2), "new:7101").unwrap(), "new:9094");

        let own = "tls = 'off'\nproxies = []\nlogins = ['scram']\nadvertise = 'k{node_id}:1'";
        let own = parse(&format!("{GOOD}{own}")).unwrap().listeners.remove(0);
        let logins = Logins::from_iter([LoginMethod::Scram]);
        assert_eq!(own.port, PortConfig { tls: Some(ClientTls::Off), logins, ..PortConfig::default() });
        assert_eq!(own.advertised(NodeId::new(2), "new:7101").unwrap(), "k2:1");
        assert!(Config::parse(Path::new("node.toml"), GOOD, None).is_err(), "the settings would be lost");
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        let second = |rest: &str| format!("[[listeners]]\nlisten = '0.0.0.0:1'\n{rest}");
        let cases = [
            ("logins = []".to_owned(), ":11: listener kafka/outside: logins is empty"),
            ("logins = ['jwt']".to_owned(), "the node knows no issuer"),
            (
                "logins = ['anonymous']\n[auth]\nrequired = true".to_owned(),
                "auth.required refuses such clients",
            ),
            ("logins = ['plain']".to_owned(), "expected one of `anonymous`, `password`, `scram`"),
            (
                "proxies = ['lb.example.org']".to_owned(),
                ":11: listener kafka/outside: proxies has \"lb.example",
            ),
            ("proxies = ['0.0.0.0/0']".to_owned(), "any client could then claim any address"),
            (
                "tls = 'off'\nclient_ca = 'a'".to_owned(),
                ":12: listener kafka/outside: client_ca has no effect",
            ),
            ("advertise = '0.0.0.0:9094'".to_owned(), "advertise is \"0.0.0.0:9094\"; write the host:port"),
            (second("protocol = 'kafka'\nname = 'outside'"), ":14: listener kafka/outside is listed twice"),
            (second("protocol = 'kafka'\nname = 'SASL_SSL'"), ":14: the name of a listener is \"SASL_SSL\""),
            (second("protocol = 'amqp'\nname = 'a'\nadvertise = 'a:1'"), "AMQP tells clients no addresses"),
        ];
        for (lines, expected) in cases {
            let refused = parse(&format!("{GOOD}{lines}")).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
        let refused = parse(&GOOD.replace("9094", "7201")).unwrap_err();
        assert!(refused.contains("listener kafka/outside has the same port as listen.http"), "{refused}");
    }
}
