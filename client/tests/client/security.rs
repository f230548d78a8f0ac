//! Tests TLS against proxies with every kind of bad certificate, and what a client does when it is denied.

use std::{sync::Arc, time::Duration};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use skein_client::{
    Client, ClientBuilder, Code, ConfirmError, ConnectError, Error, Message, Reason, RenewableToken,
    SendError, Tls,
};
use tokio::{
    io,
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::{
    cluster::{Cluster, status},
    soon,
};

/// Far beyond the timeout of [`soon`]: a failure that is retried until a timeout fails the test.
const NEVER: Duration = Duration::from_secs(3_600);

const HOST: &str = "127.0.0.1";
const VALID: (i32, i32) = (2000, 4000);

struct Authority(CertifiedIssuer<'static, KeyPair>);

/// Terminates TLS in front of a node. Closes its connections when it gets another certificate.
struct Proxy {
    address: String,
    acceptor: watch::Sender<TlsAcceptor>,
}

impl Authority {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn client(&self, proxies: &[&Proxy]) -> ClientBuilder {
        let servers = proxies.iter().map(|proxy| format!("https://{}", proxy.address));
        let tls = Tls::with_ca_pem(self.0.pem().as_bytes()).unwrap();
        Client::builder().servers(servers).tls(tls).request_timeout(NEVER)
    }

    fn acceptor(&self, host: &str, years: (i32, i32)) -> TlsAcceptor {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(years.0, 1, 1), date_time_ymd(years.1, 1, 1));
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        #[expect(deprecated, reason = "the provider that the client uses")]
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        Arc::new(config.with_single_cert(vec![certificate.der().clone()], key).unwrap()).into()
    }
}

impl Proxy {
    async fn start(node: &str, acceptor: TlsAcceptor) -> Self {
        let listener = TcpListener::bind((HOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (acceptor, acceptors) = watch::channel(acceptor);
        tokio::spawn(Self::run(listener, node.to_owned(), acceptors));
        Self { address, acceptor }
    }

    async fn run(listener: TcpListener, node: String, mut acceptors: watch::Receiver<TlsAcceptor>) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let (handshake, node) = (acceptors.borrow().accept(accepted.unwrap().0), node.clone());
                    connections.spawn(async move {
                        io::copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(node).await?).await
                    });
                }
                changed = acceptors.changed() => match changed {
                    Ok(()) => connections.shutdown().await,
                    Err(_) => return,
                },
            }
        }
    }
}

/// Puts a proxy in front of each node, and lets the nodes advertise those.
async fn behind_proxies(cluster: &Cluster, acceptors: [TlsAcceptor; 2]) -> [Proxy; 2] {
    let [first, second] = acceptors;
    let proxies =
        [Proxy::start(&cluster.addresses[0], first).await, Proxy::start(&cluster.addresses[1], second).await];
    cluster.shared.topology.send_modify(|topology| {
        topology
            .nodes
            .iter_mut()
            .zip(&proxies)
            .for_each(|(node, of)| node.grpc_address.clone_from(&of.address));
    });
    proxies
}

