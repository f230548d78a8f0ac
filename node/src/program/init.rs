//! `skein-node init`: writes all that a secure cluster needs.

mod plan;

use std::{
    fs::Permissions,
    io,
    net::{IpAddr, TcpListener},
    num::NonZero,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use skein_node_env::Env;
use skein_node_tls::pki;

use self::plan::Plan;
pub(super) use self::plan::listen_ip;
use super::credentials::{
    self, AdminLogin, CLUSTER_FILE, ClusterFile, Credentials, NodeEntry, cluster_name, shell_word, write_text,
};

/// The directory that all nodes share, with `--shared`.
const SHARED_DIR: &str = "shared";

/// The usual ports for clients, by gRPC, by AMQP and by Kafka's protocol.
const GRPC_PORT: u16 = 7101;
pub(super) const AMQP_PORT: u16 = 5672;
pub(super) const KAFKA_PORT: u16 = 9092;

/// What `skein-node init` takes.
#[derive(Clone, clap::Args)]
pub struct InitOptions {
    /// The directory to write; it must be empty or not exist.
    #[arg(long, value_name = "DIR", default_value = "skein-cluster")]
    out: PathBuf,
    /// The names or IP addresses at which the nodes reach each other: 1, 3, 5 or 7. A host that repeats gets the next
    /// ports. A single one with {node_id} in it stands for all. Default: this machine's loopback.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// The number of nodes, if --hosts does not list each. Default: 3. Nodes beyond 7 join the running cluster.
    #[arg(long, value_name = "COUNT")]
    nodes: Option<usize>,
    /// The nodes' zones, in the order of --hosts; a shorter list repeats. Nodes that share a configuration get theirs
    /// from SKEIN_ZONE instead.
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',', conflicts_with_all = ["shared", "existing"])]
    zones: Vec<String>,
    /// Where clients reach the nodes, if not at their hosts: one for each node, or one for all, which may have
    /// {node_id} in it.
    #[arg(long, value_name = "HOST[:PORT],...", value_delimiter = ',')]
    clients: Vec<String>,
    /// More names or IP addresses for every node's certificate, such as a load balancer's. May have {node_id} in them.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    san: Vec<String>,
    /// Where each node keeps its data; may have {node_id} in it. Default: /var/lib/skein, or on loopback the node's
    /// own directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The port for clients.
    #[arg(long, default_value = "7101")]
    port: NonZero<u16>,
    /// The port for the console, the HTTP API, health checks and metrics.
    #[arg(long, value_name = "PORT", default_value = "7201")]
    http_port: NonZero<u16>,
    /// The port for other nodes.
    #[arg(long, value_name = "PORT", default_value = "7301")]
    peer_port: NonZero<u16>,
    /// The port for AMQP clients; 0 for none. Default: 5672, but none if --port is not the usual one either, or
    /// if the nodes are on this machine and another program has the port.
    #[arg(long, value_name = "PORT")]
    amqp_port: Option<u16>,
    /// The port for Kafka clients; 0 for none. Default: 9092, but none in the same cases as for --amqp-port.
    #[arg(long, value_name = "PORT")]
    kafka_port: Option<u16>,
    /// The address to listen on. Default: all addresses, or only loopback if the hosts are loopback.
    #[arg(long, value_name = "IP")]
    listen: Option<IpAddr>,
    /// The cluster's name in its certificates. Default: a random one.
    #[arg(long, value_parser = cluster_name)]
    name: Option<String>,
    /// Write one directory for all nodes, as containers share it, instead of one for each.
    #[arg(long)]
    shared: bool,
    /// For a cluster that runs already: instead of node.toml, write security.toml, with the sections to add.
    #[arg(long)]
    existing: bool,
    /// The ids of the nodes in the order of --hosts, if they do not count from 1.
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    node_ids: Vec<NonZero<u64>>,
    /// Succeed without a change if init has written the directory before.
    #[arg(long)]
    if_absent: bool,
}

