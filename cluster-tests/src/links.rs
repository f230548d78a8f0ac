//! Links every node to every other one through this process, so that each direction can be cut or slowed down. No
//! privileges are needed.
//!
//! A cut link is as silent as an unplugged cable: bytes and connection closes are buffered, and arrive when the link is
//! healed, as if TCP had retransmitted them. A node whose process has died refuses connections through its links, too,
//! unless they are set to behave like TCP relays.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, watch},
    task::JoinSet,
    time::{self, Instant},
};

/// How often to poll a node that refuses connections.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The most bytes that are forwarded at once.
const CHUNK_BYTES: usize = 64 << 10;

/// The most chunks of a connection that are in flight in one direction. A sender with more must wait.
const CHUNKS_MAX: usize = 256;

/// The state of a link in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// Whether bytes arrive at all.
    pub passes: bool,
    /// How long bytes take to arrive.
    pub delay: Duration,
}

impl Flow {
    /// Bytes arrive at once.
    pub const OPEN: Self = Self { passes: true, delay: Duration::ZERO };
    /// No bytes arrive.
    pub const CUT: Self = Self { passes: false, delay: Duration::ZERO };

    /// Returns a flow whose bytes take this long.
    pub const fn slow(delay: Duration) -> Self {
        Self { passes: true, delay }
    }
}

/// The links between nodes. Dropping this ends all traffic through them.
#[derive(Debug)]
pub struct Links {
    flows: Flows,
    /// The addresses at which a node finds another one, by the ids of both.
    addresses: BTreeMap<(u64, u64), SocketAddr>,
    are_relays: Arc<AtomicBool>,
    /// Changes when the connections to a node are dropped, by its id.
    drops: BTreeMap<u64, watch::Sender<()>>,
    _tasks: JoinSet<()>,
}

/// The flow from one node to another, by the ids of both.
type Flows = Arc<BTreeMap<(u64, u64), watch::Sender<Flow>>>;

/// The link for connections that one node makes to another one.
struct Link {
    address: SocketAddr,
    callee: SocketAddr,
    /// From the caller to the callee, and back.
    there: watch::Receiver<Flow>,
    back: watch::Receiver<Flow>,
    is_relay: Arc<AtomicBool>,
    drops: watch::Sender<()>,
}

impl Links {
    /// Opens links to nodes that listen at `nodes`. `addresses` has the address of each link, by caller and callee.
    ///
    /// # Errors
    /// When an address is not free.
    pub fn start(
        nodes: &BTreeMap<u64, SocketAddr>,
        addresses: BTreeMap<(u64, u64), SocketAddr>,
    ) -> Result<Self> {
        let flows = addresses.keys().map(|pair| (*pair, watch::Sender::new(Flow::OPEN)));
        let flows: Flows = Arc::new(flows.collect());
        let (mut tasks, are_relays) = (JoinSet::new(), Arc::<AtomicBool>::default());
        let mut drops: BTreeMap<u64, watch::Sender<()>> = BTreeMap::new();
        for (&(from, to), &address) in &addresses {
            let callee = *nodes.get(&to).context("a way to nowhere")?;
            let flow =
                |from, to| flows.get(&(from, to)).map(watch::Sender::subscribe).context("a way of one");
            let link = Link {
                address,
                callee,
                there: flow(from, to)?,
                back: flow(to, from)?,
                is_relay: Arc::clone(&are_relays),
                drops: drops.entry(to).or_default().clone(),
            };
            tasks.spawn(link.run());
        }
        Ok(Self { flows, addresses, are_relays, drops, _tasks: tasks })
    }

    /// Returns the address at which `from` finds `to`.
    pub fn address(&self, from: u64, to: u64) -> Option<SocketAddr> {
        self.addresses.get(&(from, to)).copied()
    }

    /// Sets the flow from one node to another, whichever of them opened the connection.
    pub fn set(&self, from: u64, to: u64, flow: Flow) {
        if let Some(known) = self.flows.get(&(from, to)) {
            known.send_replace(flow);
        }
    }

