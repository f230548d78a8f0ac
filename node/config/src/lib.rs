//! A node's configuration: one TOML file, read once, checked once.

mod advertise;
mod amqp;
mod archive;
mod base;
mod file;
mod http;
mod issuers;
mod kafka;
mod listeners;
mod logins;
mod memory;
mod node_config;
mod paths;
mod placement;
mod port;
mod raft;
mod security;
mod values;

use std::path::{Path, PathBuf};

use skein_node_env::disk;
pub use skein_node_tls::{TlsConfig, TlsMode};
use skein_proto::ids::NodeId;

#[doc(hidden)]
pub use self::archive::{ArchiveConfig, ArchiveLocation, S3Location};
#[doc(hidden)]
pub use self::memory::memory_limit_bytes;
pub use self::{
    amqp::{AmqpConfig, Guest},
    base::{Config, Limits, LogConfig},
    http::HttpConfig,
    issuers::{Claim, ConsoleClient, IssuerConfig, UserRule},
    kafka::KafkaConfig,
    listeners::{ListenerConfig, ListenerProtocol},
    logins::{ListenerPolicy, LoginMethod, Logins},
    node_config::{NodeConfig, PeerPortError, ServiceLimits},
    placement::PlacementConfig,
    port::{ClientTls, PortConfig, Proxies},
    security::{AuthConfig, CertificateRule, JwtConfig},
};
use self::{archive::OnlyArchive, file::File, paths::Paths, values::Contradiction};

/// The longest line or message that an error repeats whole.
const QUOTED_BYTES_MAX: usize = 1_000;

/// Why a configuration is refused. The message names the file and line and says what to write instead.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the configuration {path} cannot be read")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// Not TOML, or a field that does not exist or has the wrong type.
    #[error("the configuration {path} is refused")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The parse error, with its line.
        source: Box<toml::de::Error>,
    },
    /// A value that is out of range or contradicts another one.
    #[error("{path}:{line}: {message}")]
    Contradiction {
        /// The file.
        path: PathBuf,
        /// The line, counted from 1.
        line: usize,
        /// What is wrong and what to write instead.
        message: String,
    },
}

impl Config {
    /// Reads and checks a file. `given` is the id that the node was started with, if any; the file may leave it out.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(path: &Path, given: Option<NodeId>) -> Result<Self, ConfigError> {
        Self::parse(path, &read(path)?, given)
    }

    /// Checks a configuration's text; `path` is for messages.
    ///
    /// # Errors
    /// See [`ConfigError`]. A setting that only [`NodeConfig`] can hold is refused, so that it is not lost.
    pub fn parse(path: &Path, text: &str, given: Option<NodeId>) -> Result<Self, ConfigError> {
        parse_with(path, text, |file: File| file.check_base_only(given))
    }
}

impl NodeConfig {
    /// Reads and checks a file. `given` is the id that the node was started with, if any; the file may leave it out.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn load(path: &Path, given: Option<NodeId>) -> Result<Self, ConfigError> {
        Self::parse(path, &read(path)?, given)
    }

    /// Checks a configuration's text; `path` is for messages, and relative paths in `[tls]` and `[auth]` begin at its
    /// directory.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn parse(path: &Path, text: &str, given: Option<NodeId>) -> Result<Self, ConfigError> {
        let dir = path.parent().unwrap_or(Path::new(""));
        parse_with(path, text, |file: File| file.check_all(dir, given))
    }
}

impl ArchiveConfig {
    /// Reads this section alone from a node's configuration, or from a file that has nothing else.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Self::parse(path, &read(path)?)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let paths = Paths { dir: path.parent().unwrap_or(Path::new("")), node: None };
        parse_with(path, text, |file: OnlyArchive| file.archive.check(&paths))
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    disk::read_text(path).map_err(|source| ConfigError::Unreadable { path: path.to_owned(), source })
}

