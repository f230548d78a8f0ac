//! Combines this node's measurements and its peers' reports into verdicts on nodes and routes to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use skein_node_raft::PeerCondition;
use skein_proto::{
    ids::NodeId,
    limits::CLUSTER_NODES_MAX,
    schema::peer::{HealthReport, LinkContact, LinkHeartbeat, LinkReport, ReportedSymptom},
};

pub(crate) use super::diagnosis::Sample;
use super::{
    diagnosis::{Diagnosis, LOSSY_SHARE},
    history::{Peak, Probation, Streak, micros},
    link::{CONNECT_WITHIN, FIRST_DELAY_INTERVALS, GRACE_MAX, Link, TIMEOUT_INTERVALS},
    pace::Pacer,
    view::{ClusterHealth, LinkHealth, LinkState, NodeHealth, Shedding, Symptom, Verdict},
};

/// How long a node must be well before it is given shards again, and a link before it is used again: the first time.
const NODE_PROBATION: Duration = Duration::from_secs(15);
const LINK_PROBATION: Duration = Duration::from_secs(5);

/// For how many heartbeat intervals an isolated node keeps its clients. Reconnecting costs some of them more than a
/// short wait.
const ISOLATED_INTERVALS: u32 = 8;

/// How many intervals a node with a stalled disk has to transfer its shards, before the others take them.
const TRANSFER_INTERVALS: u32 = 6;

/// After a pause, answers to this node need this long to be current again.
const RESUME_WITHIN: Duration = Duration::from_millis(500);

/// How calls reach a peer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Route {
    #[default]
    Direct,
    Relay(NodeId),
    /// The peer is silent, and calls fail at once.
    None,
}

/// One node's model of the cluster's health.
#[derive(Debug)]
pub(crate) struct Model {
    node: NodeId,
    interval: Duration,
    members: BTreeSet<NodeId>,
    roles: Roles,
    pacer: Pacer,
    /// The other members, except those that are too old to send heartbeats.
    peers: BTreeMap<NodeId, Peer>,
    ticked_at: Duration,
    pauses: Peak,
    /// The longest pause within [`RESUME_WITHIN`], and when it ended.
    last_pause: (Duration, Duration),
    diagnosis: Diagnosis,
    isolation: Streak,
    probation: Probation,
    report: HealthReport,
    shedding: Shedding,
}

/// The members' roles, from the catalog.
#[derive(Debug, Clone, Default)]
pub(crate) struct Roles {
    /// The members without a vote in the catalog.
    pub learners: BTreeSet<NodeId>,
    /// The members that the planner has declared dead.
    pub dead: BTreeSet<NodeId>,
    /// Whether this node's side has long lacked the catalog's quorum, but has those of some shards. The other side
    /// may be dead.
    pub serves_without_catalog: bool,
}

#[derive(Debug, Default)]
struct Peer {
    link: Link,
    route: Route,
    is_down: bool,
    has_failed: bool,
    /// After an outage, the peer's links come up one by one. That is no reason for a relay.
    connecting_until: Duration,
    stall: Streak,
    link_probation: Probation,
    probation: Probation,
}

/// Inputs.
impl Model {
    pub(crate) fn new(node: NodeId, timeout_min: Duration, now: Duration) -> Self {
        let interval = timeout_min / TIMEOUT_INTERVALS;
        Self {
            node,
            interval,
            members: BTreeSet::from([node]),
            roles: Roles::default(),
            pacer: Pacer::new(node, interval),
            peers: BTreeMap::new(),
            ticked_at: now,
            pauses: Peak::default(),
            last_pause: Default::default(),
            diagnosis: Diagnosis::new(interval),
            isolation: Streak::default(),
            probation: Probation::default(),
            report: HealthReport::default(),
            shedding: Shedding::None,
        }
    }

    /// The time between two ticks.
    pub(crate) const fn interval(&self) -> Duration {
        self.interval
    }

