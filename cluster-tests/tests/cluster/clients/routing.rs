//! Tests that a client talks to the cluster that it was given, through load balancers and despite wrong addresses.

use std::{
    fs,
    future::poll_fn,
    net::SocketAddr,
    path::PathBuf,
    pin::Pin,
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use serde_json::Value;
use skein_client::{Client, QueueSettings};
use skein_cluster_tests::{
    by_hand::stored_bodies,
    cluster::{Cluster, READY_LIMIT, Setup},
    process::command_line_binary,
    wait,
};
use skein_proto::{CLUSTER_ID_METADATA, REASON_TRAILER};
use tokio::{
    io::{self, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    process::Command,
    task::JoinSet,
    time,
};
use tonic::{
    body::Body,
    codegen::{
        Body as _, Service as _,
        http::{HeaderMap, Request},
    },
    transport::Channel,
};

/// The time limit for a command while advertised addresses drop packets. It takes a tenth of that.
const COMMAND_LIMIT: Duration = Duration::from_secs(3);

/// Timeout for a command whose speed is not under test.
const DEFAULT_LIMIT: Duration = Duration::from_secs(30);

/// On loopback, a connection that takes this long has lost its first packet.
const DROPPED_AFTER: Duration = Duration::from_millis(200);

/// The command line, with the servers that it is given.
struct Skein {
    program: PathBuf,
    servers: String,
    limit: Duration,
}

impl Skein {
    fn new(servers: &impl ToString) -> Result<Self> {
        Ok(Self { program: command_line_binary()?, servers: servers.to_string(), limit: DEFAULT_LIMIT })
    }

    /// Runs a command, whose arguments are separated by blanks.
    async fn output(&self, arguments: &str, input: &str) -> Result<Output> {
        let mut command = Command::new(&self.program);
        command.args(["--servers", &self.servers]).args(arguments.split(' ')).kill_on_drop(true);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        child.stdin.take().context("no stdin")?.write_all(input.as_bytes()).await?;
        let ended = time::timeout(self.limit, child.wait_with_output()).await;
        Ok(ended.with_context(|| format!("skein {arguments} takes more than {:?}", self.limit))??)
    }

    async fn run(&self, arguments: &str, input: &str) -> Result<String> {
        let Output { status, stdout, stderr } = self.output(arguments, input).await?;
        ensure!(status.success(), "skein {arguments}: {}", String::from_utf8_lossy(&stderr));
        Ok(String::from_utf8(stdout)?)
    }

    async fn complaint(&self, arguments: &str, input: &str) -> Result<String> {
        let Output { status, stderr, .. } = self.output(arguments, input).await?;
        ensure!(!status.success(), "skein {arguments} succeeds");
        Ok(String::from_utf8(stderr)?)
    }
}

/// Starts three nodes that advertise these addresses to clients.
async fn advertising(addresses: &[String]) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(&Setup { shards: 3, ..Setup::patient() }).await?;
    for node_id in cluster.node_ids() {
        let path = cluster.data_dir(node_id)?.with_file_name("node.toml");
        let mut config = fs::read_to_string(&path)?;
        for (own, told) in cluster.addresses().iter().zip(addresses) {
            let own = format!("clients = \"{own}\"");
            ensure!(config.contains(&own), "{config}");
            config = config.replace(&own, &format!("clients = \"{told}\""));
        }
        fs::write(path, config)?;
        cluster.restart(node_id)?;
    }
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// Returns a listener whose backlog is full, so that the kernel drops new connections, and the connections that fill
/// it.
async fn dropping_packets() -> Result<(TcpListener, Vec<TcpStream>)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    let listener = socket.listen(1)?;
    let mut backlog = Vec::new();
    while let Ok(connected) = time::timeout(DROPPED_AFTER, TcpStream::connect(listener.local_addr()?)).await {
        backlog.push(connected?);
        ensure!(backlog.len() < 100, "the backlog does not fill up");
    }
    Ok((listener, backlog))
}

/// Forwards each connection to the next of `targets`.
async fn balance(listener: TcpListener, targets: Vec<String>) -> Result<()> {
    let mut connections = JoinSet::new();
    for target in targets.into_iter().cycle() {
        let (mut near, _) = listener.accept().await?;
        connections.spawn(async move {
            let mut far = TcpStream::connect(target).await?;
            near.set_nodelay(true).and(far.set_nodelay(true))?;
            io::copy_bidirectional(&mut near, &mut far).await
        });
    }
    Ok(())
}

/// Makes a call with a message that is encoded by hand, and returns the headers and the encoded answer.
async fn call(
    mut channel: Channel,
    path: &str,
    cluster: Option<&str>,
    message: &str,
) -> Result<(HeaderMap, Vec<u8>)> {
    let mut request = Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
    if let Some(cluster) = cluster {
        request = request.header(CLUSTER_ID_METADATA, cluster);
    }
    let framed = format!("\0\0\0\0{}{message}", char::from(u8::try_from(message.len())?));
    poll_fn(|cx| channel.poll_ready(cx)).await?;
    let (head, mut body) = channel.call(request.body(Body::new(framed))?).await?.into_parts();
    let mut answer = Vec::new();
    while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
        answer.extend(frame?.into_data().unwrap_or_default());
    }
    Ok((head.headers, answer.get(5..).unwrap_or_default().to_vec()))
}