fn parse_with<F: serde::de::DeserializeOwned, T>(
    path: &Path,
    text: &str,
    check: impl FnOnce(F) -> Result<T, Contradiction>,
) -> Result<T, ConfigError> {
    let refuse = |at: usize, message: &str| {
        let line = 1 + text.bytes().take(at).filter(|byte| *byte == b'\n').count();
        ConfigError::Contradiction { path: path.to_owned(), line, message: shortened(message) }
    };
    let file: F = toml::from_str(text).map_err(|source| {
        // The library's error quotes the whole line.
        match text.lines().any(|line| line.len() > QUOTED_BYTES_MAX)
            || source.message().len() > QUOTED_BYTES_MAX
        {
            true => refuse(source.span().map_or(0, |at| at.start), source.message()),
            false => ConfigError::Malformed { path: path.to_owned(), source: Box::new(source) },
        }
    })?;
    check(file).map_err(|Contradiction { at, message }| refuse(at.start, &message))
}

/// Leaves out the middle of a message that quotes a long value.
fn shortened(message: &str) -> String {
    if message.len() <= QUOTED_BYTES_MAX {
        return message.to_owned();
    }
    let (head, tail) = (QUOTED_BYTES_MAX / 4, message.len() - QUOTED_BYTES_MAX / 4);
    format!(
        "{}…{}",
        &message[..message.floor_char_boundary(head)],
        &message[message.ceil_char_boundary(tail)..]
    )
}

#[cfg(test)]
mod tests {
    use skein_node_core::broker::NodeAddresses;

    use super::*;

    const GOOD: &str = r#"
node_id = 1
data_dir = "/var/lib/skein"
[listen]
grpc = "127.0.0.1:7101"
http = "127.0.0.1:7201"
[cluster]
members = [
  { node_id = 1, grpc = "127.0.0.1:7101", http = "127.0.0.1:7201" },
  { node_id = 2, grpc = "127.0.0.1:7102", http = "127.0.0.1:7202" },
  { node_id = 3, grpc = "127.0.0.1:7103", http = "127.0.0.1:7203" },
]
"#;

    fn parse(text: &str) -> Result<Config, String> {
        parse_as(None, text)
    }

    #[test]
    fn an_error_is_short_however_long_the_file_is() {
        let long = "é".repeat(100_000);
        for text in
            [long.clone(), format!("\"{long}\" = 1\n{GOOD}"), GOOD.replacen("127.0.0.1:7101", &long, 1)]
        {
            let said = parse(&text).unwrap_err();
            assert!(said.starts_with("node.toml:") && said.len() < 700, "{}", said.len());
        }
        let endless = Config::load(Path::new("/dev/zero"), None).unwrap_err();
        assert!(format!("{:#}", anyhow::Error::from(endless)).ends_with("it has more than 1 MiB"));
    }

    fn parse_as(given: Option<u64>, text: &str) -> Result<Config, String> {
        Config::parse(Path::new("node.toml"), text, given.map(NodeId::new))
            .map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }

    #[test]
    fn the_example_is_accepted_and_says_what_the_defaults_are() {
        let example = include_str!("../../../deploy/node.example.toml");
        let with_defaults = parse(GOOD).unwrap();
        assert_eq!(parse(example).unwrap(), with_defaults);
        assert_eq!(with_defaults.shard_count, 8);
        assert!(with_defaults.auto_raise_feature_level);
        let held = GOOD.replace("[cluster]", "[cluster]\nauto_raise_feature_level = false");
        assert!(!parse(&held).unwrap().auto_raise_feature_level);
    }

    /// `cluster-tests/manual` checks that the example lacks no setting.
    #[test]
    fn every_default_in_the_example_is_the_real_one() {
        let is_toml = |line: &&str| line.starts_with('[') || line.split(' ').nth(1) == Some("=");
        let example = include_str!("../../../deploy/node.example.toml");
        // A port for peers would need other addresses in `cluster.members`, and `[advertise]` a node that joins.
        let sections = example.split("\n\n").filter(|section| !section.contains("# [advertise]\n"));
        let lines: Vec<_> =
            sections.flat_map(str::lines).filter(|line| !line.starts_with("# peer =")).collect();
        let uncommented = |has_defaults: bool| {
            let is_wanted = |line: &&str| has_defaults || line.starts_with('[') || line.ends_with("example");
            let mut text = String::new();
            for &line in &lines {
                text += line.strip_prefix("# ").filter(is_toml).filter(is_wanted).unwrap_or(line);
                text.push('\n');
            }
            let mut config = parse_all(&text).unwrap();
            // These two get their defaults only where they are used.
            config.failure_timeout = Some(config.failure_timeout());
            config.auth.jwt.as_mut().unwrap().user_claim.get_or_insert_with(|| "sub".to_owned());
            config
        };
        assert_eq!(uncommented(true), uncommented(false));
    }

