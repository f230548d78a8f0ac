//! Tests issuers whose keys are discovered: rules, new keys, outages, and wrong answers.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use anyhow::{Context as _, Result, ensure};
use axum::{
    Router,
    http::{StatusCode, Uri},
};
use serde_json::{Value, json};
use skein_client::{NewUser, Role};
use skein_cluster_tests::{
    amqp,
    cluster::{Cluster, Setup},
    http,
    jwt::Issuer,
    kafka,
    pki::{Authority, Profile},
    security::{all_in, bearer, write_file},
    tls, wait,
};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

use crate::callers::ANSWER_LIMIT;

/// The documents of an OpenID provider, served by HTTPS on loopback.
struct Provider {
    url: String,
    ca: Authority,
    state: Arc<Mutex<Answers>>,
    _serving: JoinSet<std::io::Result<()>>,
}

struct Answers {
    status: StatusCode,
    document: Value,
    keys: Value,
    key_fetches: u32,
}

type Change = fn(&mut Answers);

struct TlsListener(TcpListener, TlsAcceptor);

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, address) = self.0.accept().await.expect("loopback accepts");
            if let Ok(stream) = self.1.accept(stream).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Provider {
    async fn start(key: &Issuer) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("https://{}/shop", listener.local_addr()?);
        let (document, keys) =
            (json!({"issuer": url, "jwks_uri": format!("{url}/keys")}), json!({"keys": [key.jwk()]}));
        let state = Arc::new(Mutex::new(Answers { status: StatusCode::OK, document, keys, key_fetches: 0 }));
        let answers = Arc::clone(&state);
        let routes = Router::new().fallback(move |uri: Uri| {
            let mut answers = answers.lock().expect("no test panics with the lock");
            answers.key_fetches += u32::from(uri.path() == "/shop/keys");
            std::future::ready(match uri.path() {
                "/shop/.well-known/openid-configuration" => (answers.status, answers.document.to_string()),
                "/shop/keys" => (answers.status, answers.keys.to_string()),
                _ => (StatusCode::NOT_FOUND, String::new()),
            })
        });
        let mut serving = JoinSet::new();
        let ca = Authority::new("provider")?;
        let own = ca.issue(&Profile { uris: Vec::new(), ..Profile::node("", 0, &["127.0.0.1"]) })?;
        serving.spawn(axum::serve(TlsListener(listener, tls::acceptor(&own)?), routes).into_future());
        Ok(Self { url, ca, state, _serving: serving })
    }

    /// Adds it to the node's issuers. Its CA is in a file of this name.
    fn configure(&self, cluster: &Cluster, ca_file: &str, lines: &str) -> Result<()> {
        write_file(&cluster.dir().join(ca_file), self.ca.cert_pem())?;
        cluster
            .add_sections(1, &format!("[[auth.issuers]]\nurl = '{}'\nca = '../{ca_file}'\n{lines}", self.url))
    }

    fn with<T>(&self, change: impl FnOnce(&mut Answers) -> T) -> T {
        change(&mut self.state.lock().expect("no test panics with the lock"))
    }

    fn sign(&self, key: &Issuer, subject: &str, mut claims: Value) -> String {
        for (name, value) in [
            ("iss", json!(self.url)),
            ("aud", json!("skein")),
            ("sub", json!(subject)),
            ("exp", json!(u32::MAX)),
        ] {
            claims[name] = value;
        }
        key.sign_claims(&claims)
    }
}

fn one_node() -> Setup {
    Setup { node_count: 1, shards: 1, ..Setup::patient() }.secured()
}

/// Returns the status and the text of the answer to the question who the holder of a JWT is.
async fn who(cluster: &Cluster, jwt: &str) -> Result<(u16, String)> {
    let caller = http::Caller { authorization: Some(bearer(jwt)), ..cluster.http_caller()? };
    caller.get(cluster.http_address(1)?, "/api/v1/whoami").await
}

async fn expect(cluster: &Cluster, jwt: &str, status: u16, text: &str) -> Result<()> {
    // A node may wait longer for its issuer than the harness waits for one answer.
    let answer = wait::until("an answer", ANSWER_LIMIT, async || who(cluster, jwt).await).await?;
    ensure!(answer.0 == status && answer.1.contains(text), "{status} {text}: {answer:?}");
    Ok(())
}