async fn refusal(builder: ClientBuilder) -> (Reason, String) {
    match soon("the refusal", builder.request_timeout(NEVER).connect()).await {
        Err(ConnectError::Refused { cause, .. }) => (cause.reason, cause.to_string()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn each_fault_of_a_certificate_is_named_at_once() {
    let (cluster, authority) = (Cluster::start().await, Authority::new());
    let cases = [
        (Authority::new().acceptor(HOST, VALID), "is not signed by a CA that this client trusts"),
        (authority.acceptor("mq.example.org", VALID), "host name \"127.0.0.1\", but for [mq.example.org]"),
        (authority.acceptor(HOST, (2000, 2001)), "expired"),
        (authority.acceptor(HOST, (3000, 4000)), "is not valid yet"),
    ];
    for (acceptor, expected) in cases {
        let proxy = Proxy::start(&cluster.addresses[0], acceptor).await;
        let (reason, sentence) = refusal(authority.client(&[&proxy])).await;
        assert!(reason == Reason::TlsFailed && sentence.contains(expected), "{sentence}");
    }
    let (reason, sentence) = refusal(authority.client(&[]).servers(&cluster.addresses)).await;
    assert!(reason == Reason::TlsFailed && sentence.contains("does not speak TLS"), "{sentence}");

    // Nothing listens at the second address, as at two of the command line's default three.
    let expired = Proxy::start(&cluster.addresses[0], authority.acceptor(HOST, (2000, 2001))).await;
    let (_, sentence) = refusal(authority.client(&[&expired]).servers(["127.0.0.1:1"])).await;
    assert!(sentence.contains("expired"), "{sentence}");
}

#[tokio::test]
async fn a_server_name_stands_in_for_the_host() {
    let (cluster, authority) = (Cluster::start().await, Authority::new());
    let proxy = Proxy::start(&cluster.addresses[0], authority.acceptor("mq.example.org", VALID)).await;
    let tls = Tls::with_ca_pem(authority.0.pem().as_bytes()).unwrap().server_name("mq.example.org");
    let client = authority.client(&[&proxy]).tls(tls).connect().await.unwrap();
    client.send("orders", vec![Message::new("one")]).await.unwrap();
}

#[tokio::test]
async fn one_bad_certificate_fails_nothing_and_the_last_one_fails_everything_at_once() {
    let (cluster, authority) = (Cluster::start().await, Authority::new());
    let acceptors = [authority.acceptor("elsewhere", VALID), authority.acceptor(HOST, VALID)];
    let [leader, follower] = behind_proxies(&cluster, acceptors).await;
    let client = authority.client(&[&leader, &follower]).connect().await.unwrap();
    let producer = client.producer("orders").delivery_timeout(NEVER).build().await.unwrap();
    soon("the confirm", producer.send("one").await.unwrap()).await.unwrap();
    let mut consumer = client.consumer("orders", "mail").build().await.unwrap();
    soon("the delivery", consumer.next()).await.unwrap().unwrap().ack().await.unwrap();
    assert!(!cluster.shared.state().publish_streams.contains(&cluster.addresses[0]));

    follower.acceptor.send_replace(authority.acceptor(HOST, (2000, 2001)));
    let ended = soon("the end of the consumer", consumer.next()).await.unwrap().unwrap_err();
    let unconfirmed = soon("the failure", producer.send("two").await.unwrap()).await.unwrap_err();
    let call = soon("the failure", client.get_queue("orders")).await.unwrap_err();
    assert!(matches!(call, Error::NotAccepted(_)), "{call}");
    assert_eq!([ended.reason(), unconfirmed.reason(), call.reason()], [Reason::TlsFailed; 3]);

    leader.acceptor.send_replace(authority.acceptor(HOST, VALID));
    let mended = async { while producer.send("three").await.unwrap().await.is_err() {} };
    soon("the use of the new certificate", mended).await;
}

#[tokio::test]
async fn a_namespace_is_refused_where_nodes_would_ignore_it() {
    let cluster = Cluster::start().await;
    let builder = Client::builder().servers(&cluster.addresses);
    let (reason, sentence) = refusal(builder.clone().namespace("shop")).await;
    assert!(reason == Reason::NamespaceNotFound && sentence.contains("feature level 1"), "{sentence}");
    let client = builder.namespace("default").connect().await.unwrap();
    assert_eq!(client.who_am_i().await.unwrap_err().reason(), Reason::NodeTooOld);
}

#[tokio::test]
async fn a_denial_ends_a_producer_unless_its_token_was_renewed() {
    let cluster = Cluster::start().await;
    let token = RenewableToken::new("first-sesame");
    let builder = Client::builder().servers(&cluster.addresses).renewable_token(&token);
    let client = builder.clone().connect().await.unwrap();
    let producer = client.producer("orders").build().await.unwrap();
    soon("the confirm", producer.send("one").await.unwrap()).await.unwrap();
    let shown = format!("{builder:?} {client:?} {producer:?}");
    assert!(!shown.contains("sesame"), "{shown}");

    let expire = || {
        let expired = status(Code::Unauthenticated, Reason::CredentialsInvalid, "the token has expired");
        cluster.shared.state().refusals.push(expired);
    };
    token.renew("second-sesame");
    expire();
    soon("the confirm", producer.send("two").await.unwrap()).await.unwrap();

    expire();
    let failed = soon("the failure", producer.send("three").await.unwrap()).await.unwrap_err();
    assert!(matches!(failed, ConfirmError::OutcomeUnknown(_)), "{failed}");
    let later = producer.send("four").await.unwrap_err();
    assert!(matches!(&later, SendError::Denied(cause) if cause == failed.cause()), "{later}");
    producer.close().await.unwrap_err();
    assert_eq!(cluster.shared.state().publish_streams.len(), 2);
}