/// The only test with two clusters: two such tests could wait for each other's second one.
#[tokio::test]
async fn a_cluster_that_listens_where_the_given_one_advertises_is_left_alone() -> Result<()> {
    let other = advertising(&[]).await?;
    let meant = advertising(&other.addresses()).await?;
    let of_other = Client::connect(other.addresses()).await?;
    of_other.create_queue("orders", QueueSettings::default()).await?;
    for server in meant.addresses() {
        let skein = Skein::new(&server)?;
        skein.run("queue create orders", "").await?;
        skein.run("publish orders", "one\ntwo\n").await?;
        ensure!(skein.run("browse orders", "").await? == "one\ntwo\n");
        skein.run("queue delete orders", "").await?;
        ensure!(skein.complaint("queue show orders", "").await?.contains("QUEUE_NOT_FOUND"));
        ensure!(stored_bodies(&of_other, "orders").await?.is_empty());
    }

    let both = Skein::new(&format!("{},{}", meant.grpc_address(1)?, other.grpc_address(1)?))?;
    let complaint = both.complaint("queue delete orders --json", "").await?;
    ensure!(
        complaint.contains("servers of one cluster") && complaint.contains("WRONG_CLUSTER"),
        "{complaint}"
    );
    of_other.get_queue("orders").await?;
    Ok(())
}

#[tokio::test]
async fn every_command_works_through_a_load_balancer_while_advertised_addresses_drop_packets() -> Result<()> {
    let (first, second) = (dropping_packets().await?, dropping_packets().await?);
    let mute = TcpListener::bind("127.0.0.1:0").await?;
    let told = [first.0.local_addr()?, second.0.local_addr()?, mute.local_addr()?];
    let cluster = advertising(&told.each_ref().map(SocketAddr::to_string)).await?;
    let balancer = TcpListener::bind("127.0.0.1:0").await?;
    let skein = Skein { limit: COMMAND_LIMIT, ..Skein::new(&balancer.local_addr()?)? };
    tokio::spawn(balance(balancer, cluster.addresses()));

    for command in ["queue create own", "publish own one", "consume own", "cluster rolling-check --wait 2s"] {
        skein.run(&format!("{command} --only-given-servers"), "").await?;
    }
    ensure!(mute.accept().now_or_never().is_none(), "an advertised address was dialled");

    let commands = [
        ("queue create orders --partitions 3", "created"),
        ("queue list", "orders"),
        ("group create orders mail", "created"),
        ("topic create events", "created"),
        ("topic bind events orders", "bound"),
        ("publish orders one", "published"),
        ("publish events two", "one queue got it"),
        ("browse orders", "two"),
        ("queue show orders", "mail"),
        ("consume orders --group mail --count 1", "o"),
        ("consume orders --group mail", "o"),
        ("cluster status", "NODE"),
        // These commands need a response from every leader.
        ("cluster rolling-check --wait 2s", ""),
        ("cluster wait", "on the nodes 1, 2, 3"),
        ("queue purge orders", "orders"),
        ("queue delete orders", "deleted"),
    ];
    for (command, expected) in commands {
        let printed = skein.run(command, "").await?;
        ensure!(printed.contains(expected), "skein {command}: {printed}");
    }
    Ok(())
}

