//! A share group whose members accept, release and drop their connections. Every record must be accepted, and no fetch
//! that begins after a confirmed accept may deliver that record.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, ensure};
use futures::future::{try_join_all, try_join3};
use skein_client::QueueSettings;
use skein_cluster_tests::kafka::{self, Connection, ResponseError, ShareSession};
use tokio::time::{self, Instant};

use super::kafka::client::Topic;
use crate::{clients::Clients, trace};

const TOPIC: &str = "kafka-work";
const GROUP: &str = "workers";
const MEMBERS: usize = 2;
const WRITE_EVERY: Duration = Duration::from_millis(800);

struct Group<'a> {
    cx: &'a Clients,
    topic: Topic<'a>,
    /// The offsets for which an accept was sent.
    accepted: RefCell<BTreeSet<i64>>,
    confirmed_at: RefCell<BTreeMap<i64, Instant>>,
    is_done: Cell<bool>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let settings = QueueSettings {
        max_deliveries: Some(1_000),
        lease: Some(Duration::from_secs(3)),
        ..QueueSettings::default()
    };
    cx.retry("the queue to be created", async || Ok(cx.client.create_queue(TOPIC, settings.clone()).await?))
        .await?;
    let topic = Topic::create(cx, TOPIC, 1, &[]).await?;
    let group = Group {
        cx,
        topic,
        accepted: RefCell::default(),
        confirmed_at: RefCell::default(),
        is_done: false.into(),
    };
    let probes = group.topic.probe_nodes(async |node| group.work(node, &mut session()).await.map(drop));
    let members = try_join_all((0..MEMBERS).map(|_| group.consume()));
    group.topic.in_time(try_join3(group.produce(), members, probes)).await.map(drop)
}

fn session() -> ShareSession {
    ShareSession::new(GROUP, &rand::random::<u64>().to_string(), TOPIC, 1)
}

impl Group<'_> {
    /// Writes each offset as its record's value, and waits until all are accepted.
    async fn produce(&self) -> Result<()> {
        let (mut partition, mut end) = (self.topic.partition(0), 0_i64);
        while self.cx.is_running() {
            partition
                .append(
                    &[end, end + 1, end + 2].map(|offset| kafka::record(None, Some(&offset.to_be_bytes()))),
                )
                .await?;
            end += 3;
            time::sleep(WRITE_EVERY).await;
        }
        while !self.accepted.borrow().iter().copied().eq(0..end) {
            time::sleep(WRITE_EVERY).await;
        }
        trace::count("share accepts confirmed", self.confirmed_at.borrow().len());
        self.is_done.set(true);
        Ok(())
    }

    async fn consume(&self) -> Result<()> {
        let mut route = self.topic.route.clone();
        while !self.is_done.get() {
            let (mut leader, mut session) = (Box::pin(route.connect(None)).await, session());
            while !self.is_done.get()
                && route.attempt(self.work(&mut leader, &mut session)).await? == Some(true)
            {}
        }
        Ok(())
    }

    /// Fetches and acknowledges once. Returns whether to continue with the session.
    async fn work(&self, node: &mut Connection, session: &mut ShareSession) -> Result<bool> {
        let (asked_at, mut acks) = (Instant::now(), Vec::new());
        let (code, records) = session.fetch(node, &[], 2, 500).await?;
        for (record, delivery_count) in records {
            let offset = record.offset;
            ensure!(
                record.value.as_deref() == Some(&offset.to_be_bytes()[..]),
                "{record:?} is at the wrong offset"
            );
            let is_open = self.confirmed_at.borrow().get(&offset).is_none_or(|at| *at >= asked_at);
            ensure!(is_open, "offset {offset} was delivered after its accept was confirmed");
            trace::count("share redeliveries", (delivery_count > 1).into());
            acks.push((offset, if self.is_unlucky() { ShareSession::RELEASE } else { ShareSession::ACCEPT }));
        }
        if !self.is_success(code)? || acks.is_empty() || self.is_unlucky() {
            return Ok(code == 0 && acks.is_empty());
        }
        time::sleep(Duration::from_millis(rand::random_range(0..200))).await;
        let accepts =
            || acks.iter().filter(|(_, kind)| *kind == ShareSession::ACCEPT).map(|(offset, _)| *offset);
        self.accepted.borrow_mut().extend(accepts());
        let is_confirmed = self.is_success(session.fetch(node, &acks, 0, 0).await?.0)?;
        for offset in accepts().filter(|_| is_confirmed) {
            let earlier = self.confirmed_at.borrow_mut().insert(offset, Instant::now());
            ensure!(earlier.is_none(), "two accepts of offset {offset} were confirmed");
        }
        Ok(is_confirmed)
    }

    fn is_success(&self, code: i16) -> Result<bool> {
        let is_expected = [0, ResponseError::InvalidRecordState.code()].contains(&code);
        ensure!(
            is_expected || self.topic.route.must_retry("ShareFetch", code),
            "ShareFetch got the error {code}"
        );
        Ok(code == 0)
    }

    fn is_unlucky(&self) -> bool {
        self.cx.is_running() && rand::random_ratio(1, 8)
    }
}
