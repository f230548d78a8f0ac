//! The settings for placing replicas: the node's zone, and when the planner repairs and adds shards.

use std::time::Duration;

use serde::Deserialize;
use skein_proto::limits::SHARDS_MAX;
use toml::Spanned;

use super::values::{Contradiction, refuse};

/// The length of a Kubernetes label's value.
const ZONE_BYTES_MAX: usize = 63;

/// A restart and an election must fit into this.
const DEAD_NODE_AFTER_S_MIN: u64 = 3;

/// The default of `cluster.shards` up to release 0.3. It still holds among founders of which one insists on it.
pub(super) const FORMER_DEFAULT_SHARDS: u32 = 8;

/// The fewest shards of a new cluster by default: a lone founder is usually joined by two more nodes.
pub(super) const DEFAULT_SHARDS_MIN: u32 = 3;

/// The upper bound of the default of `cluster.shards_per_node`.
const SHARDS_PER_NODE_MAX: u32 = 16;

/// `node.zone`, `cluster.dead_node_after_s` and `cluster.shards_per_node`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementConfig {
    zone: Option<String>,
    dead_node_after_s: u64,
    shards_per_node: Option<u32>,
    /// The default of `shards_per_node`, if `cluster.shards` is not set either.
    shards_for_threads: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeFile {
    pub(super) zone: Option<Spanned<String>>,
}

impl Default for PlacementConfig {
    fn default() -> Self {
        Self { zone: None, dead_node_after_s: 600, shards_per_node: None, shards_for_threads: None }
    }
}

impl PlacementConfig {
    /// Returns the node's zone.
    pub fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    /// Returns how long a node may be away before its replicas are rebuilt elsewhere; `None` for no limit.
    pub fn dead_node_after(&self) -> Option<Duration> {
        (self.dead_node_after_s > 0).then(|| Duration::from_secs(self.dead_node_after_s))
    }

    /// Returns how many shards a growing cluster gets for each node. By default, one whose operator has chosen
    /// few shards gets no more.
    pub fn shards_per_node(&self, initial_shard_count: u32) -> u32 {
        self.shards_per_node_in(initial_shard_count, false)
    }

    /// Like [`Self::shards_per_node`]. `is_default` tells that no node is known to set `cluster.shards`.
    #[doc(hidden)]
    pub fn shards_per_node_in(&self, initial_shard_count: u32, is_default: bool) -> u32 {
        let for_threads = self.shards_for_threads.unwrap_or_default();
        self.shards_per_node.unwrap_or(match initial_shard_count {
            FORMER_DEFAULT_SHARDS.. => for_threads.max(2),
            // Only these can be the default, also if the founders that chose another number are gone.
            3 | 5 | 7 if is_default => for_threads,
            _ => 0,
        })
    }

    /// Returns how many shards the first layout of so many nodes like this one should have. `None` on a small machine,
    /// and if the operator has given any number of shards.
    #[doc(hidden)]
    pub fn first_shard_count(&self, node_count: u32) -> Option<u32> {
        let per_node =
            self.shards_for_threads.filter(|count| *count > 1 && self.shards_per_node.is_none())?;
        Some(per_node.saturating_mul(node_count).min(SHARDS_MAX))
    }

    /// Lets the node lead a shard for every two threads.
    pub(super) fn size_for(&mut self, threads: usize) {
        let count = u32::try_from(threads / 2).unwrap_or(u32::MAX);
        self.shards_for_threads = Some(count.clamp(1, SHARDS_PER_NODE_MAX));
    }

    /// Returns whether this node leaves `cluster.shards` unset.
    #[doc(hidden)]
    pub const fn has_default_shards(&self) -> bool {
        self.shards_for_threads.is_some()
    }

    /// Sets the node's zone.
    ///
    /// # Errors
    /// When the name is malformed. As for all setters here, the message follows the name of the setting.
    pub fn set_zone(&mut self, zone: &str) -> Result<(), String> {
        let is_plain = zone.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || !(1..=ZONE_BYTES_MAX).contains(&zone.len()) {
            return Err(format!("is {zone:?}; write 1 to {ZONE_BYTES_MAX} letters, digits, '-', '_' or '.'"));
        }
        self.zone = Some(zone.to_owned());
        Ok(())
    }

    /// Sets [`dead_node_after`](Self::dead_node_after); 0 for no limit.
    ///
    /// # Errors
    /// When the time is too short.
    pub fn set_dead_node_after_s(&mut self, seconds: u64) -> Result<(), String> {
        if (1..DEAD_NODE_AFTER_S_MIN).contains(&seconds) {
            return Err(format!("is {seconds}; write at least {DEAD_NODE_AFTER_S_MIN}, or 0 for never"));
        }
        self.dead_node_after_s = seconds;
        Ok(())
    }

    /// Sets [`shards_per_node`](Self::shards_per_node).
    ///
    /// # Errors
    /// When no cluster can have that many.
    pub fn set_shards_per_node(&mut self, count: u32) -> Result<(), String> {
        if count > SHARDS_MAX {
            return Err(format!("is {count}; write at most {SHARDS_MAX}, or 0 to add no shards"));
        }
        self.shards_per_node = Some(count);
        Ok(())
    }

    pub(super) fn check(
        node: &NodeFile,
        dead_node_after_s: Option<&Spanned<u64>>,
        shards_per_node: Option<&Spanned<u32>>,
    ) -> Result<Self, Contradiction> {
        let mut config = Self::default();
        if let Some(zone) = &node.zone {
            config.set_zone(zone.get_ref()).or_else(|why| refuse(zone, format!("node.zone {why}")))?;
        }
        if let Some(seconds) = dead_node_after_s {
            let set = config.set_dead_node_after_s(*seconds.get_ref());
            set.or_else(|why| refuse(seconds, format!("cluster.dead_node_after_s {why}")))?;
        }
        if let Some(count) = shards_per_node {
            let set = config.set_shards_per_node(*count.get_ref());
            set.or_else(|why| refuse(count, format!("cluster.shards_per_node {why}")))?;
        }
        Ok(config)
    }
}
