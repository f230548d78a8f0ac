//! Tests named listeners: their addresses, certificates, logins and proxies.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpListener},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use skein_cluster_tests::{
    amqp,
    cluster::{self, Cluster, Setup},
    http,
    kafka::{
        self, Connection, ResponseError,
        messages::{FindCoordinatorRequest, MetadataRequest, SaslHandshakeRequest},
    },
    pki::{Authority, Identity, Profile},
    security::{ADMIN, all_in, basic, bearer, write_file},
    tls::Connector,
    wait,
};
use skein_proto::broker::{
    ChangeAclsRequest, GetClusterRequest, JoinNodeRequest, QueueSettings, Reason, Role,
    acls_client::AclsClient, cluster_client::ClusterClient,
};
use skein_proto::peer::{HelloRequest, peer_client::PeerClient};
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

use crate::{
    callers::{ANSWER_LIMIT, Caller, permission, refused},
    security::acls::acls,
};

const PROTOCOLS: [&str; 4] = ["grpc", "http", "amqp", "kafka"];

/// The addresses of the listeners named `outside`, by node and protocol.
type Outside = BTreeMap<(u64, &'static str), SocketAddr>;

/// Gives every node a listener for each protocol, with the settings that `lines` returns for the protocol.
fn add_listeners(cluster: &Cluster, lines: impl Fn(&str) -> String) -> Result<Outside> {
    let (mut outside, mut held) = (Outside::new(), Vec::new());
    let taken = cluster.node_ids().into_iter().flat_map(|id| {
        [
            cluster.grpc_address(id),
            cluster.http_address(id),
            cluster.amqp_address(id),
            cluster.kafka_address(id),
        ]
    });
    for address in taken {
        held.push(TcpListener::bind(address?)?);
    }
    for node_id in cluster.node_ids() {
        for protocol in PROTOCOLS {
            let free = TcpListener::bind((cluster.grpc_address(node_id)?.ip(), 0))?;
            let (listen, lines) = (free.local_addr()?, lines(protocol));
            let section =
                format!("[[listeners]]\nprotocol = '{protocol}'\nname = 'outside'\nlisten = '{listen}'");
            cluster.add_sections(node_id, &format!("{section}\n{lines}\n"))?;
            outside.insert((node_id, protocol), listen);
            held.push(free);
        }
    }
    Ok(outside)
}

/// Writes a certificate for `*.example.org`, and returns when it expires.
fn issue_server_certificate(cluster: &Cluster, ca: &Authority, days: u64) -> Result<u64> {
    let not_after = SystemTime::now() + Duration::from_hours(24 * days);
    let profile = Profile { uris: Vec::new(), not_after, ..Profile::node("", 0, &["*.example.org"]) };
    let Identity { cert, key } = ca.intermediate("servers")?.issue(&profile)?;
    write_file(&cluster.dir().join("mq.pem"), &(cert + &key))?;
    Ok(not_after.duration_since(SystemTime::UNIX_EPOCH)?.as_secs())
}

/// Connects as a load balancer does for the client `from`.
async fn through_proxy(address: SocketAddr, from: &str, tls: &Connector) -> Result<Connection> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("PROXY TCP4 {from} 192.0.2.1 50000 9094\r\n").as_bytes()).await?;
    Ok(Connection::over(Box::new(tls.handshake("mq.example.org", stream).await?)))
}

async fn brokers(connection: &mut Connection) -> Result<Vec<String>> {
    let brokers = connection.call(12, &MetadataRequest::default()).await?.brokers;
    Ok(brokers.iter().map(|broker| format!("{}:{}", broker.host.as_str(), broker.port)).collect())
}

