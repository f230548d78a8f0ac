//! The client settings of a port: the section `[clients]`, and the same settings in each of `[[listeners]]`.

use std::{net::IpAddr, path::PathBuf};

use ipnet::IpNet;
use serde::Deserialize;
use skein_node_tls::CertificateFiles;
use toml::Spanned;

use super::{
    AuthConfig, LoginMethod, Logins,
    paths::Paths,
    values::{Contradiction, refuse},
};

/// The TLS, the logins and the proxies of a port for clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PortConfig {
    /// Whether clients use TLS. `None`: as `tls.mode` says or, without `[tls]`, if there are certificates.
    pub tls: Option<ClientTls>,
    /// The certificates that clients are shown in place of the node's own.
    pub certificates: Vec<CertificateFiles>,
    /// The CAs whose client certificates log users in, besides those of `tls.client_ca`.
    pub client_ca: Option<PathBuf>,
    /// The accepted login methods.
    pub logins: Logins,
    /// The load balancers whose PROXY header is believed.
    pub proxies: Proxies,
}

/// Whether the clients of a port use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientTls {
    /// They must.
    Require,
    /// They may.
    Allow,
    /// They do not.
    Off,
}

/// The addresses of load balancers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Proxies(Vec<IpNet>);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PortFile {
    pub(super) tls: Option<Spanned<ClientTls>>,
    pub(super) certificates: Option<Spanned<Vec<CertificateFile>>>,
    pub(super) client_ca: Option<Spanned<String>>,
    pub(super) logins: Option<Spanned<Vec<LoginMethod>>>,
    pub(super) proxies: Option<Vec<Spanned<String>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CertificateFile {
    cert: Spanned<String>,
    key: Spanned<String>,
}

impl Proxies {
    /// Whether this is the address of a load balancer.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }
}

impl std::str::FromStr for Proxies {
    type Err = &'static str;

    /// Reads one address or network.
    fn from_str(text: &str) -> Result<Self, &'static str> {
        let network =
            text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
        match network {
            Err(_) => Err("write an IP address, or a network such as \"10.0.0.0/24\""),
            Ok(network) if network.prefix_len() == 0 => {
                Err("any client could then claim any address; list only the load balancers")
            }
            Ok(network) => Ok(Self(vec![network])),
        }
    }
}

impl PortFile {
    /// `section` begins the names of the settings in errors. A setting that is left out is that of `inherited`.
    pub(super) fn check(
        &self,
        section: &str,
        inherited: &PortConfig,
        paths: &Paths<'_>,
        auth: &AuthConfig,
    ) -> Result<PortConfig, Contradiction> {
        let mut config = inherited.clone();
        if let Some(tls) = &self.tls {
            config.tls = Some(*tls.get_ref());
        }
        if config.tls == Some(ClientTls::Off) {
            let needless =
                |field| format!("{section}{field} has no effect with tls = \"off\"; leave one of them out");
            if let Some(certificates) = &self.certificates {
                return refuse(certificates, needless("certificates"));
            }
            if let Some(client_ca) = &self.client_ca {
                return refuse(client_ca, needless("client_ca"));
            }
            (config.certificates, config.client_ca) = (Vec::new(), None);
        }
        if let Some(certificates) = &self.certificates {
            let resolve = |field, path| paths.resolve(&format!("{section}certificates: {field}"), path);
            config.certificates.clear();
            for CertificateFile { cert, key } in certificates.get_ref() {
                config
                    .certificates
                    .push(CertificateFiles { cert: resolve("cert", cert)?, key: resolve("key", key)? });
            }
        }
        if let Some(client_ca) = &self.client_ca {
            config.client_ca = Some(paths.resolve(&format!("{section}client_ca"), client_ca)?);
        }
        if let Some(logins) = &self.logins {
            config.logins = logins.get_ref().iter().copied().collect();
            check_logins(config.logins, auth)
                .or_else(|why| refuse(logins, format!("{section}logins {why}")))?;
        }
        if let Some(proxies) = &self.proxies {
            config.proxies.0.clear();
            for text in proxies {
                let refused = |why| refuse(text, format!("{section}proxies has {:?}; {why}", text.get_ref()));
                config.proxies.0.extend(text.get_ref().parse::<Proxies>().or_else(refused)?.0);
            }
        }
        Ok(config)
    }
}

fn check_logins(logins: Logins, auth: &AuthConfig) -> Result<(), &'static str> {
    if logins == Logins::from_iter([]) {
        return Err("is empty, so nobody could connect; list a way to log in");
    }
    if logins.allows(LoginMethod::Anonymous) && auth.required {
        return Err(
            "has \"anonymous\", and auth.required refuses such clients on every port; leave one of them out",
        );
    }
    if logins.allows(LoginMethod::Jwt) && auth.jwt.is_none() && auth.issuers.is_empty() {
        return Err("has \"jwt\", and the node knows no issuer; add [[auth.issuers]]");
    }
    Ok(())
}
