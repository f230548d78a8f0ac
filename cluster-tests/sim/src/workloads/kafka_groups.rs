//! Two Kafka consumer groups: one whose members join, leave, stall and vanish, and one with a single, stable member.

mod ledger;
mod member;

use std::{cell::Cell, time::Duration};

use anyhow::{Result, ensure};
use futures::future::{try_join_all, try_join4};
use skein_cluster_tests::kafka::{self, Connection};
use tokio::time::{self, Instant};

use self::{
    ledger::{Ledger, Offsets},
    member::{FENCED, Member},
};
use super::kafka::client::{Link, Partition, Topic};
use crate::{clients::Clients, trace};

const TOPIC: &str = "kafka-shared";
const GROUP: &str = "changing";
const PARTITIONS: i32 = 3;
const MEMBERS: usize = 3;

const WRITE_EVERY: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(600);

/// Session timeouts. An absence may outlast the short one, and no run outlasts the long one.
const SHORT_SESSION_MS: i32 = 2_500;
const LONG_SESSION_MS: i32 = 1_800_000;
const ABSENCE_MS_MAX: u64 = 6_000;

struct Group<'a> {
    cx: &'a Clients,
    topic: Topic<'a>,
    ledger: Ledger,
    is_classic: bool,
    /// The partitions that are not yet written and consumed to their ends.
    unfinished: Cell<i32>,
}

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let topic = Topic::create(cx, TOPIC, PARTITIONS, &[("retention.ms", "-1")]).await?;
    let group = Group {
        cx,
        topic,
        ledger: Ledger::default(),
        is_classic: rand::random(),
        unfinished: PARTITIONS.into(),
    };
    group.topic.in_time(group.run()).await
}

