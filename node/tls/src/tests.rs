//! Tests the forms of the files, what is refused and why, who is taken for whom, and reloading.

mod ports;

use std::{io::Write as _, process::Command};

use bytes::BytesMut;
use rcgen::{ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::{SupportedProtocolVersion, version};
use skein_node_env::{clock::Clock, disk};
use time::OffsetDateTime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    testing::{Files, IssuedCertificate, ca_params, params},
    verify::{NodeVerifier, PROVIDER},
    *,
};

const NODE_1: &str = "skein://flock/node/1";

/// Makes a handshake and sends a byte. Returns whom the server takes the client for, or why the client has failed.
async fn shake(client: Arc<ClientConfig>, server: &NodeTls) -> Result<Caller, String> {
    let (near, far) = tokio::io::duplex(64 << 10);
    let serve = async {
        let port = PortTls::from(server.clone());
        let Accepted { mut socket, caller, .. } =
            port.accept(Box::new(far), BytesMut::new(), Protocol::Http2).await?;
        socket.write_u8(7).await?;
        socket.flush().await?;
        io::Result::Ok((caller.unwrap_or(Caller::Unknown), socket))
    };
    let call = async { connect(client, "any-host", Box::new(near)).await?.read_u8().await };
    let (served, called) = tokio::join!(serve, call);
    assert_eq!(called.map_err(|error| explain(&error).unwrap())?, 7);
    Ok(served.unwrap().0)
}

/// Returns a client that trusts any node.
fn client(own: Option<&IssuedCertificate>, version: &'static SupportedProtocolVersion) -> Arc<ClientConfig> {
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&PROVIDER)).with_protocol_versions(&[version]);
    let verifier = Arc::new(NodeVerifier { roots: None, cluster: None, node: None });
    let builder = builder.unwrap().dangerous().with_custom_certificate_verifier(verifier);
    let Some(IssuedCertificate { cert, key }) = own else { return Arc::new(builder.with_no_client_auth()) };
    let (chain, key) =
        (pem::certificates(cert.as_bytes()).unwrap(), pem::private_key(key.as_bytes()).unwrap());
    Arc::new(builder.with_client_auth_cert(chain, key).unwrap())
}

async fn calls(from: &NodeTls, target: Option<u64>, to: &NodeTls) -> Result<Caller, String> {
    shake(from.peer_config(target.map(NodeId::new)).unwrap(), to).await
}

fn node(id: u64) -> Result<Caller, String> {
    Ok(Caller::Node(NodeId::new(id)))
}

fn refusal(own: &IssuedCertificate, ca: &str) -> String {
    Files::new(own, ca).load(1).err().expect("it is refused").to_string()
}

#[tokio::test]
async fn files_are_read_as_editors_and_shells_leave_them() {
    let (other, root) = (IssuedCertificate::ca("other"), IssuedCertificate::ca("root"));
    let intermediate = root.sign(&ca_params("intermediate"));
    let own = intermediate.node(1);
    let forms: [fn(&[&str]) -> String; 6] = [
        |blocks| blocks.concat(),
        |blocks| blocks.concat().replace('\n', "\r\n"),
        |blocks| blocks.iter().flat_map(|block| ["\u{feff}", block]).collect(),
        |blocks| blocks.iter().flat_map(|block| ["Bag Attributes\n  friendlyName: ü\n\n", block]).collect(),
        |blocks| blocks.iter().map(|block| block.trim_end()).collect(),
        |blocks| blocks.concat().lines().flat_map(|line| ["  ", line, " \n"]).collect(),
    ];
    for form in forms {
        let ca = form(&[&other.cert, &root.cert]);
        let apart =
            IssuedCertificate { cert: form(&[&own.cert, &intermediate.cert]), key: form(&[&own.key]) };
        let both = form(&[&own.cert, &own.key, &intermediate.cert]);
        for own in [apart, IssuedCertificate { cert: both.clone(), key: both }] {
            let tls = Files::new(&own, &ca).load(1).unwrap();
            assert_eq!(calls(&tls, Some(1), &tls).await, node(1));
        }
    }
}