#[tokio::test]
async fn clients_outside_get_the_companys_certificate_and_their_own_addresses() -> Result<()> {
    let mut cluster = Cluster::prepare(&Setup { shards: 1, ..Setup::patient() }.secured()).await?;
    let ca = Authority::new("company")?;
    write_file(&cluster.dir().join("company-ca.crt"), ca.cert_pem())?;
    issue_server_certificate(&cluster, &ca, 10)?;
    let shared = "[clients]\ncertificates = [{ cert = '../mq.pem', key = '../mq.pem' }]\n\
                  [[auth.certificates]]\nsubject = 'OU=pay,O=Shop'\nuser = 'billing'\n";
    cluster.node_ids().into_iter().try_for_each(|node_id| cluster.add_sections(node_id, shared))?;
    let outside = add_listeners(&cluster, |protocol| {
        let advertise =
            if protocol == "amqp" { "" } else { "advertise = 'mq-{node_id}.example.org:900{node_id}'" };
        format!("{advertise}\nclient_ca = '../company-ca.crt'\nproxies = ['127.0.0.0/8']")
    })?;
    // The harness calls listen.kafka by its IP address, which the company's certificate lacks.
    let (is_valid, said) = cluster.check_config(1).await?;
    ensure!(is_valid && said.contains("the clients of listen.kafka are sent to 127."), "{said}");
    cluster.heal().await?;
    let admin = Caller::admin(&cluster, "default")?;
    wait::until("the first user", ANSWER_LIMIT, async || {
        Ok(admin.create_queue("orders", QueueSettings::default()).await?)
    })
    .await?;
    admin.create_user("billing", Role::None, permission("default", [&["*"]; 3])).await?;

    let pay = Connector::new(ca.cert_pem(), Some(&ca.issue_in_unit("worker-7", "pay")?))?;
    Box::pin(addresses_are_those_of_the_listener(&cluster, &outside, &pay)).await?;
    Box::pin(the_address_in_a_proxy_header_counts(&cluster, &outside, &pay)).await?;
    let unmatched = Connector::new(ca.cert_pem(), Some(&ca.issue_in_unit(ADMIN, "marketing")?))?;
    let mut client = through_proxy(outside[&(1, "kafka")], "192.0.2.7", &unmatched).await?;
    ensure!(brokers(&mut client).await.is_err(), "the company's CA has named the administrator");
    ensure!(cluster.log_text(1)?.contains("no rule in auth.certificates matches"));
    Box::pin(a_renewed_certificate_is_used(&cluster, &outside, &ca)).await
}

async fn addresses_are_those_of_the_listener(
    cluster: &Cluster,
    outside: &Outside,
    pay: &Connector,
) -> Result<()> {
    let expected = [1, 2, 3].map(|id| format!("mq-{id}.example.org:900{id}"));
    let mut client = through_proxy(outside[&(2, "kafka")], "192.0.2.7", pay).await?;
    wait::until("all brokers", ANSWER_LIMIT, async || {
        let listed = brokers(&mut client).await?;
        ensure!(listed == expected, "{listed:?}");
        Ok(())
    })
    .await?;
    let found = client.call(3, &FindCoordinatorRequest::default().with_key(kafka::text("group"))).await?;
    ensure!(expected.contains(&format!("{}:{}", found.host.as_str(), found.port)), "{found:?}");

    let security = cluster.security().context("it is secure")?;
    // The port that peers share shows each certificate under its own name.
    let shared = cluster.grpc_address(1)?;
    security.connector(None)?.connect(&shared.ip().to_string(), shared.port()).await?;
    pay.connect_as("mq.example.org", cluster.grpc_address(1)?).await?;
    let mut inside =
        Connection::over(Box::new(pay.connect_as("mq.example.org", cluster.kafka_address(1)?).await?));
    ensure!(brokers(&mut inside).await.is_err(), "only the named listeners trust the company's CA");
    Ok(())
}