    pub(crate) fn set_members(&mut self, now: Duration, mut members: BTreeSet<NodeId>) {
        members.insert(self.node);
        self.peers.retain(|node, _| members.contains(node));
        self.peers
            .extend(members.difference(&self.members).map(|node| (*node, Peer::new(now, self.interval))));
        self.members = members;
    }

    pub(crate) fn set_roles(&mut self, roles: Roles) {
        self.roles = roles;
    }

    pub(crate) fn on_heartbeat(&mut self, now: Duration, from: NodeId, heartbeat: LinkHeartbeat) {
        let pause = self.lateness(now).max(Duration::from_micros(self.report.pause_us));
        if self.members.contains(&from) {
            let peer = self.peers.entry(from).or_insert_with(|| Peer::new(now, self.interval));
            peer.link.on_heartbeat(now, pause, heartbeat);
        }
    }

    /// Records that a peer's heartbeats ended or could not be requested, and whether the peer itself said so.
    pub(crate) fn on_closed(&mut self, node: NodeId, has_answered: bool) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.link.on_closed(has_answered);
        }
    }

    /// Records that a peer is too old to send heartbeats. Raft's timeouts alone watch it.
    pub(crate) fn on_unsupported(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Updates all results. Returns the nodes whose shards need new leaders from now on.
    pub(crate) fn tick(&mut self, sample: Sample) -> Vec<NodeId> {
        let (now, pause) = (sample.now, self.lateness(sample.now));
        self.ticked_at = now;
        if pause >= self.recent_pause(now) {
            self.last_pause = (pause, now);
        }
        self.pauses.decay(self.interval + pause);
        self.pauses.record(pause.min(GRACE_MAX), self.interval * FIRST_DELAY_INTERVALS);
        self.diagnosis.measure(sample, pause);
        self.peers.values_mut().for_each(|peer| peer.link.tick(now, pause, self.pauses.get()));
        let links = self.peers.iter_mut().map(|(node, peer)| (*node, &mut peer.link)).collect();
        self.pacer.tick(now, links, self.diagnosis.may_be_sick());

        let down: Vec<_> = self.peers.iter().map(|(node, peer)| self.is_down(*node, peer)).collect();
        self.peers.values_mut().zip(down).for_each(|(peer, is_down)| peer.is_down = is_down);
        let is_isolated = self.update_routes(now);
        self.diagnose(now, pause, is_isolated);
        let transfer_within = self.interval * TRANSFER_INTERVALS;
        let peers = self.peers.iter_mut();
        peers.filter_map(|(node, peer)| peer.update_failure(now, transfer_within).then_some(*node)).collect()
    }
}

/// Decisions.
impl Model {
    /// A majority of the members. Dead ones do not count: a cluster can repair itself until most are dead.
    fn quorum(&self) -> usize {
        let dead = self.roles.dead.iter().filter(|node| self.peers.get(node).is_some_and(Peer::is_lost));
        (self.members.len() - dead.count()) / 2 + 1
    }

    fn lateness(&self, now: Duration) -> Duration {
        now.saturating_sub(self.ticked_at + self.interval)
    }

    /// The pause that this node has just had, even if no tick has followed yet.
    fn recent_pause(&self, now: Duration) -> Duration {
        let (pause, ended_at) = self.last_pause;
        self.lateness(now).max(if now < ended_at + RESUME_WITHIN { pause } else { Duration::ZERO })
    }

    /// A node is down once a quorum misses its heartbeats, one of them beyond its timeout, and until any node has
    /// contact again. So a node that is patient because of its own pauses does not delay the others.
    fn is_down(&self, node: NodeId, peer: &Peer) -> bool {
        if peer.link.contact == LinkContact::Fresh {
            return false;
        }
        let witnesses = self.peers.values().filter(|witness| witness.link.contact == LinkContact::Fresh);
        let links: Vec<_> = witnesses
            .filter_map(|witness| witness.link.onward(node).copied())
            .chain([peer.to_report(node)])
            .collect();
        // A link that is bridged timed out long ago.
        let has_timed_out =
            |link: &LinkReport| link.contact() == LinkContact::Lost && link.relay_node_id == 0;
        links.iter().all(|link| link.contact() != LinkContact::Fresh)
            && (peer.is_down || links.len() >= self.quorum() && links.iter().any(has_timed_out))
    }