    #[test]
    fn the_settings_for_placement_are_checked() {
        let placement = |lines: &str| {
            let text = GOOD.replace("[cluster]", lines);
            assert_eq!(parse(&text).is_ok(), text == GOOD, "Config must not lose {lines}");
            NodeConfig::parse(Path::new("node.toml"), &text, None).map(|config| config.placement)
        };
        let default = placement("[cluster]").unwrap();
        assert_eq!(default.dead_node_after().unwrap().as_secs(), 600);
        let set =
            placement("[node]\nzone = 'eu-1.A_b'\n[cluster]\ndead_node_after_s = 0\nshards_per_node = 3")
                .unwrap();
        assert_eq!((set.zone(), set.dead_node_after(), set.shards_per_node(1)), (Some("eu-1.A_b"), None, 3));
        for (lines, expected) in [
            ("[node]\nzone = ''\n[cluster]", ":8: node.zone is"),
            ("[node]\nzone = 'a b'\n[cluster]", ":8: node.zone is"),
            ("[cluster]\ndead_node_after_s = 2", ":8: cluster.dead_node_after_s is 2"),
            ("[cluster]\nshards_per_node = 257", ":8: cluster.shards_per_node is 257"),
        ] {
            let refused = placement(lines).unwrap_err().to_string();
            assert!(refused.contains(expected), "{refused}");
        }
    }

    #[test]
    fn shards_follow_the_threads_unless_a_number_is_given() {
        let placement = |threads: u32, line: &str| {
            let text =
                GOOD.replace("[cluster]", &format!("[runtime]\nthreads = {threads}\n[cluster]\n{line}"));
            NodeConfig::parse(Path::new("node.toml"), &text, None).unwrap().placement
        };
        for (threads, line, per_node, at_first) in [
            (1, "", 2, None),
            (3, "", 2, None),
            (5, "", 2, Some(6)),
            (8, "", 4, Some(12)),
            (1_024, "", 16, Some(48)),
            (8, "shards = 8", 2, None),
            (8, "shards_per_node = 0", 0, None),
        ] {
            let placement = placement(threads, line);
            assert_eq!((placement.shards_per_node(8), placement.first_shard_count(3)), (per_node, at_first));
        }
        assert_eq!(placement(8, "shards = 7").shards_per_node(7), 0);
        assert_eq!(placement(64, "").first_shard_count(33), Some(256));
        let by_default = |threads, initial| placement(threads, "").shards_per_node_in(initial, true);
        assert_eq!([1, 3, 4, 8].map(|threads| by_default(threads, 3)), [1, 1, 2, 4]);
        assert_eq!([1, 4, 5].map(|initial| by_default(1, initial)), [0, 0, 1]);
        assert_eq!(placement(8, "").shards_per_node(3), 0);
    }

    #[test]
    fn a_new_cluster_gets_a_shard_for_each_founder_unless_a_number_is_given() {
        let mut config = parse_all(GOOD).unwrap();
        for (founders, shards) in [(1, 3), (3, 3), (5, 5), (7, 7)] {
            let members = (1..=founders).map(|id| (NodeId::new(id), NodeAddresses::default()));
            config.base.members = members.collect();
            assert_eq!(config.default_shard_count(), Some(shards));
        }
        config.base.shard_count = 2;
        let written = parse_all(&GOOD.replace("[cluster]", "[cluster]\nshards = 8")).unwrap();
        assert_eq!((config.default_shard_count(), written.default_shard_count()), (None, None));
    }

    #[test]
    fn the_files_that_nodes_share_leave_the_id_to_whoever_starts_them() {
        for shared in [
            include_str!("../../../deploy/compose.toml"),
            include_str!("../../../deploy/kubernetes/node.toml"),
        ] {
            for node_id in 1..=3 {
                let config = parse_as(Some(node_id), shared).unwrap();
                assert_eq!(config.node, Some(NodeId::new(node_id)));
                assert_eq!(config.advertised, config.members[&NodeId::new(node_id)]);
            }
            // A node that joins later has addresses of the same form.
            let joins = parse_as(Some(4), shared).unwrap();
            let third = &joins.members[&NodeId::new(3)];
            let as_third =
                |address: &str| address.replacen("skein-4", "skein-3", 1).replace(":7104", ":7103");
            let NodeAddresses { grpc, http, clients } = joins.advertised;
            assert_eq!((joins.node, &as_third(&grpc), &as_third(&http)), (None, &third.grpc, &third.http));
            assert_eq!((as_third(&clients), clients == third.clients), (third.clients.clone(), false));
            assert!(parse(shared).unwrap_err().contains("start the node with --node-id or SKEIN_NODE_ID"));
        }
    }

