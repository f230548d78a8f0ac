//! The data directory: locked by one process, and bound for good to one node of one cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use serde::{Deserialize, Serialize};
use skein_node_core::broker::NodeAddresses;
use skein_node_env::{
    disk::{self, DirLock, Disk},
    random::Random,
};
use skein_node_peer::{Connections, Identity, Members};
use skein_proto::{features::FeatureLevel, ids::NodeId};
use tokio::sync::watch;

/// The file that says which node the directory belongs to.
const IDENTITY_FILE: &str = "node.json";

/// The file with the name under which the directory joins a cluster.
const NAME_FILE: &str = "joining.json";

/// The file with the last known member list. It is a cache of the catalog, and may be missing.
const MEMBERS_FILE: &str = "members.json";

/// The directories of the log and of the checkpoints.
const LOG_DIR: &str = "log";
const CHECKPOINT_DIR: &str = "checkpoint";

/// The version of the directory's layout. A node refuses a version that it does not know.
const FORMAT: u32 = 2;

/// The version while the cluster has the first feature level: the only one that the first release opens. That release
/// would silently drop data stored at later levels.
const FORMAT_AT_FIRST_LEVEL: u32 = 1;

/// A data directory that this process has locked.
pub struct DataDir {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    /// The feature level that is recorded with the owner.
    feature_level: AtomicU32,
    _lock: DirLock,
}

/// The content of `node.json`.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    /// The highest feature level that the directory may hold data of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    feature_level: Option<u32>,
    #[serde(flatten)]
    owner: NodeIdentity,
    /// Covers the other fields: a changed id could make the node pass for another one. The first release writes none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checksum: Option<u32>,
}

/// An element of `members.json`.
#[derive(Serialize, Deserialize)]
struct SavedMember {
    id: u64,
    grpc: String,
    http: String,
    clients: String,
}

/// Returns the checksum of all fields of a JSON object but its checksum, however the text is laid out.
fn checksum_of(text: &str) -> serde_json::Result<u32> {
    let mut fields: BTreeMap<String, serde_json::Value> = serde_json::from_str(text)?;
    fields.remove("checksum");
    Ok(crc32c::crc32c(&serde_json::to_vec(&fields)?))
}

/// The node and the cluster that a directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    node_id: u64,
    /// The id that the configuration had for the node when it joined a running cluster, which gave it another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    configured_id: Option<u64>,
    /// Whether the node joined a running cluster.
    #[serde(default)]
    joined: bool,
    /// Whether the node was removed from its cluster.
    #[serde(default)]
    removed: bool,
    /// The cluster's id.
    pub cluster_id: String,
    /// The number of message shards that the cluster was formed with.
    pub shards: u32,
    /// Whether every node has joined; see [`crate::bootstrap`].
    pub formed: bool,
    /// Ids of the nodes that form the cluster, as long as this node may have groups to form with them. Empty after
    /// that, and in directories of older versions, which did not record them and whose groups are formed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub founders: BTreeSet<u64>,
    /// Whether the directory has ever had a log. If so, and there is none now, the log is lost.
    #[serde(default)]
    pub has_log: bool,
}

/// The former name of [`NodeIdentity`].
#[deprecated(note = "use `NodeIdentity`")]
pub type Owner = NodeIdentity;