#[tokio::test]
async fn keys_and_certificates_are_read_as_openssl_writes_them() {
    let version = Command::new("openssl").arg("version").output();
    if !version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL") && version.stdout[8] >= b'3') {
        assert!(
            std::env::var_os("SKEIN_NO_SKIP").is_none(),
            "SKEIN_NO_SKIP is set, but OpenSSL 3 is missing"
        );
        let line = format!("\n{} is skipped: OpenSSL 3 is missing\n", std::thread::current().name().unwrap());
        return io::stderr().write_all(line.as_bytes()).unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let openssl = |arguments: &str, out: &str| {
        let (command, rest) = arguments.split_once(' ').unwrap();
        let mut openssl = Command::new("openssl");
        let output =
            openssl.current_dir(&dir).args([command, "-out", out]).args(rest.split(' ')).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        disk::read_text(&dir.path().join(out)).unwrap()
    };
    let ca = openssl("req -x509 -newkey rsa:2048 -noenc -keyout ca.key -subj /CN=ca", "ca.crt");
    let issue = |make_key: &str| {
        let key = openssl(make_key, "node.key");
        let request = format!(
            "req -x509 -text -key node.key -CA ca.crt -CAkey ca.key -subj /CN=node -addext basicConstraints=CA:FALSE \
             -addext subjectAltName=DNS:node,URI:{NODE_1}"
        );
        IssuedCertificate { cert: openssl(&request, "node.crt"), key }
    };
    let forms = [
        ("genpkey -algorithm ed25519", "BEGIN PRIVATE KEY"),
        ("ecparam -genkey -name prime256v1", "BEGIN EC PARAMETERS"),
        ("ecparam -genkey -name secp384r1 -noout", "BEGIN EC PRIVATE KEY"),
        ("pkey -in ca.key", "BEGIN PRIVATE KEY"),
        ("rsa -in ca.key -traditional", "BEGIN RSA PRIVATE KEY"),
    ];
    for (make_key, label) in forms {
        let own = issue(make_key);
        assert!(own.key.contains(label), "{make_key}");
        let tls = Files::new(&own, &ca).load(1).unwrap();
        assert_eq!(calls(&tls, Some(1), &tls).await, node(1), "{make_key}");
        assert_eq!(shake(client(Some(&own), &version::TLS12), &tls).await, node(1), "{make_key}");
    }
    let own = issue("ecparam -genkey -name secp521r1");
    assert!(refusal(&own, &ca).contains("is none of RSA with 2048 to 4096 bits, ECDSA P-256"));
    for encrypt in ["pkey", "rsa -traditional"] {
        let key = openssl(&format!("{encrypt} -in ca.key -aes128 -passout pass:word"), "encrypted.key");
        assert!(
            refusal(&IssuedCertificate { key, ..own.clone() }, &ca)
                .starts_with("tls.key tls/key is encrypted")
        );
    }
}