    /// Chooses the route to each peer. Returns whether this node is isolated from a quorum of the catalog's voters:
    /// their side of a partition must keep its clients, even if it is the smaller one.
    fn update_routes(&mut self, now: Duration) -> bool {
        let relays: Vec<_> = self.peers.iter().map(|(node, peer)| self.relay(now, *node, peer)).collect();
        let may_serve_alone = |((node, peer), relay): &((&NodeId, &Peer), &Option<NodeId>)| {
            let is_cut_off = peer.is_lost() && peer.link.is_silent() && !peer.is_down && relay.is_none();
            is_cut_off && !self.roles.learners.contains(node)
        };
        let voter_count = self.members.difference(&self.roles.learners).count();
        let is_isolated = !self.roles.serves_without_catalog
            && self.peers.iter().zip(&relays).filter(may_serve_alone).count() > voter_count / 2;
        for (peer, relay) in self.peers.values_mut().zip(relays) {
            let is_unreachable = peer.is_down || is_isolated && peer.is_lost() && relay.is_none();
            peer.route = match relay {
                // A peer that closed its connections refuses new ones by itself, and may be back at any moment.
                _ if is_unreachable && peer.link.is_silent() => Route::None,
                Some(relay) => Route::Relay(relay),
                None => Route::Direct,
            };
            if is_unreachable {
                peer.connecting_until = now + CONNECT_WITHIN;
            }
            if relay.is_some() && (peer.is_lost() || peer.delayed_share(self.node) >= LOSSY_SHARE / 2.0) {
                peer.link_probation.fail(now, LINK_PROBATION);
            }
        }
        is_isolated
    }

    /// Returns the node through which to call a peer, if the direct link is broken or lossy and another way is better.
    fn relay(&self, now: Duration, node: NodeId, peer: &Peer) -> Option<NodeId> {
        let is_on_probation =
            matches!(peer.route, Route::Relay(_)) && !peer.link_probation.left(now).is_zero();
        let is_wanted = peer.is_lost() || peer.delayed_share(self.node) >= LOSSY_SHARE || is_on_probation;
        if !is_wanted || peer.is_down || now < peer.connecting_until {
            return None;
        }
        let rank = |(id, third): (&NodeId, &Peer)| {
            // Each change resets connections, so the current relay has to meet lower standards.
            let is_new = peer.route != Route::Relay(*id);
            let (contact_min, share_max) = if is_new {
                (LinkContact::Fresh, LOSSY_SHARE / 4.0)
            } else {
                (LinkContact::Overdue, LOSSY_SHARE)
            };
            let onward = third.link.onward(node)?;
            let is_poor =
                third.link.report.sick || third.delayed_share(self.node) + onward.delayed_share >= share_max;
            let works = third.link.contact.min(onward.contact()) >= contact_min;
            // One node could not relay all links between two large zones.
            let spread = (self.members.len() > CLUSTER_NODES_MAX).then(|| {
                let ends = self.node.get().wrapping_add(node.get());
                crc32c::crc32c(&ends.wrapping_mul(id.get()).to_le_bytes())
            });
            (works && (peer.is_lost() || !is_poor)).then_some((is_poor, is_new, spread, *id))
        };
        self.peers.iter().filter_map(rank).min().map(|(.., id)| id)
    }

