//! Checks which module of the node may name which, and which files may name the crates that are kept behind one door.
//! One level further down, [`cycles`] checks that modules do not name each other in a circle.

mod cycles;
mod paths;

pub(super) use self::cycles::check as check_cycles;
use super::{Finding, source::Source};

/// One module directly below `node/src` and the modules it may name.
struct Layer {
    module: &'static str,
    below: &'static [&'static str],
    /// Whether it may also name those modules of [`AMBIENT`] that are below it.
    ambient: bool,
}

/// The modules that everything except the deterministic core may use.
const AMBIENT: [&str; 8] = ["clock", "env", "planted", "platform", "random", "tasks", "telemetry", "watches"];

/// All modules, from the top down. Dependencies point down only.
const LAYERS: [Layer; 37] = [
    layer("main", &["program", "checkpoint"]),
    // One file for each subcommand.
    layer(
        "program",
        &[
            "node",
            "config",
            "raft",
            "log",
            "checkpoint",
            "disk",
            "auth",
            "tls",
            "pki",
            "datadir",
            "joining",
            "broker",
            "batch",
        ],
    ),
    layer("lib", &[]),
    // Gives fuzz targets access to the decoders, and tests the inputs that the fuzzer found.
    layer("fuzz", &["peer", "raft", "log", "batch"]),
    // The only place that wires the parts together.
    layer(
        "node",
        &[
            "http",
            "listener",
            "service",
            "controller",
            "formation",
            "bootstrap",
            "joining",
            "datadir",
            "config",
            "auth",
            "tls",
            "pki",
            "peer",
            "shard",
            "raft",
            "broker",
            "log",
            "checkpoint",
            "disk",
            "free_space",
        ],
    ),
    layer("http", &["service", "auth", "tls", "shard", "raft", "log"]),
    // Only deprecated re-exports, and an adapter for a trait of `shard`.
    layer("api", &["listener", "service", "shard"]),
    // One module for each protocol: framing, and the mapping of errors.
    layer("listener", &["service", "auth", "config", "peer", "offsets"]),
    layer(
        "service",
        &[
            "config",
            "auth",
            "tls",
            "pki",
            "peer",
            "shard",
            "raft",
            "broker",
            "dispatch",
            "offsets",
            "batch",
            "free_space",
        ],
    ),
    layer("controller", &["shard", "peer", "raft", "broker", "free_space"]),
    // The deprecated name of `bootstrap`.
    layer("formation", &["bootstrap", "datadir", "config", "peer"]),
    layer("bootstrap", &["datadir", "config", "peer"]),
    layer("joining", &["datadir", "config", "peer", "tls", "pki", "broker", "disk"]),
    layer("auth", &["config", "broker", "disk"]),
    layer("datadir", &["disk"]),
    layer("config", &["peer", "tls", "raft", "broker", "disk"]),
    layer("peer", &["tls", "raft", "broker", "log", "free_space"]),
    layer("tls", &["pki", "disk"]),
    layer("pki", &["disk"]),
    // Joins raft groups, cores, dispatchers and log reads on one node.
    layer("shard", &["raft", "broker", "dispatch", "log", "offsets", "batch"]),
    // `disk` is only for opening a real log in tests.
    layer("raft", &["broker", "log", "checkpoint", "offsets", "free_space", "disk"]),
    layer("log", &["disk"]),
    layer("checkpoint", &[]),
    layer("free_space", &["disk"]),
    layer("env", &["disk"]),
    layer("disk", &[]),
    layer("telemetry", &[]),
    // Deterministic: no time, randomness or tasks.
    Layer { module: "batch", below: &["broker"], ambient: false },
    Layer { module: "broker", below: &["offsets", "planted"], ambient: false },
    Layer { module: "dispatch", below: &["offsets", "planted"], ambient: false },
    Layer { module: "offsets", below: &[], ambient: false },
    Layer { module: "clock", below: &[], ambient: false },
    Layer { module: "planted", below: &[], ambient: false },
    Layer { module: "platform", below: &[], ambient: false },
    Layer { module: "random", below: &[], ambient: false },
    Layer { module: "tasks", below: &[], ambient: false },
    Layer { module: "watches", below: &[], ambient: false },
];

