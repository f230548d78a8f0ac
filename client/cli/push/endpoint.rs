//! Posts requests to one URL, on connections that are kept alive, with a deadline and a bounded response.

use std::{cell::RefCell, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response, Uri,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
    header::{HOST, USER_AGENT},
    http::request::Builder,
};
use hyper_util::rt::TokioIo;
use skein_client::ConnectOptions;
use tokio::{
    task::JoinSet,
    time::{self, Instant},
};

use crate::dialer::Dialer;

/// Allows for three lost SYNs.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// Below the keep-alive time of common servers, so that none closes a connection just as it is reused.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// Reading more of a response than this would cost more than a new connection.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

pub(super) struct Endpoint {
    target: Target,
    dialer: Dialer,
    request_timeout: Duration,
    /// No more than there have been requests at a time.
    idle: RefCell<Vec<Connection>>,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum PostError {
    #[error("{0}")]
    NotConnected(String),
    #[error("the connection ended without an answer: {0}")]
    Dropped(String),
    #[error("there is no answer within {0:?}")]
    TimedOut(Duration),
}

/// The parts of a URL.
struct Target {
    is_tls: bool,
    authority: String,
    /// `host:port`.
    address: String,
    path_and_query: String,
}

struct Connection {
    sender: SendRequest<Full<Bytes>>,
    used_at: Instant,
    /// Dropping it closes the socket, even in the middle of a write.
    _driver: JoinSet<hyper::Result<()>>,
}

impl Endpoint {
    pub(super) fn new(
        url: &str,
        ca: Option<PathBuf>,
        connect_timeout: Option<Duration>,
        request_timeout: Duration,
    ) -> anyhow::Result<Self> {
        let target = Target::parse(url)?;
        ensure!(target.is_tls || ca.is_none(), "--endpoint-ca needs a URL that begins with https://");
        let mut options = ConnectOptions::default();
        (options.tls, options.ca) = (target.is_tls, ca);
        let dialer = Dialer::new(&options, connect_timeout.unwrap_or(CONNECT_TIMEOUT_DEFAULT))?;
        Ok(Self { target, dialer, request_timeout, idle: RefCell::default() })
    }

    /// Begins a request to the URL.
    pub(super) fn request(&self) -> Builder {
        Request::post(self.target.path_and_query.as_str())
            .header(HOST, self.target.authority.as_str())
            .header(USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")))
    }

    /// Returns the response with the start of its body. A status counts even if its body is cut off or never ends.
    pub(super) async fn post(&self, request: Request<Full<Bytes>>) -> Result<Response<Vec<u8>>, PostError> {
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect().await.map_err(|error| PostError::NotConnected(format!("{error:#}")))?,
        };
        let deadline = Instant::now() + self.request_timeout;
        let (head, body) = match time::timeout_at(deadline, connection.sender.send_request(request)).await {
            Ok(Ok(response)) => response.into_parts(),
            Ok(Err(error)) => return Err(PostError::Dropped(format!("{:#}", anyhow::Error::new(error)))),
            Err(_) => return Err(PostError::TimedOut(self.request_timeout)),
        };
        let mut start = Vec::new();
        let reusable = async { read(body, &mut start).await && connection.sender.ready().await.is_ok() };
        let is_reusable = time::timeout_at(deadline, reusable).await.unwrap_or(false);
        if is_reusable {
            connection.used_at = Instant::now();
            self.idle.borrow_mut().push(connection);
        }
        Ok(Response::from_parts(head, start))
    }

    fn take_idle(&self) -> Option<Connection> {
        let (mut idle, now) = (self.idle.borrow_mut(), Instant::now());
        idle.retain(|connection| connection.sender.is_ready() && now < connection.used_at + IDLE_MAX);
        idle.pop()
    }

    async fn connect(&self) -> anyhow::Result<Connection> {
        let stream = self.dialer.connect(&self.target.address).await?;
        let (sender, connection) = http1::handshake::<_, Full<Bytes>>(TokioIo::new(stream)).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Connection { sender, used_at: Instant::now(), _driver: driver })
    }
}

impl Target {
    /// The errors leave the URL out, since it may hold a secret.
    fn parse(url: &str) -> anyhow::Result<Self> {
        const HINT: &str = "--to needs a URL such as http://localhost:8080/orders";
        let url = url.parse::<Uri>().context(HINT)?;
        let authority = url.authority().context(HINT)?.to_string();
        ensure!(!authority.contains('@'), "--to cannot have a user or password; sign with --secret-file");
        let is_tls =
            url.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https")).context(HINT)? == "https";
        let host = url.host().filter(|host| !host.is_empty()).context(HINT)?;
        let default_port = if is_tls { 443 } else { 80 };
        let port = if authority == host { default_port } else { url.port_u16().context(HINT)? };
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let (address, path_and_query) = (format!("{host}:{port}"), format!("{}{query}", url.path()));
        Ok(Self { is_tls, authority, address, path_and_query })
    }
}

/// Reads up to [`RESPONSE_BYTES_MAX`] into `start`. Returns whether that was the whole body.
async fn read(mut body: Incoming, start: &mut Vec<u8>) -> bool {
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else { return false };
        let data = frame.into_data().unwrap_or_default();
        let free_bytes = RESPONSE_BYTES_MAX - start.len();
        start.extend_from_slice(&data[..data.len().min(free_bytes)]);
        if data.len() > free_bytes {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_scheme_a_host_and_no_password() {
        for (url, address, path) in [
            ("http://localhost", "localhost:80", "/"),
            ("https://localhost?code=7", "localhost:443", "/?code=7"),
            ("http://[::1]:8080/a/b", "[::1]:8080", "/a/b"),
        ] {
            let target = Target::parse(url).unwrap();
            assert_eq!((target.address.as_str(), target.path_and_query.as_str()), (address, path));
        }
        for url in
            ["", "localhost:80", "/a", "ftp://localhost", "http://localhost:99999", "http://a:b@localhost"]
        {
            assert!(Target::parse(url).is_err(), "{url}");
        }
    }
}