/// Why a data directory is refused.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file operation failed.
    #[error("data_dir {dir}: cannot {doing}")]
    Io {
        /// The directory.
        dir: PathBuf,
        /// The operation that failed.
        doing: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process has locked it.
    #[error("data_dir {dir} is in use by another process; stop that one first, or write another data_dir")]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The file with its owner is unreadable.
    #[error(
        "{file} does not say whose directory this is; let a new node take the place of this one: run `skein cluster \
         replace` with its id"
    )]
    Unreadable {
        /// The file.
        file: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// A newer version wrote it.
    #[error(
        "data_dir {dir} has format {found}, and this version knows {FORMAT}; run the version that wrote \
        it, or a newer one"
    )]
    Newer {
        /// The directory.
        dir: PathBuf,
        /// The format it has.
        found: u32,
    },
    /// It holds data of a feature level that this version does not support.
    #[error(
        "this node is too old for data_dir {dir}: it supports feature levels up to {newest}, and its cluster has level \
         {level}; upgrade it",
        newest = FeatureLevel::NEWEST
    )]
    TooOld {
        /// The directory.
        dir: PathBuf,
        /// The level that it records.
        level: FeatureLevel,
    },
    /// It belongs to another node.
    #[error(
        "data_dir {dir} belongs to {owner}, and the configuration says {configured}; write that node's own data_dir"
    )]
    OtherNode {
        /// The directory.
        dir: PathBuf,
        /// The directory's owner.
        owner: String,
        /// This node, as configured.
        configured: String,
    },
    /// Its node was removed from the cluster.
    #[error(
        "data_dir {dir} belongs to node {node}, which was removed from its cluster and cannot come back; to let this \
         machine join again, delete the directory, run `skein cluster add`, and start with the token that it prints"
    )]
    Removed {
        /// The directory.
        dir: PathBuf,
        /// The node.
        node: u64,
    },
    /// It has data, but nothing says whose.
    #[error(
        "data_dir {dir} has no node.json but a log of some node: a node can join a cluster only with an empty \
         directory; restore node.json, or write another data_dir"
    )]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// The cluster has another number of shards.
    #[error(
        "data_dir {dir} belongs to a cluster of {found} shards, and the configuration says {configured}; \
         write cluster.shards = {found}, and add shards with `skein cluster shards`"
    )]
    OtherShards {
        /// The directory.
        dir: PathBuf,
        /// The count that the cluster was bootstrapped with.
        found: u32,
        /// The count in the configuration.
        configured: u32,
    },
}

impl DataDir {
    /// Locks the directory for this process, and creates it if there is none.
    ///
    /// # Errors
    /// See [`DataDirError`].
    pub fn open(dir: &Path, disk: Arc<dyn Disk>) -> Result<Self, DataDirError> {
        let failed = |doing| move |source| DataDirError::Io { dir: dir.to_owned(), doing, source };
        disk.create_private_dir(dir).map_err(failed("make it"))?;
        let lock = disk
            .lock_dir(dir)
            .map_err(failed("lock it"))?
            .ok_or_else(|| DataDirError::InUse { dir: dir.to_owned() })?;
        Ok(Self { dir: dir.to_owned(), disk, feature_level: AtomicU32::default(), _lock: lock })
    }

    /// Returns the identity of the directory's node. `None` for a fresh directory.
    ///
    /// # Errors
    /// If the directory belongs to another node, or its owner cannot be read.
    pub fn owner(
        &self,
        node: Option<NodeId>,
        shard_count: u32,
    ) -> Result<Option<NodeIdentity>, DataDirError> {
        self.checked_owner(node, Some(shard_count))
    }

    /// Like [`owner`](Self::owner). Without a `shard_count`, the directory may have any.
    pub(crate) fn checked_owner(
        &self,
        node: Option<NodeId>,
        shard_count: Option<u32>,
    ) -> Result<Option<NodeIdentity>, DataDirError> {
        let Some(owner) = self.read_identity()? else { return Ok(None) };
        let dir = self.dir.clone();
        if owner.removed {
            return Err(DataDirError::Removed { dir, node: owner.node_id });
        }
        let configured_id = if owner.joined { owner.configured_id } else { Some(owner.node_id) };
        if configured_id != node.map(NodeId::get) {
            let configured = node.map_or_else(|| "no node_id".to_owned(), |node| format!("node_id = {node}"));
            return Err(DataDirError::OtherNode { dir, owner: owner.describe(), configured });
        }
        // A node that joined got the number from the cluster.
        if let Some(configured) = shard_count.filter(|count| *count != owner.shards && !owner.joined) {
            return Err(DataDirError::OtherShards { dir, found: owner.shards, configured });
        }
        Ok(Some(owner))
    }

    fn read_identity(&self) -> Result<Option<NodeIdentity>, DataDirError> {
        let Some(text) = self.read(&self.dir.join(IDENTITY_FILE), "read node.json in it")? else {
            return Ok(None);
        };
        let (owner, level) = NodeIdentity::parse(&self.dir, &text)?;
        self.feature_level.store(level.get(), Ordering::Relaxed);
        Ok(Some(owner))
    }

    /// Returns the feature level that the directory records. Known once its [`owner`](Self::owner) was read.
    pub fn feature_level(&self) -> FeatureLevel {
        FeatureLevel::new(self.feature_level.load(Ordering::Relaxed))
    }

    /// Records, durably, that the cluster has reached a feature level: versions without it then refuse the directory.
    ///
    /// # Errors
    /// When the file system fails, or the directory has no owner.
    pub fn raise_feature_level(&self, level: FeatureLevel) -> Result<(), DataDirError> {
        let owner = self.read_identity()?.ok_or_else(|| DataDirError::NotEmpty { dir: self.dir.clone() })?;
        self.write_identity(&owner, level.max(self.feature_level()))
    }