    fn diagnose(&mut self, now: Duration, pause: Duration, is_isolated: bool) {
        let reporting = self.peers.iter().filter(|(_, peer)| peer.link.is_reporting());
        let (links, mut others): (Vec<_>, Vec<_>) = reporting
            .map(|(node, peer)| {
                let link =
                    LinkReport { delayed_share: peer.delayed_share(self.node), ..peer.to_report(*node) };
                (link, &peer.link.report)
            })
            .unzip();
        // Nodes behind a relay and older nodes send no reports. They can hardly be worse off than a disk that stopped.
        let (quorum, unknown) = (self.quorum(), HealthReport::default());
        if self.diagnosis.has_disk_stopped() {
            let is_relayed = |peer: &&Peer| peer.is_lost() && matches!(peer.route, Route::Relay(_));
            let older_count = self.members.len() - 1 - self.peers.len();
            others.extend(std::iter::repeat_n(
                &unknown,
                older_count + self.peers.values().filter(is_relayed).count(),
            ));
        }
        let mut report = self.diagnosis.diagnose(&links, &others, quorum);
        report.links = self.peers.iter().map(|(node, peer)| peer.to_report(*node)).collect();
        // Halved at each tick: the heartbeats after a pause may still wait behind the work that has piled up.
        report.pause_us = micros(pause).max(self.report.pause_us / 2);

        let is_slow = |symptom| matches!(symptom, ReportedSymptom::CpuStarved | ReportedSymptom::PoorNetwork);
        let is_cut_off = self.isolation.reaches(now, is_isolated, self.interval * ISOLATED_INTERVALS);
        self.shedding = if is_cut_off || report.sick && self.diagnosis.has_disk_stopped() {
            Shedding::Mandatory
        } else if report.sick && report.symptoms().next().is_some_and(is_slow) {
            Shedding::Advisory
        } else {
            Shedding::None
        };
        if is_isolated {
            report.sick = true;
            report.push_symptoms(ReportedSymptom::Isolated);
        }
        if report.sick {
            self.probation.fail(now, NODE_PROBATION);
        }
        self.report = report;
    }
}

/// Results.
impl Model {
    pub(crate) fn heartbeat(&self, now: Duration, to: NodeId) -> LinkHeartbeat {
        LinkHeartbeat {
            sent_at_us: micros(now),
            interval_us: micros(self.interval),
            echo: self.peers.get(&to).and_then(|peer| peer.link.echo(now)),
            report: Some(self.report.clone()),
            pace: self.peers.get(&to).map(|peer| peer.link.pace).unwrap_or_default().into(),
        }
    }

    /// Whether a node is sent a heartbeat at this tick.
    pub(crate) fn is_due(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_none_or(|peer| peer.link.is_due)
    }

    pub(crate) fn route(&self, node: NodeId) -> Route {
        self.peers.get(&node).map(|peer| peer.route).unwrap_or_default()
    }

    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_none_or(Peer::is_lost)
    }

    pub(crate) fn condition(&self, now: Duration, node: NodeId) -> PeerCondition {
        let Some(peer) = self.peers.get(&node) else { return PeerCondition::default() };
        let is_silent = peer.route == Route::None;
        let own_pause = self.recent_pause(now);
        let grace = peer.link.grace(self.pauses.get()).max(own_pause).min(GRACE_MAX);
        PeerCondition {
            own_pause,
            grace: if is_silent || peer.is_down { Duration::ZERO } else { grace },
            round_trip: peer.link.round_trip(),
            is_silent,
            is_stalled: peer.is_stalled(),
            write_age: Duration::from_micros(peer.link.report.write_age_us),
        }
    }

    pub(crate) fn view(&self) -> ClusterHealth {
        let health = |node: &NodeId| match self.peers.get(node) {
            Some(peer) if peer.is_down => NodeHealth { verdict: Verdict::Down, ..NodeHealth::default() },
            Some(peer) => {
                let report = peer.link.is_reporting().then_some(&peer.link.report);
                node_health(report, peer.probation.left(self.ticked_at))
            }
            None if *node == self.node => {
                node_health(Some(&self.report), self.probation.left(self.ticked_at))
            }
            None => NodeHealth::default(),
        };
        ClusterHealth {
            nodes: self.members.iter().map(|node| (*node, health(node))).collect(),
            shedding: self.shedding,
            timeouts: self
                .peers
                .iter()
                .map(|(node, peer)| (*node, peer.link.timeout(self.pauses.get())))
                .collect(),
        }
    }
}