    /// Sets the flow between two nodes, in both directions.
    pub fn set_both(&self, one: u64, other: u64, flow: Flow) {
        self.set(one, other, flow);
        self.set(other, one, flow);
    }

    /// Sets the flow from all other nodes to this one.
    pub fn set_to(&self, node: u64, flow: Flow) {
        self.set_where(|(_, to)| to == node, flow);
    }

    /// Sets the flow from this node to all others.
    pub fn set_from(&self, node: u64, flow: Flow) {
        self.set_where(|(from, _)| from == node, flow);
    }

    /// Makes the links keep accepting connections for a node that has died, and close each at once, as sidecars and
    /// load balancers do.
    pub fn act_as_relays(&self) {
        self.are_relays.store(true, Ordering::Relaxed);
    }

    /// Closes the connections that other nodes have made to this one, as a relay does when it is reloaded.
    pub fn drop_connections_to(&self, node: u64) {
        if let Some(drops) = self.drops.get(&node) {
            drops.send_replace(());
        }
    }

    /// Opens every link.
    pub fn heal(&self) {
        self.set_where(|_| true, Flow::OPEN);
    }

    fn set_where(&self, is_meant: impl Fn((u64, u64)) -> bool, flow: Flow) {
        for (_, known) in self.flows.iter().filter(|(pair, _)| is_meant(**pair)) {
            known.send_replace(flow);
        }
    }
}

impl Link {
    async fn run(self) {
        loop {
            if TcpStream::connect(self.callee).await.is_err() {
                time::sleep(POLL_INTERVAL).await;
                continue;
            }
            // The address is in use only while the previous listener is being closed.
            let Ok(listener) = TcpListener::bind(self.address).await else {
                time::sleep(POLL_INTERVAL).await;
                continue;
            };
            self.serve(listener).await;
        }
    }

    /// Forwards connections until the callee refuses one. From then on, callers are refused too, except in relay mode.
    async fn serve(&self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        let (gone, mut is_gone) = mpsc::channel(1);
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok((caller, _)) = accepted else { continue };
                    let (callee, gone) = (self.callee, gone.clone());
                    let (there, back) = (self.there.clone(), self.back.clone());
                    let mut dropped = self.drops.subscribe();
                    connections.spawn(async move {
                        let is_refused = tokio::select! {
                            joined = join(caller, callee, there, back) => joined.is_err(),
                            Ok(()) = dropped.changed() => false,
                        };
                        if is_refused {
                            // If this fails, an earlier notice is still waiting, and one is enough.
                            let _ = gone.try_send(());
                        }
                    });
                }
                _ = is_gone.recv() => if !self.is_relay.load(Ordering::Relaxed) { break },
                Some(_) = connections.join_next() => {}
            }
        }
        drop(listener);
        // Other connections may still be open, with data in flight.
        connections.detach_all();
    }
}

/// Connects a caller to its callee. An error means that the callee refuses connections.
async fn join(
    caller: TcpStream,
    callee: SocketAddr,
    mut there: watch::Receiver<Flow>,
    back: watch::Receiver<Flow>,
) -> std::io::Result<()> {
    // A new connection does not reach the callee while the link is cut.
    if there.wait_for(|flow| flow.passes).await.is_err() {
        return Ok(());
    }
    let callee = match TcpStream::connect(callee).await {
        Ok(callee) => callee,
        Err(error) => {
            // Closed with a reset, as the system does for a port that no process listens on.
            caller.set_zero_linger()?;
            return Err(error);
        }
    };
    caller.set_nodelay(true)?;
    callee.set_nodelay(true)?;
    let (caller_reads, caller_writes) = caller.into_split();
    let (callee_reads, callee_writes) = callee.into_split();
    tokio::join!(pass(caller_reads, callee_writes, there), pass(callee_reads, caller_writes, back));
    Ok(())
}