/// Writes a CA, the nodes' certificates and configurations, and the first admin's credentials.
///
/// # Errors
/// If the options contradict each other, or the directory is not empty or cannot be written.
#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
pub fn init(options: &InitOptions) -> anyhow::Result<()> {
    let env = Env::real();
    let out = std::path::absolute(&options.out).context("--out is refused")?;
    let mut plan = Plan::new(options, &out)?;
    let is_amqp_taken =
        options.amqp_port.is_none() && !options.shared && is_taken_here(&plan, |node| node.amqp_port);
    let is_kafka_taken =
        options.kafka_port.is_none() && !options.shared && is_taken_here(&plan, |node| node.kafka_port);
    if is_amqp_taken || is_kafka_taken {
        let amqp_port = options.amqp_port.or(is_amqp_taken.then_some(0));
        let kafka_port = options.kafka_port.or(is_kafka_taken.then_some(0));
        plan = Plan::new(&InitOptions { amqp_port, kafka_port, ..options.clone() }, &out)?;
    }
    let present = match env.disk().list(&out) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        listed => listed.with_context(|| format!("{} cannot be listed", out.display()))?,
    };
    if options.if_absent && present.iter().any(|name| name == CLUSTER_FILE) {
        println!("{} holds a cluster already; nothing was changed.", out.display());
        return Ok(());
    }
    // A fresh volume has this one.
    if present.iter().any(|name| name != "lost+found") {
        bail!("{} is not empty, and init overwrites nothing; give another --out", out.display());
    }
    let credentials = Credentials::generate(&env, options.name.as_deref(), &plan.common_hosts)?;
    write(&env, options, &plan, &credentials, &out)
        .with_context(|| format!("{} is incomplete; delete it before trying again", out.display()))?;
    print!("{}", next_steps(options, &plan, credentials.cluster()));
    if is_amqp_taken {
        println!(
            "The nodes speak no AMQP, because its usual ports are in use; set listen.amqp to turn it on."
        );
    } else if let Some(address) = &plan.nodes[0].amqp {
        println!("RabbitMQ's clients connect to amqps://{}:PASSWORD@{address}/%2F.", credentials::ADMIN);
    }
    if is_kafka_taken {
        println!(
            "Kafka's clients cannot connect, because its usual ports are in use; set listen.kafka to let them."
        );
    } else if let Some(address) = &plan.nodes[0].kafka {
        println!("Kafka's clients connect to {address}, with security.protocol=SASL_SSL.");
    }
    if !options.existing {
        println!(
            "The console and the HTTP API are at https://{}/, and on every other node.",
            plan.nodes[0].http
        );
    }
    Ok(())
}

fn is_taken_here(plan: &Plan, port: impl Fn(&plan::PlannedNode) -> Option<u16>) -> bool {
    let mut listeners =
        plan.nodes.iter().filter_map(|node| Some((listen_ip(&node.host, false), port(node)?)));
    plan.is_local && listeners.any(|address| TcpListener::bind(address).is_err())
}

fn write(
    env: &Env,
    options: &InitOptions,
    plan: &Plan,
    credentials: &Credentials,
    out: &Path,
) -> anyhow::Result<()> {
    // It may exist. If it is somebody else's mount point, the files' own modes must do.
    let _ = std::fs::set_permissions(out, Permissions::from_mode(0o700));
    credentials.write_common(out)?;
    for node in &plan.nodes {
        let (dir, stem) = match options.shared {
            true => (out.join(SHARED_DIR), format!("node-{}", node.id)),
            false => (out.join(format!("node-{}", node.id)), "node".to_owned()),
        };
        credentials.write_common(&dir)?;
        credentials.write_node(&dir, &stem, node.id, &node.hosts)?;
        let name = if options.existing { "security.toml" } else { "node.toml" };
        write_text(env, &dir, name, &node.config)?;
    }
    let nodes = plan.nodes.iter();
    let nodes = nodes.map(|node| NodeEntry {
        id: node.id,
        pid: None,
        grpc: &node.clients,
        http: &node.http,
        amqp: node.amqp.as_deref(),
        kafka: node.kafka.as_deref(),
    });
    // Written last: it says that the directory is complete.
    ClusterFile { nodes: nodes.collect(), login: Some(&AdminLogin::read(out)?) }.write(env, out)
}

fn next_steps(options: &InitOptions, plan: &Plan, cluster: &str) -> String {
    let path = |name: &str| shell_word(&options.out.join(name));
    let own = |id: u64| path(&format!("node-{id}"));
    let each = |line: &dyn Fn(u64, &pki::Host) -> String| -> String {
        plan.nodes.iter().map(|node| format!("  {}\n", line(node.id, &node.host))).collect()
    };
    let start = if options.existing {
        let from = each(&|id, host| {
            format!("{}   # for {host}", if options.shared { path(SHARED_DIR) } else { own(id) })
        });
        format!(
            "Copy these files beside each node's configuration, append security.toml to it, and restart the nodes one \
             by one:\n{from}The nodes then accept TLS and logins. docs/operate/tls.md says how to require them.\n"
        )
    } else if options.shared {
        let run = each(&|id, host| {
            format!("skein-node run --config /etc/skein/node.toml --node-id {id}   # on {host}")
        });
        format!("Mount {} at /etc/skein of every node, and start them:\n{run}", path(SHARED_DIR))
    } else if plan.is_local {
        let run =
            each(&|id, _| format!("skein-node run --config {} &", path(&format!("node-{id}/node.toml"))));
        format!("Start the nodes:\n{run}")
    } else {
        let copy = each(&|id, host| format!("scp -rp {} {host}:", own(id)));
        let run = each(&|id, host| format!("skein-node run --config node-{id}/node.toml   # on {host}"));
        format!("Copy each node's directory to its host:\n{copy}\nStart the nodes:\n{run}")
    };
    format!(
        "Wrote the cluster {cluster} to {}.\n\n{start}\nConnect as {admin}:\n  \
         skein context add {cluster} --from {}\n  skein cluster status\n\n\
         Keep the directory secret: it holds the CA's key and the password.\n\
         The nodes' certificates last {} days; skein-node certificate renews them.\n",
        shell_word(&options.out),
        path(CLUSTER_FILE),
        pki::NODE_DAYS,
        admin = credentials::ADMIN,
    )
}
