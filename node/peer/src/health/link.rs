//! The adaptive failure detector of the link to one peer. It also measures the round trip, and delayed packets.

use std::time::Duration;

use skein_proto::{
    ids::NodeId,
    schema::peer::{HealthReport, HeartbeatEcho, LinkContact, LinkHeartbeat, LinkPace, LinkReport},
};

use super::history::{Peak, micros};

/// The shortest timeout, in heartbeat intervals. TCP resends a lost heartbeat once the next one is acknowledged, so
/// this survives two losses in a row.
pub(super) const TIMEOUT_INTERVALS: u32 = 4;

/// A relaxed link has one heartbeat in this many intervals.
pub(super) const RELAXED_INTERVALS: u32 = 10;

/// A delay without precedent counts for at most this many intervals.
pub(super) const FIRST_DELAY_INTERVALS: u32 = 2;

/// Timeouts allow for this multiple of the longest recent delay, up to a limit.
const GRACE_FACTOR: u32 = 4;
pub(super) const GRACE_MAX: Duration = Duration::from_secs(5);

/// A timeout that lasts longer than this was an outage, and says nothing about the link's jitter.
const OUTAGE_MIN: Duration = Duration::from_millis(1_500);

/// How long two nodes may need to connect to each other, after a start or an outage.
pub(super) const CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// The number of heartbeats over which delays are averaged, and the round trip is minimised.
const WINDOW: u32 = 100;

/// This node's measurements of one link.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// This node's heartbeat interval.
    interval: Duration,
    /// The longer of the two nodes' intervals.
    period: Duration,
    /// When the link last worked in both directions, moved forward by this node's pauses since.
    contact_at: Duration,
    /// The part of the silence since then that is expected, because the link is or was relaxed.
    slack: Duration,
    /// When the last heartbeat arrived, and when it was sent by the peer's clock.
    last: Option<(Duration, Duration)>,
    /// False before the first contact, and once the peer closes or refuses the stream: it is then not silent.
    is_open: bool,
    delays: Peak,
    /// The shortest round trips of the previous window and the current one.
    round_trips: [Option<Duration>; 2],
    heartbeat_count: u32,
    pub delayed_share: f64,
    pub contact: LinkContact,
    /// Whether the peer has been silent for long, and is only tolerated because it was before.
    pub is_pausing: bool,
    /// The peer's last report.
    pub report: HealthReport,
    /// The paces that the two ends want.
    pub pace: LinkPace,
    pub peer_pace: LinkPace,
    is_relaxed: bool,
    /// Whether expected heartbeats are missing, and the timeout has yet to pass.
    pub is_late: bool,
    /// Whether a heartbeat goes out at this tick.
    pub is_due: bool,
}

impl Link {
    pub(super) fn new(now: Duration, interval: Duration) -> Self {
        let (contact_at, contact) = (now + CONNECT_WITHIN, LinkContact::Overdue);
        Self { interval, period: interval, contact_at, contact, ..Self::default() }
    }

    /// Takes a heartbeat. `own_pause` is how late this node's timers have just been.
    pub(super) fn on_heartbeat(&mut self, now: Duration, own_pause: Duration, heartbeat: LinkHeartbeat) {
        let sent_at = Duration::from_micros(heartbeat.sent_at_us);
        self.period = self.interval.max(Duration::from_micros(heartbeat.interval_us));
        self.peer_pace = heartbeat.pace();
        self.report = heartbeat.report.unwrap_or_default();
        // A busy node delays heartbeats too, which is not the network's fault.
        let pause = own_pause.max(Duration::from_micros(self.report.pause_us));
        let previous = self.last.replace((now, sent_at)).filter(|_| self.is_open);
        if let Some((arrived_before, sent_before)) = previous {
            let delay =
                now.saturating_sub(arrived_before).saturating_sub(sent_at.saturating_sub(sent_before));
            let is_delayed = delay > self.period * 2 / 3 + pause * 2;
            self.delayed_share += (f64::from(is_delayed) - self.delayed_share) / f64::from(WINDOW);
        }
        match heartbeat.echo {
            Some(echo) => self.on_echo(now, pause, echo),
            None => self.is_open = false,
        }
    }

