//! Decides when a listener sends its clients to other nodes.

use std::{collections::BTreeMap, net::IpAddr, sync::MutexGuard, time::Duration};

use skein_node_env::{
    lock::Mutex,
    ticks,
    watches::{ReadWatch as _, UpdateWatch as _},
};
use skein_node_peer::{ClusterHealth, Shedding, Symptom, Verdict};
use skein_node_service_base::health::Health;
use skein_proto::ids::NodeId;
use tokio::{
    sync::watch,
    time::{self, Instant},
};

use crate::{Service, ServiceSlot};

/// How often to look without an event: for the node's start, and for the end of [`ShedPolicy::cut_off_max`].
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long clients that were advised to leave are turned away: twice the Java client's pause before it reconnects.
const REFUSALS_EXPIRE_AFTER: Duration = Duration::from_secs(10);

/// How long a new connection to an isolated node stays open: enough for a load balancer to notice.
const ISOLATED_STAY_MAX: Duration = Duration::from_secs(5);

const NO_QUORUM: &str = "this node reaches no quorum of its cluster";

/// What differs between protocols.
#[derive(Debug, Clone, Copy)]
pub struct ShedPolicy {
    /// How long the node may lack a quorum in every shard because its peers are dead. No other node serves then either.
    pub cut_off_max: Duration,
    /// Whether clients leave as soon as the node is isolated, because reconnecting costs them nothing.
    pub is_eager: bool,
}

/// Why a client has to leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shed {
    /// The node's condition, as a clause.
    pub reason: String,
    /// Whether the node cannot serve at all, so that nothing is worth waiting for.
    pub is_mandatory: bool,
}

/// Tells the connections of one listener when to close.
#[derive(Default)]
pub struct ShedWatch {
    state: watch::Sender<State>,
    /// For each host: how many of its next connections are refused, and until when. Bounded by the connections that
    /// were open when the episode began.
    refusals: Mutex<BTreeMap<IpAddr, (usize, Instant)>>,
}

#[derive(Clone, Default, PartialEq, Eq)]
struct State {
    shed: Option<Shed>,
    /// Counts the episodes of advisory shedding. One lasts through relapses, until the node's probation is over.
    episode: u64,
    is_in_episode: bool,
}

