//! Produce and InitProducerId.

use std::{sync::Arc, time::Duration};

use futures::{
    FutureExt as _,
    future::{self, BoxFuture},
};
use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        InitProducerIdResponse, ProduceRequest, ProduceResponse,
        produce_response::{
            BatchIndexAndErrorMessage, NodeEndpoint, PartitionProduceResponse, TopicProduceResponse,
        },
    },
};
use skein_node_service::{
    ErrorKind, RequestContext,
    kafka::{PartitionError, PartitionKey, ProduceTransaction, StoredBatch, Traffic},
};

use super::{
    call::{Call, Messages},
    partitions::{Hints, code_of, timeout_of, topic_key},
    quotas,
    traffic::record_count,
};

/// The first versions with hints at leaders, and with topic ids.
const HINTS_FROM: i16 = 10;
const TOPIC_IDS_FROM: i16 = 13;

/// The first versions that know `TRANSACTION_ABORTABLE`, and that add their partitions to a transaction (KIP-890).
const ABORTABLE_FROM: i16 = 11;
const ENLISTS_FROM: i16 = 12;

/// The most faulty records that one response names.
const RECORD_ERRORS_MAX: usize = 10_000;

/// Proposes the batches of a request, in their order. Returns the future response, and the throttle time.
pub(super) async fn produce(
    call: &Call<'_>,
    mut request: ProduceRequest,
) -> (BoxFuture<'static, ProduceResponse>, Duration) {
    let mut response = blank_response(&request);
    if !(-1..=1).contains(&request.acks) {
        for partition in partitions_of(&mut response) {
            partition.error_code = ResponseError::InvalidRequiredAcks.code();
            partition.error_message = Some(StrBytes::from_static_str("acks must be -1, 0 or 1"));
        }
        return (future::ready(response).boxed(), Duration::ZERO);
    }
    let partitions = request.topic_data.iter_mut().flat_map(|topic| &mut topic.partition_data);
    let batches: Vec<_> = partitions.map(|partition| partition.records.take().unwrap_or_default()).collect();
    call.context.count_inbound(batches.iter().map(|batch| record_count(batch)).sum());
    let of_client = quotas::charge(call, Traffic::Produce, batches.iter().map(|batch| batch.len()).sum());
    let keys = keys_of(&request, call.version);
    let (transaction, timeout) = (transaction_of(&request, call.version), timeout_of(request.timeout_ms));
    let proposed =
        call.service.kafka().producing().produce(call.context, &keys, batches, transaction, timeout).await;
    let throttle = proposed.throttle.max(of_client);
    response.throttle_time_ms = quotas::millis(throttle);
    let (service, has_hints) = (Arc::clone(call.service), call.version >= HINTS_FROM && request.acks != 0);
    let context = RequestContext::anonymous(call.context.listener.as_ref(), None);
    let response = async move {
        let outcomes = proposed.outcomes().await;
        let hints = Hints::new(&service, &context, has_hints, &outcomes).await;
        fill(&mut response, outcomes, hints);
        response
    };
    (response.boxed(), throttle)
}

/// Gives a producer a new id, also one that has one: only a transactional id would keep it.
pub(super) async fn init_producer_id(call: &Call<'_>) -> InitProducerIdResponse {
    let refused = |error: ResponseError| {
        InitProducerIdResponse::default().with_error_code(error.code()).with_producer_epoch(-1)
    };
    match call.service.kafka().producer_ids().issue(call.context).await {
        Ok(id) => InitProducerIdResponse::default().with_producer_id(id.cast_signed().into()),
        Err(error) => refused(match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::Unauthenticated | ErrorKind::NotFound => {
                ResponseError::ClusterAuthorizationFailed
            }
            _ => ResponseError::CoordinatorLoadInProgress,
        }),
    }
}

fn transaction_of(request: &ProduceRequest, version: i16) -> Option<ProduceTransaction<'_>> {
    let id = request.transactional_id.as_ref().filter(|id| !id.is_empty())?.as_str();
    Some(ProduceTransaction {
        id,
        enlists: version >= ENLISTS_FROM,
        knows_abortable: version >= ABORTABLE_FROM,
    })
}

fn keys_of(request: &ProduceRequest, version: i16) -> Vec<PartitionKey<'_>> {
    let mut keys = Vec::new();
    for data in &request.topic_data {
        let topic = topic_key(&data.name, data.topic_id, version >= TOPIC_IDS_FROM);
        let indexes = data.partition_data.iter().map(|partition| partition.index);
        keys.extend(indexes.map(|index| PartitionKey { topic, index, leader_epoch: -1 }));
    }
    keys
}

fn blank_response(request: &ProduceRequest) -> ProduceResponse {
    let topics = request.topic_data.iter().map(|topic| {
        let indexes = topic.partition_data.iter().map(|partition| partition.index);
        let blank = |index| PartitionProduceResponse::default().with_index(index).with_base_offset(-1);
        // A slice of the request would keep its batches in memory until the response is written.
        let name = StrBytes::from_string(topic.name.as_str().to_owned());
        TopicProduceResponse::default()
            .with_name(name.into())
            .with_topic_id(topic.topic_id)
            .with_partition_responses(indexes.map(blank).collect())
    });
    ProduceResponse::default().with_responses(topics.collect())
}

fn partitions_of(response: &mut ProduceResponse) -> impl Iterator<Item = &mut PartitionProduceResponse> {
    response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses)
}

fn fill(
    response: &mut ProduceResponse,
    outcomes: Vec<Result<StoredBatch, PartitionError>>,
    mut hints: Hints,
) {
    let (mut errors_left, mut messages) = (RECORD_ERRORS_MAX, Messages::default());
    for (partition, outcome) in partitions_of(response).zip(outcomes) {
        let error = match outcome {
            Ok(StoredBatch { offset, start, append_time_ms }) => {
                (partition.base_offset, partition.log_start_offset) =
                    (offset.cast_signed(), start.cast_signed());
                partition.log_append_time_ms = append_time_ms.unwrap_or(-1);
                continue;
            }
            Err(error) => error,
        };
        partition.error_code = code_of(&error);
        partition.error_message = messages.of(&error);
        if let Some(leader) = hints.leader_after(&error) {
            partition.current_leader.leader_id = leader.broker.into();
            partition.current_leader.leader_epoch = leader.epoch;
        }
        match error {
            PartitionError::ProducerUnknown { start } => partition.log_start_offset = start.cast_signed(),
            PartitionError::BadRecords { fault, positions } => {
                let named = positions.into_iter().take(errors_left).map(|position| {
                    BatchIndexAndErrorMessage::default()
                        .with_batch_index(position.cast_signed())
                        .with_batch_index_error_message(Some(StrBytes::from_static_str(fault.sentence())))
                });
                partition.record_errors = named.collect();
                errors_left -= partition.record_errors.len();
            }
            _ => {}
        }
    }
    let endpoint = |(id, host, port, rack): (i32, _, _, _)| {
        NodeEndpoint::default().with_node_id(id.into()).with_host(host).with_port(port).with_rack(rack)
    };
    response.node_endpoints = hints.endpoints().map(endpoint).collect();
}
