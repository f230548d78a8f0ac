//! Checks the boundaries within the node that its crates cannot express: which files may name a restricted path.
//! [`cycles`] checks that the modules of a crate form no cycle.

mod cycles;
mod paths;

pub(super) use self::cycles::check as check_cycles;
use super::{Finding, source::Source};

/// A path that only some files of the node may name.
struct Restriction {
    /// The path. A crate's name also covers its companion crates: `tonic` covers `tonic_health`.
    path: &'static str,
    /// The files that may name it, as prefixes of paths below `node/`.
    allowed_in: &'static [&'static str],
}

/// The files that keep released names and signatures.
const COMPAT: &[&str] = &[
    "src/compat/",
    "raft/src/compat",
    "raft/src/codec/tests",
    "raft/src/state/load.rs",
    "shard/src/compat",
    "service/api/src/compat",
];

const RESTRICTIONS: [Restriction; 15] = [
    Restriction { path: "openraft", allowed_in: &["raft/"] },
    Restriction { path: "sled", allowed_in: &["storage/src/checkpoint/"] },
    // The two halves of the core, broker and dispatch, are combined only in the shard.
    Restriction {
        path: "crate::broker",
        allowed_in: &[
            "core/src/broker/",
            "core/src/batch",
            "core/src/compat",
            "core/src/planner",
            "listeners/grpc/",
        ],
    },
    Restriction { path: "crate::dispatch", allowed_in: &["core/src/dispatch/", "listeners/kafka/"] },
    Restriction { path: "skein_proto::schema::storage", allowed_in: &["raft/src/codec"] },
    Restriction {
        path: "skein_proto::schema::peer",
        allowed_in: &["peer/", "src/bootstrap.rs", "src/node/services.rs"],
    },
    Restriction {
        path: "skein_proto::schema::node",
        allowed_in: &["service/", "listeners/", "src/joining", "src/node/services.rs"],
    },
    // Released types are for programs; the node uses the live ones.
    Restriction { path: "skein_proto::node", allowed_in: COMPAT },
    Restriction { path: "skein_proto::peer", allowed_in: COMPAT },
    Restriction { path: "skein_proto::storage", allowed_in: COMPAT },
    Restriction { path: "skein_node_core::compat", allowed_in: COMPAT },
    Restriction { path: "skein_node_raft::compat", allowed_in: COMPAT },
    Restriction { path: "skein_node_shard::compat", allowed_in: COMPAT },
    // gRPC is one protocol among others. Only its listener, the peer protocol, start-up and their connector may use it.
    Restriction {
        path: "tonic",
        allowed_in: &[
            "listeners/grpc/",
            "service/base/src/status.rs",
            "peer/",
            "env/src/net/tcp.rs",
            "src/node",
            "src/bootstrap.rs",
            "src/joining",
        ],
    },
    // Only `dev` and `demo` drive nodes through the client. The HTTP API shares its text forms.
    Restriction { path: "skein_client", allowed_in: &["src/program/", "listeners/http/"] },
];

impl Restriction {
    fn covers(&self, named: &str) -> bool {
        let is_crate = !self.path.contains("::");
        named.strip_prefix(self.path).is_some_and(|rest| {
            rest.is_empty() || rest.starts_with("::") || (is_crate && rest.starts_with('_'))
        })
    }
}

pub(super) fn check(source: &Source<'_>, findings: &mut Vec<Finding>) {
    let path = &source.file.path;
    let (Some(inner), Some((_, in_crate))) = (path.strip_prefix("node/"), path.split_once("/src/")) else {
        return;
    };
    let is_root = |word: &str| {
        word.starts_with("skein_") || RESTRICTIONS.iter().any(|restriction| restriction.covers(word))
    };
    for paths::Named { line, path: named, .. } in
        paths::named(&source.code, &paths::module_of(in_crate), is_root)
    {
        for restriction in &RESTRICTIONS {
            if restriction.covers(&named)
                && !restriction.allowed_in.iter().any(|prefix| inner.starts_with(prefix))
            {
                let what =
                    format!("only {} may name `{}`", restriction.allowed_in.join(" and "), restriction.path);
                findings.push(Finding::new(path, line, "layers", what));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::tidy::check_one;

    #[test]
    fn finds_a_restricted_path() {
        let cases = [
            ("node/core/src/dispatch/mod.rs", "use crate::broker::Event;", vec!["2:layers"]),
            ("node/core/src/broker/mod.rs", "use super::dispatch::Dispatcher;", vec!["2:layers"]),
            ("node/core/src/batch.rs", "use crate::broker::Run;", vec![]),
            ("client/src/lib.rs", "use tonic::Status;", vec![]),
            ("node/raft/src/group.rs", "use openraft::Raft;", vec![]),
            ("node/shard/src/lib.rs", "use openraft::Raft;", vec!["2:layers"]),
            ("node/storage/src/checkpoint/mod.rs", "use sled::Db;", vec![]),
            ("node/storage/src/log/mod.rs", "fn a(db: &sled::Db) {}", vec!["2:layers"]),
            ("node/raft/src/codec.rs", "use skein_proto::{ids::NodeId, schema::storage::EntryBody};", vec![]),
            (
                "node/raft/src/types.rs",
                "use skein_proto::{ids::NodeId, schema::storage::EntryBody};",
                vec!["2:layers"],
            ),
            (
                "node/service/api/src/lib.rs",
                "use skein_proto::schema::{node as wire, peer};",
                vec!["2:layers"],
            ),
            ("node/shard/src/lib.rs", "use skein_proto::schema::node::Topology;", vec!["2:layers"]),
            ("node/service/src/lib.rs", "use skein_proto::node::Topology;", vec!["2:layers"]),
            ("node/shard/src/lib.rs", "use skein_node_core::compat::Command;", vec!["2:layers"]),
            ("node/shard/src/compat.rs", "use skein_node_core::compat::Command;", vec![]),
            ("node/shard/src/lib.rs", "use skein_proto::ids::NodeId;", vec![]),
            ("node/listeners/grpc/src/status.rs", "use tonic::Status;", vec![]),
            ("node/peer/src/service.rs", "#[tonic::async_trait]", vec![]),
            ("node/listeners/amqp/src/lib.rs", "use tonic::Status;", vec!["2:layers"]),
            ("node/service/api/src/error.rs", "fn a(_: tonic::Code) {}", vec!["2:layers"]),
            ("node/service/api/src/error.rs", "use ::tonic::Code;", vec!["2:layers"]),
            (
                "node/listeners/http/src/monitoring/mod.rs",
                "use tonic_health::ServingStatus;",
                vec!["2:layers"],
            ),
            (
                "node/listeners/http/src/monitoring/mod.rs",
                "fn a() { monotonic(); let sled_bytes = 0; }",
                vec![],
            ),
        ];
        for (path, line, findings) in cases {
            assert_eq!(check_one(path, &format!("//! A.\n{line}\n")), findings, "{path}: {line}");
        }
    }
}
