//! Runs the models of several nodes in simulated time, joined by ordered links as TCP would join them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use skein_proto::{ids::NodeId, schema::peer::LinkHeartbeat};

use crate::health::{
    model::{Model, Route, Sample},
    view::{ClusterHealth, Verdict},
};

const STEP_MS: u64 = 5;
const INTERVAL_MS: u64 = 50;

#[derive(Default)]
pub(super) struct World {
    pub now_ms: u64,
    nodes: BTreeMap<u64, Node>,
    /// Heartbeats by sender and receiver, with the time of their arrival.
    in_flight: BTreeMap<(u64, u64), VecDeque<(u64, LinkHeartbeat)>>,
    pub frozen: BTreeSet<u64>,
    /// Nodes that use CPU time while they are frozen.
    pub busy: BTreeSet<u64>,
    pub stalled: BTreeSet<u64>,
    /// Nodes whose system clock is an hour off.
    pub mistimed: BTreeSet<u64>,
    pub cut: BTreeSet<(u64, u64)>,
    /// Links on which every tenth heartbeat is resent with the next one.
    pub lossy: BTreeSet<(u64, u64)>,
    pub latency_ms: u64,
    pub sent_count: u64,
    /// Who has begun a failover, and from whom.
    pub failovers: Vec<(u64, u64)>,
}

struct Node {
    model: Model,
    due_ms: u64,
    cpu_ms: u64,
    sent_counts: BTreeMap<u64, u64>,
}

impl World {
    /// Returns a cluster that has been healthy for a while.
    pub(super) fn new(count: u64) -> Self {
        let node = |id| {
            let mut model = Model::new(NodeId::new(id), Duration::from_millis(200), Duration::ZERO);
            model.set_members(Duration::ZERO, (1..=count).map(NodeId::new).collect());
            (id, Node { model, due_ms: id * 15 % INTERVAL_MS, cpu_ms: 0, sent_counts: BTreeMap::new() })
        };
        let mut world = Self { nodes: (1..=count).map(node).collect(), ..Self::default() };
        world.run(3_000);
        world
    }

    pub(super) fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            (1..=self.nodes.len() as u64).for_each(|id| self.step(id));
        }
    }

    pub(super) fn freeze_for(&mut self, nodes: &[u64], ms: u64) {
        self.frozen.extend(nodes);
        self.run(ms);
        self.frozen.clear();
    }

    fn step(&mut self, id: u64) {
        let others = (1..=self.nodes.len() as u64).filter(|other| *other != id);
        let (node, now) = (self.nodes.get_mut(&id).unwrap(), Duration::from_millis(self.now_ms));
        node.cpu_ms += STEP_MS * u64::from(self.busy.contains(&id));
        if self.frozen.contains(&id) {
            return;
        }
        // After a pause, the timer fires before anything is read: the worse order.
        if self.now_ms >= node.due_ms {
            node.due_ms = self.now_ms + INTERVAL_MS;
            let write = Some(if self.stalled.contains(&id) { 0 } else { self.now_ms });
            let clock_error = Duration::from_hours(self.mistimed.contains(&id).into());
            let cpu_time = Duration::from_millis(node.cpu_ms);
            let sample = Sample { now, cpu_time, write, is_lagging: false, clock_error };
            self.failovers.extend(node.model.tick(sample).into_iter().map(|failed| (id, failed.get())));
            for to in others
                .clone()
                .filter(|to| node.model.is_due(NodeId::new(*to)) && !self.cut.contains(&(id, *to)))
            {
                self.sent_count += 1;
                let number = node.sent_counts.entry(to).or_insert(to);
                *number += 1;
                let is_lost = self.lossy.contains(&(id, to)) && number.is_multiple_of(10);
                let at = self.now_ms + self.latency_ms + INTERVAL_MS * u64::from(is_lost);
                self.in_flight
                    .entry((id, to))
                    .or_default()
                    .push_back((at, node.model.heartbeat(now, NodeId::new(to))));
            }
        }
        for from in others {
            let queue = self.in_flight.entry((from, id)).or_default();
            while let Some((_, heartbeat)) = queue.pop_front_if(|(at, _)| *at <= self.now_ms) {
                node.model.on_heartbeat(now, NodeId::new(from), heartbeat);
            }
        }
    }

    pub(super) fn model(&mut self, id: u64) -> &mut Model {
        &mut self.nodes.get_mut(&id).unwrap().model
    }

    pub(super) fn view(&self, id: u64) -> ClusterHealth {
        self.nodes[&id].model.view()
    }

    /// The verdicts on all nodes, as one of them sees them.
    pub(super) fn verdicts(&self, id: u64) -> Vec<Verdict> {
        self.view(id).nodes.values().map(|health| health.verdict).collect()
    }

    pub(super) fn route(&self, from: u64, to: u64) -> Route {
        self.nodes[&from].model.route(NodeId::new(to))
    }

    /// Returns the failovers since the last call, sorted.
    pub(super) fn take_failovers(&mut self) -> Vec<(u64, u64)> {
        self.failovers.sort_unstable();
        std::mem::take(&mut self.failovers)
    }
}