#[test]
fn a_refusal_names_the_file_and_the_cause() {
    let ca = IssuedCertificate::ca("ca");
    let good = ca.node(1);
    let changed = |change: fn(&mut rcgen::CertificateParams)| {
        let mut params = params("node", &[NODE_1]);
        change(&mut params);
        ca.sign(&params)
    };
    let with_cert = |cert: String| IssuedCertificate { cert, ..good.clone() };
    let cases = [
        (
            IssuedCertificate { key: ca.node(1).key, ..good.clone() },
            "key tls/key does not match the first certificate in tls/cert",
        ),
        (
            IssuedCertificate { key: good.cert.clone(), ..good.clone() },
            "key tls/key has no block BEGIN PRIVATE KEY",
        ),
        (with_cert(String::new()), "cert tls/cert has no block BEGIN CERTIFICATE"),
        (with_cert(format!("{}{}", &good.cert[..200], ca.cert)), "cert tls/cert is cut off"),
        (with_cert(good.cert.replacen("MII", "M?I", 1)), "cert tls/cert has a block that is not valid PEM"),
        (ca.sign(&params("node", &[])), "cert tls/cert names no node"),
        (ca.sign(&params("node", &[NODE_1, "skein://flock/node/2"])), "cert tls/cert names no node"),
        (ca.node(2), "cert tls/cert is the certificate of node 2, and this is node 1"),
        (IssuedCertificate::ca("other").node(1), "cert tls/cert is not signed by tls.ca tls/ca"),
        (IssuedCertificate::ca("ca").node(1), "cert tls/cert is not signed by tls.ca tls/ca"),
        (
            changed(|own| own.not_after = date_time_ymd(2001, 2, 3)),
            "cert tls/cert has expired at 2001-02-03T00:00:00Z",
        ),
        (
            changed(|own| own.not_before = date_time_ymd(3001, 2, 3)),
            "cert tls/cert is not valid before 3001-02-03",
        ),
        (
            changed(|own| own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
            "cert tls/cert lacks an extended key usage",
        ),
    ];
    for (own, expected) in cases {
        let refused = refusal(&own, &ca.cert);
        assert!(refused.starts_with(&format!("tls.{expected}")), "{expected}: {refused}");
    }
    assert!(refusal(&good, &ca.key).starts_with("tls.ca tls/ca has no block BEGIN CERTIFICATE"));
    let mut files = Files::new(&good, &ca.cert);
    files.config.client_ca = Some("missing".into());
    assert!(files.load(1).err().unwrap().to_string().starts_with("tls.client_ca missing cannot be read"));
}

#[tokio::test]
async fn a_node_talks_only_to_the_node_that_it_means() {
    let (ca, other_ca) = (IssuedCertificate::ca("ca"), IssuedCertificate::ca("other"));
    let load = |own: &IssuedCertificate, id| {
        Files::new(own, &[&*ca.cert, &other_ca.cert].concat()).load(id).unwrap()
    };
    let (first, second) = (Files::new(&ca.node(1), &ca.cert).load(1).unwrap(), load(&ca.node(2), 2));
    assert_eq!(calls(&first, Some(2), &second).await, node(1));
    assert_eq!(calls(&first, None, &second).await, node(1));
    assert_eq!(
        calls(&first, Some(3), &second).await.unwrap_err(),
        "its certificate is of node 2, not of node 3"
    );

    let of_other_cluster = load(&ca.sign(&params("node", &["skein://gaggle/node/2"])), 2);
    for target in [Some(2), None] {
        let refused = calls(&first, target, &of_other_cluster).await.unwrap_err();
        assert_eq!(refused, r#"its certificate is of cluster "gaggle", not of "flock""#);
    }
    let of_other_ca = load(&other_ca.node(2), 2);
    assert!(
        calls(&first, Some(2), &of_other_ca).await.unwrap_err().contains("is not signed by a trusted CA")
    );
    assert!(calls(&of_other_ca, Some(1), &first).await.unwrap_err().contains("does not trust the CA"));
}

#[tokio::test]
async fn a_certificate_is_good_only_for_what_its_ca_is_trusted_with() {
    let (ca, client_ca) = (IssuedCertificate::ca("ca"), IssuedCertificate::ca("clients"));
    let files = || Files::new(&ca.node(1), &ca.cert);
    let servers = [files(), files().with_client_ca(&client_ca.cert), files().with_client_ca(&ca.cert)];
    let servers = servers.map(|files| files.load(1).unwrap());
    let (unknown, user) = (|| Some(Caller::Unknown), || Some(Caller::User("ann".into())));
    let second = || node(2).ok();
    let mut expired = params("ann", &[]);
    expired.not_after = date_time_ymd(2001, 2, 3);
    // Without `client_ca`, with another CA as that, and with the same. `None`: the handshake fails.
    let cases = [
        (None, [unknown(), unknown(), unknown()]),
        (Some(ca.node(2)), [second(), second(), second()]),
        (Some(ca.sign(&params("ann", &[]))), [unknown(), unknown(), user()]),
        (Some(ca.sign(&params("ann", &["skein://gaggle/node/2"]))), [unknown(), unknown(), unknown()]),
        (Some(ca.sign(&params("ann", &["skein://flock/node/two"]))), [unknown(), unknown(), unknown()]),
        (Some(client_ca.sign(&params("ann", &["spiffe://ann"]))), [None, user(), None]),
        (Some(client_ca.node(2)), [None, unknown(), None]),
        (Some(client_ca.sign(&expired)), [None, None, None]),
    ];
    for (case, (own, expected)) in cases.iter().enumerate() {
        for version in [&version::TLS12, &version::TLS13] {
            for (server, expected) in servers.iter().zip(expected) {
                assert_eq!(shake(client(own.as_ref(), version), server).await.ok(), *expected, "case {case}");
            }
        }
    }
}

#[tokio::test]
async fn each_listener_agrees_to_the_protocols_that_it_serves() {
    let ca = IssuedCertificate::ca("ca");
    let tls = PortTls::from(Files::new(&ca.node(1), &ca.cert).load(1).unwrap());
    for (offered, served_by) in
        [("h2", Protocol::Http2), ("http/1.1", Protocol::Http1), ("http/1.0", Protocol::Http1)]
    {
        let mut config = Arc::unwrap_or_clone(client(None, &version::TLS13));
        config.alpn_protocols = vec![offered.into()];
        for protocol in [Protocol::Http1, Protocol::Http2] {
            let (near, far) = tokio::io::duplex(64 << 10);
            let call = connect(Arc::new(config.clone()), "any-host", Box::new(near));
            let (_, called) = tokio::join!(tls.accept(Box::new(far), BytesMut::new(), protocol), call);
            assert_eq!(called.is_ok(), protocol == served_by, "{offered}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn changed_files_are_used_once_they_fit_together() {
    let (old, new) = (IssuedCertificate::ca("old"), IssuedCertificate::ca("new"));
    let files = Files::new(&old.node(1), &old.cert);
    let tls = files.load(1).unwrap();
    let mut reloader = Reloader::new(&tls.files);
    // One configuration throughout, which would resume its session if the node let it.
    let of_old = client(Some(&old.node(2)), &version::TLS13);
    let of_new = Files::new(&new.node(2), &new.cert).load(2).unwrap();
    assert!(!reloader.check().await);

    let renewed = new.node(1);
    for (failures, name, text) in [(1, "ca", &new.cert), (2, "cert", &renewed.cert)] {
        files.write(name, text);
        assert!(!reloader.check().await && !reloader.check().await);
        assert_eq!(tls.reload_failures(), failures, "each refused set counts once");
        assert_eq!(shake(Arc::clone(&of_old), &tls).await, node(2));
    }
    files.write("key", &renewed.key);
    assert!(reloader.check().await && !reloader.check().await);
    assert!(shake(of_old, &tls).await.is_err());
    assert_eq!(
        (calls(&of_new, Some(1), &tls).await, calls(&tls, Some(2), &of_new).await),
        (node(2), node(1))
    );

    for uri in ["skein://flock/node/3", "skein://gaggle/node/1"] {
        let other = new.sign(&params("node", &[uri]));
        files.write("cert", &other.cert);
        files.write("key", &other.key);
        assert!(!reloader.check().await);
    }
    files.env.disk().remove(&files.config.key).unwrap();
    assert!(!reloader.check().await);
    assert_eq!((tls.reload_failures(), calls(&of_new, Some(1), &tls).await), (5, node(2)));
}

#[test]
fn the_first_expiry_of_each_file_is_reported_and_warned_of_two_weeks_before() {
    let (ca, now_s) = (IssuedCertificate::ca("ca"), Clock::real().wall_ms() / 1_000);
    let in_days = |days: u64| now_s + days * 24 * 3_600;
    let expiring = |mut params: rcgen::CertificateParams, days| {
        params.not_after = OffsetDateTime::from_unix_timestamp(in_days(days).cast_signed()).unwrap();
        ca.sign(&params)
    };
    let bundle = ca.cert.clone() + &expiring(ca_params("retired"), 13).cert;
    let files = Files::new(&expiring(params("node", &[NODE_1]), 15), &ca.cert).with_client_ca(&bundle);
    let tls = files.load(1).unwrap();
    let expiries: Vec<_> = tls.expiries().into_iter().map(|expiry| (expiry.file, expiry.at_s)).collect();
    assert_eq!(
        (expiries[0], expiries[1].0, expiries[2]),
        (("cert", in_days(15)), "ca", ("client_ca", in_days(13)))
    );
    let warnings = tls.expiry_warnings();
    assert!(warnings.len() == 1 && warnings[0].starts_with("a certificate in tls.client_ca expires at"));
}