#[tokio::test]
async fn a_node_refuses_calls_for_another_cluster_in_every_service() -> Result<()> {
    let cluster = Cluster::start(1).await?;
    let ours = cluster.topology(1).await?.cluster_id;
    for method in ["Broker/Send", "Queues/DeleteQueue", "Topics/ListTopics", "Cluster/GetCluster"] {
        for (named, is_refused) in [(Some("another"), true), (Some(ours.as_str()), false), (None, false)] {
            let (headers, _) =
                call(cluster.channel(1)?, &format!("/skein.broker.v1.{method}"), named, "").await?;
            let is_wrong = headers.get(REASON_TRAILER).is_some_and(|reason| reason == "WRONG_CLUSTER");
            ensure!(is_wrong == is_refused, "{method} for {named:?}: {headers:?}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_starting_node_is_not_serving_and_describes_itself_in_both_versions_of_reflection() -> Result<()> {
    // Field 1, `status`, of a `HealthCheckResponse`, and field 7, `list_services`, of a `ServerReflectionRequest`.
    let (serving, not_serving, list_services) = ([8, 1], [8, 2], "\x3a\0");
    let mut cluster = Cluster::prepare(&Setup { shards: 1, ..Setup::default() }).await?;
    let channel = cluster.channel(1)?;
    let health =
        async || anyhow::Ok(call(channel.clone(), "/grpc.health.v1.Health/Check", None, "").await?.1);
    // The node waits for the others to form the cluster.
    cluster.restart(1)?;
    let first = wait::until("an answer", READY_LIMIT, async || health().await).await?;
    ensure!(first == not_serving, "{first:?}");
    for version in ["v1", "v1alpha"] {
        let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
        let (headers, answer) = call(channel.clone(), &path, None, list_services).await?;
        ensure!(
            String::from_utf8_lossy(&answer).contains("skein.broker.v1.Broker"),
            "{version}: {headers:?}"
        );
    }
    cluster.restart(2)?;
    cluster.restart(3)?;
    wait::until("SERVING", READY_LIMIT, async || {
        ensure!(health().await? == serving);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn commands_lose_no_message_and_store_all_that_fit() -> Result<()> {
    let cluster = Cluster::start_with(&Setup { node_count: 1, ..Setup::patient() }).await?;
    let client = Client::connect(cluster.addresses()).await?;
    let skein = Skein::new(&cluster.grpc_address(1)?)?;
    let lines = |count: u32| (1..=count).map(|number| format!("{number}\n")).collect::<String>();

    skein.run("queue create small --max-messages 100", "").await?;
    let complaint = skein.complaint("publish small", &lines(150)).await?;
    ensure!(complaint.contains("line 101") && complaint.contains("QUEUE_FULL"), "{complaint}");
    ensure!(skein.run("browse small", "").await? == lines(100));

    // The command outlasts the lease, and with order by key a message blocks the later ones of its key.
    for (queue, seen) in [("plain", lines(3)), ("keyed --order-by-key", lines(1))] {
        skein.run(&format!("queue create {queue} --lease 250ms --max-deliveries 2"), "").await?;
        let queue = queue.split(' ').next().context("no name")?;
        skein.run(&format!("publish {queue} --key same"), &lines(3)).await?;
        let printed = skein.run(&format!("consume {queue} --count 100 --settle nack"), "").await?;
        ensure!(printed == seen, "{queue}: {printed}");
        let group = client.get_group(queue, "default").await?;
        ensure!((group.unacked_count, group.leased_count) == (3, 0), "{group:?}");
        let again: Value = skein.run(&format!("consume {queue} --count 1 --json"), "").await?.parse()?;
        ensure!(again["body"] == "1" && again["attempt"] == 2, "{again}");
    }

    // Offsets repeat across partitions.
    skein.run("queue create wide --partitions 3", "").await?;
    for partition in 0..3 {
        skein.run(&format!("publish wide/{partition} same"), "").await?;
    }
    let printed = skein.run("consume wide --count 9 --settle nack --json", "").await?;
    let partitions = printed.lines().map(|line| Ok(line.parse::<Value>()?["partition"].as_u64()));
    let mut partitions = partitions.collect::<Result<Vec<_>>>()?;
    partitions.sort();
    ensure!(partitions == [0, 1, 2].map(Some), "{printed}");
    Ok(())
}
