//! `skein-node dev`: a cluster for trying things out.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::Context as _;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::Instant,
};

use super::{
    cluster::{LocalCluster, Ports},
    credentials::{PASSWORD_FILE, shell_word},
};

/// How often to check whether the nodes run.
const POLL_EVERY: Duration = Duration::from_millis(500);

/// How long a killed node stays down.
const AWAY: Duration = Duration::from_secs(5);

/// What `skein-node dev` takes.
#[derive(clap::Args)]
pub struct DevOptions {
    /// Number of nodes: 1, 3, 5 or 7.
    #[arg(long, default_value_t = 3)]
    nodes: u64,
    /// Directory for data, logs and cluster.json; started there again, the same cluster continues. Without it,
    /// everything is in a temporary directory and deleted at the end.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Speak only TLS, and refuse clients that do not log in. cluster.json then has the CA and the admin's password.
    #[arg(long)]
    secure: bool,
}

/// Runs a cluster until Ctrl-C or SIGTERM.
///
/// # Errors
/// If the cluster does not start, or a node ends by itself.
pub fn dev(options: &DevOptions) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT cannot be handled")?;
        let mut terminate = signal(SignalKind::terminate()).context("SIGTERM cannot be handled")?;
        let mut cluster =
            LocalCluster::start(options.nodes, options.dir.as_deref(), Ports::WellKnown, options.secure)?;
        tokio::select! {
            ready = cluster.wait_ready() => drop(ready?),
            _ = interrupt.recv() => return cluster.stop(),
            _ = terminate.recv() => return cluster.stop(),
        }
        print_banner(&cluster);
        let mut away = BTreeMap::new();
        loop {
            tokio::select! {
                _ = interrupt.recv() => break,
                _ = terminate.recv() => break,
                () = tokio::time::sleep(POLL_EVERY) => supervise(&mut cluster, &mut away)?,
            }
        }
        cluster.stop()
    })
}

/// Restarts nodes that the user has ended, after enough time to see how the cluster does without them.
#[expect(clippy::print_stdout, reason = "whoever ended a node wants to know")]
fn supervise(cluster: &mut LocalCluster, away: &mut BTreeMap<u64, Instant>) -> anyhow::Result<()> {
    for id in cluster.take_ended()? {
        println!("node {id} has ended; it is started again in {} s", AWAY.as_secs());
        away.insert(id, Instant::now() + AWAY);
    }
    let due: Vec<_> = away.iter().filter(|(_, at)| **at <= Instant::now()).map(|(id, _)| *id).collect();
    for id in due {
        away.remove(&id);
        cluster.restart(id)?;
        println!("node {id} is started again");
    }
    for id in cluster.take_removed()? {
        println!("node {id} was removed from the cluster, and has ended; the others carry on");
    }
    cluster.check_alive()
}

#[expect(clippy::print_stdout, reason = "this is what the program is asked to show")]
fn print_banner(cluster: &LocalCluster) {
    println!("A cluster of {} nodes is up. Ctrl-C ends it.\n", cluster.nodes().len());
    for node in cluster.nodes() {
        println!(
            "  node {}   grpc {}   http {}   amqp {}   kafka {}   pid {}",
            node.id,
            node.grpc,
            node.http,
            node.amqp().unwrap_or_default(),
            node.kafka().unwrap_or_default(),
            node.pid().unwrap_or_default()
        );
    }
    println!("\n  {}\n", cluster.dir().join("cluster.json").display());
    println!("Try it in another terminal:");
    if !cluster.is_well_known() {
        let servers = cluster.addresses().join(",");
        println!("  export SKEIN_SERVERS={servers}   # not on the default ports, 7101 to 7103");
    }
    if let Some(login) = cluster.login() {
        let password = shell_word(&login.ca.with_file_name(PASSWORD_FILE));
        println!("  export SKEIN_CA={} SKEIN_USER={}", shell_word(&login.ca), login.user);
        println!("  export SKEIN_PASSWORD=\"$(cat {password})\"");
    }
    println!("  skein queue create orders\n  skein publish orders 'two geese'");
    println!("  skein consume orders --group mail");
    if let Some(node) = cluster.nodes().first() {
        let console = cluster.console_at(&node.http);
        println!(
            "\nThe console, which every node serves, and the HTTP API:\n  {console}\n  {console}api/v1/queues"
        );
        if cluster.login().is_some() {
            println!("  # with the CA, user and password above");
        }
    }
    if let Some(address) = cluster.nodes().first().and_then(|node| node.amqp()) {
        println!("\nRabbitMQ's clients connect to:");
        match cluster.login() {
            Some(login) => {
                println!("  amqps://{}:$SKEIN_PASSWORD@{address}/%2F   # with the CA above", login.user);
            }
            None => println!("  amqp://guest:guest@{address}/%2F"),
        }
    }
    let servers: Vec<_> = cluster.nodes().iter().filter_map(|node| node.kafka()).collect();
    println!("\nKafka's clients connect to:\n  bootstrap.servers={}", servers.join(","));
    if cluster.login().is_some() {
        println!(
            "  security.protocol=SASL_SSL sasl.mechanism=PLAIN   # with the CA, user and password above"
        );
    }
    println!(
        "\nKill a node with kill -9 and its pid to see the others carry on; it comes back after a while.\n"
    );
}
