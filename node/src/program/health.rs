//! `skein-node health`: asks a running node how it is, where there is no other HTTP client, as in a container.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use axum::http::{StatusCode, Uri};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper_util::client::legacy::Error as ClientError;
use rustls::ClientConfig;
use skein_node_config::NodeConfig;
use skein_node_env::{Env, clock::Clock, disk};
use skein_node_tls::{self as tls, http_client, pem};
use skein_proto::ids::NodeId;

/// A node on the same machine answers in a thousandth of this. Probes give up later.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// More than a node's answer about 256 shards takes.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The usual `listen.http`.
const ADDRESS_DEFAULT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7201);

/// What `skein-node health` takes.
#[derive(clap::Args)]
pub struct HealthOptions {
    /// What to ask: /readyz (every shard has a leader, the disk has room, and the node is not stopping) or /livez (the
    /// node answers), at listen.http. A node that speaks only TLS is asked with TLS, whatever the scheme. Default:
    /// /readyz at 127.0.0.1:7201, or at the address in --config.
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    url: Option<Uri>,
    /// The node's configuration, for listen.http and tls.ca.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The node's number, if nodes share that configuration.
    #[arg(long, value_name = "ID", env = "SKEIN_NODE_ID")]
    node_id: Option<u64>,
    /// The CA that must have signed the node's certificate. A node on this machine can be asked without one: nothing
    /// secret is sent.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// Whom to ask, and how to trust it.
struct Target {
    url: Uri,
    ca: Option<PathBuf>,
    is_on_this_machine: bool,
}

fn parse_url(text: &str) -> Result<Uri, String> {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let has_path = rest.is_some_and(|rest| rest.contains('/'));
    let is_whole =
        |url: &Uri| has_path && url.port().is_some() && url.host().is_some_and(|host| !host.is_empty());
    text.parse().ok().filter(is_whole).ok_or_else(|| "write http://host:port/readyz".to_owned())
}

/// Asks a node and prints what it says.
///
/// # Errors
/// When the node does not answer in time, or says that it is not well.
#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
pub fn health(options: &HealthOptions) -> anyhow::Result<()> {
    println!("{}", ask(&Target::of(options)?)?);
    Ok(())
}

impl Target {
    fn of(options: &HealthOptions) -> anyhow::Result<Self> {
        let load = |path: &Path| NodeConfig::load(path, options.node_id.map(NodeId::new));
        let config = options.config.as_deref().map(load).transpose()?;
        let mut address = config.as_ref().map_or(ADDRESS_DEFAULT, |config| config.base.listen_http);
        if address.ip().is_unspecified() {
            address.set_ip(if address.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        let ca = options.ca.clone().or_else(|| Some(config?.tls?.ca));
        Ok(match &options.url {
            Some(url) => Self::at(url.clone(), ca),
            None => Self { url: format!("http://{address}/readyz").parse()?, ca, is_on_this_machine: true },
        })
    }

    fn at(url: Uri, ca: Option<PathBuf>) -> Self {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_on_this_machine = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        Self { url, ca, is_on_this_machine }
    }

    fn tls(&self) -> anyhow::Result<Arc<ClientConfig>> {
        ensure!(
            self.ca.is_some() || self.is_on_this_machine,
            "the node speaks TLS; give --ca the CA of its cluster"
        );
        let read = |path: &Path| {
            let text = disk::read_text(path).with_context(|| format!("{} cannot be read", path.display()))?;
            pem::certificates(text.as_bytes()).map_err(|error| anyhow::anyhow!("{} {error}", path.display()))
        };
        Ok(tls::probe_config(self.ca.as_deref().map(read).transpose()?, &Clock::real()))
    }
}

fn ask(target: &Target) -> anyhow::Result<String> {
    let (url, path) = (&target.url, target.url.path());
    let plain = (url.scheme_str() == Some("http")).then(|| fetch(url, None)).transpose()?;
    // That is how a node says that it speaks only TLS.
    let (status, body) = match plain.filter(|(status, _)| *status != StatusCode::BAD_REQUEST) {
        Some(answer) => answer,
        None => fetch(url, Some(target.tls()?))?,
    };
    let body = String::from_utf8_lossy(&body);
    let body = body.trim();
    match status {
        StatusCode::OK => Ok(body.to_owned()),
        StatusCode::SERVICE_UNAVAILABLE => bail!("the node is not ready: {body}"),
        StatusCode::NOT_FOUND => bail!("the node knows no {path}; ask for /readyz or /livez"),
        _ => bail!("the node answers {} to {path}: {body}", status.as_u16()),
    }
}

fn fetch(url: &Uri, tls: Option<Arc<ClientConfig>>) -> anyhow::Result<(StatusCode, Bytes)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("the async runtime does not start")?;
    let answer = runtime.block_on(async { tokio::time::timeout(ANSWER_TIMEOUT, get(url, tls)).await? });
    // A name lookup that hangs is not waited for.
    runtime.shutdown_background();
    let address = url.authority().context("the URL has no host")?;
    answer.map_err(|error| {
        if let Some(why) = error.chain().find_map(|cause| tls::explain(cause.downcast_ref()?)) {
            return anyhow::anyhow!("the TLS handshake with {address} fails: {why}");
        }
        // The client's own errors after it has connected: what came back, if anything, is not HTTP.
        let advice = if error.downcast_ref::<ClientError>().is_some_and(|error| !error.is_connect()) {
            format!("what answers at {address} is no node, or it closed the connection; give --url its listen.http")
        } else {
            format!(
                "no node answers at {address}; it is down, still starting, or has another listen.http than --url says"
            )
        };
        error.context(advice)
    })
}

async fn get(url: &Uri, tls: Option<Arc<ClientConfig>>) -> anyhow::Result<(StatusCode, Bytes)> {
    let answer = http_client::new(&Env::real(), tls).get(url.clone()).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    Ok((status, body.map_err(anyhow::Error::from_boxed)?.to_bytes()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Write as _},
        net::TcpListener,
    };

    use skein_node_env::tasks;

    use super::*;

    /// Asks a server that answers with these bytes.
    fn asked(answer: &'static str) -> Result<String, String> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/readyz", listener.local_addr().unwrap());
        let answering = tasks::spawn_thread("answering", move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            assert!(request[..length].starts_with(b"GET /readyz HTTP/1.1\r\n"));
            stream.write_all(answer.as_bytes()).unwrap();
        })
        .unwrap();
        let said = ask(&Target::at(parse_url(&url).unwrap(), None)).map_err(|error| format!("{error:#}"));
        answering.join().unwrap();
        said
    }

