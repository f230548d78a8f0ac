//! Answers `ShareFetch` and `ShareAcknowledge`.

use std::{collections::BTreeMap, time::Duration};

use skein_kafka::{
    ADDED_FIELD, ResponseError,
    messages::{
        ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
        share_acknowledge_response::{self as acknowledged, ShareAcknowledgeTopicResponse},
        share_fetch_response::{AcquiredRecords, NodeEndpoint, PartitionData, ShareFetchableTopicResponse},
    },
};
use skein_node_service::{
    Charge,
    kafka::{
        Acknowledgement, OffsetRange, PartitionError, ShareFetch, ShareOutcome, SharePartition, ShareRequest,
        ShareResponse, Traffic,
    },
};
use skein_proto::ids::Offset;

use super::{
    call::{Call, Messages},
    partitions::{Hints, code_of, read_code_of},
    quotas,
};

/// The most acknowledgement types of a request: more than 25 full responses need. Each may take some 100 bytes.
const TYPES_MAX: usize = 1 << 18;

/// The acknowledgements of a request.
#[derive(Default)]
struct Acknowledgements {
    partitions: BTreeMap<SharePartition, Option<Vec<(OffsetRange, Acknowledgement)>>>,
    type_count: usize,
}

/// Reads either request: their types differ, but not the names of these fields.
macro_rules! share_request {
    ($call:ident, $request:ident) => {{
        let mut all = Acknowledgements::default();
        for topic in &$request.topics {
            for partition in &topic.partitions {
                let batches = partition.acknowledgement_batches.iter();
                let batches = batches.map(|it| (it.first_offset, it.last_offset, &it.acknowledge_types[..]));
                all.add((topic.topic_id, partition.partition_index), batches);
            }
        }
        ShareRequest {
            group: $request.group_id.as_ref().map_or("", |group| group.as_str()),
            member: $request.member_id.as_deref().unwrap_or_default(),
            client_id: &$call.client_id,
            epoch: $request.share_session_epoch,
            partitions: all.partitions,
        }
    }};
}

/// Returns the response, and its charges to the delivery budget.
pub(super) async fn fetch(call: &Call<'_>, request: ShareFetchRequest) -> (ShareFetchResponse, Vec<Charge>) {
    let forgotten = request.forgotten_topics_data.iter();
    // The acknowledgements of a client over its quota must not wait, or their locks would expire.
    let allowed_bytes = quotas::admit_fetch(call, Duration::ZERO).await;
    let fetch = ShareFetch {
        forgotten: forgotten
            .flat_map(|topic| topic.partitions.iter().map(|index| (topic.topic_id, *index)))
            .collect(),
        wait: Duration::from_millis(request.max_wait_ms.try_into().unwrap_or_default()),
        records_max: request.max_records.try_into().unwrap_or_default(),
        bytes_max: allowed_bytes.unwrap_or(0).min(request.max_bytes.try_into().unwrap_or_default()),
    };
    let (request, fetcher) = (share_request!(call, request), &mut *call.fetcher.lock().await);
    let mut response = ShareFetchResponse::default();
    let served = match call
        .service
        .kafka()
        .share_fetching()
        .share_fetch(call.context, fetcher, &request, &fetch, call.hurried())
        .await
    {
        Ok(served) => served,
        Err(error) => return (response.with_error_code(error.code()), Vec::new()),
    };
    let (mut hints, mut topics) = (hints_for(call, &served).await, BTreeMap::<_, Vec<_>>::new());
    let mut messages = Messages::default();
    for ((topic, index), outcome) in served.partitions {
        call.context.count_outbound(outcome.acquired.iter().map(|(range, _)| range.count).sum());
        topics
            .entry(topic)
            .or_default()
            .push(fetched(outcome, &mut hints, &mut messages).with_partition_index(index));
    }
    for (topic, partitions) in topics {
        response
            .responses
            .push(ShareFetchableTopicResponse::default().with_topic_id(topic).with_partitions(partitions));
    }
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let bytes = partitions.filter_map(|partition| Some(partition.records.as_ref()?.len())).sum();
    if allowed_bytes.is_err() {
        let _ = quotas::admit_fetch(call, fetch.wait).await;
    }
    response.throttle_time_ms = quotas::millis(quotas::charge(call, Traffic::Fetch, bytes));
    for (id, host, port, rack) in hints.endpoints() {
        let node = NodeEndpoint::default().with_node_id(id.into());
        response.node_endpoints.push(node.with_host(host).with_port(port).with_rack(rack));
    }
    response.acquisition_lock_timeout_ms = served.lease_ms.try_into().unwrap_or(i32::MAX);
    (response, vec![served.charge])
}

