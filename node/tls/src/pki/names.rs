//! The subject alternative names of a node: which node of which cluster it is, and its hosts.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use rustls::pki_types::DnsName;
use skein_proto::ids::NodeId;

use super::PkiError;

/// How the URIs of clusters and nodes begin.
pub(super) const SCHEME: &str = "skein://";

/// The node that a certificate belongs to, as its URI `skein://<cluster>/node/<id>` says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeName {
    /// The name of the cluster.
    pub cluster: String,
    /// The node.
    pub node: NodeId,
}

impl NodeName {
    /// Returns the URI.
    pub fn uri(&self) -> String {
        format!("{SCHEME}{}/node/{}", self.cluster, self.node)
    }

    /// Reads a URI. `None` unless [`uri`](Self::uri) would write the same.
    pub fn from_uri(uri: &str) -> Option<Self> {
        let (cluster, node) = uri.strip_prefix(SCHEME)?.split_once("/node/")?;
        let is_plain = cluster.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/');
        let name = Self { cluster: cluster.to_owned(), node: NodeId::new(node.parse().ok()?) };
        (is_plain && !cluster.is_empty() && name.node.get() != 0 && name.uri() == uri).then_some(name)
    }
}

/// A host that a certificate is valid for. It is displayed as in `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A DNS name in lower case, which may begin with `*.`.
    Name(String),
    /// An IP address.
    Ip(IpAddr),
}

impl Host {
    /// Returns the host of `host:port`.
    ///
    /// # Errors
    /// If there is no port, or no valid host.
    pub fn of_address(address: &str) -> Result<Self, PkiError> {
        address.rsplit_once(':').ok_or_else(|| PkiError::Host(address.to_owned()))?.0.parse()
    }

    /// Returns the names under which a machine reaches itself.
    pub fn loopback() -> [Self; 3] {
        let localhost = Self::Name("localhost".to_owned());
        [localhost, Self::Ip(Ipv4Addr::LOCALHOST.into()), Self::Ip(Ipv6Addr::LOCALHOST.into())]
    }

    /// Whether only the machine itself is reached there.
    pub fn is_loopback(&self) -> bool {
        match self {
            Self::Name(name) => name == "localhost",
            Self::Ip(ip) => ip.is_loopback(),
        }
    }

    /// Whether it stands for many hosts: `*.example.org` or `0.0.0.0`.
    pub fn is_wildcard(&self) -> bool {
        match self {
            Self::Name(name) => name.starts_with('*'),
            Self::Ip(ip) => ip.is_unspecified(),
        }
    }
}

impl FromStr for Host {
    type Err = PkiError;

    fn from_str(text: &str) -> Result<Self, PkiError> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(ip) = bare.parse::<IpAddr>() {
            return Ok(Self::Ip(ip.to_canonical()));
        }
        // In a certificate, a name has no dot at its end.
        let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let is_valid = DnsName::try_from(name.strip_prefix("*.").unwrap_or(&name)).is_ok();
        match is_valid && !name.ends_with('.') {
            true => Ok(Self::Name(name)),
            false => Err(PkiError::Host(text.to_owned())),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => formatter.write_str(name),
            Self::Ip(IpAddr::V4(ip)) => write!(formatter, "{ip}"),
            Self::Ip(IpAddr::V6(ip)) => write!(formatter, "[{ip}]"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_one_uri() {
        let name = NodeName { cluster: "shop".to_owned(), node: NodeId::new(12) };
        assert_eq!(name.uri(), "skein://shop/node/12");
        assert_eq!(NodeName::from_uri(&name.uri()), Some(name));
        for rest in
            ["shop", "/node/1", "shop/node/0", "shop/node/01", "shop/node/+1", "a/b/node/1", "a/node/1/"]
        {
            assert_eq!(NodeName::from_uri(&format!("skein://{rest}")), None, "{rest}");
        }
    }

    #[test]
    fn a_host_has_one_form() {
        let forms = [
            ("Queue.Example.org.", "queue.example.org"),
            ("::1", "[::1]"),
            ("[::ffff:10.0.0.1]", "10.0.0.1"),
        ];
        for (written, form) in forms {
            assert_eq!(written.parse::<Host>().unwrap().to_string(), form);
        }
        assert!(Host::of_address("[::1]:7101").unwrap().is_loopback());
        assert!("*.example.org".parse::<Host>().unwrap().is_wildcard());
        for wrong in ["", "a b", "a:7101", "a\"b", "a..", "a.*.b", "*", "10.0.0.256", "ü.example"] {
            assert!(wrong.parse::<Host>().is_err(), "{wrong:?}");
        }
    }
}