/// A path that only some files of the node may name.
struct Door {
    /// A crate stands for its companions too: `tonic` for `tonic_health`.
    path: &'static str,
    /// The files that may name it, as prefixes of paths below `node/src`.
    open_to: &'static [&'static str],
}

const DOORS: [Door; 7] = [
    Door { path: "openraft", open_to: &["raft/"] },
    Door { path: "sled", open_to: &["checkpoint/", "checkpoint.rs"] },
    Door { path: "skein_proto::storage", open_to: &["raft/codec"] },
    Door {
        path: "skein_proto::peer",
        open_to: &["peer/", "bootstrap.rs", "formation.rs", "node/services.rs"],
    },
    Door {
        path: "skein_proto::node",
        open_to: &[
            "service",
            "listener",
            "http/management",
            "http/kafka_groups",
            "joining",
            "node/services.rs",
        ],
    },
    // gRPC is one protocol among others: its listener, the peer protocol, start-up, and the connector below them.
    Door {
        path: "tonic",
        open_to: &[
            "listener/grpc",
            "peer/",
            "node.rs",
            "node/",
            "bootstrap.rs",
            "formation.rs",
            "joining",
            "env/net/tcp.rs",
            "program/http_client.rs",
        ],
    },
    // Only `dev` and `demo` drive nodes through the client. The HTTP API shares its text forms.
    Door { path: "skein_client", open_to: &["program/", "listener/http/"] },
];

impl Door {
    fn guards(&self, named: &str) -> bool {
        let is_crate = !self.path.contains("::");
        named.strip_prefix(self.path).is_some_and(|rest| {
            rest.is_empty() || rest.starts_with("::") || (is_crate && rest.starts_with('_'))
        })
    }
}