    #[test]
    fn the_id_comes_from_the_file_or_from_whoever_starts_the_node() {
        let shared = GOOD.replace("node_id = 1\ndata", "data");
        assert_eq!(parse_as(Some(2), &shared).unwrap().node, Some(NodeId::new(2)));
        assert_eq!(parse_as(Some(1), GOOD).unwrap(), parse(GOOD).unwrap());
        let refusals = [
            (
                parse(&shared),
                "node.toml:1: node_id is missing; write it here, or start the node with --node-id",
            ),
            (parse_as(Some(2), GOOD), "node.toml:2: node_id is 1 here, and 2 by --node-id or SKEIN_NODE_ID"),
            (
                parse_as(Some(4), &shared),
                "node.toml:1: node_id is 4 by --node-id or SKEIN_NODE_ID, which cluster.members does not list",
            ),
        ];
        for (refused, expected) in refusals {
            let refused = refused.unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
    }

    #[test]
    fn members_have_names_and_tell_clients_another_one_if_need_be() {
        let named = GOOD.replace("grpc = \"127.0.0.1:7102\"", "grpc = \"skein-2.nodes:7102\"");
        let member = |text: &str| parse(text).unwrap().members[&NodeId::new(2)].clone();
        assert_eq!(member(&named).clients, "skein-2.nodes:7102");
        let outside = named.replace(":7202\"", ":7202\", clients = \"queue.example.org:7102\"");
        assert_eq!(member(&outside).grpc, "skein-2.nodes:7102");
        assert_eq!(member(&outside).clients, "queue.example.org:7102");
        let nowhere = outside.replace("queue.example.org:7102", "queue.example.org");
        assert!(parse(&nowhere).unwrap_err().contains("\"queue.example.org\" is not an address"));
        let taken = outside.replace("queue.example.org:7102", "127.0.0.1:7101");
        assert!(parse(&taken).unwrap_err().contains("127.0.0.1:7101 is listed for node 1 and for node 2"));
    }

    #[test]
    fn a_node_that_joins_says_where_it_is_reached_and_gets_its_id_from_the_cluster() {
        let advertise = "[advertise]\ngrpc = \"new:7101\"\nhttp = \"new:7201\"\n[cluster]";
        let joins = GOOD.replace("node_id = 1\ndata", "data").replace("[cluster]", advertise);
        let two =
            joins.replace("  { node_id = 3, grpc = \"127.0.0.1:7103\", http = \"127.0.0.1:7203\" },\n", "");
        for joins in [&joins, &two] {
            let config = parse(joins).unwrap();
            assert_eq!(config.node, None);
            assert_eq!((&*config.advertised.grpc, &*config.advertised.clients), ("new:7101", "new:7101"));
        }
        let both = GOOD.replace("[cluster]", advertise);
        assert!(parse(&both).unwrap_err().contains("node.toml:2: advertise is for a node that joins"));
        assert_eq!(parse_as(Some(2), &joins).unwrap().node, Some(NodeId::new(2)), "which is listed");
        assert_eq!(parse_as(Some(4), &joins).unwrap().advertised.grpc, "new:7101");
        let nowhere = joins.replace("new:7201", "new");
        assert!(parse(&nowhere).unwrap_err().contains("\"new\" is not an address"));
        assert_eq!(parse(GOOD).unwrap().advertised.grpc, "127.0.0.1:7101");
    }

    fn parse_all(text: &str) -> Result<NodeConfig, String> {
        NodeConfig::parse(Path::new("node.toml"), text, None).map_err(|error| error.to_string())
    }

    #[test]
    fn a_peer_port_must_be_where_peers_are_sent_and_clients_are_not() {
        let with = |peer: &str, own: &str| {
            let text = GOOD.replace("[cluster]", &format!("peer = \"{peer}\"\n[cluster]"));
            text.replace("node_id = 1, grpc = \"127.0.0.1:7101\"", &format!("node_id = 1, {own}"))
        };
        let both = r#"grpc = "a:7301", clients = "a:7101""#;
        let two_ports = with("127.0.0.1:7301", both);
        assert_eq!(parse_all(&two_ports).unwrap().listen_peer(), "127.0.0.1:7301".parse().ok());
        let fixed = GOOD.replace("[cluster]", "[cluster]\nshards = 8");
        assert_eq!(parse_all(&fixed).unwrap(), parse(GOOD).unwrap().into());
        assert!(parse(&two_ports).unwrap_err().contains("node.toml:7: listen.peer needs NodeConfig"));
        parse_all(&with("127.0.0.2:7101", r#"grpc = "b:7101", clients = "a:7101""#))
            .expect("another interface");
        parse_all(&with("0.0.0.0:7301", r#"grpc = "a:1", clients = "a:2""#)).expect("translated ports");

        let refusals = [
            ("127.0.0.1:7101", both, "listen.peer has the same port as listen.grpc"),
            ("0.0.0.0:7201", both, "listen.peer has the same port as listen.http"),
            ("7301", both, "listen.peer is \"7301\", which is no address"),
            ("127.0.0.1:7301", r#"grpc = "a:7101""#, "peers would be sent to a:7101"),
            ("127.0.0.1:7301", r#"grpc = "a:7101", clients = "a:7301""#, "peers would be sent to a:7101"),
            ("127.0.0.1:7301", r#"grpc = "a:1""#, "clients would be sent there, to a:1; in node 1 of"),
            ("127.0.0.1:7301", r#"grpc = "a:7301", clients = "b:7301""#, "clients would be sent there"),
        ];
        for (peer, own, expected) in refusals {
            let refused = parse_all(&with(peer, own)).unwrap_err();
            assert!(refused.starts_with("node.toml:7: ") && refused.contains(expected), "{refused}");
        }
    }

    #[test]
    fn the_limits_of_the_service_have_defaults_and_floors() {
        let with =
            |line: &str| parse_all(&format!("{GOOD}[limits]\n{line}")).map(|config| config.service_limits);
        let limits = with("streams_max = 100").unwrap();
        assert_eq!(
            (limits.streams_max, limits.delivery_bytes_max),
            (100, memory::Memory::detect().budget_bytes())
        );
        assert!(with("streams_max = 0").unwrap_err().contains("limits.streams_max must be at least 2"));
        assert!(with("delivery_bytes_max = 1000").unwrap_err().contains("must be at least 16777216"));
    }

    #[test]
    fn the_budgets_follow_the_memory_and_warn_if_they_do_not_fit() {
        let with = |mib: usize, more: &str| {
            parse_all(&format!("{GOOD}[runtime]\nmemory_bytes = {}\n{more}", mib << 20))
        };
        for (memory_mib, budget_mib, warns) in
            [(256, 32, true), (512, 32, false), (1_024, 48, false), (2_048, 99, false), (8_192, 256, false)]
        {
            let config = with(memory_mib, "").unwrap();
            let budgets = [
                config.listener_budget_bytes(),
                config.service_limits.delivery_bytes_max,
                config.base.limits.in_flight_bytes_max as usize,
                2 * config.base.page_memory_bytes as usize,
            ];
            assert_eq!((budgets, config.memory_warning().is_some()), ([budget_mib << 20; 4], warns));
        }
        let written = with(2_048, "[limits]\nin_flight_bytes_max = 1073741824").unwrap();
        assert_eq!(written.base.limits.in_flight_bytes_max, 1 << 30);
        assert!(
            written.memory_warning().unwrap().contains("add up to 2872 MiB, and the node may use 2048 MiB")
        );
        assert!(with(1, "").unwrap_err().contains("runtime.memory_bytes must be at least"));
    }

    #[test]
    fn the_limit_of_connections_is_optional() {
        let with = |count| format!("{GOOD}[limits]\nconnections_max = {count}");
        assert_eq!(parse_all(&with(100)).unwrap().connections_max, Some(100));
        assert_eq!(parse_all(&with(0)).unwrap().connections_max, None);
        assert!(parse(&with(100)).unwrap_err().contains("limits.connections_max needs NodeConfig"));
    }

    #[test]
    fn the_entry_interval_is_off_by_default_and_bounded() {
        let ms = |raft: &str| {
            parse_all(&format!("{GOOD}[raft]\n{raft}")).map(|config| config.entry_interval.as_millis())
        };
        assert_eq!((ms("").unwrap(), ms("entry_interval_ms = 25").unwrap()), (0, 25));
        assert!(ms("entry_interval_ms = 26").unwrap_err().contains("write 0 to 25"));
    }

    #[test]
    fn the_failure_timeout_follows_a_longer_election_timeout_unless_it_is_written() {
        let ms = |raft| {
            parse_all(&format!("{GOOD}[raft]\n{raft}")).map(|config| config.failure_timeout().as_millis())
        };
        assert_eq!(ms("").unwrap(), 200);
        assert_eq!(ms("election_min_ms = 600").unwrap(), 200);
        assert_eq!(ms("election_min_ms = 3000\nelection_max_ms = 4500").unwrap(), 600);
        assert_eq!(ms("failure_timeout_ms = 80").unwrap(), 80);
        assert!(ms("failure_timeout_ms = 0").unwrap_err().contains("write 40 to 600000"));
    }

    #[test]
    fn each_mistake_is_refused_with_its_line_and_what_to_write() {
        let cases = [
            (
                "node_id = 1",
                "node_id = 4",
                "node.toml:2: node_id is 4, which cluster.members does not list (it lists 1, 2, 3)",
            ),
            ("{ node_id = 2,", "{ node_id = 1,", "node.toml:10: node 1 is listed twice"),
            (
                "127.0.0.1:7102",
                "127.0.0.1:7101",
                "node.toml:10: 127.0.0.1:7101 is listed for node 1 and for node 2",
            ),
            ("127.0.0.1:7102", "127.0.0.1", "node.toml:10: \"127.0.0.1\" is not an address; write host:port"),
            ("[cluster]", "[runtime]\nthreads = 0\n[cluster]", "node.toml:8: runtime.threads is 0"),
            ("[cluster]", "[cluster]\nshards = 0", "node.toml:8: cluster.shards is 0; write 1 to 256"),
            (
                "[cluster]",
                "[raft]\nelection_min_ms = 200\n[cluster]",
                "node.toml:8: raft.election_min_ms is 200",
            ),
            (
                "[cluster]",
                "[raft]\nheartbeat_ms = 900\n[cluster]",
                "node.toml:8: raft.heartbeat_ms is 900, more than a third of raft.election_min_ms, 1000 unless \
                 written: one late heartbeat would depose a leader; write at most 333",
            ),
            (
                "[cluster]",
                "[raft]\nelection_min_ms = 2000\n[cluster]",
                "node.toml:8: raft.election_min_ms is 2000, too close to raft.election_max_ms, 1500 unless written",
            ),
            (
                "[cluster]",
                "[raft]\nelection_max_ms = 1100\n[cluster]",
                "node.toml:8: raft.election_max_ms is 1100",
            ),
            (
                "[cluster]",
                "[limits]\nmessage_bytes_max = 99999999\n[cluster]",
                "node.toml:8: limits.message_bytes_max is 99999999",
            ),
            (
                "[cluster]",
                "[limits]\ndisk_low_bytes = 1000\n[cluster]",
                "node.toml:8: limits.disk_low_bytes is 1000, less than one segment; write at least 67108864",
            ),
            ("[cluster]", "[log]\nsegment_bytes = 1000\n[cluster]", "node.toml:8: log.segment_bytes is 1000"),
            (
                "http = \"127.0.0.1:7201\"\n[",
                "http = \"127.0.0.1:7101\"\n[",
                "node.toml:6: listen.http is the same address",
            ),
            (
                "[cluster]",
                "[cluster]\nshard = 3",
                "unknown field `shard`, expected one of `shards`, `members`",
            ),
        ];
        for (good, bad, expected) in cases {
            assert!(GOOD.contains(good), "{good}");
            let refused = parse(&GOOD.replacen(good, bad, 1)).unwrap_err();
            assert!(refused.contains(expected), "for {bad:?}: {refused}");
        }
    }
}
