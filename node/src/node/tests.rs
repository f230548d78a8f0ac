//! Runs real nodes in one process, in an environment that shares nothing with the operating system's but the
//! checkpoints' files.

use std::{net::SocketAddr, path::Path};

use skein_node_env::{
    clock::{Clock, TimeSource},
    disk::{FreeSpace, faulty::FaultyDisk},
    net::{Network, memory::MemoryNetwork},
    random::Random,
};
use skein_node_peer::dial;
use skein_proto::schema::broker::{
    CreateQueueRequest, GetClusterRequest, Message, MessageBatch, ReceiveRequest, SendRequest,
    broker_client::BrokerClient, cluster_client::ClusterClient, queues_client::QueuesClient,
};
use tempfile::TempDir;
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

use super::*;

/// A condition that has not come true by then never will.
const LIMIT: Duration = Duration::from_secs(60);

/// How far the nodes' clocks are ahead of the real one.
const AHEAD: Duration = Duration::from_secs(1_000 * 24 * 3_600);

struct FutureClock(Clock);

impl TimeSource for FutureClock {
    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn wall(&self) -> Duration {
        Duration::from_millis(self.0.wall_ms()) + AHEAD
    }
}

/// A network, and the directory for the checkpoints of the nodes on it.
struct World {
    network: Arc<dyn Network>,
    dir: TempDir,
    seed: u64,
}

/// Returns a node's address. Node n has the ports 10 n for clients, 10 n + 1 for peers and 10 n + 2 for HTTP.
fn address(node: u16, offset: u16) -> SocketAddr {
    ([127, 0, 0, 1], 10 * node + offset).into()
}

fn addresses(node: u16) -> [String; 3] {
    [("clients", 0), ("grpc", 1), ("http", 2)]
        .map(|(key, offset)| format!("{key} = \"{}\"", address(node, offset)))
}

impl World {
    fn new(seed: u64) -> Self {
        Self { network: Arc::new(MemoryNetwork::default()), dir: tempfile::tempdir().unwrap(), seed }
    }

    /// Starts a founder of a cluster of `founders` nodes or, with a token, a node that joins them.
    async fn start(&self, node: u16, founders: u16, token: Option<&str>) -> (Node, FaultyDisk) {
        let members = (1..=founders).map(|id| format!("{{ node_id = {id}, {} }}", addresses(id).join(", ")));
        let who = match token {
            Some(_) => format!("[advertise]\n{}", addresses(node).join("\n")),
            None => format!("node_id = {node}"),
        };
        let text = format!(
            "data_dir = {:?}\n{who}\n[listen]\ngrpc = \"{}\"\npeer = \"{}\"\nhttp = \"{}\"\n\
             [cluster]\nshards = 1\nmembers = [{}]\n[log]\nsegment_bytes = 16777216",
            self.data_dir(node),
            address(node, 0),
            address(node, 1),
            address(node, 2),
            members.collect::<Vec<_>>().join(", "),
        );
        let config = NodeConfig::parse(Path::new("node.toml"), &text, None).unwrap();
        let disk = FaultyDisk::new(self.seed);
        disk.set_free_space(Some(FreeSpace { free_bytes: 1 << 40, total_bytes: 1 << 40 }));
        let env = Env::new(
            Clock::from_source(Arc::new(FutureClock(Clock::real()))),
            Random::seeded(self.seed + u64::from(node)),
            Arc::new(disk.clone()),
            Arc::clone(&self.network),
        );
        let started = tokio::time::timeout(LIMIT, Box::pin(Node::start_in(env, config, token))).await;
        (started.expect("the node reaches its peers").unwrap(), disk)
    }

    fn data_dir(&self, node: u16) -> PathBuf {
        self.dir.path().join(node.to_string())
    }

    fn channel(&self, node: u16) -> Channel {
        dial(&self.network, &Endpoint::from_shared(format!("http://{}", address(node, 0))).unwrap(), LIMIT)
    }

    async fn cluster_id(&self, node: u16) -> String {
        let answer =
            until_ok(async || ClusterClient::new(self.channel(node)).get_cluster(GetClusterRequest {}).await);
        answer.await.into_inner().topology.unwrap().cluster_id
    }
}