impl ShedWatch {
    /// Follows the node's health. Never returns.
    pub async fn watch(&self, slot: &ServiceSlot, policy: ShedPolicy) {
        let handles = loop {
            match slot.service() {
                Ok(service) => break &service.parts.handles,
                Err(_) => time::sleep(CHECK_INTERVAL).await,
            }
        };
        let (mut cluster, mut peers) = (handles.connections.health(), handles.sightings.clone());
        let mut cut_off_since = None;
        loop {
            let serves_nothing = handles.is_cut_off() && !handles.serves_without_catalog();
            cut_off_since = serves_nothing.then(|| cut_off_since.unwrap_or_else(Instant::now));
            let cut_off_for = cut_off_since.map(|since: Instant| since.elapsed());
            let health = cluster.current_and_update().clone();
            self.update(policy.decide(&health, handles.node, cut_off_for), health.verdict(handles.node));
            tokio::select! {
                Ok(()) = cluster.changed() => {}
                Ok(()) = peers.changed() => {}
                () = ticks::next(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Waits until a connection from this host has to close. One that began during an episode may stay through it.
    pub async fn wait(&self, host: IpAddr) -> Shed {
        let began_in = self.state.current().episode;
        let shed = self.wait_for(|shed, episode| shed.is_mandatory || episode > began_in).await;
        if !shed.is_mandatory {
            let until = Instant::now() + REFUSALS_EXPIRE_AFTER;
            self.refusals().entry(host).or_insert((0, until)).0 += 1;
        }
        shed
    }

    /// Like [`wait`](Self::wait), but a connection that began during shedding may stay while the node forwards calls.
    pub async fn wait_next(&self, host: IpAddr) {
        let mut state = self.state.subscribe();
        while time::timeout(ISOLATED_STAY_MAX, state.wait_for(|state| state.shed.is_none())).await.is_err() {
            if state.current().shed.as_ref().is_some_and(|shed| shed.reason == NO_QUORUM) {
                return;
            }
        }
        self.wait(host).await;
    }

    /// Waits until the node cannot serve at all.
    pub async fn wait_mandatory(&self) -> Shed {
        self.wait_for(|shed, _| shed.is_mandatory).await
    }

    /// Returns why a new connection is refused, if it is. While shedding is advisory, each closed connection causes one
    /// refusal: a client with other addresses goes on to those, and one without gets in at its next attempt.
    pub fn refusal(&self, service: &Service, host: IpAddr) -> Option<String> {
        // Open connections outlast a short stall, but a new one needs a current catalog to log in and to declare.
        let stalled = || Health::new(&service.parts.handles).is_stalled().then(|| sick(Symptom::DiskStalled));
        self.take_refusal(host).or_else(stalled)
    }

    fn take_refusal(&self, host: IpAddr) -> Option<String> {
        let shed = self.state.current().shed.clone()?;
        if !shed.is_mandatory {
            let mut refusals = self.refusals();
            let (count, _) = refusals.get_mut(&host).filter(|(_, until)| Instant::now() < *until)?;
            *count = count.checked_sub(1)?;
        }
        Some(shed.reason)
    }

    fn update(&self, shed: Option<Shed>, verdict: Verdict) {
        let mut next = State { shed, ..self.state.current().clone() };
        if next.shed.as_ref().is_some_and(|shed| !shed.is_mandatory) {
            next.episode += u64::from(!next.is_in_episode);
            next.is_in_episode = true;
        } else if verdict == Verdict::Serving {
            next.is_in_episode = false;
            self.refusals().clear();
        }
        self.state.send_if_modified(|state| std::mem::replace(state, next) != *state);
    }

    async fn wait_for(&self, applies: impl Fn(&Shed, u64) -> bool) -> Shed {
        let mut state = self.state.subscribe();
        loop {
            let State { shed, episode, .. } = state.current_and_update().clone();
            if let Some(shed) = shed.filter(|shed| applies(shed, episode)) {
                return shed;
            }
            // Cannot fail: the sender is borrowed.
            let _ = state.changed().await;
        }
    }

    fn refusals(&self) -> MutexGuard<'_, BTreeMap<IpAddr, (usize, Instant)>> {
        self.refusals.lock()
    }
}

impl ShedPolicy {
    fn decide(self, health: &ClusterHealth, node: NodeId, cut_off_for: Option<Duration>) -> Option<Shed> {
        let is_mandatory = health.shedding == Shedding::Mandatory;
        let is_isolated = health.has(node, Symptom::Isolated) && (is_mandatory || self.is_eager);
        if is_isolated || cut_off_for.is_some_and(|time| time >= self.cut_off_max) {
            return Some(Shed { reason: NO_QUORUM.to_owned(), is_mandatory: true });
        }
        (health.shedding != Shedding::None)
            .then(|| Shed { reason: sick(health.describe(node)), is_mandatory })
    }
}

fn sick(symptoms: impl std::fmt::Display) -> String {
    format!("this node is sick: {symptoms}")
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures::FutureExt as _;
    use skein_node_peer::NodeHealth;

    use super::*;

    const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn shed(is_mandatory: bool) -> Shed {
        Shed { reason: String::new(), is_mandatory }
    }

    #[tokio::test(start_paused = true)]
    async fn advice_closes_once_per_episode_and_refuses_each_closed_connection_once() {
        let watch = ShedWatch::default();
        let connect = || {
            let mut closed = watch.wait(HOST).boxed();
            assert_eq!((&mut closed).now_or_never(), None);
            closed
        };
        let open = [connect(), connect()];
        watch.update(Some(shed(false)), Verdict::Sick);
        assert_eq!(open.map(|closed| closed.now_or_never().is_some()), [true; 2]);
        assert_eq!(watch.take_refusal([127, 0, 0, 2].into()), None);
        assert_eq!([(); 3].map(|()| watch.take_refusal(HOST).is_some()), [true, true, false]);

        let mut returned = connect();
        for (between, is_closed) in [(Verdict::Recovering, false), (Verdict::Serving, true)] {
            watch.update(None, between);
            watch.update(Some(shed(false)), Verdict::Sick);
            assert_eq!((&mut returned).now_or_never().is_some(), is_closed);
        }
        time::advance(REFUSALS_EXPIRE_AFTER).await;
        assert_eq!(watch.take_refusal(HOST), None);

        let returned = connect();
        watch.update(Some(shed(true)), Verdict::Sick);
        assert_eq!(returned.now_or_never(), Some(shed(true)));
        assert!(watch.take_refusal(HOST).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_returns_may_stay_unless_the_node_is_isolated() {
        for (reason, is_closed) in [("its disk is stalled", false), (NO_QUORUM, true)] {
            let watch = ShedWatch::default();
            let mut open = watch.wait_next(HOST).boxed();
            assert_eq!((&mut open).now_or_never(), None);
            watch.update(Some(Shed { reason: reason.to_owned(), is_mandatory: true }), Verdict::Sick);
            assert_eq!(open.now_or_never(), Some(()));
            assert_eq!(time::timeout(3 * ISOLATED_STAY_MAX, watch.wait_next(HOST)).await.is_ok(), is_closed);
        }
    }

    #[test]
    fn isolation_sheds_sooner_than_dead_peers_do() {
        let (node, cut_off_max) = (NodeId::new(1), Duration::from_secs(10));
        let sheds = |health: &ClusterHealth, time| {
            [false, true].map(|is_eager| {
                ShedPolicy { cut_off_max, is_eager }.decide(health, node, Some(time)).is_some()
            })
        };
        let mut health = ClusterHealth::default();
        assert_eq!([cut_off_max / 2, cut_off_max].map(|time| sheds(&health, time)), [[false; 2], [true; 2]]);
        health
            .nodes
            .insert(node, NodeHealth { symptoms: [Symptom::Isolated].into(), ..NodeHealth::default() });
        assert_eq!(sheds(&health, Duration::ZERO), [false, true]);
        health.shedding = Shedding::Mandatory;
        assert_eq!(sheds(&health, Duration::ZERO), [true; 2]);
    }
}