    fn on_echo(&mut self, now: Duration, pause: Duration, echo: HeartbeatEcho) {
        let age = Duration::from_micros(echo.age_us);
        // An old echo shows that this node's heartbeats do not arrive.
        let slack = if self.is_relaxed { self.slack } else { Duration::ZERO };
        if age > self.period * 3 / 2 + pause * 2 + slack {
            return;
        }
        let silence = self.silence(now);
        if self.is_open && (self.contact != LinkContact::Lost || silence < OUTAGE_MIN) {
            self.delays.record(silence.saturating_sub(self.period), self.period * FIRST_DELAY_INTERVALS);
        }
        (self.contact_at, self.slack, self.is_open) = (now, slack, true);
        self.heartbeat_count = (self.heartbeat_count + 1) % WINDOW;
        if self.heartbeat_count == 0 {
            self.round_trips = [self.round_trips[1], None];
        }
        let round_trip = now.checked_sub(Duration::from_micros(echo.sent_at_us) + age);
        self.round_trips[1] = self.round_trips[1].into_iter().chain(round_trip).min();
    }

    /// Records that the stream of heartbeats ended or could not be opened. After a silence, that means nothing unless
    /// the peer itself has answered.
    pub(super) fn on_closed(&mut self, has_answered: bool) {
        self.is_open &= self.contact == LinkContact::Lost && !has_answered;
    }

    /// Updates `contact`. This node has just paused for `pause`, which does not count as the peer's silence.
    pub(super) fn tick(&mut self, now: Duration, pause: Duration, own_pauses: Duration) {
        self.delays.decay(self.interval + pause);
        self.contact_at = self.contact_at.max((self.contact_at + pause).min(now));
        let silence = self.silence(now);
        self.contact = if self.is_open && silence < self.overdue_after() {
            LinkContact::Fresh
        } else if self.contact == LinkContact::Lost || silence >= self.timeout(own_pauses) {
            LinkContact::Lost
        } else {
            LinkContact::Overdue
        };
        let long = (self.period * TIMEOUT_INTERVALS * 2).max(own_pauses * GRACE_FACTOR);
        self.is_pausing = self.is_open && self.contact == LinkContact::Overdue && silence >= long;
        self.is_late = self.contact == LinkContact::Overdue && silence >= self.overdue_after();
    }

    /// Sets the pace that this node wants. Follows each [`tick`](Self::tick).
    pub(super) fn set_pace(&mut self, now: Duration, pace: LinkPace, is_round: bool) {
        let was_relaxed = self.is_relaxed;
        (self.pace, self.is_relaxed) = (pace, [pace, self.peer_pace] == [LinkPace::Relaxed; 2]);
        // The peer must hear that the link relaxes.
        self.is_due = is_round || !(self.is_relaxed && was_relaxed);
        if self.is_relaxed {
            self.slack = self.period * RELAXED_INTERVALS;
            return;
        }
        // A woken link has its whole timeout, but vouches for the peer only once that has answered.
        let since_contact = now.saturating_sub(self.contact_at);
        if was_relaxed {
            self.slack = self.slack.min(since_contact) + self.round_trip();
        }
        if since_contact >= self.overdue_after() {
            self.contact = self.contact.min(LinkContact::Overdue);
        }
    }

    fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.contact_at + self.slack)
    }

    fn overdue_after(&self) -> Duration {
        self.period * 5 / 2
    }

    /// How much longer than usual to wait for the peer.
    pub(super) fn grace(&self, own_pauses: Duration) -> Duration {
        if self.is_open {
            (self.delays.get().max(own_pauses) * GRACE_FACTOR).min(GRACE_MAX)
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn timeout(&self, own_pauses: Duration) -> Duration {
        (self.period * TIMEOUT_INTERVALS).max(self.period * 2 + self.grace(own_pauses))
    }

    /// Whether the peer fell silent without closing the connection.
    pub(super) fn is_silent(&self) -> bool {
        self.is_open && self.contact != LinkContact::Fresh
    }

    /// Whether the peer's last report still holds.
    pub(super) fn is_reporting(&self) -> bool {
        self.is_open && self.contact != LinkContact::Lost
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trips.into_iter().flatten().min().unwrap_or_default()
    }

    pub(super) fn echo(&self, now: Duration) -> Option<HeartbeatEcho> {
        let (arrived_at, sent_at) = self.last?;
        Some(HeartbeatEcho { sent_at_us: micros(sent_at), age_us: micros(now.saturating_sub(arrived_at)) })
    }

    /// The peer's report of its own link to a node.
    pub(super) fn onward(&self, node: NodeId) -> Option<&LinkReport> {
        self.report.links.iter().find(|link| link.node_id == node.get())
    }
}
