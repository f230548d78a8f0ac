//! Serves message shards on this node for as long as it leads them.

use std::{sync::Arc, time::Duration};

use skein_node_core::broker::{Command, Outcome, Position, Shard};
use skein_node_env::{
    clock::Clock, random::Random, tasks, tasks::boxed, telemetry::events, watches::UpdateWatch as _,
};
use skein_node_raft::{
    CommandOutcome, Leadership, ProposeError, ProposedCommand, RaftGroup, RaftGroups, ShardTable,
    archive::ColdReader,
};
use skein_node_storage::log::Log;
use skein_proto::ids::{QueueId, ShardId};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::{
    bodies::{Bodies, Conversions},
    body_sizes, dead_letters,
    delivery::{self, DeliveryEnv},
    filter_scan,
    handle::DeliveryHandle,
    internal_client::InternalClient,
    key_compaction::{self, Cleaner},
    legacy_groups, parking, queue_expiry, time_correction,
};

/// The pause before asking again whether this node leads: a new leader needs one round trip to a quorum.
const CONFIRM_AGAIN_AFTER: Duration = Duration::from_millis(5);

/// One message shard on this node.
pub struct ShardServer {
    group: Arc<RaftGroup>,
    bodies: Bodies,
    env: DeliveryEnv,
    /// Limits the passes of key compaction on this node.
    pass_slots: Arc<Semaphore>,
    /// Set while this node leads and delivers.
    delivery: watch::Sender<Option<DeliveryHandle>>,
}

impl ShardServer {
    fn new(group: Arc<RaftGroup>, bodies: Bodies, env: DeliveryEnv, pass_slots: Arc<Semaphore>) -> Self {
        Self { group, bodies, env, pass_slots, delivery: watch::Sender::new(None) }
    }

    /// Returns the raft group.
    pub fn group(&self) -> &Arc<RaftGroup> {
        &self.group
    }

    /// Returns the reader of message bodies.
    pub fn bodies(&self) -> &Bodies {
        &self.bodies
    }

    /// Returns a watch of the delivery task, which is there while this node leads.
    pub fn delivery(&self) -> watch::Receiver<Option<DeliveryHandle>> {
        self.delivery.subscribe()
    }

    /// Makes sure that a group exists, and returns the outcome.
    ///
    /// # Errors
    /// When the command could not be replicated.
    #[boxed]
    pub async fn find_or_create_group(
        &self,
        queue: QueueId,
        name: &str,
        start: Position,
    ) -> Result<Outcome, ProposeError> {
        let known = self.group.replica().with_messages(|shard| {
            let group = shard.queue(queue)?.group_by_name(name)?;
            Some(Outcome::GroupCreated { group: group.id(), created: false })
        });
        if let Some(known) = known {
            return Ok(known);
        }
        let create = Command::CreateGroup { queue, name: name.to_owned(), start, filter: Vec::new() };
        match self.group.proposals().propose(ProposedCommand::for_shard(&create)).await? {
            CommandOutcome::Shard(outcome) => Ok(outcome),
            CommandOutcome::Catalog(outcome) => unreachable!("a message shard answered {outcome:?}"),
        }
    }

    /// Makes sure that the shard applies the rules of the cluster's feature level.
    ///
    /// # Errors
    /// When the command could not be replicated.
    #[boxed]
    pub async fn ensure_feature_level(&self) -> Result<(), ProposeError> {
        match raise_of(&self.group) {
            Some(raise) => self.group.proposals().propose(ProposedCommand::for_shard(&raise)).await.map(drop),
            None => Ok(()),
        }
    }

    /// Serves whenever this node leads. Runs until aborted.
    async fn run(self: Arc<Self>, client: Arc<dyn InternalClient>) {
        let mut leadership = self.group.leadership();
        loop {
            let initial = *leadership.current_and_update();
            if !self.group.is_leader() {
                if leadership.changed().await.is_err() {
                    return;
                }
            } else if self.group.confirm_leadership().await {
                self.serve(initial, &mut leadership, &client).await;
            } else {
                tokio::time::sleep(CONFIRM_AGAIN_AFTER).await;
            }
        }
    }