impl Peer {
    fn new(now: Duration, interval: Duration) -> Self {
        Self { link: Link::new(now, interval), ..Self::default() }
    }

    fn is_lost(&self) -> bool {
        self.link.contact == LinkContact::Lost
    }

    fn is_sick(&self) -> bool {
        self.link.is_reporting() && self.link.report.sick
    }

    fn is_stalled(&self) -> bool {
        self.is_sick() && self.link.report.symptoms().any(|symptom| symptom == ReportedSymptom::DiskStalled)
    }

    /// The share of delayed heartbeats, of both directions together.
    fn delayed_share(&self, this_node: NodeId) -> f64 {
        self.link.delayed_share + self.link.onward(this_node).map_or(0.0, |link| link.delayed_share)
    }

    /// Updates the probation. Returns true when the others must begin to take the peer's shards.
    fn update_failure(&mut self, now: Duration, transfer_within: Duration) -> bool {
        // A restart is no sickness. A long pause is, even if the timeout has grown to tolerate it.
        if self.is_sick() || self.is_down && self.link.is_silent() || self.link.is_pausing {
            self.probation.fail(now, NODE_PROBATION);
        }
        let has_failed = self.stall.reaches(now, self.is_stalled(), transfer_within) || self.is_down;
        !std::mem::replace(&mut self.has_failed, has_failed) && has_failed
    }

    fn to_report(&self, node: NodeId) -> LinkReport {
        LinkReport {
            node_id: node.get(),
            contact: self.link.contact.into(),
            round_trip_us: micros(self.link.round_trip()),
            delayed_share: self.link.delayed_share,
            relay_node_id: if let Route::Relay(relay) = self.route { relay.get() } else { 0 },
        }
    }
}

fn node_health(report: Option<&HealthReport>, probation_left: Duration) -> NodeHealth {
    let verdict = if probation_left.is_zero() { Verdict::Serving } else { Verdict::Recovering };
    let Some(report) = report else { return NodeHealth { verdict, probation_left, ..NodeHealth::default() } };
    let symptom = |symptom| match symptom {
        ReportedSymptom::Unspecified => None,
        ReportedSymptom::DiskStalled => Some(Symptom::DiskStalled),
        ReportedSymptom::CpuStarved => Some(Symptom::CpuStarved),
        ReportedSymptom::PoorNetwork => Some(Symptom::PoorNetwork),
        ReportedSymptom::Lagging => Some(Symptom::Lagging),
        ReportedSymptom::Isolated => Some(Symptom::Isolated),
        ReportedSymptom::WrongClock => Some(Symptom::WrongClock),
    };
    let link = |link: &LinkReport| {
        let state = match link.contact() {
            LinkContact::Lost => LinkState::Down,
            _ if link.delayed_share >= LOSSY_SHARE / 2.0 => LinkState::Lossy,
            _ => LinkState::Up,
        };
        let relay = (link.relay_node_id != 0).then(|| NodeId::new(link.relay_node_id));
        (
            NodeId::new(link.node_id),
            LinkHealth { state, relay, round_trip: Duration::from_micros(link.round_trip_us) },
        )
    };
    NodeHealth {
        verdict: if report.sick { Verdict::Sick } else { verdict },
        probation_left: if report.sick { Duration::ZERO } else { probation_left },
        is_reporting: true,
        symptoms: report.symptoms().filter_map(symptom).collect(),
        write_age: Duration::from_micros(report.write_age_us),
        links: report.links.iter().map(link).collect(),
    }
}