    /// Returns the name under which this directory joins a cluster. It is drawn once: after one directory has joined
    /// with a token, no other one can.
    ///
    /// # Errors
    /// If the file system fails, or the directory has a log or a checkpoint.
    pub fn name(&self) -> Result<String, DataDirError> {
        self.name_from(&Random::real())
    }

    /// Like [`name`](Self::name), with this source of randomness.
    ///
    /// # Errors
    /// See [`name`](Self::name).
    pub fn name_from(&self, random: &Random) -> Result<String, DataDirError> {
        self.check_empty()?;
        let file = self.dir.join(NAME_FILE);
        if let Some(text) = self.read(&file, "read joining.json in it")? {
            return serde_json::from_str(&text).map_err(|source| DataDirError::Unreadable { file, source });
        }
        let name = random.name();
        self.write(NAME_FILE, &format!("{name:?}\n"), "write joining.json in it")?;
        Ok(name)
    }

    /// Refuses a directory with a log or a checkpoint.
    pub(crate) fn check_empty(&self) -> Result<(), DataDirError> {
        let unlisted = |source| DataDirError::Io { dir: self.dir.clone(), doing: "list it", source };
        let entries = self.disk.list(&self.dir).map_err(unlisted)?;
        if entries.iter().any(|entry| [LOG_DIR, CHECKPOINT_DIR].contains(&entry.as_str())) {
            return Err(DataDirError::NotEmpty { dir: self.dir.clone() });
        }
        Ok(())
    }

    pub(crate) fn read_text(&self, file: &str) -> Result<Option<String>, DataDirError> {
        self.read(&self.dir.join(file), "read a file in it")
    }

    pub(crate) fn write_text(&self, file: &str, text: &str) -> Result<(), DataDirError> {
        self.write(file, text, "write a file in it")
    }

    /// Returns the member list that was saved last, which is empty if none was.
    pub(crate) fn members(&self) -> Result<Members, DataDirError> {
        let doing = "read members.json in it";
        let Some(text) = self.read(&self.dir.join(MEMBERS_FILE), doing)? else { return Ok(Members::new()) };
        let saved: Vec<SavedMember> = serde_json::from_str(&text).map_err(|error| DataDirError::Io {
            dir: self.dir.clone(),
            doing,
            source: error.into(),
        })?;
        let member = |SavedMember { id, grpc, http, clients }| {
            (NodeId::new(id), NodeAddresses { grpc, http, clients })
        };
        Ok(saved.into_iter().map(member).collect())
    }

    pub(crate) fn save_members(&self, members: &Members) -> Result<(), DataDirError> {
        let saved = members.clone().into_iter();
        let saved: Vec<_> = saved
            .map(|(id, NodeAddresses { grpc, http, clients })| SavedMember {
                id: id.get(),
                grpc,
                http,
                clients,
            })
            .collect();
        let text = serde_json::to_string_pretty(&saved).expect("addresses are plain data");
        self.write(MEMBERS_FILE, &text, "write members.json in it")
    }

    /// Lets the connections keep their records of peers in this directory.
    pub(crate) fn attach_peer_records(
        &self,
        connections: Connections,
        identity: watch::Sender<Identity>,
    ) -> Result<Connections, DataDirError> {
        let doing = "read lost-nodes.json in it";
        connections.with_directory(&self.dir, identity).map_err(|source| DataDirError::Io {
            dir: self.dir.clone(),
            doing,
            source,
        })
    }

