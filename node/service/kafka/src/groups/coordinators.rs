//! Starts a shard's coordinator when this node leads it and it is needed, and ends it with the term.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_coordinator::RegexToMatch;
use skein_kafka::ResponseError;
use skein_node_env::{
    tasks::TaskGroup,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_service_base::{
    NodeHandles, RequestContext, guard::Action, router::Router, shards::LEADER_WAIT_MAX,
};
use skein_node_shard::ShardServer;
use skein_proto::ids::ShardId;
use tokio::{sync::watch, time};

use super::{
    matcher::Matcher,
    shard_of,
    term::{Counters, Term},
};
use crate::{authorizer::Authorizer, shared::SharedParts};

/// The pause before a coordinator that could not replicate begins again in the same term.
const BEGIN_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// The longest regular expression, as for a subscription.
const PATTERN_BYTES_MAX: usize = 1_024;

/// The coordinators of one node.
pub(crate) struct Coordinators {
    slots: BTreeMap<ShardId, Arc<CoordinatorSlot>>,
    shard_count: u32,
    authorizer: Arc<Authorizer>,
    counters: Counters,
    router: Router,
    matcher: Matcher,
}

/// The slot for one shard's coordinator.
struct CoordinatorSlot {
    handles: Arc<NodeHandles>,
    server: Arc<ShardServer>,
    /// Whether a request has ever needed it.
    is_requested: watch::Sender<bool>,
    term: watch::Sender<Option<Arc<Term>>>,
}

/// Ends the term of a slot, however its task ends.
struct TermGuard<'a>(&'a CoordinatorSlot);

impl Coordinators {
    pub(crate) fn new(SharedParts { handles, authorizer, .. }: &SharedParts) -> Self {
        let slots = handles.initial_shards().map(|server| {
            let slot = CoordinatorSlot {
                handles: Arc::clone(handles),
                server: Arc::clone(server),
                is_requested: watch::Sender::new(false),
                term: watch::Sender::new(None),
            };
            (server.group().shard(), Arc::new(slot))
        });
        Self {
            slots: slots.collect(),
            shard_count: handles.shard_count,
            authorizer: Arc::clone(authorizer),
            counters: Counters::default(),
            router: Router::new(handles),
            matcher: Matcher::new(handles.clock.clone()),
        }
    }

    /// Coordinates the groups of each shard while this node leads it. Never returns.
    pub(crate) async fn run(&self) {
        let tasks = TaskGroup::default();
        for slot in self.slots.values() {
            tasks.spawn(Arc::clone(slot).run(self.counters.clone()));
        }
        std::future::pending::<()>().await;
    }

    /// Allows an action on a group. Returns its qualified name, and its coordinator, which must be on this node.
    pub(crate) async fn enter(
        &self,
        context: &RequestContext,
        call: &'static str,
        action: Action,
        group: &str,
    ) -> Result<(String, Arc<Term>), ResponseError> {
        let qualified = self.authorizer.allow_group(context, call, action, group).await?;
        let term = self.serving(self.shard_of_group(&qualified)).await?;
        Ok((qualified, term))
    }

    /// Tells a shard's coordinator, if it is running, of the groups that a restore has stored behind its back.
    pub(crate) fn adopt_groups(&self, shard: ShardId) {
        for term in self.running().iter().filter(|term| term.raft.shard() == shard) {
            term.adopt_stored();
        }
    }

