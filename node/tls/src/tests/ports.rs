//! Tests which certificate a port shows, and the files that only clients see.

use rcgen::{CertificateParams, DnType, SanType};

use super::*;

/// A port with the files of a node, and certificates of a company's CA.
struct Company {
    files: Files,
    cluster_ca: IssuedCertificate,
    ca: IssuedCertificate,
    port_files: PortFiles,
}

fn with_hosts(mut params: CertificateParams, hosts: &[&str]) -> CertificateParams {
    params.subject_alt_names.extend(hosts.iter().map(|host| SanType::DnsName((*host).try_into().unwrap())));
    params
}

impl Company {
    fn new() -> Self {
        let cluster_ca = IssuedCertificate::ca("cluster");
        let own =
            cluster_ca.sign(&with_hosts(params("node", &[NODE_1]), &["node-1.example.org", "node-1.local"]));
        let files = Files::new(&own, &cluster_ca.cert);
        Self { files, cluster_ca, ca: IssuedCertificate::ca("company"), port_files: PortFiles::default() }
    }

    /// Writes a certificate into files that have its common name.
    fn issue(&self, name: &str, hosts: &[&str], change: fn(&mut CertificateParams)) -> CertificateFiles {
        let mut params = with_hosts(params(name, &[]), hosts);
        change(&mut params);
        let issued = self.ca.sign(&params);
        self.files.write(name, &(issued.cert + &issued.key));
        CertificateFiles { cert: format!("tls/{name}").into(), key: format!("tls/{name}").into() }
    }

    fn port(&mut self, certificates: &[CertificateFiles], fallback: Fallback) -> Result<PortTls, String> {
        self.files.write("company-ca", &self.ca.cert);
        let (node, own) = (self.files.load(1).unwrap(), (certificates, Some("tls/company-ca".as_ref())));
        let port = PortTls::load(&self.files.env, &mut self.port_files, Some(&node), own, fallback);
        port.map(Option::unwrap).map_err(|error| error.to_string())
    }
}

/// Returns the common name of the certificate that is shown to a client which asks for `host`.
async fn shown(port: &PortTls, host: &str) -> String {
    let (near, far) = tokio::io::duplex(64 << 10);
    let call = stream::server_certificate(client(None, &version::TLS13), host, Box::new(near));
    let (_, leaf) = tokio::join!(port.accept(Box::new(far), BytesMut::new(), Protocol::Amqp), call);
    let leaf = leaf.unwrap();
    let (_, parsed) = x509_parser::parse_x509_certificate(&leaf).unwrap();
    parsed.subject().iter_common_name().next().unwrap().as_str().unwrap().to_owned()
}

async fn caller(port: &PortTls, own: &IssuedCertificate) -> Result<Caller, String> {
    let (near, far) = tokio::io::duplex(64 << 10);
    let call =
        async { connect(client(Some(own), &version::TLS13), "a", Box::new(near)).await?.read_u8().await };
    let serve =
        async { port.accept(Box::new(far), BytesMut::new(), Protocol::Kafka).await.map(|ok| ok.caller) };
    tokio::join!(serve, call).0.map_err(|error| explain(&error).unwrap())?.map_err(str::to_owned)
}

#[tokio::test]
async fn the_name_that_a_client_asks_for_chooses_the_certificate_and_peers_get_the_nodes() {
    let mut company = Company::new();
    let certificates = [
        company.issue("first", &["mq.example.com"], |_| {}),
        company.issue("wildcard", &["*.example.org"], |_| {}),
        company.issue("exact", &["MQ.example.org"], |_| {}),
        company.issue("old.example.net", &[], |_| {}),
    ];
    let of_clients = company.port(&certificates, Fallback::First).unwrap();
    let peer_host = Some("node-1.example.org".to_owned());
    let shared = company.port(&certificates, Fallback::Node { peer_host }).unwrap();
    for (host, expected) in [
        ("mq.example.org", ["exact", "exact"]),
        ("other.example.org", ["wildcard", "wildcard"]),
        ("old.example.net", ["old.example.net", "old.example.net"]),
        ("node-1.example.org", ["wildcard", "node"]),
        ("node-1.local", ["node", "node"]),
        ("a.b.example.org", ["first", "node"]),
        ("127.0.0.1", ["first", "node"]),
    ] {
        assert_eq!([shown(&of_clients, host).await, shown(&shared, host).await], expected, "{host}");
    }
    assert_eq!(company.port_files.expiries().len(), 5, "the ports share their files");
}

#[tokio::test]
async fn the_ca_of_a_port_logs_users_in_and_a_refusal_says_what_is_wrong() {
    let mut company = Company::new();
    let port = company.port(&[], Fallback::First).unwrap();
    assert_eq!(caller(&port, &company.ca.sign(&params("ann", &[]))).await, Ok(Caller::User("ann".into())));
    assert_eq!(caller(&port, &company.cluster_ca.node(2)).await, node(2));
    let mut nameless = params("", &[]);
    nameless.distinguished_name.remove(DnType::CommonName);
    nameless.distinguished_name.push(DnType::OrganizationName, "Shop");
    for (own, expected) in [
        (company.ca.node(2), "tls.ca has not signed it"),
        (company.cluster_ca.sign(&params("ann", &[])), "no client_ca has signed it"),
        (company.ca.sign(&nameless), "exactly one common name"),
        (company.ca.sign(&ca_params("ann")), "its certificate is a CA's"),
        (IssuedCertificate::ca("other").sign(&params("ann", &[])), "is not signed by a trusted CA"),
    ] {
        let refused = caller(&port, &own).await.unwrap_err();
        assert!(refused.contains(expected), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_stops_no_start_and_replaces_no_valid_one() {
    let mut company = Company::new();
    let expire = |own: &mut CertificateParams| own.not_after = date_time_ymd(2001, 2, 3);
    let port = company.port(&[company.issue("mq", &["old"], expire)], Fallback::First).unwrap();
    let files = company.port_files.clone();
    assert_eq!(
        files.check_dates().unwrap_err().to_string(),
        "cert tls/mq has expired at 2001-02-03T00:00:00Z"
    );
    assert!(files.expiry_warnings()[0].starts_with("a certificate in tls/mq has expired"));
    let watch_for_a_while = || tokio::time::timeout(std::time::Duration::from_secs(5), files.clone().watch());

    company.issue("mq", &["new"], |_| {});
    watch_for_a_while().await.unwrap_err();
    assert!(
        port.has_certificate_for("new") && files.check_dates().is_ok() && files.expiry_warnings().is_empty()
    );
    company.issue("mq", &["old"], expire);
    watch_for_a_while().await.unwrap_err();
    assert!(port.has_certificate_for("new") && files.reload_failures() == 1);

    let for_clients =
        |own: &mut CertificateParams| own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let refused = company.port(&[company.issue("user", &[], for_clients)], Fallback::First).err().unwrap();
    assert!(refused.starts_with("cert tls/user lacks the extended key usage serverAuth"), "{refused}");
}
