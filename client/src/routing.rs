//! Chooses a responsive node of the cluster for each request, and caches the shard of each queue.

mod bootstrap;
mod connection;
mod detector;
mod monitor;
mod pool;
mod reachability;
mod route;
mod socket;
mod traffic;
mod watcher;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures::future::{self, Either};
use skein_proto::{
    ASKED_NODE_METADATA,
    broker::{GetClusterRequest, Reason, cluster_client::ClusterClient},
    ids::{NodeId, ShardId},
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, watch},
    time::{self, Instant},
};
use tonic::Request;

use self::{
    bootstrap::Answer,
    connection::Connection,
    pool::{HEAD_START, Pool},
    reachability::Reachability,
};
pub(crate) use self::{connection::Channel, monitor::monitor, route::Route, watcher::WATCHED_NODES};
use crate::{
    config::{Security, Servers, Timeouts},
    credentials::Credentials,
    error::{Cause, ConnectError},
    topology::Topology,
};

/// Nodes that the cluster cannot reach are tried only after this many failures, which take longer than an election.
const LOST_NODES_FROM: u32 = 8;

/// After this many failures a call for any node tries all nodes in turn, and no longer the preferred one.
const PREFERRED_ATTEMPTS: u32 = 3;

/// The maximum number of queues whose shard is cached. Beyond that the cache is cleared; a lookup costs one round trip.
const QUEUES_REMEMBERED_MAX: usize = 32_768;

/// The most partitions that are looked up at once. Thousands of calls would time out together.
pub(crate) const LOOKUPS_MAX: usize = 64;

/// The most consume streams of one shard that wait for their first response. Thousands that open at once, as after a
/// failover, would all be [overdue](Route::overdue) and start over together.
const OPENING_STREAMS_MAX: usize = 512;

/// Knows the route to every shard.
#[derive(Debug)]
pub(crate) struct Router {
    servers: Servers,
    timeouts: Timeouts,
    security: Arc<Security>,
    topology: watch::Sender<Topology>,
    reachability: Mutex<Reachability>,
    pool: Pool,
    shards: Mutex<BTreeMap<String, ShardId>>,
    /// One semaphore for each shard, so that a leader that hangs delays no other shard.
    opening: Mutex<BTreeMap<ShardId, Arc<Semaphore>>>,
    /// The nodes that are watched.
    watched: Mutex<BTreeSet<NodeId>>,
    /// Notified when a call succeeds.
    accepted: Notify,
}

impl Router {
    /// Asks the given servers for their cluster, and pins it: no call goes to another one.
    pub(crate) async fn connect(
        servers: Servers,
        timeouts: Timeouts,
        security: Arc<Security>,
    ) -> Result<Self, ConnectError> {
        let asked_at = Instant::now();
        let answers = bootstrap::find_cluster(&servers.given, timeouts, &security).await?;
        let router = Self::new(servers, timeouts, security, answers, asked_at);
        router.log_in_ahead();
        Ok(router)
    }