#[tokio::test]
async fn groups_and_scopes_stand_for_users_through_new_keys_and_an_outage() -> Result<()> {
    let (key, other_key) = (Issuer::new()?, Issuer::new()?);
    let (people, machines) = (Provider::start(&key).await?, Provider::start(&other_key).await?);
    let mut cluster = Cluster::prepare(&one_node()).await?;
    let rules = "groups_claim = 'realm.roles'\nusers = [{ group = 'platform', user = 'ops' }, \
                 { scope = 'orders', user = 'orders' }, { subject = 'eve', user = 'gone' }]";
    people.configure(&cluster, "people.crt", rules)?;
    machines.configure(&cluster, "machines.crt", "")?;
    cluster.heal().await?;
    let admin = wait::until("the first user", ANSWER_LIMIT, async || {
        let admin = cluster.admin_client().await?;
        admin.create_user(NewUser::new("ops").role(Role::Admin)).await?;
        Ok(admin)
    })
    .await?;
    cluster.create_user("orders", "unused", &[all_in("default")]).await?;

    let ann = people.sign(&key, "ann", json!({"realm": {"roles": ["dev", "platform"]}, "scope": "orders"}));
    let worker = people.sign(&key, "worker", json!({"scope": "openid orders"}));
    expect(&cluster, &ann, 200, "\"ops\"").await?;
    expect(&cluster, &worker, 200, "\"orders\"").await?;
    expect(&cluster, &machines.sign(&other_key, "orders", json!({})), 200, "\"orders\"").await?;
    expect(&cluster, &people.sign(&key, "orders", json!({"scope": "orders-read"})), 401, "no rule").await?;
    expect(&cluster, &people.sign(&key, "eve", json!({})), 401, "who does not exist").await?;
    expect(&cluster, &machines.sign(&other_key, "x", json!({"scope": "orders"})), 401, "does not exist")
        .await?;
    expect(&cluster, &key.sign("ops", "skein", 60), 401, "is not among those of the node").await?;
    let forged = people.sign(&other_key, "ann", json!({"scope": "orders"}));
    expect(&cluster, &forged, 401, "not in the node's key set").await?;
    let warnings = admin.security().await?.warnings;
    ensure!(warnings.iter().any(|it| it.text.contains("names the user \"gone\"")), "{warnings:?}");

    cluster.client_builder().token(&ann).connect().await?.create_user(NewUser::new("new")).await?;
    let parts = ["\"change\"", "\"ops\"", &format!("{}#ann", people.url), "CreateUser"];
    ensure!(cluster.log_text(1)?.lines().any(|line| parts.iter().all(|part| line.contains(part))));

    // A single key without an id fits every header, so only its signature shows that it was replaced.
    for key in [Issuer::new()?, Issuer::new()?] {
        let mut unnamed = key.jwk();
        unnamed.as_object_mut().context("a key is an object")?.remove("kid");
        machines.with(|answers| answers.keys = json!({"keys": [unnamed]}));
        expect(&cluster, &machines.sign(&key, "orders", json!({})), 200, "\"orders\"").await?;
    }

    let next_key = Issuer::new()?;
    Box::pin(a_new_key_renews_open_connections(&cluster, &people, [&key, &next_key])).await?;
    expect(&cluster, &ann, 401, "not in the node's key set").await?;

    // The provider is down, and the node has an outdated CA for it.
    people.with(|answers| answers.status = StatusCode::BAD_GATEWAY);
    write_file(&cluster.dir().join("people.crt"), machines.ca.cert_pem())?;
    cluster.kill(1)?;
    cluster.heal().await?;
    expect(&cluster, &people.sign(&next_key, "bob", json!({"scp": ["orders"]})), 200, "\"orders\"").await?;
    expect(&cluster, &ann, 503, "cannot fetch the keys").await?;
    ensure!(cluster.metric(1, "skein_jwt_key_set_faulty").await? == 1);
    write_file(&cluster.dir().join("people.crt"), people.ca.cert_pem())?;
    people.with(|answers| (answers.status, answers.keys) = (StatusCode::OK, json!({"keys": [key.jwk()]})));
    wait::until("the issuer's return", ANSWER_LIMIT, async || expect(&cluster, &ann, 200, "\"ops\"").await)
        .await
}

