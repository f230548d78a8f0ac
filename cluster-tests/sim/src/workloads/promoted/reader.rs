//! A Kafka reader of the outputs, which asks each successor whether its position still holds.

use std::cell::Cell;

use anyhow::{Result, ensure};
use skein_cluster_tests::kafka::{
    self, Connection,
    messages::{
        OffsetForLeaderEpochRequest,
        offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    },
};

use super::ledger::OUTPUTS;
use crate::{clients::Clients, trace, workloads::kafka::client::Topic};

#[derive(Default)]
pub(super) struct Reader {
    position: Cell<Option<Position>>,
    /// The position on the former primary.
    former: Cell<Option<Position>>,
    /// The end of the queue at the promotion, if that was forced.
    cut_at: Cell<Option<i64>>,
}

#[derive(Clone, Copy)]
struct Position {
    next: i64,
    epoch: i32,
}

impl Reader {
    /// Returns only with an error.
    pub(super) async fn run(&self, cx: &Clients, pause: impl AsyncFn()) -> Result<()> {
        let mut partition = Topic::create(cx, OUTPUTS, 1, &[]).await?.partition(0);
        loop {
            let (records, _) = partition.fetch(self.position.get().map_or(0, |at| at.next)).await?;
            if let Some(last) = records.last() {
                self.position
                    .set(Some(Position { next: last.offset + 1, epoch: last.partition_leader_epoch }));
            }
            pause().await;
        }
    }

    pub(super) fn move_on(&self, cut_at: Option<i64>) {
        self.former.set(self.position.take());
        self.cut_at.set(cut_at);
    }

    /// Call it once the successor has new outputs. Until then, its end is the right answer by chance.
    pub(super) async fn check_former(&self, cx: &Clients) -> Result<()> {
        let Some(Position { next, epoch }) = self.former.take() else { return Ok(()) };
        let partitions = vec![OffsetForLeaderPartition::default().with_leader_epoch(epoch)];
        let asked =
            OffsetForLeaderTopic::default().with_topic(kafka::topic(OUTPUTS)).with_partitions(partitions);
        let request = OffsetForLeaderEpochRequest::default().with_topics(vec![asked]);
        let ask = async |node: &mut Connection| {
            let answer = node.call(4, &request).await?.topics.remove(0).partitions.remove(0);
            anyhow::Ok((answer.error_code, answer.end_offset))
        };
        let topic = Topic::create(cx, OUTPUTS, 1, &[]).await?;
        let mut link = topic.partition(0).link;
        let end = topic.in_time(Box::pin(link.call("OffsetForLeaderEpoch", ask))).await?;
        match self.cut_at.get() {
            Some(cut_at) => {
                ensure!(end == cut_at, "a Kafka reader is not led back to {cut_at}, but to {end}");
            }
            None => ensure!(end >= next, "a hand-over sets a Kafka reader back from {next} to {end}"),
        }
        trace::count("Kafka readers led back", usize::from(end < next));
        Ok(())
    }
}