/// Forwards bytes in one direction, and finally the end of the stream.
async fn pass(reads: OwnedReadHalf, mut writes: OwnedWriteHalf, mut flow: watch::Receiver<Flow>) {
    let (chunks, mut under_way) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let reader = read(reads, chunks, flow.clone());
    let writer = async {
        while let Some((due, chunk)) = under_way.recv().await {
            // A timer takes up to a millisecond even if it is due.
            if due > Instant::now() {
                time::sleep_until(due).await;
            }
            if flow.wait_for(|flow| flow.passes).await.is_err() || writes.write_all(&chunk).await.is_err() {
                return;
            }
        }
        // An error means that the links were dropped. A cut link delays the end of the stream like any bytes.
        if flow.wait_for(|flow| flow.passes).await.is_ok() {
            let _ = writes.shutdown().await;
        }
    };
    tokio::join!(reader, writer);
}

async fn read(
    mut reads: OwnedReadHalf,
    chunks: mpsc::Sender<(Instant, Vec<u8>)>,
    flow: watch::Receiver<Flow>,
) {
    let mut buffer = vec![0; CHUNK_BYTES];
    while let Ok(count @ 1..) = reads.read(&mut buffer).await {
        let due = Instant::now() + flow.borrow().delay;
        if chunks.send((due, buffer[..count].to_vec())).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);
    const MOMENT: Duration = Duration::from_millis(100);

    /// Returns a link from node 1 to node 2, which is an echo server.
    async fn echo() -> (Links, SocketAddr, tokio::task::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let callee = listener.local_addr().unwrap();
        let serving = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((connection, _)) = listener.accept().await {
                connections.spawn(async move {
                    let (mut reads, mut writes) = connection.into_split();
                    tokio::io::copy(&mut reads, &mut writes).await.ok()
                });
            }
        });
        let free = || std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let addresses = BTreeMap::from([((1, 2), free()), ((2, 1), free())]);
        let links = Links::start(&BTreeMap::from([(1, free()), (2, callee)]), addresses).unwrap();
        let address = links.address(1, 2).unwrap();
        (links, address, serving)
    }

    async fn connect(address: SocketAddr) -> TcpStream {
        let connected = async {
            loop {
                match TcpStream::connect(address).await {
                    Ok(connection) => return connection,
                    Err(_) => time::sleep(POLL_INTERVAL).await,
                }
            }
        };
        time::timeout(LIMIT, connected).await.unwrap()
    }

    async fn says(connection: &mut TcpStream) {
        connection.write_all(b"goose").await.unwrap();
    }

    async fn hears(connection: &mut TcpStream, limit: Duration) -> bool {
        let mut heard = [0; 5];
        time::timeout(limit, connection.read_exact(&mut heard)).await.is_ok_and(|read| read.is_ok())
    }

    #[tokio::test]
    async fn blocked_bytes_arrive_when_the_link_is_healed() {
        let (links, address, _serving) = echo().await;
        let mut connection = connect(address).await;
        says(&mut connection).await;
        assert!(hears(&mut connection, LIMIT).await);
        for (from, to) in [(1, 2), (2, 1)] {
            links.set(from, to, Flow::CUT);
            says(&mut connection).await;
            assert!(!hears(&mut connection, MOMENT).await, "from {from} to {to}");
            links.heal();
            assert!(hears(&mut connection, LIMIT).await);
        }
        links.set_both(1, 2, Flow::slow(MOMENT));
        let before = Instant::now();
        says(&mut connection).await;
        assert!(hears(&mut connection, LIMIT).await && before.elapsed() >= 2 * MOMENT);
    }

    #[tokio::test]
    async fn a_link_to_a_stopped_node_refuses_connections() {
        let (_links, address, serving) = echo().await;
        let mut connection = connect(address).await;
        says(&mut connection).await;
        assert!(hears(&mut connection, LIMIT).await);
        serving.abort();
        let _ = serving.await;
        let refused = async {
            while TcpStream::connect(address).await.is_ok() {
                time::sleep(POLL_INTERVAL).await;
            }
        };
        time::timeout(LIMIT, refused).await.unwrap();
        assert!(!hears(&mut connection, LIMIT).await, "the connection has ended as well");
    }
}