async fn a_new_key_renews_open_connections(
    cluster: &Cluster,
    people: &Provider,
    [old, new]: [&Issuer; 2],
) -> Result<()> {
    let token = |key, subject| people.sign(key, subject, json!({"scope": "orders"}));
    let (connector, mut tunnels) =
        (cluster.security().context("it is secure")?.connector(None)?, JoinSet::new());
    let tunnel = amqp::tls_tunnel(connector, cluster.amqp_address(1)?, &mut tunnels).await?;
    let by_amqp = amqp::connect_to(&format!("amqp://any:{}@{tunnel}/%2f", token(old, "worker"))).await?;
    let mut by_kafka = kafka::connect(cluster, 1).await?;
    by_kafka.log_in_by_token(&token(old, "worker")).await?;

    let before = people.with(|answers| {
        answers.keys = json!({"keys": [old.jwk(), new.jwk()]});
        answers.key_fetches
    });
    let of_new_key = token(new, "worker");
    futures::future::try_join_all([(); 20].map(|()| expect(cluster, &of_new_key, 200, "\"orders\""))).await?;
    ensure!(people.with(|answers| answers.key_fetches) - before <= 2, "the logins share their fetches");
    by_amqp.update_secret(of_new_key.as_str().into(), "renewal".into()).await?;
    by_kafka.log_in_by_token(&of_new_key).await?;

    people.with(|answers| answers.keys = json!({"keys": [new.jwk()]}));
    let of_unknown_key = people.sign(&Issuer::new()?, "worker", json!({}));
    expect(cluster, &of_unknown_key, 401, "not in the node's key set").await?;
    amqp::confirming_channel(&by_amqp).await?;
    ensure!(by_kafka.create_topic("kept", 1, &[]).await?.error_code == 0);
    let refused =
        by_kafka.log_in_by_token(&token(new, "somebody else")).await.err().context("it is renewed")?;
    ensure!(refused.to_string().contains("another user's"), "{refused}");
    Ok(())
}

#[tokio::test]
async fn a_check_tells_a_wrong_issuer_from_one_that_is_down() -> Result<()> {
    let cluster = Cluster::prepare(&one_node()).await?;
    let provider = Provider::start(&Issuer::new()?).await?;
    provider.configure(&cluster, "provider.crt", "")?;
    let good = provider.with(|answers| (answers.document.clone(), answers.keys.clone()));
    let cases: [(Change, bool, &str); 7] = [
        (|_| {}, true, "the configuration is valid"),
        (|answers| answers.status = StatusCode::SERVICE_UNAVAILABLE, true, "the issuer cannot be checked"),
        (|answers| answers.status = StatusCode::FOUND, false, "openid-configuration\" answers 302"),
        (
            |answers| answers.document["issuer"] = json!("https://id.example.org"),
            false,
            "write exactly that as `url`",
        ),
        (
            |answers| answers.document["jwks_uri"] = json!("https://127.0.0.2:1/"),
            false,
            "add \"127.0.0.2\" to other_hosts",
        ),
        (|answers| answers.keys = json!({"keys": []}), false, "it has no key for signatures"),
        (|answers| answers.keys["padding"] = json!("a".repeat(1 << 20)), false, "more than 1 MiB"),
    ];
    for (change, is_valid, expected) in cases {
        provider.with(|answers| {
            (answers.status, (answers.document, answers.keys)) = (StatusCode::OK, good.clone());
            change(answers);
        });
        let (has_passed, said) = cluster.check_config(1).await?;
        ensure!(has_passed == is_valid && said.contains(expected), "{expected}: {said}");
    }
    write_file(&cluster.dir().join("provider.crt"), Authority::new("other")?.cert_pem())?;
    let (has_passed, said) = cluster.check_config(1).await?;
    ensure!(!has_passed && said.contains("is not signed by a trusted CA"), "{said}");
    ensure!(!cluster.data_dir(1)?.join("issuers").exists(), "a check writes nothing");
    Ok(())
}