/// Repeats a call until it succeeds: nodes refuse calls while they start and elect leaders.
async fn until_ok<T>(call: impl AsyncFn() -> Result<T, Status>) -> T {
    let deadline = tokio::time::Instant::now() + LIMIT;
    loop {
        match call().await {
            Ok(answer) => return answer,
            Err(status) => assert!(tokio::time::Instant::now() < deadline, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_cluster_runs_on_the_network_the_disks_and_the_clock_that_it_is_given() {
    let world = World::new(1);
    let nodes = futures::future::join_all((1..=3).map(|node| world.start(node, 3, None))).await;
    let queue = || "orders".to_owned();
    let create = CreateQueueRequest { name: queue(), ..Default::default() };
    until_ok(async || QueuesClient::new(world.channel(1)).create_queue(create.clone()).await).await;

    // Two of the three are followers, and forward.
    let before_ms = Clock::real().wall_ms();
    for node in 1..=3 {
        let messages = vec![Message { body: format!("via node {node}").into(), ..Default::default() }];
        let batch = Some(MessageBatch { messages });
        let send = SendRequest {
            queue: queue(),
            producer_id: node.into(),
            sequence: 1,
            batch,
            ..Default::default()
        };
        until_ok(async || BrokerClient::new(world.channel(node)).send(send.clone()).await).await;
    }
    let receive = ReceiveRequest {
        queue: queue(),
        group: queue(),
        messages_max: 1,
        wait_ms: 10_000,
        ..Default::default()
    };
    let received =
        until_ok(async || BrokerClient::new(world.channel(2)).receive(receive.clone()).await).await;
    let published_at = Duration::from_millis(received.into_inner().messages[0].published_at_ms - before_ms);
    assert!((AHEAD..AHEAD + LIMIT).contains(&published_at), "{published_at:?} after the real time");

    let holds_message = |disk: &FaultyDisk| {
        let names =
            disk.names().into_iter().filter(|name| name.parent().is_some_and(|dir| dir.ends_with("log")));
        // The log is young, so what it has is at the start of a segment.
        names
            .into_iter()
            .any(|name| disk.contents(&name).windows(10).take(1 << 20).any(|bytes| bytes == b"via node 3"))
    };
    let mut disks = Vec::new();
    for (number, (node, disk)) in (1..).zip(nodes) {
        node.stop().await;
        let dir = world.data_dir(number);
        assert!(disk.is_name_durable(&dir.join("node.json")));
        assert!(!dir.join("node.json").exists() && !dir.join("log").exists());
        let refused = world.network.connect(&address(number, 1).to_string(), LIMIT).await.err().unwrap();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused, "a stopped node listens no more");
        disks.push(disk);
    }
    assert!(disks.iter().filter(|disk| holds_message(disk)).count() >= 2, "a quorum has it");
}

#[tokio::test]
async fn the_same_seed_gives_the_same_cluster_id() {
    let cluster_id = async |seed| {
        let world = World::new(seed);
        let (node, _) = world.start(1, 1, None).await;
        let cluster_id = world.cluster_id(1).await;
        node.stop().await;
        cluster_id
    };
    let (first, again, other) = tokio::join!(cluster_id(1), cluster_id(1), cluster_id(2));
    assert!(first == again && first != other, "{first}, {again}, {other}");
}

#[tokio::test]
async fn a_node_joins_over_the_network_that_it_is_given() {
    let world = World::new(1);
    let (founder, _) = world.start(1, 1, None).await;
    let invited = until_ok(async || {
        ClusterClient::new(world.channel(1))
            .add_node(skein_proto::schema::broker::AddNodeRequest::default())
            .await
    });
    let token = invited.await.into_inner().join_token;
    let (joined, disk) = world.start(2, 1, Some(&token)).await;
    assert_eq!(world.cluster_id(2).await, world.cluster_id(1).await);
    let name = disk.contents(&world.data_dir(2).join("joining.json"));
    assert_eq!(name, format!("{:?}\n", Random::seeded(3).name()).into_bytes());
    tokio::join!(founder.stop(), joined.stop());
}
