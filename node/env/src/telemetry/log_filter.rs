//! Translates the targets of `SKEIN_LOG` from the modules of `skein_node` to the crates that define them.

/// Each module below `skein_node`, and its target below `skein_node_`.
const TARGETS: [(&str, &str); 23] = [
    ("auth", "auth"),
    ("checkpoint", "storage::checkpoint"),
    ("config", "config"),
    ("disk", "env::disk"),
    ("env::net", "env::net"),
    ("free_space", "env::free_space"),
    ("http", "http::monitoring"),
    ("listener::amqp", "amqp"),
    ("listener::grpc", "grpc"),
    ("listener::http", "http"),
    ("listener::kafka", "kafka"),
    ("log", "storage::log"),
    ("peer", "peer"),
    ("pki", "tls::pki"),
    ("planted", "planted"),
    ("raft", "raft"),
    ("service", "service"),
    ("service", "service_base"),
    ("service::admin", "service_admin"),
    ("service::kafka", "service_kafka"),
    ("shard", "shard"),
    ("telemetry", "env::telemetry"),
    ("tls", "tls"),
];

/// The released targets of the service's modules that log and are now in another crate, and their present targets.
const MOVED: [(&str, &str); 6] = [
    ("skein_node_service::backup", "skein_node_service_native::backup"),
    ("skein_node_service::publish::replies", "skein_node_service_amqp::publish::reply_relay"),
    ("skein_node_service::publish::replies", "skein_node_service_writer::replies"),
    ("skein_node_service::publish::shared", "skein_node_service_amqp::publish"),
    ("skein_node_service::publish::topic", "skein_node_service_writer::topic"),
    ("skein_node_service_admin::declarations", "skein_node_service_amqp::declarations"),
];

/// Returns the filter with an added directive for each inner crate or moved module that one of its targets covers.
pub(super) fn with_inner_crates(filter: &str) -> String {
    let filter = with_translated(filter, ("skein_node::", "skein_node_"), &TARGETS);
    with_translated(&filter, ("", ""), &MOVED)
}

/// Adds directives for the targets of a table, whose two columns omit these prefixes.
fn with_translated(filter: &str, (old_prefix, new_prefix): (&str, &str), table: &[(&str, &str)]) -> String {
    let mut directives = vec![filter.to_owned()];
    let mut released: Vec<_> = filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix(old_prefix))
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    // Of two directives for one crate the later wins, so the more specific one comes last.
    released.sort_by_key(|(given, _)| given.len());
    for (given, rest) in released {
        for (module, target) in table {
            // Targets match by prefix, so `listener` covers `listener::amqp`.
            let Some(below) = given.strip_prefix(module).or(module.starts_with(given).then_some("")) else {
                continue;
            };
            let target = format!("{new_prefix}{target}{below}");
            if !target.starts_with(&format!("{old_prefix}{given}")) {
                directives.push(format!("{target}{rest}"));
            }
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_released_target_also_names_its_crate() {
        for (filter, added) in [
            ("warn,skein_node=info,skein_node::controller=debug", ""),
            ("skein_node::raft::election=debug,warn", ",skein_node_raft::election=debug"),
            ("skein_node::log[append]=off", ",skein_node_storage::log[append]=off"),
            ("skein_node::service::guard", ",skein_node_service::guard,skein_node_service_base::guard"),
            (
                "skein_node::log=off,skein_node::lo=info",
                ",skein_node_storage::log=info,skein_node_storage::log=off",
            ),
            (
                "skein_node_service=debug,skein_node_service_admin=off",
                ",skein_node_service_amqp::declarations=off",
            ),
            (
                "skein_node::service::backup",
                ",skein_node_service::backup,skein_node_service_base::backup,skein_node_service_native::backup",
            ),
            ("skein_node::listener", ",skein_node_amqp,skein_node_grpc,skein_node_http,skein_node_kafka"),
        ] {
            assert_eq!(with_inner_crates(filter), format!("{filter}{added}"));
        }
    }
}
