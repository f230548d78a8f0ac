//! Describes the cluster that a test wants.

use std::env;

use crate::{mount::DiskKind, network::Network};

/// The default number of nodes: the fewest that survive the loss of one.
const NODES: u64 = 3;

/// The default number of message shards: more than nodes would choose, so that each node leads several.
const SHARDS: u32 = 8;

/// The settings of a node without page memory: it reads the locations of all messages from checkpoints.
pub const NO_PAGE_MEMORY: &str = "[runtime]\npage_memory_bytes = 0\n";

/// The environment variable that keeps a node from raising the feature level. A new cluster stays at the first level.
pub const HOLD_LEVEL: (&str, &str) = ("SKEIN_AUTO_RAISE_FEATURE_LEVEL", "false");

/// Among a setup's variables, this makes its cluster secure. In a test's environment, it makes that the default.
const SECURE: (&str, &str) = ("SKEIN_TEST_SECURE", "1");

/// Among a setup's variables, this keeps the harness from setting `raft.failure_timeout_ms`.
const DEFAULT_TIMERS: (&str, &str) = ("SKEIN_TEST_DEFAULT_TIMERS", "1");

/// Among a setup's variables, this lists the zones of its nodes.
const ZONES: &str = "SKEIN_TEST_ZONES";

/// Longer than any test keeps a link cut.
const NEVER_MS: u64 = 120_000;

/// The cluster that a test wants.
#[derive(Debug, Clone)]
pub struct Setup {
    /// How many nodes, numbered from 1.
    pub node_count: u64,
    /// Message shards; 0 leaves their number to the nodes.
    pub shards: u32,
    /// More lines for every node's configuration: keys of `cluster`, then whole sections other than `listen`.
    pub settings: String,
    /// The kind of disk for each node's data directory.
    pub disk: DiskKind,
    /// Whether nodes connect to each other through [`Links`](crate::links::Links), which can be cut.
    pub links: bool,
    /// Whether nodes run on a [`Machine`](crate::machine::Machine) that can be changed.
    pub machines: bool,
    /// Whether nodes have hosts of their own, on a [`Network`] that can drop packets.
    pub network: bool,
    /// Environment variables of the nodes, besides those of this process.
    pub variables: Vec<(&'static str, &'static str)>,
}

impl Default for Setup {
    fn default() -> Self {
        let is_secure = env::var(SECURE.0).is_ok_and(|value| value == SECURE.1);
        Self {
            node_count: NODES,
            shards: SHARDS,
            settings: String::new(),
            disk: DiskKind::Shared,
            links: false,
            machines: false,
            network: false,
            variables: is_secure.then_some(SECURE).into_iter().collect(),
        }
    }
}

impl Setup {
    /// Returns a setup with an election timeout of at least 6 s: for tests in which no node fails and no call is
    /// retried. If the machine freezes for a moment, no leader changes.
    pub fn patient() -> Self {
        let settings = "[raft]\nelection_min_ms = 6000\nelection_max_ms = 9000\n".to_owned();
        Self { settings, ..Self::default() }
    }

    /// Returns the default setup with TLS, and with authentication required.
    pub fn secure() -> Self {
        Self::default().secured()
    }

    /// Returns this setup with TLS, and with authentication required. This adds to `variables`, so set those first.
    #[must_use]
    pub fn secured(mut self) -> Self {
        self.variables.push(SECURE);
        self
    }

    /// Whether the cluster has TLS, and requires authentication.
    pub fn is_secure(&self) -> bool {
        self.variables.contains(&SECURE)
    }

    /// Returns this setup with the failure detector's default timers. Otherwise nodes get
    /// `raft.failure_timeout_ms = 1000`, unless `settings` has timers. This adds to `variables`, so set those first.
    #[must_use]
    pub fn with_default_timers(mut self) -> Self {
        self.variables.push(DEFAULT_TIMERS);
        self
    }

    /// Returns this setup with a failure timeout that no test reaches. No third node then bridges a link that is cut,
    /// and a silent node is left to Raft's timers. Set `settings` first.
    #[must_use]
    pub fn without_failure_timeout(self) -> Self {
        Self { settings: super::timers::with_timeout(&self.settings, NEVER_MS), ..self }
    }

    /// Returns this setup with zones, such as `"a,b,c"`, which are assigned round-robin by node id, also to nodes that
    /// join later. This adds to `variables`, so set those first.
    #[must_use]
    pub fn in_zones(mut self, zones: &'static str) -> Self {
        self.variables.push((ZONES, zones));
        self
    }

    pub(super) fn zones(&self) -> Vec<&'static str> {
        let lists = self.variables.iter().filter(|(name, _)| *name == ZONES);
        lists.flat_map(|(_, zones)| zones.split(',')).collect()
    }

    pub(super) fn has_default_timers(&self) -> bool {
        self.variables.contains(&DEFAULT_TIMERS)
    }

    /// Returns why this machine cannot run such a cluster; `None` if it can.
    pub fn unavailable(&self) -> Option<String> {
        self.disk.unavailable().or_else(|| self.network.then(Network::unavailable).flatten())
    }
}

/// Adds a line to a section of a node's settings, which may lack that section.
pub(super) fn add_setting(settings: &str, section: &str, line: &str) -> String {
    let header = format!("[{section}]\n");
    match settings.split_once(&header) {
        Some((before, after)) => format!("{before}{header}{line}\n{after}"),
        None => format!("{settings}\n{header}{line}\n"),
    }
}
