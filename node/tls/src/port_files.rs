//! The certificates that ports show to clients in place of the node's own, and the CAs of those clients.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::future;
use rustls::sign::CertifiedKey;
use skein_node_env::{Env, clock::Clock};

use super::{
    TlsError,
    callers::TrustedCas,
    certificate::{self, time_text},
    credentials::certified_key,
    watched::{File, FileSet, Reloader, Watched},
};

/// The files of a server's certificate, from any CA. They are PEM, and are read again when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate, followed by its chain.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// A file of the CAs whose client certificates log users in.
#[derive(PartialEq, Eq)]
pub(super) struct ClientCaFile(PathBuf);

/// A checked certificate of a server.
pub(super) struct ServerCertificate {
    pub(super) key: Arc<CertifiedKey>,
    /// Host names, which may begin with `*.`, and IP addresses.
    hosts: Vec<String>,
    valid_from_s: u64,
    expires_at_s: u64,
}

/// The kind of match between a certificate and a host. The greater one is preferred.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HostMatch {
    Wildcard,
    Exact,
}

/// The files of all ports of a node, each read once however many ports use it. Clones share the files.
#[derive(Clone, Default)]
pub struct PortFiles {
    certificates: Vec<Arc<Watched<CertificateFiles>>>,
    client_cas: Vec<Arc<Watched<ClientCaFile>>>,
}

impl PortFiles {
    pub(super) fn certificate(
        &mut self,
        env: &Env,
        files: &CertificateFiles,
    ) -> Result<Arc<Watched<CertificateFiles>>, TlsError> {
        find_or_load(&mut self.certificates, env, files.clone())
    }

    pub(super) fn client_ca(
        &mut self,
        env: &Env,
        path: &Path,
    ) -> Result<Arc<Watched<ClientCaFile>>, TlsError> {
        find_or_load(&mut self.client_cas, env, ClientCaFile(path.to_owned()))
    }

    /// Whether there are no files.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty() && self.client_cas.is_empty()
    }

    /// Puts changed files into use, and warns of expiry, for as long as the future is polled.
    pub async fn watch(self) {
        let certificates = future::join_all(self.certificates.iter().map(|files| Reloader::new(files).run()));
        let client_cas = future::join_all(self.client_cas.iter().map(|file| Reloader::new(file).run()));
        future::join(certificates, client_cas).await;
    }

    /// Fails if clients would refuse a certificate because of its dates. A node starts with it all the same.
    ///
    /// # Errors
    /// See [`TlsError`].
    pub fn check_dates(&self) -> Result<(), TlsError> {
        self.certificates.iter().try_for_each(|files| match files.current().date_problem(files.clock()) {
            Some(problem) => Err(TlsError::new("cert", &files.set.cert, problem)),
            None => Ok(()),
        })
    }

    /// Returns each file, and when its first certificate expires, in seconds since the Unix epoch.
    pub fn expiries(&self) -> Vec<(&Path, u64)> {
        let certificates =
            self.certificates.iter().map(|files| (&*files.set.cert, files.current().expires_at_s));
        certificates
            .chain(self.client_cas.iter().map(|file| (&*file.set.0, file.current().expires_at_s)))
            .collect()
    }

    /// Returns a sentence for each file with a certificate that has expired, or does so within 14 days.
    pub fn expiry_warnings(&self) -> Vec<String> {
        let certificates = self.certificates.iter().flat_map(|files| files.expiry_warnings());
        certificates.chain(self.client_cas.iter().flat_map(|file| file.expiry_warnings())).collect()
    }

    /// Returns how often changed files were refused.
    pub fn reload_failures(&self) -> u64 {
        let certificates = self.certificates.iter().map(|files| files.reload_failures());
        certificates.chain(self.client_cas.iter().map(|file| file.reload_failures())).sum()
    }
}

fn find_or_load<S: FileSet + PartialEq>(
    known: &mut Vec<Arc<Watched<S>>>,
    env: &Env,
    set: S,
) -> Result<Arc<Watched<S>>, TlsError> {
    if let Some(found) = known.iter().find(|watched| watched.set == set) {
        return Ok(Arc::clone(found));
    }
    let loaded = Watched::load(env, set)?;
    known.push(Arc::clone(&loaded));
    Ok(loaded)
}

impl ServerCertificate {
    pub(super) fn covers(&self, host: &str) -> Option<HostMatch> {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let matching = |name: &String| match name.strip_prefix("*.") {
            Some(domain) => parent?.eq_ignore_ascii_case(domain).then_some(HostMatch::Wildcard),
            None => name.eq_ignore_ascii_case(host).then_some(HostMatch::Exact),
        };
        self.hosts.iter().filter_map(matching).max()
    }

    fn date_problem(&self, clock: &Clock) -> Option<String> {
        let now_s = clock.wall_ms() / 1_000;
        if now_s < self.valid_from_s {
            return Some(format!("is not valid before {}; check the clocks", time_text(self.valid_from_s)));
        }
        (self.expires_at_s < now_s).then(|| format!("has expired at {}", time_text(self.expires_at_s)))
    }
}

impl FileSet for CertificateFiles {
    type Loaded = ServerCertificate;

    fn files(&self) -> Vec<(&'static str, &Path)> {
        vec![("cert", &self.cert), ("key", &self.key)]
    }

    fn private_keys(&self) -> Vec<&Path> {
        vec![&self.key]
    }

    fn load(
        &self,
        files: &[File<'_>],
        clock: &Clock,
        current: Option<&ServerCertificate>,
    ) -> Result<ServerCertificate, TlsError> {
        let cert = &files[0];
        let key = Arc::new(certified_key(cert, &files[1])?);
        let leaf = certificate::parse(cert, &key.cert[0])?;
        let usages = leaf.extended_key_usage().ok().flatten();
        if usages.is_some_and(|usages| !usages.value.server_auth && !usages.value.any) {
            return Err(cert.error("lacks the extended key usage serverAuth, so clients would refuse it"));
        }
        // Only the leaf counts: public CAs have sent chains with an expired cross-signature, which clients pass over.
        let [valid_from_s, expires_at_s] = certificate::validity_s(&leaf);
        let hosts = certificate::hosts(&leaf);
        let loaded = ServerCertificate { key: Arc::clone(&key), hosts, valid_from_s, expires_at_s };
        match loaded.date_problem(clock) {
            Some(problem) if current.is_some_and(|current| current.date_problem(clock).is_none()) => {
                Err(cert.error(problem))
            }
            _ => Ok(loaded),
        }
    }

    fn expiry_warnings(&self, loaded: &ServerCertificate, now_s: u64) -> Vec<String> {
        certificate::expiry_warning(self.cert.display(), loaded.expires_at_s, now_s).into_iter().collect()
    }
}

impl FileSet for ClientCaFile {
    type Loaded = TrustedCas;

    fn files(&self) -> Vec<(&'static str, &Path)> {
        vec![("client_ca", &self.0)]
    }

    fn private_keys(&self) -> Vec<&Path> {
        Vec::new()
    }

    fn load(&self, files: &[File<'_>], _: &Clock, _: Option<&TrustedCas>) -> Result<TrustedCas, TlsError> {
        TrustedCas::new(&files[0])
    }

    fn expiry_warnings(&self, loaded: &TrustedCas, now_s: u64) -> Vec<String> {
        certificate::expiry_warning(self.0.display(), loaded.expires_at_s, now_s).into_iter().collect()
    }
}
