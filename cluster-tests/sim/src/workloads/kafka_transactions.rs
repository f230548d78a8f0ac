//! Kafka's transactions, in both generations of the protocol. Readers with `read_committed` must see exactly the
//! committed transfers, in order, and every stable offset must reach the end of its partition.

mod producer;

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::{try_join, try_join_all};
use skein_cluster_tests::kafka::{self, Connection};
use tokio::time;

use self::producer::{Producer, Transfer};
use super::kafka::client::Topic;
use crate::{clients::Clients, trace};

const TOPIC: &str = "kafka-transfers";
const PARTITIONS: i32 = 3;
const FETCH_EVERY: Duration = Duration::from_secs(1);

/// The transactional ids, and whether each producer bumps its epoch with every transaction.
const PRODUCERS: [(&str, bool); 2] = [("old-protocol", false), ("new-protocol", true)];

/// A partition's records: the transactional id, and the number of the transfer.
type Records = Vec<(String, i64)>;

pub(super) async fn run(cx: &Clients) -> Result<()> {
    let topic = Topic::create(cx, TOPIC, PARTITIONS, &[("retention.ms", "-1")]).await?;
    let has_ended = Cell::new(false);
    let produce = async {
        let producers = PRODUCERS.map(|(name, bumps_epoch)| Producer::new(&topic, name, bumps_epoch).run(cx));
        try_join_all(producers).await.inspect(|_| has_ended.set(true))
    };
    let read_all = || try_join_all((0..PARTITIONS).map(|index| read(&topic, index, &has_ended)));
    let (committed, live) = topic.in_time(try_join(produce, read_all())).await.with_context(|| {
        if has_ended.get() {
            "waiting for the stable offsets to reach the ends"
        } else {
            "running transactions"
        }
    })?;
    for ((name, _), committed) in PRODUCERS.iter().zip(committed) {
        check(name, &committed, &live).context(*name)?;
        trace::count("Kafka commits judged", committed.len());
    }
    let again = topic.in_time(read_all()).await?;
    ensure!(again == live, "readers saw {live:?} at first, and {again:?} at the end");
    Ok(())
}

/// Reads a partition until the producers have ended and it has no open transaction.
async fn read(topic: &Topic<'_>, index: i32, has_ended: &Cell<bool>) -> Result<Records> {
    let (mut link, mut next, mut records) = (topic.partition(index).link, 0, Records::new());
    loop {
        let may_end = has_ended.get();
        let fetch = async |node: &mut Connection| {
            node.fetch_committed(TOPIC, index, next).await.map(|answer| (answer.error_code, answer))
        };
        let answer = link.call("Fetch", fetch).await?;
        for record in kafka::records_in(&answer)? {
            ensure!(
                (next..answer.last_stable_offset).contains(&record.offset),
                "{answer:?} was read from {next}"
            );
            next = record.offset + 1;
            if !record.control {
                let [name, number] = [record.key, record.value].map(Option::unwrap_or_default);
                records.push((str::from_utf8(&name)?.to_owned(), str::from_utf8(&number)?.parse()?));
            }
        }
        if may_end && next == answer.high_watermark {
            return Ok(records);
        }
        time::sleep(FETCH_EVERY).await;
    }
}

fn check(name: &str, committed: &[Transfer], partitions: &[Records]) -> Result<()> {
    for (index, records) in (0..).zip(partitions) {
        let read: Vec<_> = records.iter().filter(|(of, _)| of == name).map(|(_, number)| *number).collect();
        let expected = committed.iter().filter(|transfer| transfer.partitions.contains(&index));
        let expected: Vec<_> = expected.map(|transfer| transfer.number).collect();
        if let Some(number) = read.iter().find(|number| !expected.contains(number)) {
            bail!("the aborted transaction {number} was read in partition {index}");
        }
        if let Some(number) = expected.iter().find(|number| !read.contains(number)) {
            bail!("the committed transaction {number} is lost or torn: partition {index} lacks it");
        }
        ensure!(read == expected, "partition {index} has duplicates, or is out of order: {read:?}");
    }
    Ok(())
}
