//! The failure detector against a simulated connection, in paused time.

use std::cell::Cell;

use super::*;

#[derive(Default)]
struct Fake {
    traffic: Traffic,
    is_unused: Cell<bool>,
    /// Whether probes on this connection are blocked.
    is_blocked: Cell<bool>,
    /// Whether indirect probes are blocked.
    is_node_paused: Cell<bool>,
    is_client_cut_off: bool,
    takes_connections: Cell<bool>,
    is_silent: Cell<bool>,
    alarm_count: Cell<u32>,
    probe_count: Cell<u32>,
}

impl Probed for Fake {
    fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    fn is_open(&self) -> bool {
        true
    }

    fn needs_probes(&self) -> bool {
        !self.is_unused.get()
    }

    async fn probe(&self) {
        self.probe_count.set(self.probe_count.get() + 1);
        self.traffic.note_sent(30);
        until(|| !self.is_blocked.get()).await;
        self.traffic.note_received();
    }

    async fn probe_indirectly(&self) -> bool {
        until(|| !self.is_node_paused.get()).await;
        !self.is_client_cut_off
    }

    async fn probe_anew(&self) -> bool {
        until(|| self.takes_connections.get()).await;
        true
    }

    fn set_silent(&self, is_silent: bool) {
        self.is_silent.set(is_silent);
        self.alarm_count.set(self.alarm_count.get() + u32::from(is_silent));
    }
}

impl Fake {
    async fn watched(&self, test: impl Future<Output = ()>) {
        tokio::select! {
            () = run(self) => unreachable!("the connection stays open"),
            ended = time::timeout(Duration::from_secs(600), test) => ended.unwrap(),
        }
    }

    /// Blocks the connection, and returns after how many milliseconds it was marked as silent.
    async fn block(&self) -> u128 {
        self.is_blocked.set(true);
        until(|| self.is_silent.get()).await
    }
}

async fn sleep_ms(length_ms: u64) {
    time::sleep(Duration::from_millis(length_ms)).await;
}

async fn until(condition: impl Fn() -> bool) -> u128 {
    let started = Instant::now();
    while !condition() {
        sleep_ms(2).await;
    }
    started.elapsed().as_millis()
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_is_given_up_until_it_answers_steadily_and_later_each_time() {
    let fake = Fake::default();
    fake.watched(async {
        let mut taken_ms = Vec::new();
        for _ in 0..3 {
            fake.traffic.note_received();
            taken_ms.push(fake.block().await);
            fake.is_blocked.set(false);
            assert!(until(|| !fake.is_silent.get()).await >= 1_000);
        }
        assert!(taken_ms[0] < 300 && taken_ms.is_sorted_by(|one, next| one + 50 < *next), "{taken_ms:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn neither_a_paused_node_nor_a_client_that_is_cut_off_raises_an_alarm() {
    for is_client_cut_off in [false, true] {
        let fake = Fake { is_client_cut_off, ..Fake::default() };
        fake.is_blocked.set(true);
        fake.is_node_paused.set(!is_client_cut_off);
        fake.watched(async {
            sleep_ms(3_000).await;
            assert_eq!(fake.probe_count.get(), 1);
            fake.is_node_paused.set(false);
            sleep_ms(500).await;
            fake.is_blocked.set(false);
            sleep_ms(5_000).await;
        })
        .await;
        assert_eq!(fake.alarm_count.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_may_hold_up_probes_while_the_node_takes_connections() {
    let fake = Fake { is_blocked: true.into(), takes_connections: true.into(), ..Fake::default() };
    fake.traffic.note_sent(4 << 20);
    fake.watched(async {
        sleep_ms(8_000).await;
        assert_eq!(fake.alarm_count.get(), 0);
        fake.takes_connections.set(false);
        fake.block().await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_paused_reads_before_it_judges() {
    let fake = Fake { is_blocked: true.into(), ..Fake::default() };
    fake.watched(async {
        sleep_ms(200).await;
        time::advance(Duration::from_secs(2)).await;
        sleep_ms(50).await;
        fake.is_blocked.set(false);
        sleep_ms(2_000).await;
    })
    .await;
    assert_eq!(fake.alarm_count.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn busy_and_unused_connections_get_no_probes_and_idle_ones_few() {
    let fake = Fake::default();
    fake.watched(async {
        for _ in 0..50 {
            fake.traffic.note_received();
            sleep_ms(20).await;
        }
        fake.is_unused.set(true);
        sleep_ms(10_000).await;
        assert_eq!(fake.probe_count.get(), 0);
        fake.is_unused.set(false);
        fake.traffic.note_sent(100);
        sleep_ms(61_000).await;
        assert!((95..105).contains(&fake.probe_count.get()));
        fake.traffic.note_sent(100);
        assert!(fake.block().await < 300, "a request ends the backoff");
    })
    .await;
}
