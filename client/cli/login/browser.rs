//! The authorization code flow with PKCE, in which the browser returns to a local port (RFC 8252).

use std::{
    collections::BTreeMap,
    env,
    io::{self, IsTerminal as _},
    net::Ipv4Addr,
    process::{Command, Stdio},
    sync::OnceLock,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};
use futures::{StreamExt as _, future, stream::FuturesUnordered};
use hyper::{
    Request, Response, body::Incoming, header::CONTENT_TYPE, server::conn::http1, service::service_fn,
};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::{
    net::{TcpListener, TcpStream},
    time,
};

use super::provider::{Provider, Refusal};
use crate::output::Output;

/// Browsers open up to six connections ahead of time, and may leave them idle.
const CONNECTIONS_MAX: usize = 32;
const IDLE_MAX: Duration = Duration::from_secs(30);

type Query = BTreeMap<String, String>;

/// Returns the answer of the provider's token endpoint.
pub(super) async fn log_in(provider: &Provider<'_>, output: &Output) -> anyhow::Result<Value> {
    let port = provider.client.redirect_port.unwrap_or_default();
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
    let listener = listener.with_context(|| format!("cannot listen on port {port}; see --redirect-port"))?;
    let redirect = format!("http://{}/callback", listener.local_addr()?);
    let [state, verifier] = rand::random::<[[u8; 32]; 2]>().map(|bytes| BASE64_URL_SAFE_NO_PAD.encode(bytes));
    let query = provider.form(&[
        ("response_type", "code"),
        ("redirect_uri", &redirect),
        ("scope", &provider.client.scope()),
        ("state", &state),
        ("code_challenge", &BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(&verifier))),
        ("code_challenge_method", "S256"),
    ]);
    let endpoint = provider.endpoint("authorization_endpoint")?;
    let url = format!("{endpoint}{}{query}", if endpoint.query().is_some() { '&' } else { '?' });
    output.note(&format!("log in with a browser on this machine, or use --device: {url}"));
    open_browser(&url);

    let mut answer = wait_for_redirect(&listener, &state).await?;
    // RFC 9207: another provider's code must not be sent to this one.
    ensure!(
        answer.get("iss").is_none_or(|issuer| *issuer == provider.client.issuer),
        "the browser has returned from another provider"
    );
    if let Some(code) = answer.remove("error") {
        bail!(Refusal { code, description: answer.remove("error_description") });
    }
    let code = answer.get("code").context("the browser has returned without a code")?;
    let grant = [
        ("grant_type", "authorization_code"),
        ("code", code),
        ("redirect_uri", &redirect),
        ("code_verifier", &verifier),
    ];
    provider.redeem(&grant).await
}

/// If this fails, the user still has the printed URL.
fn open_browser(url: &str) {
    if io::stderr().is_terminal() {
        let default = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
        let mut browser = Command::new(env::var_os("BROWSER").unwrap_or_else(|| default.into()));
        drop(browser.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn());
    }
}

/// Returns the query of the first request that has this `state`. Other requests do not end the wait.
async fn wait_for_redirect(listener: &TcpListener, state: &str) -> io::Result<Query> {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(serve(accepted?.0, state));
            }
            Some(served) = connections.next() => {
                if let Some(query) = served {
                    return Ok(query);
                }
            }
        }
    }
}

async fn serve(stream: TcpStream, state: &str) -> Option<Query> {
    let found = OnceLock::new();
    let answer = service_fn(|request: Request<Incoming>| {
        let query = request.uri().query().unwrap_or_default();
        let query: Query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let (status, text) = if query.get("state").is_some_and(|given| given == state) {
            found.get_or_init(|| query);
            (200, "You can close this tab. The terminal shows the result of the login.\n")
        } else {
            (400, "This is not the login that the terminal is waiting for.\n")
        };
        future::ready(
            Response::builder().status(status).header(CONTENT_TYPE, "text/plain").body(text.to_owned()),
        )
    });
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), answer);
    // The code counts even if the browser does not read the answer.
    drop(time::timeout(IDLE_MAX, connection).await);
    found.into_inner()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn only_a_redirect_with_the_state_ends_the_wait() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let browser = async {
            let _idle = TcpStream::connect(address).await.unwrap();
            for (query, status) in
                [("code=a", "400"), ("code=b&state=x", "400"), ("code=c%2B&state=s", "200")]
            {
                let (mut stream, mut answer) = (TcpStream::connect(address).await.unwrap(), String::new());
                stream.write_all(format!("GET /callback?{query} HTTP/1.1\r\n\r\n").as_bytes()).await.unwrap();
                stream.read_to_string(&mut answer).await.unwrap();
                assert_eq!(answer.split(' ').nth(1), Some(status));
            }
        };
        let (query, ()) = tokio::join!(wait_for_redirect(&listener, "s"), browser);
        assert_eq!(query.unwrap()["code"], "c+");
    }
}
