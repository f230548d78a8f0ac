//! Fetch. Sessions are declined, so each request names all of its partitions.

use std::time::Duration;

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        FetchRequest, FetchResponse,
        fetch_response::{FetchableTopicResponse, NodeEndpoint, PartitionData},
    },
};
use skein_node_service::{
    Charge,
    kafka::{FetchFrom, FetchLimits, FetchedRecords, Isolation, PartitionError, PartitionKey},
};

use super::{
    call::Call,
    partitions::{Hints, read_code_of, topic_key},
    traffic::record_count,
};

/// The first versions with topic ids, and with hints at leaders.
const TOPIC_IDS_FROM: i16 = 13;
const HINTS_FROM: i16 = 16;

/// The last version that kafka-go and kafkajs know.
const OLD_CLIENTS_UNTIL: i16 = 11;

/// Returns the response, and its charges to the delivery budget, which last until it is written.
pub(super) async fn fetch(call: &Call<'_>, request: FetchRequest) -> (FetchResponse, Vec<Charge>) {
    if request.session_epoch > 0 {
        return (
            FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code()),
            Vec::new(),
        );
    }
    let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    let (mut keys, mut froms) = (Vec::with_capacity(count), Vec::with_capacity(count));
    for requested in &request.topics {
        let topic = topic_key(&requested.topic, requested.topic_id, call.version >= TOPIC_IDS_FROM);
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
    let limits = FetchLimits {
        wait: Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or_default()),
        bytes_min: size(request.min_bytes),
        bytes_max: size(request.max_bytes),
        is_old_client: call.version <= OLD_CLIENTS_UNTIL,
        isolation: isolation_of(request.isolation_level),
    };
    let fetching =
        call.service.kafka().fetch(call.context, (keys.as_slice(), froms.as_slice()), limits, call.hurried());
    let (results, charge) = fetching.await;
    call.context.count_outbound(results.iter().flatten().map(|read| record_count(&read.batches)).sum());
    let hints = Hints::new(call.service, call.version >= HINTS_FROM, &results).await;
    (response(&request, results, hints), vec![charge])
}

fn response(
    request: &FetchRequest,
    results: Vec<Result<FetchedRecords, PartitionError>>,
    mut hints: Hints,
) -> FetchResponse {
    let (mut results, mut topics) = (results.into_iter(), Vec::with_capacity(request.topics.len()));
    for topic in &request.topics {
        let partitions = topic.partitions.iter().zip(&mut results);
        let partitions =
            partitions.map(|(requested, result)| partition_data(requested.partition, result, &mut hints));
        let answer =
            FetchableTopicResponse::default().with_topic(topic.topic.clone()).with_topic_id(topic.topic_id);
        topics.push(answer.with_partitions(partitions.collect()));
    }
    let endpoint = |(id, host, port): (i32, StrBytes, i32)| {
        NodeEndpoint::default().with_node_id(id.into()).with_host(host).with_port(port)
    };
    FetchResponse::default()
        .with_responses(topics)
        .with_node_endpoints(hints.endpoints().map(endpoint).collect())
}

fn partition_data(
    index: i32,
    result: Result<FetchedRecords, PartitionError>,
    hints: &mut Hints,
) -> PartitionData {
    let mut data = PartitionData::default().with_partition_index(index).with_high_watermark(-1);
    match result {
        Ok(FetchedRecords { start, stable, end, batches }) => {
            // The list of aborted transactions stays empty: a reader of committed records is never sent others.
            (data.high_watermark, data.last_stable_offset) = (end.cast_signed(), stable.cast_signed());
            (data.log_start_offset, data.records) = (start.cast_signed(), Some(batches));
        }
        Err(error) => {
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