    async fn serve(
        &self,
        initial: Leadership,
        leadership: &mut watch::Receiver<Leadership>,
        client: &Arc<dyn InternalClient>,
    ) {
        // Acks that were proposed when this node led before may not be applied yet, and cause no events. Delivery must
        // not begin before they are applied.
        let proposed = self.group.last_log_index();
        tokio::select! {
            () = self.group.replica().wait_applied(proposed) => {}
            _ = leadership.wait_for(|now| *now != initial) => return,
        }
        tracing::info!(
            name: events::LEADER_STARTED, shard = %self.group.shard(), term = initial.term,
            "serving as leader"
        );
        let (dead_letters, pending) = mpsc::unbounded_channel();
        let (unused, to_delete) = watch::channel(Vec::new());
        let (depose, deposed) = oneshot::channel();
        let now_ms = self.env.clock.wall_ms();
        self.group.replica().with_messages(|shard| shard.traffic_mut().start_counting(now_ms));
        let (group, env) = (Arc::clone(&self.group), self.env.clone());
        let (handle, mut task) =
            delivery::start(group, env, initial.term, Arc::clone(client), dead_letters, unused, deposed);
        let scanner = tasks::spawn(filter_scan::run(self.bodies.clone(), Arc::clone(client), handle.clone()));
        let expiry = tasks::spawn(queue_expiry::run(Arc::clone(&self.group), Arc::clone(client), to_delete));
        let mover = tasks::spawn(dead_letters::run(
            Arc::clone(&self.group),
            self.bodies.clone(),
            Arc::clone(client),
            pending,
        ));
        // Earlier leaders have reported the losses that this node applied as a follower.
        drop(self.group.replica().with_messages(Shard::take_losses));
        let parking_timer = tasks::spawn(parking::run(Arc::clone(&self.group), self.env.clock.clone()));
        let corrector = tasks::spawn(time_correction::run(Arc::clone(&self.group), self.env.clock.clone()));
        let cleaner = tasks::spawn(self.cleaner().run());
        let measurer = tasks::spawn(body_sizes::run(Arc::clone(&self.group), self.bodies.clone()));
        let sweeper = tasks::spawn(legacy_groups::sweep(Arc::clone(&self.group), handle.clone()));
        self.delivery.send_replace(Some(handle));
        let is_deposed = tokio::select! {
            // An error means that the group is gone, and the leadership with it.
            _ = leadership.wait_for(|now| *now != initial) => true,
            _ = &mut task => false,
        };
        self.delivery.send_replace(None);
        self.group.replica().with_messages(|shard| shard.traffic_mut().stop_counting());
        for helper in [mover, expiry, scanner, parking_timer, corrector, cleaner, measurer, sweeper] {
            helper.abort();
        }
        parking::report(&self.group);
        if is_deposed {
            // Fails if the task has ended by itself.
            let _ = depose.send(());
            // A successor may observe events only once this task has ended.
            let _ = task.await;
        }
        self.group.replica().with_messages(|shard| shard.observe(false));
        tracing::info!(
            name: events::LEADER_STOPPED, shard = %self.group.shard(), term = initial.term,
            "stopped serving as leader"
        );
    }

    fn cleaner(&self) -> Cleaner {
        Cleaner {
            group: Arc::clone(&self.group),
            bodies: self.bodies.clone(),
            clock: self.env.clock.clone(),
            random: self.env.random.clone(),
            slots: Arc::clone(&self.pass_slots),
        }
    }
}

/// Returns the command that brings a shard to the cluster's feature level; `None` if it is there.
pub fn raise_of(group: &RaftGroup) -> Option<Command> {
    let level = group.feature_level();
    let is_below = group.replica().with_messages(|shard| shard.feature_level() < level);
    is_below.then_some(Command::RaiseFeatureLevel { level })
}

/// All message shards on this node.
pub struct ShardServers {
    groups: ShardTable<Arc<RaftGroup>>,
    servers: ShardTable<Arc<ShardServer>>,
    create: Arc<CreateServer>,
    cold: ColdReader,
}

type CreateServer = dyn Fn(&Arc<RaftGroup>) -> Arc<ShardServer> + Send + Sync;

impl ShardServers {
    /// Creates a server for each message shard. They serve once [`Self::start`] was called. A new leader waits up to
    /// `grace` for its predecessor's consumers.
    pub fn new(groups: &RaftGroups, log: &Log, clock: &Clock, grace: Duration) -> Self {
        Self::new_in(groups, log, clock, &Random::real(), grace)
    }

    /// Like [`Self::new`], with consumer ids and jitter drawn from `random`.
    pub fn new_in(groups: &RaftGroups, log: &Log, clock: &Clock, random: &Random, grace: Duration) -> Self {
        let env = DeliveryEnv { clock: clock.clone(), random: random.clone(), grace };
        let (log, conversions) = (log.clone(), Conversions::new());
        let pass_slots = Arc::new(Semaphore::new(key_compaction::CONCURRENT_PASSES_MAX));
        let cold = ColdReader::default();
        let shared = cold.clone();
        let create = move |group: &Arc<RaftGroup>| {
            let bodies =
                Bodies::new(log.clone(), Arc::clone(group), Arc::clone(&conversions), shared.clone());
            Arc::new(ShardServer::new(Arc::clone(group), bodies, env.clone(), Arc::clone(&pass_slots)))
        };
        let servers = ShardTable::starting_at(ShardId::new(1));
        groups.iter().skip(1).for_each(|group| servers.push(create(group)));
        Self { groups: groups.table().clone(), servers, create: Arc::new(create), cold }
    }

    /// Returns the node's reader of cold chunks.
    #[doc(hidden)]
    pub const fn cold(&self) -> &ColdReader {
        &self.cold
    }

    /// Starts to serve the shards that this node leads, including those that are added later. `client` publishes dead
    /// letters and deletes unused queues.
    pub fn start(&self, client: &Arc<dyn InternalClient>) {
        let (groups, servers) = (self.groups.clone(), self.servers.clone());
        let (create, client) = (Arc::clone(&self.create), Arc::clone(client));
        tasks::spawn(async move {
            for shard in (1..).map(ShardId::new) {
                if servers.get(shard).is_none() {
                    servers.push(create(groups.wait_for(shard).await));
                }
                tasks::spawn(Arc::clone(servers.wait_for(shard).await).run(Arc::clone(&client)));
            }
        });
    }

    /// Returns the server of a shard, if this node hosts it.
    pub fn get(&self, shard: ShardId) -> Option<&Arc<ShardServer>> {
        self.servers.get(shard)
    }

    /// Returns all servers.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<ShardServer>> {
        self.servers.iter()
    }
}