    fn read(&self, file: &Path, doing: &'static str) -> Result<Option<String>, DataDirError> {
        match disk::read_text_from(self.disk.as_ref(), file) {
            Ok(text) => Ok(Some(text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DataDirError::Io { dir: self.dir.clone(), doing, source }),
        }
    }

    fn write(&self, file: &str, text: &str, doing: &'static str) -> Result<(), DataDirError> {
        disk::replace_text(self.disk.as_ref(), &self.dir, file, text).map_err(|source| DataDirError::Io {
            dir: self.dir.clone(),
            doing,
            source,
        })
    }

    /// Records the identity of the directory's node, durably.
    ///
    /// # Errors
    /// When the file system fails.
    pub fn claim(&self, owner: &NodeIdentity) -> Result<(), DataDirError> {
        self.write_identity(owner, self.feature_level())
    }

    fn write_identity(&self, owner: &NodeIdentity, level: FeatureLevel) -> Result<(), DataDirError> {
        let feature_level = (level > FeatureLevel::FIRST).then_some(level.get());
        let format = if feature_level.is_some() { FORMAT } else { FORMAT_AT_FIRST_LEVEL };
        let mut file = IdentityFile { format, feature_level, owner: owner.clone(), checksum: None };
        file.checksum = serde_json::to_string(&file).and_then(|text| checksum_of(&text)).ok();
        let text = serde_json::to_string_pretty(&file).expect("an identity is plain data");
        self.write(IDENTITY_FILE, &text, "write node.json in it")?;
        self.feature_level.store(level.get(), Ordering::Relaxed);
        Ok(())
    }

    /// Returns the log's directory.
    pub fn log(&self) -> PathBuf {
        self.dir.join(LOG_DIR)
    }

    /// Returns the directory of the checkpoints.
    pub fn checkpoint(&self) -> PathBuf {
        self.dir.join(CHECKPOINT_DIR)
    }
}

impl NodeIdentity {
    /// Reads whose a directory is, without locking or changing it. `None` for a fresh one.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, DataDirError> {
        match disk::read_text_from(disk, &dir.join(IDENTITY_FILE)) {
            Ok(text) => Ok(Some(Self::parse(dir, &text)?.0)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => {
                Err(DataDirError::Io { dir: dir.to_owned(), doing: "read node.json in it", source })
            }
        }
    }

    fn parse(dir: &Path, text: &str) -> Result<(Self, FeatureLevel), DataDirError> {
        let unreadable = |source| DataDirError::Unreadable { file: dir.join(IDENTITY_FILE), source };
        let IdentityFile { format, feature_level, owner, checksum } =
            serde_json::from_str(text).map_err(unreadable)?;
        let level = FeatureLevel::new(feature_level.unwrap_or_default());
        if !(FORMAT_AT_FIRST_LEVEL..=FORMAT).contains(&format) {
            return Err(DataDirError::Newer { dir: dir.to_owned(), found: format });
        }
        if level > FeatureLevel::NEWEST {
            return Err(DataDirError::TooOld { dir: dir.to_owned(), level });
        }
        if checksum.is_some_and(|checksum| checksum_of(text).ok() != Some(checksum)) {
            return Err(unreadable(serde::de::Error::custom("it is damaged: its checksum is wrong")));
        }
        Ok((owner, level))
    }

    /// Returns the record of a node whose cluster is being formed by `founders`.
    pub fn new(node: NodeId, cluster_id: String, shards: u32, founders: BTreeSet<u64>) -> Self {
        Self {
            node_id: node.get(),
            configured_id: None,
            joined: false,
            removed: false,
            cluster_id,
            shards,
            formed: false,
            founders,
            has_log: false,
        }
    }

    /// Returns the record of a node that joined a cluster, where the configuration had another id for it, or none.
    pub fn joined(node: NodeId, configured: Option<NodeId>, cluster_id: String, shards: u32) -> Self {
        let configured_id = configured.map(NodeId::get);
        let fresh = Self::new(node, cluster_id, shards, BTreeSet::new());
        Self { configured_id, joined: true, formed: true, ..fresh }
    }

    /// Returns the node's id.
    pub const fn node(&self) -> NodeId {
        NodeId::new(self.node_id)
    }

    /// Whether the node joined a cluster that others had formed.
    pub const fn has_joined(&self) -> bool {
        self.joined
    }

    /// Returns the same record, marked as removed from its cluster.
    #[must_use]
    pub fn removed(self) -> Self {
        Self { removed: true, ..self }
    }

    fn describe(&self) -> String {
        match (self.joined, self.configured_id) {
            (true, Some(id)) => format!("node {}, which was configured as node_id = {id}", self.node_id),
            (true, None) => format!("node {}, which joined without a node_id", self.node_id),
            (false, _) => format!("node {}", self.node_id),
        }
    }
}

#[cfg(test)]
mod tests {
    use skein_node_env::disk::RealDisk;

    use super::*;

    #[test]
    fn a_directory_is_bound_to_its_node_and_cluster_and_to_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let (one, two) = (Some(NodeId::new(1)), Some(NodeId::new(2)));
        let data_dir = DataDir::open(dir.path(), Arc::clone(&disk)).unwrap();
        assert_eq!(data_dir.owner(one, 8).unwrap(), None);
        assert!(matches!(DataDir::open(dir.path(), Arc::clone(&disk)), Err(DataDirError::InUse { .. })));

