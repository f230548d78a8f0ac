//! A directory that a node finds in the place of its own, and must refuse.

use std::{io, path::Path};

use serde_json::Value;
use skein_node::{bootstrap::BootstrapError, datadir::DataDirError, joining::JoinError, node::StartError};
use skein_node_env::disk;

use crate::{
    disk::Storage,
    network::Host,
    trace,
    world::{DATA_DIR, Directory},
};

/// The file by which a node claims its directory.
const IDENTITY_FILE: &str = "node.json";

/// Part of the error of a node whose peers belong to another cluster. A running node has it only as text.
const OTHER_CLUSTER: &str = "If this node has another cluster's volume";

pub(super) struct Mount {
    pub(super) directory: Directory,
    pub(super) storage: Storage,
}

impl Mount {
    pub(super) fn new(directory: Directory, node: Host, own: &Storage, neighbour: &Storage) -> Self {
        let storage = match directory {
            Directory::Empty => Storage::new(node),
            Directory::OfOtherNode => neighbour.duplicate(),
            Directory::OfOtherCluster => {
                // A second cluster would confuse the checks, which follow one history of each shard.
                let copy = own.duplicate();
                change_cluster_id(&copy).expect("a founder's directory names its cluster");
                copy
            }
        };
        Self { directory, storage }
    }

    /// Whether a node has exited because it refuses this directory.
    pub(super) fn is_refused_by(&self, error: &anyhow::Error) -> bool {
        let (counter, is_refused) = match self.directory {
            Directory::Empty => (
                "empty directories refused",
                matches!(
                    error.downcast_ref(),
                    Some(StartError::Formation(
                        BootstrapError::LostDirectory { .. } | BootstrapError::Removed { .. }
                    ))
                ),
            ),
            Directory::OfOtherNode => (
                "directories of other nodes refused",
                matches!(
                    error.downcast_ref(),
                    Some(StartError::Join(JoinError::DataDir(
                        DataDirError::OtherNode { .. } | DataDirError::Removed { .. }
                    )))
                ),
            ),
            Directory::OfOtherCluster => {
                ("directories of other clusters refused", format!("{error:#}").contains(OTHER_CLUSTER))
            }
        };
        trace::count(counter, usize::from(is_refused));
        is_refused
    }

    /// Whether the directory was empty, and a node has taken it.
    pub(super) fn is_claimed(&self) -> bool {
        let names = || self.storage.disk().list(Path::new(DATA_DIR)).unwrap_or_default();
        self.directory == Directory::Empty && names().iter().any(|name| name == IDENTITY_FILE)
    }
}

fn change_cluster_id(storage: &Storage) -> io::Result<()> {
    let (files, dir) = (storage.files(), Path::new(DATA_DIR));
    let mut identity: Value = serde_json::from_str(&disk::read_text_from(files, &dir.join(IDENTITY_FILE))?)?;
    identity["cluster_id"] = "other".into();
    identity["checksum"] = Value::Null;
    disk::replace_text(files, dir, IDENTITY_FILE, &identity.to_string())
}