async fn the_address_in_a_proxy_header_counts(
    cluster: &Cluster,
    outside: &Outside,
    pay: &Connector,
) -> Result<()> {
    let (admin, add) =
        (Caller::admin(cluster, "default")?, acls("deny billing write queue orders 192.0.2.9"));
    AclsClient::new(admin.service()).change_acls(ChangeAclsRequest { add, remove: Vec::new() }).await?;
    let leader = cluster.leader_of("orders").await?;
    for (from, code) in [("192.0.2.8", 0), ("192.0.2.9", ResponseError::TopicAuthorizationFailed.code())] {
        let mut client = through_proxy(outside[&(leader, "kafka")], from, pay).await?;
        let batch = kafka::batch(&[kafka::record(None, Some(b"m"))], None)?;
        wait::until("the leader to know the ACL", ANSWER_LIMIT, async || {
            ensure!(client.produce("orders", 0, batch.clone()).await?.error_code == code, "{from}");
            Ok(())
        })
        .await?;
        let (_, listed) = cluster.get(leader, "/api/v1/connections").await?;
        ensure!(listed.contains(&format!("{from}:50000")), "{listed}");
    }
    let parts = ["\"refused\"", "billing", "192.0.2.9:50000", "CN=worker-7,OU=pay,O=Shop"];
    ensure!(cluster.log_text(leader)?.lines().any(|line| parts.iter().all(|part| line.contains(part))));

    ensure!(through_proxy(cluster.kafka_address(3)?, "192.0.2.8", pay).await.is_err());
    ensure!(cluster.log_text(3)?.contains("is not among the `proxies` of this port"));
    Ok(())
}

async fn a_renewed_certificate_is_used(cluster: &Cluster, outside: &Outside, ca: &Authority) -> Result<()> {
    let warnings = cluster.admin_client().await?.security().await?.warnings;
    ensure!(warnings.iter().filter(|it| it.text.contains("mq.pem expires at")).count() == 3, "{warnings:?}");
    let next = Authority::new("next")?;
    let open =
        Connector::new(ca.cert_pem(), None)?.connect_as("mq.example.org", outside[&(1, "kafka")]).await?;
    let mut open = Connection::over(Box::new(open));
    open.log_in(ADMIN, cluster.security().context("it is secure")?.admin_password()).await?;
    let expires_at_s = issue_server_certificate(cluster, &next, 90)?;
    let trusting = Connector::new(next.cert_pem(), None)?;
    for protocol in PROTOCOLS {
        let connect = async || trusting.connect_as("mq-1.example.org", outside[&(1, protocol)]).await;
        wait::until("the new certificate", ANSWER_LIMIT, connect).await?;
    }
    ensure!(cluster.metrics(1).await?.contains(&format!("mq.pem\"}} {expires_at_s}")));
    brokers(&mut open).await.map(drop)
}