        let owner = NodeIdentity::new(NodeId::new(1), "c0ffee".to_owned(), 8, [1, 2, 3].into());
        data_dir.claim(&owner).unwrap();
        drop(data_dir);
        let again = DataDir::open(dir.path(), disk).unwrap();
        assert_eq!(again.owner(one, 8).unwrap(), Some(owner));
        assert!(matches!(again.owner(two, 8), Err(DataDirError::OtherNode { .. })));
        assert!(matches!(again.owner(None, 8), Err(DataDirError::OtherNode { .. })));
        assert!(matches!(again.owner(one, 9), Err(DataDirError::OtherShards { found: 8, .. })));
    }

    #[test]
    fn no_flipped_bit_gives_a_directory_another_owner() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), Arc::new(RealDisk)).unwrap();
        let owner = NodeIdentity::joined(NodeId::new(4), None, "c0ffee".to_owned(), 8);
        data_dir.claim(&owner).unwrap();
        let text = disk::read_text(&dir.path().join(IDENTITY_FILE)).unwrap();
        for at in 0..text.len() {
            let mut flipped = text.clone().into_bytes();
            flipped[at] ^= 1;
            data_dir
                .write(IDENTITY_FILE, &String::from_utf8(flipped).unwrap(), "write node.json in it")
                .unwrap();
            assert!(
                data_dir.owner(None, 8).ok().is_none_or(|read| read.as_ref() == Some(&owner)),
                "byte {at}"
            );
        }
    }

    #[test]
    fn a_directory_of_an_older_version_has_no_groups_to_form_and_may_have_no_log() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), Arc::new(RealDisk)).unwrap();
        let older = r#"{"format": 1, "node_id": 1, "cluster_id": "c0ffee", "shards": 8, "formed": true}"#;
        data_dir.write(IDENTITY_FILE, older, "write node.json in it").unwrap();
        let owner = data_dir.owner(Some(NodeId::new(1)), 8).unwrap().unwrap();
        assert!(owner.founders.is_empty() && !owner.has_log);
    }

    #[test]
    fn a_directory_keeps_its_feature_level_and_is_refused_by_versions_without_it() {
        let dir = tempfile::tempdir().unwrap();
        let open = || DataDir::open(dir.path(), Arc::new(RealDisk)).unwrap();
        let format = || {
            let text = disk::read_text(&dir.path().join(IDENTITY_FILE)).unwrap();
            serde_json::from_str::<serde_json::Value>(&text).unwrap()["format"].clone()
        };
        let (one, owner) =
            (Some(NodeId::new(1)), NodeIdentity::new(NodeId::new(1), "c0ffee".to_owned(), 8, [1].into()));
        let data_dir = open();
        data_dir.claim(&owner).unwrap();
        assert_eq!(format(), 1, "the first release opens it");
        data_dir.raise_feature_level(FeatureLevel::PARKING).unwrap();
        data_dir.claim(&owner).unwrap();
        assert_eq!(format(), 2, "the first release refuses it");
        drop(data_dir);

        let data_dir = open();
        assert_eq!(data_dir.owner(one, 8).unwrap(), Some(owner));
        assert_eq!(data_dir.feature_level(), FeatureLevel::PARKING);
        data_dir.raise_feature_level(FeatureLevel::new(FeatureLevel::NEWEST.get() + 1)).unwrap();
        assert!(matches!(data_dir.owner(one, 8), Err(DataDirError::TooOld { .. })));
    }

    #[test]
    fn a_directory_joins_under_one_name_and_is_of_no_use_once_its_node_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path(), Arc::new(RealDisk)).unwrap();
        let name = data_dir.name().unwrap();
        assert_eq!(data_dir.name().unwrap(), name);
        std::fs::create_dir(data_dir.log()).unwrap();
        assert!(matches!(data_dir.name(), Err(DataDirError::NotEmpty { .. })));
        let configured = Some(NodeId::new(3));
        let owner = NodeIdentity::joined(NodeId::new(4), configured, "c0ffee".to_owned(), 8);
        data_dir.claim(&owner).unwrap();
        // The configuration may have another number of shards: the cluster told the node its own.
        assert_eq!(data_dir.owner(configured, 9).unwrap(), Some(owner.clone()));
        let refused = data_dir.owner(Some(NodeId::new(4)), 8).unwrap_err().to_string();
        assert!(refused.contains("belongs to node 4, which was configured as node_id = 3"), "{refused}");
        data_dir.claim(&owner.removed()).unwrap();
        assert!(matches!(data_dir.owner(configured, 8), Err(DataDirError::Removed { node: 4, .. })));
    }
}
