//! A certificate authority, which signs the certificates of nodes and users.

use std::collections::BTreeSet;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyUsagePurpose, SanType,
};
use skein_node_env::Env;
use time::OffsetDateTime;

use super::{Certificate, Host, NodeName, PkiError, PrivateKey, PublicKey, names::SCHEME};

/// How long a generated CA is valid: replacing it means visiting every client.
pub const CA_DAYS: u32 = 3_650;

/// How long a node's certificate is valid by default. Apple's verifiers refuse more than 825 days.
pub const NODE_DAYS: u32 = 730;

/// How long a user's certificate is valid by default.
pub const CLIENT_DAYS: u32 = 365;

/// How long before it was made a certificate is valid, for machines whose clocks are behind.
const BACKDATED_S: i64 = 3_600;

const DAY_S: i64 = 86_400;

/// A CA's certificate and its key.
pub struct Authority {
    certificate: Certificate,
    key: PrivateKey,
    /// The CA and its issuers, without the root: the chain that a server sends after its own certificate.
    intermediates: Vec<Certificate>,
}

impl Authority {
    /// Makes the CA of a cluster. Its certificate records the cluster's name, and the hosts that all nodes answer for,
    /// such as a load balancer: nodes that get their certificates later need both.
    ///
    /// # Errors
    /// If the name is not ASCII, or signing fails.
    pub fn generate(env: &Env, cluster: &str, common_hosts: &[Host]) -> Result<Self, PkiError> {
        let key = PrivateKey::generate()?;
        let mut params = params(env, now_s(env) + i64::from(CA_DAYS) * DAY_S)?;
        // Verifiers look CAs up by subject, so the next CA of this cluster must have another one.
        let name = format!("Skein CA {:016x}", env.random().u64());
        params.distinguished_name.push(DnType::OrganizationName, cluster);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = alternative_names(format!("{SCHEME}{cluster}"), common_hosts)?;
        let certificate = Certificate::from_der(params.self_signed(&key)?.der())?;
        Ok(Self { certificate, key, intermediates: Vec::new() })
    }

    /// Loads the CA among `certificates` that has this key. Both are PEM.
    ///
    /// # Errors
    /// If either is malformed, or no CA has the key.
    pub fn load(certificates: &str, key: &str) -> Result<Self, PkiError> {
        let (all, key) = (Certificate::all_from_pem(certificates)?, PrivateKey::from_pem(key)?);
        let with_key = all.iter().filter(|certificate| certificate.has_key(key.public()));
        let certificate = with_key.max_by_key(|ca| ca.not_after_s).ok_or(PkiError::OtherKey)?;
        if !certificate.may_sign {
            return Err(PkiError::NotCa);
        }
        let upwards =
            std::iter::successors(Some(certificate), |ca| all.iter().find(|up| ca.is_signed_by(up)));
        let intermediates =
            upwards.take(all.len()).take_while(|ca| ca.subject != ca.issuer).cloned().collect();
        Ok(Self { certificate: certificate.clone(), key, intermediates })
    }

    /// Returns the CA's certificate.
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the CA's key.
    pub const fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// Returns a node's certificate and its chain, as PEM. Beside `hosts` it names loopback, for port forwarding and
    /// health checks, and the hosts that the CA records.
    ///
    /// # Errors
    /// If the CA has expired, or signing fails.
    pub fn issue_node(
        &self,
        env: &Env,
        name: &NodeName,
        hosts: &[Host],
        key: &PublicKey,
        days: u32,
    ) -> Result<String, PkiError> {
        let common = self.certificate.common_hosts();
        let mut params = self.leaf(env, "nodes", &format!("node {}", name.node), days)?;
        params.subject_alt_names =
            alternative_names(name.uri(), &[hosts, common, &Host::loopback()].concat())?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(&params, key)
    }

    /// Returns a certificate that logs in as `user`, and its chain, as PEM.
    ///
    /// # Errors
    /// If the CA has expired, or signing fails.
    pub fn issue_client(
        &self,
        env: &Env,
        user: &str,
        key: &PublicKey,
        days: u32,
    ) -> Result<String, PkiError> {
        let mut params = self.leaf(env, "users", user, days)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(&params, key)
    }

    /// Returns the parameters common to node and user certificates. None outlives the CA, so its expiry is accurate.
    fn leaf(&self, env: &Env, unit: &str, name: &str, days: u32) -> Result<CertificateParams, PkiError> {
        let now_s = now_s(env);
        if self.certificate.not_after_s <= now_s {
            return Err(PkiError::Expired);
        }
        let mut params = params(env, self.certificate.not_after_s.min(now_s + i64::from(days) * DAY_S))?;
        if let Some(cluster) = self.certificate.cluster() {
            params.distinguished_name.push(DnType::OrganizationName, cluster);
        }
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        Ok(params)
    }

    fn sign(&self, params: &CertificateParams, key: &PublicKey) -> Result<String, PkiError> {
        let issuer = Issuer::from_ca_cert_der(self.certificate.der(), &self.key)?;
        let issued = Certificate::from_der(params.signed_by(&key.0, &issuer)?.der())?;
        // rcgen keeps one value for each attribute.
        if issued.issuer != self.certificate.subject {
            return Err(PkiError::Subject);
        }
        Ok(std::iter::once(&issued).chain(&self.intermediates).map(Certificate::pem).collect())
    }
}