const fn layer(module: &'static str, below: &'static [&'static str]) -> Layer {
    Layer { module, below, ambient: true }
}

pub(super) fn check(source: &Source<'_>, findings: &mut Vec<Finding>) {
    let path = &source.file.path;
    let Some(inner) = path.strip_prefix("node/src/") else {
        return;
    };
    let module = inner.split('/').next().unwrap_or(inner).trim_end_matches(".rs");

    let is_root = |word: &str| {
        word == "skein_node" || word == "skein_proto" || DOORS.iter().any(|door| door.guards(word))
    };
    for paths::Named { line, path: named, .. } in
        paths::named(&source.code, &paths::module_of(inner), is_root)
    {
        for door in &DOORS {
            if door.guards(&named) && !door.open_to.iter().any(|open| inner.starts_with(open)) {
                let what = format!("only {} may name `{}`", door.open_to.join(" and "), door.path);
                findings.push(Finding::new(path, line, "layers", what));
            }
        }
        let Some(other) = named.strip_prefix("crate::").or_else(|| named.strip_prefix("skein_node::")) else {
            continue;
        };
        let other = other.split("::").next().unwrap_or(other);
        let is_module = LAYERS.iter().any(|layer| layer.module == other);
        if is_module && other != module && !may_name(module, other) {
            let what =
                format!("`{module}` may not name `{other}`: see the table in xtask/src/tidy/layers.rs");
            findings.push(Finding::new(path, line, "layers", what));
        }
    }
    if !LAYERS.iter().any(|layer| layer.module == module) {
        let what = format!("`{module}` is not in the table: give it a line in xtask/src/tidy/layers.rs");
        findings.push(Finding::new(path, 1, "layers", what));
    }
}

fn may_name(module: &str, other: &str) -> bool {
    let mut from_here = LAYERS.iter().skip_while(|layer| layer.module != module);
    let Some(layer) = from_here.next() else { return false };
    let is_below = from_here.any(|below| below.module == other);
    is_below && (layer.below.contains(&other) || (layer.ambient && AMBIENT.contains(&other)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::check_one;

    #[test]
    fn finds_a_path_that_points_up() {
        let cases = [
            ("node/src/service/publish.rs", "use crate::shard::Shards;", vec![]),
            ("node/src/service/publish.rs", "use crate::log::Log;", vec!["2:layers"]),
            ("node/src/log/writer.rs", "use crate::{clock::Clock, disk::Disk};", vec![]),
            (
                "node/src/log/writer.rs",
                "use crate::{\n    disk::Disk,\n    raft::{Group, Vote as V},\n};",
                vec!["4:layers"],
            ),
            ("node/src/broker/shard.rs", "fn a(clock: crate::clock::Clock) {}", vec!["2:layers"]),
            ("node/src/broker/shard.rs", "use crate::{broker::queue::Queue, offsets::OffsetSet};", vec![]),
            ("node/src/dispatch/mod.rs", "use crate::broker::Event;", vec!["2:layers"]),
            ("node/src/main.rs", "use skein_node::{program, raft};", vec!["2:layers"]),
            ("node/src/http/mod.rs", "// crate::raft in prose", vec![]),
            ("node/src/log/mod.rs", "use super::raft::Vote;", vec!["2:layers"]),
            ("node/src/log/writer.rs", "use super::raft::Vote;", vec![]),
            ("node/src/listener/grpc/publish.rs", "use crate::{env::Env, service::Service};", vec![]),
            ("node/src/listener/grpc/publish.rs", "use crate::raft::RaftGroup;", vec!["2:layers"]),
            ("node/src/service/publish.rs", "use crate::listener::grpc;", vec!["2:layers"]),
            ("node/src/disk/mod.rs", "use crate::env::Env;", vec!["2:layers"]),
            ("node/src/surprise.rs", "", vec!["1:layers"]),
            ("client/src/api.rs", "use crate::raft::Groups;", vec![]),
        ];
        for (path, line, findings) in cases {
            assert_eq!(check_one(path, &format!("//! A.\n{line}\n")), findings, "{path}: {line}");
        }
    }

    #[test]
    fn finds_a_path_past_a_closed_door() {
        let cases = [
            ("node/src/raft/group.rs", "use openraft::Raft;", vec![]),
            ("node/src/shard.rs", "use openraft::Raft;", vec!["2:layers"]),
            ("node/src/checkpoint/mod.rs", "use sled::Db;", vec![]),
            ("node/src/log/mod.rs", "fn a(db: &sled::Db) {}", vec!["2:layers"]),
            ("node/src/raft/codec.rs", "use skein_proto::{ids::NodeId, storage::EntryBody};", vec![]),
            (
                "node/src/raft/types.rs",
                "use skein_proto::{ids::NodeId, storage::EntryBody};",
                vec!["2:layers"],
            ),
            ("node/src/service/mod.rs", "use skein_proto::{node as wire, peer};", vec!["2:layers"]),
            ("node/src/http/mod.rs", "use skein_proto::node::Topology;", vec!["2:layers"]),
            ("node/src/shard.rs", "use skein_proto::ids::NodeId;", vec![]),
            ("node/src/listener/grpc/status.rs", "use tonic::Status;", vec![]),
            ("node/src/peer/service.rs", "#[tonic::async_trait]", vec![]),
            ("node/src/listener/amqp.rs", "use tonic::Status;", vec!["2:layers"]),
            ("node/src/service/error.rs", "fn a(_: tonic::Code) {}", vec!["2:layers"]),
            ("node/src/service/error.rs", "use ::tonic::Code;", vec!["2:layers"]),
            ("node/src/http/mod.rs", "use tonic_health::ServingStatus;", vec!["2:layers"]),
            ("node/src/http/mod.rs", "fn a() { monotonic(); let sled_bytes = 0; }", vec![]),
        ];
        for (path, line, findings) in cases {
            assert_eq!(check_one(path, &format!("//! A.\n{line}\n")), findings, "{path}: {line}");
        }
    }

    #[test]
    fn every_layer_names_only_layers_and_none_twice() {
        for (number, layer) in LAYERS.iter().enumerate() {
            assert!(
                LAYERS[..number].iter().all(|other| other.module != layer.module),
                "{} twice",
                layer.module
            );
            for below in layer.below {
                let position = LAYERS.iter().position(|other| other.module == *below);
                assert!(position.is_some_and(|position| position > number), "{} -> {below}", layer.module);
            }
        }
    }
}
