//! Answers `Fetch`, with or without a session.

use std::time::Duration;

use skein_kafka::{
    StrBytes,
    messages::{
        FetchRequest, FetchResponse, TopicName,
        fetch_response::{FetchableTopicResponse, NodeEndpoint, PartitionData},
    },
    spliced::Batches,
};
use skein_node_service::{
    Charge,
    kafka::{
        FetchFrom, FetchLimits, FetchedRecords, Isolation, PartitionError, PartitionKey, SessionPartition,
        TopicKey, Traffic,
    },
};
use tokio::time::Instant;

use super::{
    call::Call,
    frames::Records,
    partitions::{Hints, read_code_of, topic_key},
    quotas,
    traffic::record_count,
};

/// The first versions with topic ids, and with hints at leaders.
const TOPIC_IDS_FROM: i16 = 13;
const HINTS_FROM: i16 = 16;

/// The last version that kafka-go and kafkajs know.
const OLD_CLIENTS_UNTIL: i16 = 11;

/// Returns the response, and the records that belong in it.
pub(super) async fn fetch(call: &Call<'_>, request: FetchRequest) -> (FetchResponse, Records) {
    let is_by_id = call.version >= TOPIC_IDS_FROM;
    let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    let (mut keys, mut froms) = (Vec::with_capacity(count), Vec::with_capacity(count));
    for requested in &request.topics {
        let topic = topic_key(&requested.topic, requested.topic_id, is_by_id);
        for partition in &requested.partitions {
            keys.push(PartitionKey {
                topic,
                index: partition.partition,
                leader_epoch: partition.current_leader_epoch,
            });
            froms.push(FetchFrom {
                offset: partition.fetch_offset,
                bytes_max: size(partition.partition_max_bytes),
            });
        }
    }
    let (wait, began) =
        (Duration::from_millis(request.max_wait_ms.try_into().unwrap_or_default()), Instant::now());
    let allowed_bytes = match quotas::admit_fetch(call, wait).await {
        Ok(bytes) => bytes,
        // It names no session, so the client begins a new one.
        Err(throttle) => {
            return (
                FetchResponse::default().with_throttle_time_ms(quotas::millis(throttle)),
                Records::default(),
            );
        }
    };
    let limits = FetchLimits {
        wait: if allowed_bytes == usize::MAX { wait } else { wait.saturating_sub(began.elapsed()) },
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes).min(allowed_bytes),
        is_old_client: call.version <= OLD_CLIENTS_UNTIL,
        isolation: isolation_of(request.isolation_level),
        rack: &request.rack_id,
    };
    let forgotten = request.forgotten_topics_data.iter();
    let forgotten: Vec<_> = forgotten
        .map(|gone| (topic_key(&gone.topic, gone.topic_id, is_by_id), &gone.partitions[..]))
        .collect();
    let (fetches, fetcher, named) =
        (call.service.kafka().fetching(), &mut *call.fetcher.lock().await, (&keys[..], &froms[..]));
    match fetches.update_session(fetcher, (request.session_id, request.session_epoch), named, &forgotten) {
        Ok(0) => {
            let (results, charge) = fetches.fetch(call.context, fetcher, named, limits, call.hurried()).await;
            let partitions = keys.iter().map(|key| (key.topic, key.index)).collect();
            response(call, 0, partitions, results, charge).await
        }
        Ok(id) => {
            let fetching = fetches.fetch_in_session(call.context, fetcher, limits, call.hurried());
            let ((changed, results), charge) = Box::pin(fetching).await;
            let partitions = changed.iter().map(SessionPartition::key).collect();
            response(call, id, partitions, results, charge).await
        }
        Err(error) => (FetchResponse::default().with_error_code(error.code()), Records::default()),
    }
}

async fn response(
    call: &Call<'_>,
    session_id: i32,
    partitions: Vec<(TopicKey<'_>, i32)>,
    results: Vec<Result<FetchedRecords, PartitionError>>,
    charge: Charge,
) -> (FetchResponse, Records) {
    call.context.count_outbound(
        results.iter().flatten().flat_map(|read| read.batches.unpatched()).map(record_count).sum(),
    );
    let throttle =
        quotas::charge(call, Traffic::Fetch, results.iter().flatten().map(|read| read.batches.len()).sum());
    let mut hints = Hints::new(call.service, call.context, call.version >= HINTS_FROM, &results).await;
    let mut records = Records { batches: Vec::with_capacity(results.len()), charges: vec![charge] };
    let (mut results, mut topics) = (results.into_iter(), Vec::new());
    for of_topic in partitions.chunk_by(|left, right| left.0 == right.0) {
        let data = of_topic.iter().zip(&mut results);
        let data =
            data.map(|((_, index), result)| partition_data(*index, result, &mut hints, &mut records.batches));
        let answer = FetchableTopicResponse::default().with_partitions(data.collect());
        topics.push(match of_topic[0].0 {
            TopicKey::Name(name) => answer.with_topic(TopicName(StrBytes::from_string(name.to_owned()))),
            TopicKey::Id(id) => answer.with_topic_id(id),
        });
    }
    let endpoint = |(id, host, port, rack): (i32, _, _, _)| {
        NodeEndpoint::default().with_node_id(id.into()).with_host(host).with_port(port).with_rack(rack)
    };
    let response = FetchResponse::default()
        .with_session_id(session_id)
        .with_throttle_time_ms(quotas::millis(throttle))
        .with_responses(topics)
        .with_node_endpoints(hints.endpoints().map(endpoint).collect());
    (response, records)
}

/// Appends the partition's batches to `records`, and returns the rest.
fn partition_data(
    index: i32,
    result: Result<FetchedRecords, PartitionError>,
    hints: &mut Hints,
    records: &mut Vec<Batches>,
) -> PartitionData {
    let mut data = PartitionData::default().with_partition_index(index).with_high_watermark(-1);
    match result {
        Ok(FetchedRecords { start, stable, end, batches, follower }) => {
            // The list of aborted transactions stays empty: a reader of committed records is never sent others.
            (data.high_watermark, data.last_stable_offset) = (end.cast_signed(), stable.cast_signed());
            data.log_start_offset = start.cast_signed();
            records.push(batches);
            data.preferred_read_replica = follower.unwrap_or(-1).into();
        }
        Err(error) => {
            records.push(Batches::default());
            data.error_code = read_code_of(&error);
            if let Some(leader) = hints.leader_after(&error) {
                data.current_leader.leader_id = leader.broker.into();
                data.current_leader.leader_epoch = leader.epoch;
            }
        }
    }
    data
}

pub(super) const fn isolation_of(level: i8) -> Isolation {
    if level == 0 { Isolation::Uncommitted } else { Isolation::Committed }
}

fn size(bytes: i32) -> usize {
    usize::try_from(bytes).unwrap_or_default()
}