impl Group<'_> {
    async fn run(&self) -> Result<()> {
        // An empty group without offsets may be forgotten, and would then repeat its generations.
        let (mut link, start) =
            (self.topic.coordinator(GROUP), (0..PARTITIONS).map(|index| (index, 0)).collect());
        ensure!(self.commit(&mut link, ("", -1), &start).await?, "an empty group refused a commit");
        try_join4(
            try_join_all((0..PARTITIONS).map(|index| self.produce(index))),
            try_join_all((0..MEMBERS).map(|_| self.consume())),
            self.topic.probe_nodes(async |node| {
                self.committed(node, rand::random_range(0..PARTITIONS)).await.map(drop)
            }),
            Box::pin(self.stay()),
        )
        .await?;
        self.positions(&mut link, 0..PARTITIONS).await.map(drop)
    }

    /// Writes each offset as its record's value, and waits until the group has committed the end.
    async fn produce(&self, index: i32) -> Result<()> {
        let (mut partition, mut end) = (self.topic.partition(index), 0_i64);
        while self.cx.is_running() {
            partition
                .append(&[end, end + 1].map(|offset| kafka::record(None, Some(&offset.to_be_bytes()))))
                .await?;
            end += 2;
            time::sleep(WRITE_EVERY).await;
        }
        while !self.ledger.has_reached(index, end) {
            time::sleep(POLL_EVERY / 4).await;
        }
        trace::count("Kafka records consumed by groups", end.try_into()?);
        self.unfinished.update(|count| count - 1);
        Ok(())
    }

    async fn consume(&self) -> Result<()> {
        let mut member = Member::new(&self.topic, GROUP, self.is_classic, SHORT_SESSION_MS);
        let mut partitions: Vec<_> = (0..PARTITIONS).map(|index| self.topic.partition(index)).collect();
        let mut earlier: Option<(String, i32)> = None;
        while self.unfinished.get() > 0 {
            if !member.heartbeat().await? {
                time::sleep(POLL_EVERY / 4).await;
                continue;
            }
            self.ledger.assigned(&member.id, member.epoch, &member.partitions)?;
            if let Some((id, epoch)) = earlier.replace((member.id.clone(), member.epoch))
                && epoch < member.epoch
            {
                let is_accepted =
                    self.commit(&mut member.link, (&id, epoch), &[(0, i64::MAX)].into()).await?;
                ensure!(!is_accepted, "{id} committed in epoch {epoch}, after epoch {} began", member.epoch);
                trace::count("Kafka commits of past epochs refused", 1);
            }
            self.poll(&mut member, &mut partitions).await?;
            if self.is_time_for_absence() {
                if rand::random() {
                    member.leave().await?;
                }
                member.forget();
                self.be_absent().await;
            }
            time::sleep(POLL_EVERY).await;
        }
        Ok(())
    }

    /// Reads from the committed offsets, and commits the new ones. The group thus reaches the end only by reading every
    /// record.
    async fn poll(&self, member: &mut Member, partitions: &mut [Partition]) -> Result<()> {
        let before = self.positions(&mut member.link, member.partitions.iter().copied()).await?;
        let mut positions = before.clone();
        for (index, next) in &mut positions {
            for record in partitions[usize::try_from(*index)?].fetch(*next).await?.0 {
                let is_next =
                    record.offset == *next && record.value.as_deref() == Some(&next.to_be_bytes()[..]);
                ensure!(is_next, "partition {index} has {record:?} in place of offset {next}");
                *next += 1;
            }
        }
        if positions == before {
            return Ok(());
        }
        if self.is_time_for_absence() {
            self.be_absent().await;
        }
        let Member { link, id, epoch, .. } = member;
        let is_replaced = positions.keys().all(|index| self.ledger.is_reassigned(*index, *epoch));
        let is_accepted = self.commit(link, (id, *epoch), &positions).await?;
        ensure!(
            !(is_replaced && is_accepted),
            "{id} of epoch {epoch} committed {positions:?}, which others own"
        );
        trace::count("Kafka commits of replaced members refused", is_replaced.into());
        Ok(())
    }

    /// Runs a group with one stable member, and checks that no change of coordinator causes a rebalance.
    async fn stay(&self) -> Result<()> {
        let mut member = Member::new(&self.topic, "steady", self.is_classic, LONG_SESSION_MS);
        // A join that had to be retried may arrive late, and cause a rebalance.
        if !member.heartbeat().await? || member.link.retry_count > 0 || member.partitions.is_empty() {
            return Ok(());
        }
        let (epoch, partitions) = (member.epoch, member.partitions.clone());
        while self.cx.is_running() {
            time::sleep(POLL_EVERY).await;
            let retry_count = member.link.retry_count;
            let is_same =
                member.heartbeat().await? && member.epoch == epoch && member.partitions == partitions;
            ensure!(is_same, "the steady group has left epoch {epoch}");
            trace::count(
                "Kafka reconnects without a rebalance",
                (member.link.retry_count > retry_count).into(),
            );
        }
        Ok(())
    }

    /// Returns whether the commit was accepted.
    async fn commit(&self, link: &mut Link, member: (&str, i32), offsets: &Offsets) -> Result<bool> {
        let attempt = async |node: &mut Connection| {
            let commit = self.ledger.commit_sent(offsets);
            let code = node.commit(GROUP, member, TOPIC, offsets).await?;
            if code == 0 || FENCED.iter().any(|error| error.code() == code) {
                self.ledger.commit_answered(commit, code == 0);
            }
            Ok((code, ()))
        };
        Ok(link.try_call("OffsetCommit", &FENCED, attempt).await?.is_ok())
    }

    async fn positions(&self, link: &mut Link, partitions: impl Iterator<Item = i32>) -> Result<Offsets> {
        let mut offsets = Offsets::new();
        for index in partitions {
            offsets.insert(
                index,
                link.call("OffsetFetch", async |node| self.committed(node, index).await).await?,
            );
        }
        Ok(offsets)
    }

    async fn committed(&self, node: &mut Connection, index: i32) -> Result<(i16, i64)> {
        let asked_at = Instant::now();
        let (code, offset) = node.committed(GROUP, TOPIC, index).await?;
        if code == 0 {
            self.ledger.shown(index, offset, asked_at)?;
        }
        Ok((code, offset))
    }

    fn is_time_for_absence(&self) -> bool {
        self.cx.is_running() && rand::random_ratio(1, 20)
    }

    async fn be_absent(&self) {
        let length = Duration::from_millis(rand::random_range(0..ABSENCE_MS_MAX));
        _ = time::timeout(length, self.cx.until_healed()).await;
    }
}