    fn new(
        servers: Servers,
        timeouts: Timeouts,
        security: Arc<Security>,
        answers: Vec<Answer>,
        asked_at: Instant,
    ) -> Self {
        let mut views = answers.iter().flatten().map(|(_, view)| view.clone());
        let mut topology = views.next().unwrap_or_default();
        for view in views {
            topology.learn(view);
        }
        let reachability = Mutex::<Reachability>::default();
        for (connection, view) in answers.iter().flatten() {
            lock(&reachability).learn(connection.node, view);
        }
        let topology = watch::Sender::new(topology);
        let pool = Pool::new(topology.clone(), timeouts, Arc::clone(&security));
        for (server, answer) in servers.given.iter().zip(answers) {
            pool.record(server, answer.map(|(connection, _)| connection), asked_at);
        }
        let (shards, opening, watched, accepted) = Default::default();
        Self { servers, timeouts, security, topology, reachability, pool, shards, opening, watched, accepted }
    }

    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Returns a receiver that is notified of every change of nodes and leaders, and of every connection that is new,
    /// falls silent or recovers.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Topology> {
        self.topology.subscribe()
    }

    /// Waits until a condition on leaders, nodes or connections holds.
    pub(crate) async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changes = self.subscribe();
        while !condition() {
            // The router owns the sender, so the channel cannot be closed.
            let _ = changes.changed().await;
        }
    }

    pub(crate) fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.topology.borrow().leader_of(shard).map(|node| node.id)
    }

    pub(crate) fn leader_address(&self, shard: ShardId) -> Option<String> {
        self.topology.borrow().leader_of(shard).map(|node| node.grpc_address.clone())
    }

    /// Returns where to send a stream for `shard` after `attempt` failures: to its leader and, from `forward_from`
    /// failures on, in turn also to other nodes, which forward the stream. `None` if there is no connection to a leader
    /// and it is too early to try other nodes.
    pub(crate) fn route(&self, shard: ShardId, attempt: u32, forward_from: u32) -> Option<Route> {
        let leader = self.leader(shard);
        let may_forward = attempt >= forward_from;
        let failures = attempt.saturating_sub(forward_from);
        match leader.and_then(|leader| self.connection_to(leader)) {
            Some(leader) if !may_forward || attempt.is_multiple_of(2) => Some(Route::new(self, leader, true)),
            // Every other attempt goes to the leader.
            Some(leader) => Some(self.in_turn(failures / 2, attempt, Some(&leader.address))),
            None if attempt + 1 < forward_from
                && !leader.is_some_and(|leader| self.is_silent_only_here(leader)) =>
            {
                None
            }
            None => {
                let address = leader.and_then(|leader| self.advertised(leader));
                let has_head_start = address.is_some_and(|address| self.pool.has_head_start(&address));
                (!has_head_start).then(|| self.in_turn(failures, attempt, None))
            }
        }
    }

    /// Waits until another stream to `shard` may be opened. The permit is to be dropped at its first response.
    pub(crate) async fn opening_permit(&self, shard: ShardId) -> OwnedSemaphorePermit {
        let new = || Arc::new(Semaphore::new(OPENING_STREAMS_MAX));
        let opening = Arc::clone(lock(&self.opening).entry(shard).or_insert_with(new));
        opening.acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Returns where to send a call after `attempt` failures: like a stream if it is for a shard, else to any node.
    pub(crate) async fn route_call(&self, shard: Option<ShardId>, attempt: u32) -> Route {
        let Some(shard) = shard else { return self.any(attempt) };
        if let Some(route) = self.route(shard, attempt, 1) {
            return route;
        }
        if let Some(leader) = self.leader_address(shard) {
            self.pool.wait_head_start(&leader).await;
        }
        self.route(shard, attempt, 1).unwrap_or_else(|| self.any(attempt))
    }

    /// Returns any node, a different one after each failure.
    pub(crate) fn any(&self, attempt: u32) -> Route {
        self.in_turn(attempt, attempt, None)
    }

    /// Notes that a call for any node has failed for the `attempt`th time. Returns what to pass to [`Self::any`] next.
    pub(crate) fn turn_after(&self, route: &Route, cause: &Cause, attempt: u32) -> u32 {
        self.dial_all();
        // A demotion puts another node first. Later calls go to that node too, and so see the effects of this call.
        if route.demote_for(cause) && attempt < PREFERRED_ATTEMPTS { 0 } else { attempt }
    }

    pub(crate) fn shard_of(&self, queue: &str) -> Option<ShardId> {
        lock(&self.shards).get(queue).copied()
    }

    pub(crate) fn remember_shard(&self, queue: &str, shard: ShardId) {
        let mut shards = lock(&self.shards);
        if shards.len() >= QUEUES_REMEMBERED_MAX {
            shards.clear();
        }
        shards.insert(queue.to_owned(), shard);
    }

    pub(crate) fn forget_shard(&self, queue: &str) {
        lock(&self.shards).remove(queue);
    }

    /// Asks a node for the topology, and caches it. If the node cannot be reached from
    /// here, another one forwards the request.
    pub(crate) async fn ask(&self, id: NodeId) -> Result<Topology, Cause> {
        let node = self.topology.borrow().nodes.iter().find(|node| node.id == id).cloned();
        let node = node.ok_or_else(|| Cause::unavailable(format!("node {id} is not a member")))?;
        // A caller that asks one node asks the others next, so dial them all concurrently.
        self.dial_all();
        let mut directly = pin!(self.ask_directly(node.id));
        if !node.reachable {
            return directly.await;
        }
        let through_another =
            pin!(async { self.ask_on(self.in_turn(0, 0, Some(&node.grpc_address)), Some(node.id)).await });
        match time::timeout(HEAD_START, &mut directly).await {
            Ok(Ok(view)) => Ok(view),
            Ok(Err(_)) => through_another.await,
            Err(_) => match future::select(directly, through_another).await {
                Either::Left((Ok(view), _)) | Either::Right((Ok(view), _)) => Ok(view),
                Either::Left((Err(_), through_another)) => through_another.await,
                Either::Right((Err(_), directly)) => directly.await,
            },
        }
    }

    /// Asks a node for the topology over a direct connection, and caches it.
    pub(crate) async fn ask_directly(&self, node: NodeId) -> Result<Topology, Cause> {
        let connection = match (self.connection_to(node), self.advertised(node)) {
            (None, Some(address)) => {
                self.pool.reach(&address).await.filter(|found| found.node == node && !found.is_silent())
            }
            (connection, _) => connection,
        };
        let connection =
            connection.ok_or_else(|| Cause::unavailable(format!("node {node} is not connected")))?;
        self.ask_on(Route::new(self, connection, false), None).await
    }

    /// Asks the node of a route for its topology, or for that of the node `asked`, and caches it.
    pub(crate) async fn ask_on(&self, route: Route, asked: Option<NodeId>) -> Result<Topology, Cause> {
        let (address, mut cluster) = (&route.address, ClusterClient::new(route.channel.clone()));
        let answer = tokio::select! {
            biased;
            answer = cluster.get_cluster(cluster_request(asked)) => answer,
            () = time::sleep(self.timeouts.attempt()) => return Err(Cause::no_answer(address)),
            cause = route.broken(self, None) => return Err(cause),
        };
        let answer = answer.map_err(|status| Cause::of_node(address, &status))?;
        let view = answer.into_inner().topology.unwrap_or_default();
        if asked.is_some_and(|asked| asked.get() != view.answering_node_id) {
            return Err(Cause::unavailable(format!("{address} is too old to pass the question on")));
        }
        let (author, view) = (NodeId::new(view.answering_node_id), Topology::from(view));
        self.learn(address, author, view.clone())?;
        Ok(view)
    }

    /// Adopts the view that came from `address`. Its cluster id is checked again, because a proxy may send each call to
    /// a different node.
    fn learn(&self, address: &str, author: NodeId, view: Topology) -> Result<(), Cause> {
        self.pool.check_cluster(address, &view)?;
        let is_news = lock(&self.reachability).learn(author, &view);
        if self.topology.send_if_modified(|topology| topology.learn(view) || is_news) {
            self.log_in_ahead();
        }
        self.pool.prune(|| self.addresses());
        Ok(())
    }

    /// Connects to every reachable node if the client uses a password, since the first login on a node then takes
    /// longer than a failover.
    fn log_in_ahead(&self) {
        if self.security.credentials.as_ref().is_some_and(Credentials::is_password) {
            let nodes = self.topology.borrow().nodes.clone();
            nodes.iter().filter(|node| node.reachable).for_each(|node| drop(self.connection_to(node.id)));
        }
    }

    /// Returns a working connection to a node: at the address that it advertises, or else through a given server. Dials
    /// the advertised address in the background if it has no working connection.
    fn connection_to(&self, node: NodeId) -> Option<Connection> {
        let at = |address: &String| {
            self.pool.get(address).filter(|found| found.node == node && !found.is_silent())
        };
        let advertised = self.advertised(node);
        advertised.as_ref().and_then(at).or_else(|| {
            advertised.iter().for_each(|address| self.pool.dial(address));
            self.servers.given.iter().find_map(at)
        })
    }

    /// Chooses an open connection round-robin. Chooses the one to `except` only if there is no other.
    fn in_turn(&self, turn: u32, attempt: u32, except: Option<&str>) -> Route {
        let mut connections = self.connections();
        if attempt > 0 || connections.is_empty() {
            self.dial_all();
        }
        if attempt < LOST_NODES_FROM {
            prefer(&mut connections, |connection| !self.is_lost(connection.node));
        }
        prefer(&mut connections, |connection| Some(connection.address.as_str()) != except);
        if connections.is_empty() {
            return Route::to_nowhere(self.servers.given.join(", "), self.why_none());
        }
        Route::new(self, connections.swap_remove(turn as usize % connections.len()), false)
    }

    /// Returns why there is no connection. The cause is retryable, unless the nodes refuse the client, or all given
    /// servers belong to another cluster by now.
    fn why_none(&self) -> Cause {
        if let Some(refusal) = self.refusal() {
            return refusal;
        }
        let given = &self.servers.given;
        let mut failures: Vec<_> = given.iter().filter_map(|server| self.pool.failure(server)).collect();
        let foreign_count = failures.iter().filter(|cause| cause.reason == Reason::WrongCluster).count();
        if foreign_count < given.len() {
            failures.retain(Cause::is_retryable);
        }
        failures.pop().unwrap_or_else(|| Cause::unavailable(format!("{} is not connected", given.join(", "))))
    }

    /// Returns why TLS or the login fails at some address, if it does. That is retryable as long as another address
    /// may yet work.
    fn refusal(&self) -> Option<Cause> {
        let failure = |address: String| (self.servers.given.contains(&address), self.pool.failure(&address));
        let failures: Vec<_> = self.addresses().into_iter().map(failure).collect();
        let barred =
            failures.iter().filter_map(|(_, cause)| cause.as_ref().filter(|cause| cause.bars_connection()));
        let cause = barred.min_by_key(|cause| !cause.is_denial())?;
        // A given server that accepts no connections may be restarting. An advertised address may be unreachable from
        // here.
        let is_hopeless = |(is_given, failure): &(bool, Option<Cause>)| {
            failure.as_ref().is_some_and(|failure| {
                !failure.is_retryable() || failure.was_never_sent() && (cause.is_denial() || !is_given)
            })
        };
        Some(if failures.iter().all(is_hopeless) {
            cause.clone()
        } else {
            Cause::unavailable(cause.to_string())
        })
    }

    /// Returns the open connections; silent ones only if there are no others. They are sorted by preference: nodes that
    /// the cluster reaches, then those without a recent failure, then given servers. The order is stable, so that each
    /// call sees the effects of the previous one.
    fn connections(&self) -> Vec<Connection> {
        let mut connections = self.open_connections();
        prefer(&mut connections, |connection| !connection.is_silent());
        connections.sort_by_cached_key(|connection| {
            let Connection { address, node, .. } = connection;
            (self.is_lost(*node), connection.demoted_at(), !self.servers.given.contains(address), *node)
        });
        connections
    }

    fn open_connections(&self) -> Vec<Connection> {
        self.addresses().iter().filter_map(|address| self.pool.get(address)).collect()
    }

    /// Returns the open connections to all other nodes.
    fn alternatives_to(&self, node: NodeId) -> Vec<Connection> {
        self.open_connections().into_iter().filter(|other| other.node != node).collect()
    }

    /// Whether the cluster cannot reach a node.
    fn is_lost(&self, node: NodeId) -> bool {
        lock(&self.reachability).is_lost(node)
    }

    /// Whether the cluster reaches a node that this client does not, so that there is no election to wait for.
    fn is_silent_only_here(&self, node: NodeId) -> bool {
        !self.is_lost(node)
            && self.open_connections().iter().any(|found| found.node == node && found.is_silent())
    }

    fn dial_all(&self) {
        self.addresses().iter().for_each(|address| self.pool.dial(address));
    }

    /// Returns all addresses that may be dialled, those of reachable nodes first.
    fn addresses(&self) -> Vec<String> {
        let topology = self.topology.borrow();
        let nodes = topology.nodes.iter().filter(|node| self.may_dial(&node.grpc_address));
        let (reachable, others): (Vec<_>, Vec<_>) = nodes.partition(|node| node.reachable);
        let mut addresses: Vec<String> = Vec::new();
        let advertised = reachable.iter().chain(&others).map(|node| &node.grpc_address);
        for address in advertised.chain(&self.servers.given) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Returns the address that a node advertises, if it may be dialled.
    fn advertised(&self, node: NodeId) -> Option<String> {
        let address = self.topology.borrow().node(node)?.grpc_address.clone();
        self.may_dial(&address).then_some(address)
    }

    fn may_dial(&self, address: &String) -> bool {
        !address.is_empty() && (!self.servers.only_given || self.servers.given.contains(address))
    }
}

/// Keeps only the preferred connections, if there are any.
fn prefer(connections: &mut Vec<Connection>, is_preferred: impl Fn(&Connection) -> bool) {
    let (preferred, others): (Vec<_>, Vec<_>) = connections.drain(..).partition(is_preferred);
    *connections = if preferred.is_empty() { others } else { preferred };
}

/// Returns a request for the topology, to be forwarded to the node `asked`.
fn cluster_request(asked: Option<NodeId>) -> Request<GetClusterRequest> {
    let mut request = Request::new(GetClusterRequest {});
    if let Some(asked) = asked {
        request.metadata_mut().insert(ASKED_NODE_METADATA, asked.get().into());
    }
    request
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt as _;

    use super::*;
    use crate::topology::{Node, samples};

    const SHARD: ShardId = ShardId::new(1);
    const PATIENT: u32 = 3;
    const GIVEN: &str = "127.0.0.1:9";

    /// Returns a router whose given server leads to node 3, and that is connected to these nodes at their advertised
    /// addresses. The cluster cannot reach node 1. Nothing is dialled before a test awaits something.
    fn router_with(leader: Option<u64>, connected: &[u64]) -> Router {
        let timeouts = Timeouts { connect: Duration::from_secs(1), request: Duration::from_secs(1) };
        let node =
            |id: u64| Node { grpc_address: format!("node:{id}"), reachable: id != 1, ..samples::node(id) };
        let nodes = [1, 2, 3].map(node).to_vec();
        let view = Topology { nodes, ..samples::topology(samples::shard(SHARD, leader, 1)) };
        let servers = Servers { given: vec![GIVEN.into()], only_given: false };
        let answers = vec![Ok((Connection::sample(GIVEN, 3), view))];
        let router = Router::new(servers, timeouts, Arc::default(), answers, Instant::now());
        for id in connected {
            let address = format!("node:{id}");
            router.pool.record(&address, Ok(Connection::sample(&address, *id)), Instant::now());
        }
        router
    }

    fn router(leader: Option<u64>) -> Router {
        router_with(leader, &[1, 2, 3])
    }

    fn route(router: &Router, attempt: u32, forward_from: u32) -> Option<String> {
        router.route(SHARD, attempt, forward_from).map(|route| route.address)
    }

    #[tokio::test]
    async fn streams_go_to_the_leader_first_then_to_the_others_in_turn() {
        let router = router(Some(2));
        let tried: Vec<_> = (0..8).map(|attempt| route(&router, attempt, 1).unwrap()).collect();
        assert_eq!(tried, ["node:2", GIVEN, "node:2", "node:3", "node:2", GIVEN, "node:2", "node:3"]);
    }

    #[tokio::test]
    async fn without_a_leader_the_impatient_are_forwarded_and_the_patient_wait() {
        let router = router(None);
        assert_eq!(route(&router, 0, 1).unwrap(), GIVEN);
        assert_eq!(route(&router, 0, PATIENT), None);
        assert_eq!(route(&router, 1, PATIENT), None);
        assert!(route(&router, PATIENT, PATIENT).is_some());
    }

    #[tokio::test]
    async fn the_patient_stay_with_the_leader_for_a_while() {
        let router = router(Some(2));
        let tried: Vec<_> = (0..5).map(|attempt| route(&router, attempt, PATIENT).unwrap()).collect();
        assert_eq!(tried, ["node:2", "node:2", "node:2", GIVEN, "node:2"]);
    }

    #[tokio::test]
    async fn given_servers_are_tried_first_and_unreachable_nodes_last() {
        let router = router(None);
        let tried = |from| [0, 1, 2, 3].map(|attempt| router.any(from + attempt).address);
        assert_eq!(tried(0), [GIVEN, "node:2", "node:3", GIVEN]);
        assert_eq!(tried(LOST_NODES_FROM), [GIVEN, "node:2", "node:3", "node:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_was_unavailable_is_not_preferred_for_a_while() {
        let router = router(None);
        let turn = router.turn_after(&router.any(0), &Cause::unavailable("it is sick"), 1);
        assert_eq!([turn, 0].map(|turn| router.any(turn).address), ["node:2"; 2]);
        time::advance(Duration::from_secs(60)).await;
        assert_eq!(router.any(0).address, GIVEN);
    }

    #[tokio::test]
    async fn a_silent_leader_is_bypassed_at_once_unless_all_nodes_are_silent() {
        let router = router(Some(2));
        let direct = router.route(SHARD, 0, 1).unwrap();
        let is_broken = || direct.broken(&router, Some(SHARD)).now_or_never().is_some();
        assert!(!is_broken());
        router.pool.get("node:2").unwrap().set_silent(true);
        assert!(is_broken());
        assert!(direct.dead(&router).now_or_never().is_none(), "a call that cannot be repeated waits");
        assert!((0..12).all(|attempt| route(&router, attempt, PATIENT).unwrap() != "node:2"));
        router.open_connections().iter().for_each(|connection| connection.set_silent(true));
        assert!(!is_broken() && router.any(0).node.is_some());
    }

    #[tokio::test]
    async fn the_route_to_a_lost_leader_breaks_when_another_node_leads() {
        let router = router(Some(1));
        let direct = router.route(SHARD, 0, 1).unwrap();
        let mut broken = pin!(direct.broken(&router, Some(SHARD)));
        assert!(broken.as_mut().now_or_never().is_none());
        let later =
            Topology { shards: vec![samples::shard(SHARD, Some(2), 2)], ..router.topology.borrow().clone() };
        router.learn(GIVEN, NodeId::new(3), later).unwrap();
        assert!(broken.now_or_never().is_some());
    }

    #[tokio::test]
    async fn an_address_that_failed_takes_no_turn() {
        let router = router_with(Some(2), &[]);
        router.pool.record("node:2", Err(Cause::no_answer("node:2")), Instant::now());
        assert!((0..8).all(|attempt| route(&router, attempt, 1).unwrap() == GIVEN));
    }

    #[tokio::test]
    async fn a_given_server_is_the_leader_if_the_leader_answers_there() {
        let route = router_with(Some(3), &[]).route(SHARD, 0, 1).unwrap();
        assert_eq!((route.address.as_str(), route.is_leader), (GIVEN, true));
    }

    #[tokio::test]
    async fn no_two_watch_the_same_node() {
        let router = router(Some(2));
        let taken = std::iter::from_fn(|| router.take_to_watch(0)).map(|connection| connection.address);
        assert_eq!(taken.collect::<Vec<_>>(), [GIVEN, "node:2", "node:1"]);
        lock(&router.watched).remove(&NodeId::new(2));
        assert_eq!(router.take_to_watch(5).unwrap().address, "node:2", "whoever was let go of");
    }

    #[tokio::test]
    async fn a_new_leader_wakes_those_who_wait_unless_it_is_of_another_cluster() {
        let router = router(Some(2));
        let changes = router.subscribe();
        let mut later = router.topology.borrow().clone();
        later.shards[0].leader = Some(NodeId::new(3));
        later.shards[0].term = 2;
        let foreign = Topology { cluster_id: "other".into(), ..later.clone() };
        assert_eq!(router.learn(GIVEN, NodeId::new(3), foreign).unwrap_err().reason, Reason::WrongCluster);
        assert!(!changes.has_changed().unwrap());
        router.learn(GIVEN, NodeId::new(3), later).unwrap();
        assert!(changes.has_changed().unwrap());
        assert_eq!(route(&router, 0, 1).unwrap(), "node:3");
    }

    #[tokio::test]
    async fn streams_of_one_shard_open_in_waves_and_delay_no_other_shard() {
        let router = router_with(Some(2), &[2]);
        let permit = |shard| tokio::task::unconstrained(router.opening_permit(shard)).now_or_never();
        let mut opening: Vec<_> = (0..2 * OPENING_STREAMS_MAX).map_while(|_| permit(SHARD)).collect();
        assert_eq!(opening.len(), OPENING_STREAMS_MAX);
        assert!(permit(ShardId::new(2)).is_some());
        opening.pop();
        assert!(permit(SHARD).is_some());
    }
}