    #[test]
    fn reports_the_response_of_the_node() {
        assert_eq!(asked("HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nready\n").unwrap(), "ready");
        let unready = asked("HTTP/1.1 503 Service Unavailable\r\n\r\nno leader in shard 3, 4\n").unwrap_err();
        assert_eq!(unready, "the node is not ready: no leader in shard 3, 4");
        assert!(asked("HTTP/1.1 404 Not Found\r\n\r\n").unwrap_err().contains("ask for /readyz or /livez"));
        assert!(asked("220 mail.example.org\r\n").unwrap_err().contains("is no node"));
        assert!(asked("").unwrap_err().contains("it closed the connection"));
    }

    #[test]
    fn a_node_that_is_down_is_unhealthy() {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let said =
            ask(&Target::at(parse_url(&format!("http://{address}/livez")).unwrap(), None)).unwrap_err();
        assert!(said.to_string().starts_with(&format!("no node answers at {address}; it is down")), "{said}");
    }

    #[test]
    fn only_a_node_on_this_machine_is_trusted_without_a_ca() {
        let tls = |host| Target::at(parse_url(&format!("https://{host}:7201/readyz")).unwrap(), None).tls();
        assert!(["localhost", "127.0.0.2", "[::1]"].into_iter().all(|host| tls(host).is_ok()));
        assert!(tls("skein-1").unwrap_err().to_string().contains("give --ca"));
    }

    #[test]
    fn a_url_has_a_host_a_port_and_a_path() {
        let url = parse_url("http://[::1]:7201/livez").unwrap();
        assert_eq!((url.host(), url.port_u16(), url.path()), (Some("[::1]"), Some(7201), "/livez"));
        for url in
            ["", "127.0.0.1:7201/readyz", "ftp://a:1/readyz", "http://a/readyz", "http://a:1", "http://:1/"]
        {
            assert_eq!(parse_url(url).unwrap_err(), "write http://host:port/readyz", "{url}");
        }
    }
}
