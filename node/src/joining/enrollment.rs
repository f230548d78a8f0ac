//! Enrollment: the data that a node gets from a cluster with TLS before it joins, and stores in its data directory.
//!
//! The cluster binds the token to the first key that it sees, so the key is on disk before it is sent. The record is
//! written after the files that it vouches for, and the node joins after that. So after a crash there is either no
//! record, and the node enrolls again with the same key, or all is there.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use skein_node_config::{ClientTls, NodeConfig, PortConfig, TlsConfig};
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{
    Env,
    disk::{self, Disk},
};
use skein_node_tls::pki::{Certificate, Host, JoinToken, NodeName, PkiError, PrivateKey, files};
use skein_proto::{
    ids::NodeId,
    schema::node::{EnrollNodeRequest, EnrollNodeResponse, enrollment_client::EnrollmentClient},
};
use tonic::{Code, transport::Channel};

use super::{
    JoinError,
    members::{Failure, ask_all},
    trust,
};
use crate::datadir::DataDirError;

/// The record, in the data directory.
const RECORD_FILE: &str = "enrollment.json";

/// The directory of the certificates, in the data directory.
const TLS_DIR: &str = "tls";

/// The node's key until its enrollment is recorded, in the data directory.
const PENDING_KEY_FILE: &str = "enrolling.key";

/// The most hosts that members of older releases certify.
const OLDER_HOSTS_MAX: [usize; 2] = [3, 4];

/// The record of an enrollment.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Enrollment {
    cluster: String,
    node_id: u64,
    /// The fingerprint of the token's CA, in hexadecimal digits.
    ca: String,
    /// False for a node that brought its own.
    has_certificate: bool,
    has_client_ca: bool,
    /// The setting `auth.required` of the member that answered.
    auth_required: bool,
    members: Vec<Member>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Member {
    node_id: u64,
    grpc: String,
    http: String,
    clients: String,
}

impl Enrollment {
    /// Enrolls the node, unless it was enrolled for this invitation before: it may have joined since.
    pub(super) async fn ensure(
        env: &Env,
        config: &NodeConfig,
        token: &JoinToken,
        directory: &str,
        members: &[String],
    ) -> Result<(), JoinError> {
        let data_dir = &config.base.data_dir;
        let is_own = has_own_certificate(env, config, &token.name);
        let is_done = |done: Self| done.is_for(token) && (done.has_certificate || is_own);
        if Self::load(env, data_dir)?.is_some_and(is_done) {
            return Ok(());
        }
        let refused = |error: PkiError| JoinError::Refused(error.to_string());
        let key = (!is_own)
            .then(|| pending_key(env, data_dir))
            .transpose()
            .map_err(failed(data_dir, "keep its key"))?;
        let mut request =
            EnrollNodeRequest { join_token: token.secret.clone(), ..EnrollNodeRequest::default() };
        if let Some(key) = &key {
            request.signing_request = key.signing_request_from(directory).map_err(refused)?.into();
            request.hosts = hosts(config, token.name.node).map_err(refused)?;
        }
        let request = &request;
        let ask = |address: String| async move {
            trust::call_member(env, &address, token, |channel| enroll(channel, request.clone())).await
        };
        let answer = ask_all(members, ask).await?;
        if let Some(key) = &key {
            let issued = Certificate::from_pem(&answer.certificate).map_err(refused)?;
            if !issued.has_key(key.public()) || issued.node().as_ref() != Some(&token.name) {
                return Err(JoinError::Refused(format!(
                    "it did not get a certificate for {}",
                    token.name.uri()
                )));
            }
        }
        let has_ca_key = !answer.ca_key.is_empty();
        Self::save(env, data_dir, token, key.as_ref(), answer)
            .map_err(failed(data_dir, "keep the enrollment"))?;
        tracing::info!(
            name = token.name.uri(),
            own_certificate = is_own,
            has_ca_key,
            "enrolled in the cluster"
        );
        Ok(())
    }

