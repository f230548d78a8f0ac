//! Keeps the pages of other sites away. Their requests would have the browser's place in the network, its client
//! certificate and its cached Basic credentials.

use std::net::IpAddr;

use axum::http::{
    HeaderMap,
    header::{HOST, ORIGIN},
};

use super::failure::Failure;

/// The names under which this node answers. With any other, a page could point its own name at the node, and would
/// then count as the same origin (DNS rebinding).
pub struct Hosts {
    names: Vec<String>,
    is_certified: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

impl Hosts {
    /// `names` may have ports. `is_certified` says whether the node's certificate has a name.
    pub fn new<'a>(
        names: impl Iterator<Item = &'a str>,
        is_certified: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            names: names.chain(["localhost"]).map(host_of).collect(),
            is_certified: Box::new(is_certified),
        }
    }

    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), Failure> {
        // Browsers always send one.
        let Some(authority) = headers.get(HOST) else { return Ok(()) };
        let host = host_of(&String::from_utf8_lossy(authority.as_bytes()));
        if host.parse::<IpAddr>().is_ok() || self.names.contains(&host) || (self.is_certified)(&host) {
            return Ok(());
        }
        let message = format!(
            "this node does not answer to the name {host:?}; use its IP address, or add the name to `hosts` under \
             [http] in its configuration"
        );
        Err(Failure::forbidden("HOST_NOT_ALLOWED", message))
    }
}

/// Refuses a request that a browser makes for another origin than this node's.
pub(super) fn check(headers: &HeaderMap) -> Result<(), Failure> {
    let text = |name: &str| headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    let is_own = |origin: &str| {
        let authorities = origin.split_once("://").zip(text(HOST.as_str()));
        authorities.is_some_and(|((_, theirs), ours)| theirs.eq_ignore_ascii_case(&ours))
    };
    let is_allowed = match text("sec-fetch-site").as_deref() {
        // Only the browser knows this behind a proxy that rewrites `Host`.
        Some("same-origin") => true,
        // The user has typed the address; or the client is no browser, or tells no site without TLS.
        Some("none") | None => text(ORIGIN.as_str()).is_none_or(|origin| is_own(&origin)),
        Some(_) => false,
    };
    let message =
        "the request comes from a page of another origin; call the API from a program or from the console";
    if is_allowed { Ok(()) } else { Err(Failure::forbidden("CROSS_SITE", message)) }
}

/// Returns the host of `host` or `host:port`, in the form in which hosts are compared.
fn host_of(authority: &str) -> String {
    let parts = authority.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    parts
        .map_or(authority, |(host, _)| host)
        .trim_matches(['[', ']'])
        .trim_end_matches('.')
        .to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_addresses_and_the_nodes_own_names_are_hosts() {
        let hosts = Hosts::new(["Node-1:7201", "proxy.test"].into_iter(), |host| host == "certified.test");
        let allows = |host: &str| hosts.check(&headers(&format!("host: {host}"))).is_ok();
        for host in
            ["10.0.0.1", "[::1]", "[::1]:80", "LOCALHOST:1", "node-1.", "proxy.test:443", "certified.test:1"]
        {
            assert!(allows(host), "{host}");
        }
        for host in
            ["other.test", "127.0.0.1.other.test", "localhost.other.test:1", "node-1:1@other.test", ""]
        {
            assert!(!allows(host), "{host}");
        }
    }

    #[test]
    fn pages_of_other_origins_are_refused() {
        let cases = [
            ("", true),
            ("origin: http://localhost:7201", true),
            ("sec-fetch-site: none", true),
            ("sec-fetch-site: same-origin\norigin: https://proxy.test", true),
            ("origin: http://localhost:8000", false),
            ("origin: null", false),
            ("sec-fetch-site: same-site", false),
            ("sec-fetch-site: cross-site\norigin: https://localhost:7201", false),
        ];
        for (lines, is_allowed) in cases {
            assert_eq!(
                check(&headers(&format!("host: localhost:7201\n{lines}"))).is_ok(),
                is_allowed,
                "{lines}"
            );
        }
    }
}
