//! The failure detector of one connection: decides when it is silent, and when it works again.
//!
//! A missed probe is followed by an indirect one through other nodes, as in SWIM. A node that is only slow answers
//! neither, and keeps its connection: another route to it would be no faster.

use std::{pin::pin, time::Duration};

use futures::FutureExt as _;
use tokio::time::{self, Instant};

use super::traffic::Traffic;

/// A connection is probed when it has received nothing for this long. With [`TIMEOUT_MIN`] and [`GRACE`], that is about
/// as long as the cluster takes to replace a vanished leader.
pub(super) const QUIET: Duration = Duration::from_millis(100);

/// The interval between later probes of an idle connection, short enough to detect a failure within a second.
const IDLE_INTERVAL: Duration = Duration::from_millis(600);

/// The timeout of a probe on a fast and steady network, after which other nodes are asked.
const TIMEOUT_MIN: Duration = Duration::from_millis(50);

/// The maximum that observed delays add to the timeout. Longer delays affect the indirect probe too.
const DELAY_MARGIN_MAX: Duration = Duration::from_millis(500);

/// The maximum that false alarms add to the timeout. Beyond that, HTTP/2's keepalive detects the failure.
const MARGIN_MAX: Duration = Duration::from_secs(5);
const MARGIN_HALF_LIFE: Duration = Duration::from_secs(10);

/// How far a direct answer may lag behind an indirect one, as when a node wakes from a pause.
const GRACE: Duration = Duration::from_millis(100);

/// A probe behind this many bytes may still be queued: at 1 Mbit/s they take about as long as a probe's timeout.
const BACKLOG_BYTES_MIN: u64 = 16 << 10;

/// The round trips of a new connection: TCP, up to two for TLS, and a call.
const DIAL_ROUND_TRIPS: u32 = 4;

/// The pause after a check that was inconclusive.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// How many probes in a row a silent connection must answer in time. They take at least a second.
const RECOVERY_PROBES: u32 = 10;

/// A connection, as its detector sees it.
pub(super) trait Probed {
    fn traffic(&self) -> &Traffic;

    fn is_open(&self) -> bool;

    /// Whether calls use the connection, and could use another one.
    fn needs_probes(&self) -> bool;

    /// Resolves when the node has answered, or the connection is closed.
    async fn probe(&self);

    /// Returns whether another node has either reached this connection's node, or has found that it cannot.
    async fn probe_indirectly(&self) -> bool;

    /// Returns whether the node answers on a new connection.
    async fn probe_anew(&self) -> bool;

    fn set_silent(&self, is_silent: bool);
}

/// Watches a connection until it is closed.
pub(super) async fn run(connection: &impl Probed) {
    let timeout = Timeout { margin: Duration::ZERO, raised_at: Instant::now() };
    let mut detector = Detector { connection, timeout, arrived_bytes: 0 };
    while connection.is_open() {
        detector.wait_quiet(QUIET).await;
        detector.probe_while_idle().await;
    }
}

struct Detector<'a, C> {
    connection: &'a C,
    timeout: Timeout,
    /// How many bytes were sent ahead of the last probe that was answered.
    arrived_bytes: u64,
}

impl<C: Probed> Detector<'_, C> {
    /// Returns when the connection has traffic other than probes, or is closed.
    async fn probe_while_idle(&mut self) {
        let activity = &self.connection.traffic().activity;
        while self.connection.is_open() {
            if !self.connection.needs_probes() {
                return activity.notified().await;
            }
            self.check().await;
            // Ignore the probe's own traffic.
            activity.notified().now_or_never();
            if time::timeout(IDLE_INTERVAL, activity.notified()).await.is_ok() {
                return;
            }
        }
    }

    /// Sends one probe, and returns when the connection works or is closed.
    async fn check(&mut self) {
        let connection = self.connection;
        let (sent_at, sent_bytes) = (Instant::now(), connection.traffic().sent_bytes());
        let mut probe = pin!(connection.probe());
        tokio::select! {
            biased;
            () = &mut probe => self.timeout.note_delay(sent_at.elapsed()),
            () = self.wait_silent() => {
                connection.set_silent(true);
                probe.await;
                self.timeout.note_false_alarm();
                self.recover().await;
            }
        }
        self.arrived_bytes = sent_bytes;
    }

    /// Resolves when the connection should be marked as silent. Call it while a probe is unanswered.
    async fn wait_silent(&mut self) {
        let traffic = self.connection.traffic();
        loop {
            self.wait_quiet(self.timeout.get()).await;
            let received_at = traffic.received_at();
            if !self.is_path_suspect().await {
                time::sleep(RECHECK_AFTER).await;
            } else if traffic.received_at() == received_at {
                return;
            }
        }
    }

    /// Whether the network path is the likely cause: rules out a slow node, a client that is cut off from all nodes,
    /// and a probe that is queued behind an upload.
    async fn is_path_suspect(&mut self) -> bool {
        let (connection, asked_at) = (self.connection, Instant::now());
        if !connection.probe_indirectly().await {
            return false;
        }
        let has_backlog = connection.traffic().sent_bytes() - self.arrived_bytes >= BACKLOG_BYTES_MIN;
        let round_trips = if has_backlog { DIAL_ROUND_TRIPS } else { 1 };
        tokio::select! {
            biased;
            true = connection.probe_anew(), if has_backlog => false,
            () = self.sleep_until(Instant::now() + GRACE + asked_at.elapsed() * round_trips) => true,
        }
    }

    async fn recover(&mut self) {
        let mut answered_count = 0;
        while self.connection.is_open() {
            if answered_count == RECOVERY_PROBES {
                return self.connection.set_silent(false);
            }
            time::sleep(QUIET).await;
            let sent_at = Instant::now();
            self.connection.probe().await;
            answered_count =
                if sent_at.elapsed() <= self.timeout.get() + GRACE { answered_count + 1 } else { 0 };
            self.timeout.note_delay(sent_at.elapsed());
        }
    }

    /// Waits until nothing has been received for this long, from now on.
    async fn wait_quiet(&mut self, length: Duration) {
        let mut since = Instant::now();
        loop {
            self.sleep_until(since + length).await;
            let received_at = self.connection.traffic().received_at();
            if received_at <= since {
                return;
            }
            since = received_at;
        }
    }

    /// Sleeps longer if this process was paused: answers may lie unread in its sockets.
    async fn sleep_until(&mut self, deadline: Instant) {
        time::sleep_until(deadline).await;
        let pause = deadline.elapsed();
        self.timeout.note_delay(pause);
        time::sleep(pause.min(DELAY_MARGIN_MAX)).await;
    }
}

/// How long a probe may take. It rises at once, and decays slowly.
struct Timeout {
    margin: Duration,
    raised_at: Instant,
}

impl Timeout {
    fn get(&self) -> Duration {
        let half_lives = self.raised_at.elapsed().div_duration_f64(MARGIN_HALF_LIFE);
        TIMEOUT_MIN + self.margin.mul_f64((-half_lives).exp2())
    }

    fn note_delay(&mut self, delay: Duration) {
        self.raise((delay * 2).min(DELAY_MARGIN_MAX));
    }

    fn note_false_alarm(&mut self) {
        self.raise((self.get() * 2).min(MARGIN_MAX));
    }

    fn raise(&mut self, margin: Duration) {
        if TIMEOUT_MIN + margin > self.get() {
            *self = Self { margin, raised_at: Instant::now() };
        }
    }
}

#[cfg(test)]
mod tests;