    /// Returns the enrollment that a data directory records.
    pub(super) fn load(env: &Env, data_dir: &Path) -> Result<Option<Self>, DataDirError> {
        let read = disk::read_text_from(env.disk().as_ref(), &data_dir.join(RECORD_FILE));
        match read.and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed(data_dir, "read enrollment.json in it")),
        }
    }

    /// Fills in the settings of `node` that its configuration file lacks.
    pub(super) fn apply(self, env: &Env, node: NodeId, config: &mut NodeConfig) {
        let name = self.name();
        if name.node != node {
            return;
        }
        config.auth.required |= self.auth_required;
        if self.has_certificate && !has_own_certificate(env, config, &name) {
            let dir = config.base.data_dir.join(TLS_DIR);
            let (cert, key) = (dir.join(files::NODE), dir.join(files::NODE_KEY));
            // The file exists only if the cluster has sent the key, or an operator has put it there.
            let ca_key = Some(dir.join(files::CA_KEY));
            // A file that nodes share has no certificate for this node, but its CAs hold for all.
            let tls = config.tls.get_or_insert_with(|| {
                let mut tls = TlsConfig::new(cert.clone(), key.clone(), dir.join(files::CA));
                tls.client_ca = self.has_client_ca.then(|| dir.join(files::CLIENT_CA));
                tls
            });
            (tls.cert, tls.key, tls.ca_key) = (cert, key, tls.ca_key.take().or(ca_key));
        }
        // The catalog keeps the addresses that the founders had at first, and these may be newer.
        if config.base.members.is_empty() {
            let entry = |Member { node_id, grpc, http, clients }| {
                (NodeId::new(node_id), NodeAddresses { grpc, http, clients })
            };
            config.base.members = self.members.into_iter().map(entry).collect();
        }
    }

    fn save(
        env: &Env,
        data_dir: &Path,
        token: &JoinToken,
        key: Option<&PrivateKey>,
        answer: EnrollNodeResponse,
    ) -> io::Result<()> {
        let disk = env.disk().as_ref();
        // That of an earlier invitation must not vouch for these files.
        remove_durably(disk, data_dir, RECORD_FILE)?;
        if let Some(key) = key {
            let dir = data_dir.join(TLS_DIR);
            disk.create_private_dir(&dir)?;
            let texts = [
                (files::NODE_KEY, key.pem()),
                (files::NODE, &answer.certificate),
                (files::CA, &answer.ca),
                (files::CA_KEY, &answer.ca_key),
                (files::CLIENT_CA, &answer.client_ca),
            ];
            for (name, text) in texts {
                match text.is_empty() {
                    true => remove_durably(disk, &dir, name)?,
                    false => disk::replace_secret(disk, &dir, name, text)?,
                }
            }
        }
        let members = answer.members.into_iter().map(|member| Member {
            node_id: member.node_id,
            grpc: member.grpc_address,
            http: member.http_address,
            clients: member.client_address,
        });
        let record = Self {
            cluster: token.name.cluster.clone(),
            node_id: token.name.node.get(),
            ca: fingerprint(token),
            has_certificate: key.is_some(),
            has_client_ca: !answer.client_ca.is_empty(),
            auth_required: answer.auth_required,
            members: members.collect(),
        };
        disk::replace_text(disk, data_dir, RECORD_FILE, &(serde_json::to_string_pretty(&record)? + "\n"))?;
        remove_durably(disk, data_dir, PENDING_KEY_FILE)
    }

    fn name(&self) -> NodeName {
        NodeName { cluster: self.cluster.clone(), node: NodeId::new(self.node_id) }
    }

    fn is_for(&self, token: &JoinToken) -> bool {
        self.name() == token.name && self.ca == fingerprint(token)
    }
}

async fn enroll(channel: Channel, mut request: EnrollNodeRequest) -> Result<EnrollNodeResponse, Failure> {
    let mut member = EnrollmentClient::new(channel);
    let mut answer = member.enroll_node(request.clone()).await;
    let is_limit = |count: &usize| {
        answer.as_ref().is_err_and(|status| status.message().contains(&format!("at most {count} hosts")))
    };
    if let Some(count) =
        OLDER_HOSTS_MAX.into_iter().find(is_limit).filter(|count| request.hosts.len() > *count)
    {
        let left_out = request.hosts.split_off(count);
        tracing::warn!(
            ?left_out,
            "the member is too old to certify all hosts; add these with skein-node certificate"
        );
        answer = member.enroll_node(request).await;
    }
    match answer {
        Ok(answer) => Ok(answer.into_inner()),
        // This member has no key to sign with.
        Err(status) if status.code() == Code::FailedPrecondition => {
            Err(Failure::Unfit(status.message().to_owned()))
        }
        Err(status) => Err(status.into()),
    }
}

/// Returns the key of an enrollment that was begun before, or else stores a new one.
fn pending_key(env: &Env, data_dir: &Path) -> io::Result<PrivateKey> {
    match files::read(env, &data_dir.join(PENDING_KEY_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = PrivateKey::generate().map_err(io::Error::other)?;
            disk::replace_secret(env.disk().as_ref(), data_dir, PENDING_KEY_FILE, key.pem())?;
            Ok(key)
        }
        read => PrivateKey::from_pem(&read?).map_err(io::Error::other),
    }
}

fn remove_durably(disk: &dyn Disk, dir: &Path, name: &str) -> io::Result<()> {
    match disk.remove(&dir.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => disk.sync_dir(dir),
    }
}