#[tokio::test]
async fn a_listener_requires_its_logins_beside_ports_that_are_open() -> Result<()> {
    let mut cluster = Cluster::prepare(&Setup { node_count: 1, shards: 1, ..Setup::patient() }).await?;
    cluster.add_sections(1, "[http]\napi = true")?;
    let outside = add_listeners(&cluster, |protocol| match protocol {
        "kafka" => "logins = ['scram']".to_owned(),
        "grpc" => "logins = ['token']\nadvertise = 'mq.example.org:443'".to_owned(),
        _ => "logins = ['password']".to_owned(),
    })?;
    cluster.heal().await?;
    let [grpc, web, rabbit, broker] = PROTOCOLS.map(|protocol| outside[&(1, protocol)]);
    let caller = |authorization| {
        anyhow::Ok(Caller { channel: cluster::channel(grpc, None)?, authorization, namespace: "default" })
    };
    let topology =
        async |caller: Caller| ClusterClient::new(caller.service()).get_cluster(GetClusterRequest {}).await;
    let paths = ["/metrics", "/api/overview", "/api/v1/queues"];

    // A cluster without users ignores credentials, which must not open this port.
    refused(topology(caller(Some(basic("ann", "any")))?).await, Reason::CredentialsInvalid)?;
    cluster.create_user("ann", "secret", &[all_in("default")]).await?;
    refused(topology(caller(None)?).await, Reason::CredentialsMissing)?;
    let said = refused(topology(caller(Some(basic("ann", "secret")))?).await, Reason::CredentialsInvalid)?;
    ensure!(said.contains("no login by password, only: token"), "{said}");
    for path in paths {
        ensure!(
            [http::status(web, path).await?, http::status(cluster.http_address(1)?, path).await?]
                == [401, 200]
        );
    }
    let guest =
        amqp::connect_to(&format!("amqp://guest:guest@{rabbit}/%2f")).await.err().context("it got in")?;
    ensure!(format!("{guest:#}").contains("this port requires a login"), "{guest:#}");
    ensure!(brokers(&mut Connection::open(broker, None).await?).await.is_err());
    wait::until("the reason", ANSWER_LIMIT, async || {
        ensure!(cluster.log_text(1)?.contains("this port requires a login; set security.protocol"));
        Ok(())
    })
    .await?;
    let joined =
        ClusterClient::new(cluster::channel(grpc, None)?).join_node(JoinNodeRequest::default()).await;
    ensure!(joined.is_err_and(|refusal| refusal.message().contains("only for clients")));
    let plain = SaslHandshakeRequest::default().with_mechanism(kafka::text("PLAIN"));
    let answer = Connection::open(broker, None).await?.call(1, &plain).await?;
    ensure!(
        answer.mechanisms == ["SCRAM-SHA-256", "SCRAM-SHA-512"].map(kafka::text) && answer.error_code != 0
    );

    let ann = http::Caller { tls: None, authorization: Some(basic("ann", "secret")) };
    let create = tonic::codegen::http::Request::post(format!("http://{web}/api/v1/users/ann/tokens"));
    let (_, created) =
        ann.send(create.header("content-type", "application/json"), r#"{"name": "a"}"#.into()).await?;
    let token = created.split('"').find(|part| part.starts_with("skein_")).context(created.clone())?;
    let told = topology(caller(Some(bearer(token)))?).await?.into_inner().topology;
    let node = &told.context("it has a topology")?.nodes[0];
    ensure!(node.grpc_address == "mq.example.org:443" && node.http_address == web.to_string(), "{node:?}");
    amqp::connect_to(&format!("amqp://ann:secret@{rabbit}/%2f")).await?;
    let mut by_scram = Connection::open(broker, None).await?;
    by_scram.log_in_by_scram("ann", "secret").await?;
    ensure!(brokers(&mut by_scram).await? == [broker.to_string()]);
    ensure!(
        brokers(&mut kafka::connect(&cluster, 1).await?).await? == [cluster.kafka_address(1)?.to_string()]
    );
    amqp::connect(&cluster, 1).await.map(drop)
}

#[tokio::test]
async fn plain_text_for_clients_lets_no_peer_in() -> Result<()> {
    let mut setup = Setup { node_count: 1, shards: 1, ..Setup::patient() }.secured();
    setup.settings += "[clients]\ntls = 'allow'\n";
    let cluster = Cluster::start_with(&setup).await?;
    let plain = cluster.plain_channel(1)?;
    let admin = Caller { channel: plain.clone(), ..Caller::admin(&cluster, "default")? };
    admin.create_queue("orders", QueueSettings::default()).await?;
    refused(PeerClient::new(plain.clone()).hello(HelloRequest::default()).await, Reason::TlsRequired)?;
    refused(ClusterClient::new(plain).join_node(JoinNodeRequest::default()).await, Reason::TlsRequired)?;

    let without_tls = Cluster::prepare(&Setup { node_count: 1, ..Setup::default() }).await?;
    without_tls.add_sections(1, "[clients]\nlogins = ['password']")?;
    let (is_valid, said) = without_tls.check_config(1).await?;
    ensure!(!is_valid && said.contains("anybody can pose as a peer there"), "{said}");
    Ok(())
}

#[tokio::test]
async fn a_check_names_the_listener_that_could_serve_nobody() -> Result<()> {
    for (lines, expected) in [
        ("tls = 'require'", "listener grpc/outside has settings for TLS, but no certificate"),
        ("logins = ['certificate']", "no client of listener grpc/outside could log in by certificate"),
        ("logins = ['scram']", "no client of listener grpc/outside could log in by scram"),
        ("certificates = [{ cert = 'a', key = 'b' }]", "/a cannot be read"),
    ] {
        let cluster = Cluster::prepare(&Setup { node_count: 1, ..Setup::default() }).await?;
        add_listeners(&cluster, |_| lines.to_owned())?;
        let (is_valid, said) = cluster.check_config(1).await?;
        ensure!(!is_valid && said.contains(expected), "{said}");
    }
    Ok(())
}
