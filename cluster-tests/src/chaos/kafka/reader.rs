//! A Kafka consumer that fetches the topic from its beginning, and commits how far it has come.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::{sync::watch, time};

use super::{
    TOPIC,
    checks::{Fetch, GroupCall},
    route::Route,
};
use crate::{
    kafka::{
        self, Connection, ResponseError,
        messages::{
            GroupId, OffsetCommitRequest, OffsetFetchRequest,
            offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
            offset_fetch_request::OffsetFetchRequestTopic,
        },
    },
    recorder::Recorder,
    stamp,
};

const GROUP: &str = "reader";
const FETCH_EVERY: Duration = Duration::from_millis(100);
const FETCH_WAIT_MS: i32 = 500;
const COMMIT_EVERY: Duration = Duration::from_millis(200);

/// Fetches until it has reached the end, once that is set.
pub(super) async fn fetch(
    mut route: Route,
    recorder: Recorder,
    position: watch::Sender<i64>,
    end: watch::Receiver<Option<i64>>,
) -> Result<()> {
    let mut from = 0;
    loop {
        let mut connection = route.connect(None).await;
        while let Some(answer) = route.attempt(connection.fetch(TOPIC, 0, from, FETCH_WAIT_MS)).await? {
            let (at, high_watermark) = (recorder.now(), answer.high_watermark);
            if answer.error_code == ResponseError::OffsetOutOfRange.code() {
                route.notes.lock().out_of_range.push((at, from));
                break;
            }
            if !route.notes.is_success("Fetch", answer.error_code)? {
                break;
            }
            let records = kafka::records_in(&answer)?.into_iter();
            let records: Vec<_> = records
                .map(|record| (record.offset, stamp::open(&record.value.unwrap_or_default())))
                .collect();
            let next = records.last().map_or(from, |(offset, _)| from.max(offset + 1));
            route.notes.lock().fetches.push(Fetch { at, from, high_watermark, records });
            from = next;
            position.send_replace(from);
            if end.borrow().is_some_and(|end| from >= end) {
                return Ok(());
            }
            time::sleep(FETCH_EVERY).await;
        }
    }
}

/// Asks for the committed offset and commits the position, in turn, until the last position is committed and shown.
pub(super) async fn commit(
    mut route: Route,
    recorder: Recorder,
    position: watch::Receiver<i64>,
) -> Result<()> {
    let mut is_done = false;
    loop {
        let mut connection = route.connect(Some(GROUP)).await;
        while let Some(offset) = committed(&route, &mut connection).await? {
            route.notes.lock().group_calls.push((recorder.now(), GroupCall::Shown(offset)));
            if is_done {
                return Ok(());
            }
            let is_last = position.has_changed().is_err();
            let offset = *position.borrow();
            let is_confirmed = commit_once(&route, &mut connection, offset).await?;
            let call = if is_confirmed { GroupCall::Confirmed(offset) } else { GroupCall::InDoubt(offset) };
            route.notes.lock().group_calls.push((recorder.now(), call));
            if !is_confirmed {
                break;
            }
            is_done = is_last;
            time::sleep(COMMIT_EVERY).await;
        }
    }
}

async fn committed(route: &Route, connection: &mut Connection) -> Result<Option<i64>> {
    let requested = OffsetFetchRequestTopic::default().with_name(kafka::topic(TOPIC));
    let request = OffsetFetchRequest::default().with_group_id(GroupId(kafka::text(GROUP)));
    let request = request.with_topics(Some(vec![requested.with_partition_indexes(vec![0])]));
    let Some(answer) = route.attempt(connection.call(7, &request)).await? else { return Ok(None) };
    if !route.notes.is_success("OffsetFetch", answer.error_code)? {
        return Ok(None);
    }
    let Some(partition) = answer.topics.first().and_then(|topic| topic.partitions.first()) else {
        bail!("the partition is not in {answer:?}");
    };
    Ok(route.notes.is_success("OffsetFetch", partition.error_code)?.then_some(partition.committed_offset))
}

async fn commit_once(route: &Route, connection: &mut Connection, offset: i64) -> Result<bool> {
    let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
    let topic =
        OffsetCommitRequestTopic::default().with_name(kafka::topic(TOPIC)).with_partitions(partitions);
    let request = OffsetCommitRequest::default().with_group_id(GroupId(kafka::text(GROUP)));
    let request = request.with_generation_id_or_member_epoch(-1).with_topics(vec![topic]);
    let Some(answer) = route.attempt(connection.call(8, &request)).await? else { return Ok(false) };
    let partition = answer.topics.first().and_then(|topic| topic.partitions.first());
    route.notes.is_success("OffsetCommit", partition.context("the partition has no answer")?.error_code)
}