/// Whether `[tls]` has a certificate for this node.
fn has_own_certificate(env: &Env, config: &NodeConfig, name: &NodeName) -> bool {
    let pem = config.tls.as_ref().and_then(|tls| files::read(env, &tls.cert).ok());
    pem.and_then(|pem| Certificate::from_pem(&pem).ok()?.node()).as_ref() == Some(name)
}

/// Returns the hosts that the node advertises for the ports that show its own certificate.
fn hosts(config: &NodeConfig, node: NodeId) -> Result<Vec<String>, PkiError> {
    let own = &config.base.advertised;
    let kafka = config.kafka.advertised(node, &own.clients);
    let shows_own = |port: &PortConfig| port.certificates.is_empty() && port.tls != Some(ClientTls::Off);
    let named = config.listeners.iter().filter(|listener| shows_own(&listener.port));
    let named = named.filter_map(|listener| listener.advertised(node, &own.clients));
    let others: Vec<_> = kafka.filter(|_| shows_own(&config.clients)).into_iter().chain(named).collect();
    let mut hosts = Vec::new();
    for address in [&own.grpc, &own.http, &own.clients].into_iter().chain(&others) {
        let host = Host::of_address(address)?.to_string();
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    Ok(hosts)
}

fn fingerprint(token: &JoinToken) -> String {
    token.ca.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn failed(dir: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> DataDirError + use<> {
    let dir = PathBuf::from(dir);
    move |source| DataDirError::Io { dir, doing, source }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use skein_node_env::disk::faulty::{Fault, FaultyDisk};

    use super::*;

    #[test]
    fn a_key_that_may_have_been_sent_survives_a_loss_of_power_until_it_is_recorded() {
        let (dir, real, disk) = (Path::new("data"), Env::real(), Arc::new(FaultyDisk::new(1)));
        let (clock, random) = (real.clock().clone(), real.random().clone());
        let env = Env::new(clock, random, disk.clone(), Arc::clone(real.network()));
        let name = NodeName { cluster: "shop".to_owned(), node: NodeId::new(4) };
        let token = JoinToken { secret: String::new(), ca: [0; 32], name, members: Vec::new() };
        let save = |key: &PrivateKey, ca_key: &str| {
            let answer = EnrollNodeResponse { ca_key: ca_key.to_owned(), ..EnrollNodeResponse::default() };
            Enrollment::save(&env, dir, &token, Some(key), answer)
        };
        env.disk().create_private_dir(dir).unwrap();
        let sent = pending_key(&env, dir).unwrap();
        disk.inject(0, Fault::PowerLoss);
        save(&sent, "key").unwrap_err();
        disk.restart();
        assert_eq!(pending_key(&env, dir).unwrap().public(), sent.public());

        // Another invitation gets another key, and does not inherit the CA's.
        save(&sent, "key").unwrap();
        let next = pending_key(&env, dir).unwrap();
        assert_ne!(next.public(), sent.public());
        save(&next, "").unwrap();
        files::read(&env, &dir.join(TLS_DIR).join(files::CA_KEY)).unwrap_err();
    }

    #[test]
    fn after_a_loss_of_power_a_record_vouches_only_for_its_own_files() {
        let (dir, key, real) = (Path::new("data"), PrivateKey::generate().unwrap(), Env::real());
        let save = |env: &Env, node: u64| {
            let name = NodeName { cluster: "shop".to_owned(), node: NodeId::new(node) };
            let token = JoinToken { secret: String::new(), ca: [0; 32], name, members: Vec::new() };
            let (certificate, ca_key) = (node.to_string(), node.to_string());
            let answer = EnrollNodeResponse { certificate, ca_key, ..EnrollNodeResponse::default() };
            Enrollment::save(env, dir, &token, Some(&key), answer)
        };
        let mut found = BTreeSet::new();
        for step in 0..50 {
            let disk = Arc::new(FaultyDisk::new(step));
            let (clock, random) = (real.clock().clone(), real.random().clone());
            let env = Env::new(clock, random, disk.clone(), Arc::clone(real.network()));
            save(&env, 4).unwrap();
            disk.inject(step, Fault::PowerLoss);
            if save(&env, 5).is_ok() {
                break;
            }
            disk.restart();
            let node = Enrollment::load(&env, dir).unwrap().map(|record| record.node_id);
            for (node, name) in node.iter().flat_map(|node| [(node, files::NODE), (node, files::CA_KEY)]) {
                assert_eq!(files::read(&env, &dir.join(TLS_DIR).join(name)).unwrap(), format!("{node}\n"));
            }
            found.insert(node);
            save(&env, 5).unwrap();
            assert_eq!(Enrollment::load(&env, dir).unwrap().unwrap().node_id, 5);
        }
        assert!(found.contains(&Some(4)) && found.contains(&None), "{found:?}");
    }
}
