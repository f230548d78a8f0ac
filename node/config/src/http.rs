//! The settings of the HTTP API and the console: the section `[http]`.

use serde::Deserialize;
use toml::Spanned;

use super::values::{Contradiction, refuse};

/// Settings for the HTTP port's endpoints other than health checks and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HttpConfig {
    /// Whether it serves the API and the console. `None`: only while it requires authentication.
    pub api: Option<bool>,
    /// The names that requests may be addressed to, beside the node's own.
    pub hosts: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HttpFile {
    api: Option<bool>,
    #[serde(default)]
    hosts: Vec<Spanned<String>>,
}

impl HttpFile {
    pub(super) fn check(self) -> Result<HttpConfig, Contradiction> {
        let is_name = |name: &str| {
            !name.is_empty()
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
        };
        if let Some(wrong) = self.hosts.iter().find(|host| !is_name(host.get_ref())) {
            let message = format!(
                "http.hosts has {:?}; write a host name without scheme, port or wildcard, such as \
                 \"queue.example.org\". IP addresses need not be listed",
                wrong.get_ref()
            );
            return refuse(wrong, message);
        }
        Ok(HttpConfig { api: self.api, hosts: self.hosts.into_iter().map(Spanned::into_inner).collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_bare_names() {
        let check = |text: &str| toml::from_str::<HttpFile>(text).unwrap().check().map_err(|why| why.message);
        assert_eq!(check(""), Ok(HttpConfig::default()));
        let config = check("api = true\nhosts = ['mq.example']").unwrap();
        assert_eq!((config.api, config.hosts), (Some(true), vec!["mq.example".to_owned()]));
        for wrong in ["", "mq.example:443", "https://mq.example", "*"] {
            assert!(check(&format!("hosts = ['{wrong}']")).unwrap_err().starts_with("http.hosts has"));
        }
    }
}
