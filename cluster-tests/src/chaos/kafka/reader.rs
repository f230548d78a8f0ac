//! A Kafka consumer that fetches the topic from its beginning, and commits its position.

use std::time::Duration;

use anyhow::Result;
use tokio::{sync::watch, time};

use super::{
    checks::{Fetch, GroupCall},
    route::Route,
};
use crate::{
    kafka::{self, Connection, ResponseError},
    recorder::Recorder,
    stamp,
};

const GROUP: &str = "reader";
const FETCH_WAIT_MS: i32 = 500;

/// Fetches until it has reached the end, once that is set.
pub(super) async fn fetch(
    mut route: Route,
    recorder: Recorder,
    pause: Duration,
    position: watch::Sender<i64>,
    end: watch::Receiver<Option<i64>>,
) -> Result<()> {
    let mut from = 0;
    loop {
        let mut connection = route.connect(None).await;
        while let Some(answer) = route
            .attempt(connection.fetch_in_epoch(route.topic, 0, route.leader_epoch, from, FETCH_WAIT_MS))
            .await?
        {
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
            time::sleep(pause).await;
        }
    }
}

/// Alternates between fetching the committed offset and committing the position, until the final position is committed
/// and read back.
pub(super) async fn commit(
    mut route: Route,
    recorder: Recorder,
    pause: Duration,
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
            if !is_done {
                time::sleep(pause).await;
            }
        }
    }
}

async fn committed(route: &Route, connection: &mut Connection) -> Result<Option<i64>> {
    let answer = route.attempt(connection.committed(GROUP, route.topic, 0)).await?;
    let Some((code, offset)) = answer else { return Ok(None) };
    Ok(route.notes.is_success("OffsetFetch", code)?.then_some(offset))
}

async fn commit_once(route: &Route, connection: &mut Connection, offset: i64) -> Result<bool> {
    let code = route.attempt(connection.commit(GROUP, ("", -1), route.topic, &[(0, offset)].into())).await?;
    code.map_or(Ok(false), |code| route.notes.is_success("OffsetCommit", code))
}