    /// Returns the names that a regular expression matches, with the syntax and the limits of a subscription.
    pub(crate) async fn names_matching(
        &self,
        pattern: &str,
        names: Vec<String>,
    ) -> Result<Vec<String>, ResponseError> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(ResponseError::InvalidRegularExpression);
        }
        let mut query = RegexToMatch::default();
        query.regex = pattern.to_owned();
        self.matcher.matching(query, names).await?.map_err(|_| ResponseError::InvalidRegularExpression)
    }

    pub(crate) fn shard_of_group(&self, qualified: &str) -> ShardId {
        shard_of(qualified, self.shard_count)
    }

    /// Returns the coordinator of a shard, and starts it if need be. Waits briefly if this node may be about to lead.
    pub(crate) async fn serving(&self, shard: ShardId) -> Result<Arc<Term>, ResponseError> {
        let slot = self.slots.get(&shard).ok_or(ResponseError::NotCoordinator)?;
        if let Some(term) = slot.current() {
            return Ok(term);
        }
        match time::timeout(LEADER_WAIT_MAX, Box::pin(slot.wait_for_term())).await {
            Ok(term) => term.ok_or(ResponseError::NotCoordinator),
            Err(_) => Err(slot.refusal()),
        }
    }

    /// Like [`Self::serving`], but starts no coordinator for a shard without groups, and returns `None` for it.
    pub(crate) async fn unless_idle(&self, shard: ShardId) -> Result<Option<Arc<Term>>, ResponseError> {
        let slot = self.slots.get(&shard).ok_or(ResponseError::NotCoordinator)?;
        if let Some(term) = slot.current() {
            return Ok(Some(term));
        }
        match time::timeout(LEADER_WAIT_MAX, slot.has_groups()).await {
            Ok(true) => self.serving(shard).await.map(Some),
            Ok(false) => Ok(None),
            Err(_) => Err(slot.refusal()),
        }
    }

    /// Returns the shards that this node leads.
    pub(crate) fn leader_shards(&self) -> Vec<ShardId> {
        self.slots
            .iter()
            .filter(|(_, slot)| slot.server.group().is_leader())
            .map(|(shard, _)| *shard)
            .collect()
    }

    /// Returns the coordinators that are running.
    pub(super) fn running(&self) -> Vec<Arc<Term>> {
        self.slots.values().filter_map(|slot| slot.current()).collect()
    }

    pub(crate) const fn router(&self) -> &Router {
        &self.router
    }

    pub(crate) const fn matcher(&self) -> &Matcher {
        &self.matcher
    }

    pub(super) const fn counters(&self) -> &Counters {
        &self.counters
    }
}

impl CoordinatorSlot {
    async fn run(self: Arc<Self>, counters: Counters) {
        let mut leadership = self.server.group().leadership();
        loop {
            let observed = *leadership.current_and_update();
            let coordinating = async {
                if observed.leader != Some(self.handles.node) {
                    return std::future::pending().await;
                }
                self.wait_until_needed().await;
                Box::pin(self.serve(observed.term, &counters)).await;
                time::sleep(BEGIN_AGAIN_AFTER).await;
            };
            let deposed = async { leadership.wait_for(|now| *now != observed).await.is_ok() };
            tokio::select! {
                is_running = deposed => if !is_running { return },
                () = coordinating => {}
            }
        }
    }

    /// Stored groups need their coordinator at once: the sessions of members that never come back must expire.
    async fn wait_until_needed(&self) {
        let mut is_requested = self.is_requested.subscribe();
        let requested = async { is_requested.wait_for(|is_requested| *is_requested).await.is_ok() };
        tokio::select! {
            _ = requested => {}
            true = self.has_groups() => {}
        }
    }

    async fn serve(&self, number: u64, counters: &Counters) {
        // A loss of entries is known only once the entries of earlier terms are applied.
        let mut delivery = self.server.delivery();
        let _ =
            delivery.wait_for(|serving| serving.as_ref().is_some_and(|handle| handle.term() >= number)).await;
        let Some(term) = Term::begin(&self.handles, self.server.group(), number, counters).await else {
            return;
        };
        let (term, _serving) = (Arc::new(term), TermGuard(self));
        self.term.send_replace(Some(Arc::clone(&term)));
        term.run().await;
    }

    /// Waits until this node leads and has applied all earlier leaders' entries. Returns whether the shard has groups.
    async fn has_groups(&self) -> bool {
        let mut delivery = self.server.delivery();
        // Cannot fail: the server is at hand.
        let _ = delivery.wait_for(Option::is_some).await;
        self.server.group().replica().with_messages(|shard| shard.coordinated_groups().next().is_some())
    }

    /// Returns `None` as soon as another node is known to lead.
    async fn wait_for_term(&self) -> Option<Arc<Term>> {
        let raft = self.server.group();
        let (mut leadership, mut term) = (raft.leadership(), self.term.subscribe());
        loop {
            let leader = leadership.current_and_update().leader;
            if !raft.is_here() || leader.is_some_and(|leader| leader != self.handles.node) {
                return None;
            }
            let current = term.current_and_update().clone();
            if current.is_some() {
                return current;
            }
            self.is_requested.send_replace(true);
            tokio::select! {
                changed = leadership.changed() => changed.ok()?,
                changed = term.changed() => changed.ok()?,
            }
        }
    }

    fn current(&self) -> Option<Arc<Term>> {
        self.term.current().clone()
    }

    fn refusal(&self) -> ResponseError {
        match self.server.group().is_leader() {
            true => ResponseError::CoordinatorLoadInProgress,
            false => ResponseError::NotCoordinator,
        }
    }
}

impl Drop for TermGuard<'_> {
    fn drop(&mut self) {
        if let Some(term) = self.0.term.send_replace(None) {
            term.end();
        }
    }
}