pub(super) async fn acknowledge(
    call: &Call<'_>,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let (request, mut response) = (share_request!(call, request), ShareAcknowledgeResponse::default());
    let served = match call.service.kafka().share_fetching().share_acknowledge(call.context, &request).await {
        Ok(served) => served,
        Err(error) => return response.with_error_code(error.code()),
    };
    let (mut hints, mut topics) = (hints_for(call, &served).await, BTreeMap::<_, Vec<_>>::new());
    let mut messages = Messages::default();
    for ((topic, index), outcome) in served.partitions {
        let (all, mut data) =
            (fetched(outcome, &mut hints, &mut messages), acknowledged::PartitionData::default());
        (data.error_code, data.error_message) = (all.acknowledge_error_code, all.acknowledge_error_message);
        data.current_leader.leader_id = all.current_leader.leader_id;
        data.current_leader.leader_epoch = all.current_leader.leader_epoch;
        topics.entry(topic).or_default().push(data.with_partition_index(index));
    }
    for (topic, partitions) in topics {
        response
            .responses
            .push(ShareAcknowledgeTopicResponse::default().with_topic_id(topic).with_partitions(partitions));
    }
    for (id, host, port, rack) in hints.endpoints() {
        let node = acknowledged::NodeEndpoint::default().with_node_id(id.into());
        response.node_endpoints.push(node.with_host(host).with_port(port).with_rack(rack));
    }
    let lease_ms = i32::try_from(served.lease_ms).unwrap_or(i32::MAX);
    response.with_unknown_tagged_field(ADDED_FIELD, lease_ms.to_be_bytes().to_vec().into())
}

async fn hints_for(call: &Call<'_>, served: &ShareResponse) -> Hints {
    let errors: Vec<_> = served.partitions.values().flat_map(errors_of).cloned().map(Err::<(), _>).collect();
    Hints::new(call.service, call.context, true, &errors).await
}

fn errors_of(outcome: &ShareOutcome) -> impl Iterator<Item = &PartitionError> {
    outcome.fetch_error.iter().chain(&outcome.acknowledge_error)
}

fn fetched(outcome: ShareOutcome, hints: &mut Hints, messages: &mut Messages) -> PartitionData {
    let mut data = PartitionData::default();
    let leader = errors_of(&outcome).find_map(|error| hints.leader_after(error));
    (data.current_leader.leader_id, data.current_leader.leader_epoch) =
        leader.map_or((-1, -1), |leader| (leader.broker, leader.epoch));
    if let Some(error) = &outcome.fetch_error {
        // Such as an exclusive consumer in the group. Java's consumer fails on that code, and retries this one.
        let code = Some(read_code_of(error)).filter(|code| *code != ResponseError::PolicyViolation.code());
        (data.error_code, data.error_message) =
            (code.unwrap_or(ResponseError::UnknownServerError.code()), messages.of(error));
    }
    if let Some(error) = &outcome.acknowledge_error {
        (data.acknowledge_error_code, data.acknowledge_error_message) = (code_of(error), messages.of(error));
    }
    let acquired = outcome.acquired.into_iter().map(|(range, attempt)| {
        AcquiredRecords::default()
            .with_first_offset(range.first.get().cast_signed())
            .with_last_offset(range.end().get().cast_signed() - 1)
            .with_delivery_count(attempt.try_into().unwrap_or(i16::MAX))
    });
    data.with_records(Some(outcome.batches)).with_acquired_records(acquired.collect())
}

impl Acknowledgements {
    /// Adds batches, each with its first and last offset, and one type for all of them or one for each.
    fn add<'a>(&mut self, partition: SharePartition, batches: impl Iterator<Item = (i64, i64, &'a [i8])>) {
        let known = self.partitions.entry(partition).or_insert(Some(Vec::new()));
        for (first, last, types) in batches {
            self.type_count += types.len();
            let ranges = known.take().filter(|_| self.type_count <= TYPES_MAX);
            *known = ranges.and_then(|ranges| with_batch(ranges, first, last, types));
        }
    }
}

/// Returns `None` if the batch is malformed, or does not come after the others.
fn with_batch(
    mut ranges: Vec<(OffsetRange, Acknowledgement)>,
    first: i64,
    last: i64,
    types: &[i8],
) -> Option<Vec<(OffsetRange, Acknowledgement)>> {
    let mut next = Offset::new(first.try_into().ok()?);
    let count = u64::try_from(last).ok()?.checked_sub(next.get())? + 1;
    if ![1, count].contains(&(types.len() as u64))
        || ranges.last().is_some_and(|(before, _)| before.end() > next)
    {
        return None;
    }
    for run in types.chunk_by(i8::eq) {
        let kind = match run[0] {
            // 0 is a gap: an offset without a record.
            0 | 1 => Acknowledgement::Accept,
            2 => Acknowledgement::Release,
            3 => Acknowledgement::Reject,
            4 => Acknowledgement::Renew,
            _ => return None,
        };
        let range = OffsetRange::new(next, if types.len() == 1 { count } else { run.len() as u64 });
        ranges.push((range, kind));
        next = range.end();
    }
    Some(ranges)
}