fn now_s(env: &Env) -> i64 {
    (env.clock().wall_ms() / 1_000).cast_signed()
}

fn params(env: &Env, not_after_s: i64) -> Result<CertificateParams, PkiError> {
    let date = |seconds| OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| rcgen::Error::Time);
    let mut params = CertificateParams::default();
    params.not_before = date(now_s(env) - BACKDATED_S)?;
    params.not_after = date(not_after_s)?;
    // By default it follows from the key, which a renewed certificate keeps.
    let serial = [env.random().u64(), env.random().u64()].map(u64::to_be_bytes).concat();
    params.serial_number = Some(serial.into());
    params.distinguished_name = DistinguishedName::new();
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn alternative_names(uri: String, hosts: &[Host]) -> Result<Vec<SanType>, PkiError> {
    let mut names = vec![SanType::URI(uri.try_into()?)];
    for host in hosts.iter().collect::<BTreeSet<_>>() {
        names.push(match host {
            Host::Name(name) => SanType::DnsName(name.as_str().try_into()?),
            Host::Ip(ip) => SanType::IpAddress(*ip),
        });
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use skein_proto::ids::NodeId;
    use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, prelude::FromDer as _};

    use super::*;

    fn node(authority: &Authority, key: &PrivateKey, days: u32) -> Vec<Certificate> {
        let name = NodeName { cluster: "shop".to_owned(), node: NodeId::new(4) };
        let issued =
            authority.issue_node(&Env::real(), &name, &["four".parse().unwrap()], key.public(), days);
        let chain = Certificate::all_from_pem(&issued.unwrap()).unwrap();
        assert_eq!(chain[0].node(), Some(name));
        chain
    }

    #[test]
    fn a_node_certificate_has_what_strict_verifiers_ask_for() {
        let made = Authority::generate(&Env::real(), "shop", &["balancer".parse().unwrap()]).unwrap();
        let authority = Authority::load(&made.certificate().pem(), made.key().pem()).unwrap();
        let (ca, key) = (authority.certificate(), PrivateKey::generate().unwrap());
        assert_eq!((ca.cluster(), ca.node()), (Some("shop"), None));
        let [first, second] = [NODE_DAYS, u32::MAX].map(|days| node(&authority, &key, days).remove(0));
        let hosts: Vec<_> = first.hosts().iter().map(Host::to_string).collect();
        assert_eq!(hosts, ["balancer", "four", "localhost", "127.0.0.1", "[::1]"]);
        assert!(first.is_signed_by(ca) && first.has_key(key.public()) && !first.may_sign);
        assert_eq!(second.not_after_s, ca.not_after_s);

        let [ca, first, second] =
            [ca, &first, &second].map(|it| X509Certificate::from_der(it.der()).unwrap().1);
        assert_ne!(first.raw_serial(), second.raw_serial());
        let valid_s = first.validity().not_after.timestamp() - first.validity().not_before.timestamp();
        assert_eq!((valid_s / DAY_S, valid_s % DAY_S > 60), (730, true));
        let ca_id = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
            _ => None,
        });
        let signer_id = first.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|id| id.0),
            _ => None,
        });
        assert_eq!(ca_id.unwrap(), signer_id.unwrap());
    }

    #[test]
    fn only_a_ca_with_its_own_key_is_loaded() {
        let [one, other] = ["one", "other"].map(|name| Authority::generate(&Env::real(), name, &[]).unwrap());
        let (bundle, key) = (one.certificate().pem() + &other.certificate().pem(), other.key().pem());
        assert_eq!(Authority::load(&bundle, key).unwrap().certificate(), other.certificate());
        assert!(matches!(Authority::load(&one.certificate().pem(), key), Err(PkiError::OtherKey)));
        assert!(matches!(Authority::load(key, key), Err(PkiError::Certificate)));
        assert!(matches!(Authority::load(&bundle, &bundle), Err(PkiError::Key)));
        let user = one.issue_client(&Env::real(), "ann", other.key().public(), CLIENT_DAYS).unwrap();
        assert!(matches!(Authority::load(&user, key), Err(PkiError::NotCa)));
        let user = Certificate::from_pem(&user).unwrap();
        assert_eq!((user.common_name(), user.node()), (Some("ann"), None));
    }

    #[test]
    fn an_intermediate_ca_is_sent_along() {
        let root = Authority::generate(&Env::real(), "root", &[]).unwrap();
        let key = PrivateKey::generate().unwrap();
        let mut params = root.leaf(&Env::real(), "CAs", "intermediate", 1).unwrap();
        (params.is_ca, params.key_usages) = (IsCa::Ca(BasicConstraints::Unconstrained), Vec::new());
        let bundle = root.certificate().pem() + &root.sign(&params, key.public()).unwrap();
        let intermediate = Authority::load(&bundle, key.pem()).unwrap();
        assert_eq!(node(&intermediate, &key, 1)[1..], [intermediate.certificate().clone()]);
        assert_eq!(node(&root, &key, 1).len(), 1);
    }
}
