//! The record that a data directory belongs to a standby, and to which archive and members.

use std::io;

use anyhow::ensure;
use skein_node_config::{ArchiveConfig, NodeConfig};
use skein_node_env::Env;
use skein_node_peer::cluster_ids;

use crate::datadir::{DataDir, DataDirError, NodeIdentity};

/// It has a line each for the directory's name, for its node and members, and for the archive's id once that is known.
/// It is empty after a promotion.
const FILE: &str = "standby";

pub(in crate::node) struct StandbyDir {
    /// A promotion names directories, so that an empty one never takes the place of one that has voted.
    pub name: String,
    /// They decide which shards the node has.
    members: String,
}

impl StandbyDir {
    /// Returns `None` unless the node starts as a standby. Refuses a directory of the other kind.
    pub(in crate::node) fn open<'a>(
        env: &Env,
        config: &'a NodeConfig,
        dir: &DataDir,
        owner: Option<&NodeIdentity>,
    ) -> Result<Option<(&'a ArchiveConfig, Self)>, DataDirError> {
        let refuse = |why: &str| {
            let (dir, source) = (config.base.data_dir.clone(), io::Error::other(why));
            Err(DataDirError::Io { dir, doing: "use it with this configuration", source })
        };
        let saved = dir.read_text(FILE)?.unwrap_or_default();
        let archive = match (config.archive.as_ref().filter(|archive| archive.standby.is_some()), owner) {
            (Some(archive), None) => archive,
            (Some(_), Some(owner)) if cluster_ids::for_clients(&owner.cluster_id) == owner.cluster_id => {
                return refuse(
                    "it belongs to a cluster, and a node with archive.standby begins with an empty one",
                );
            }
            (None, None) if !saved.is_empty() => {
                return refuse(
                    "it belongs to a standby; keep archive.standby, and run `skein-node archive promote`",
                );
            }
            _ => return Ok(None),
        };
        let ids: Vec<_> = config.base.members.keys().map(ToString::to_string).collect();
        let members = format!("node {} of {}", config.base.node.map_or(0, |node| node.get()), ids.join(", "));
        let mut lines = saved.lines();
        let Some((name, followed_as)) = lines.next().zip(lines.next()) else {
            dir.check_empty()?;
            let name = env.random().name();
            dir.write_text(FILE, &format!("{name}\n{members}\n"))?;
            return Ok(Some((archive, Self { name, members })));
        };
        if followed_as != members {
            return refuse(&format!(
                "it has followed the archive as {followed_as}; {members} needs an empty one"
            ));
        }
        Ok(Some((archive, Self { name: name.to_owned(), members })))
    }

    /// Records the first archive, and refuses any other.
    pub(super) fn check_archive(&self, dir: &DataDir, found: &str) -> anyhow::Result<()> {
        match dir.read_text(FILE)?.unwrap_or_default().lines().nth(2) {
            Some(followed) => ensure!(
                followed == found,
                "this node has followed another archive; correct archive.url, or start it with an empty data_dir"
            ),
            None => dir.write_text(FILE, &format!("{}\n{}\n{found}\n", self.name, self.members))?,
        }
        Ok(())
    }

    pub(super) fn clear(dir: &DataDir) -> Result<(), DataDirError> {
        dir.write_text(FILE, "")
    }
}
