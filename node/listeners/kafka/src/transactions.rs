//! The requests to a transaction's coordinator, and those with which admin clients inspect and abort transactions.

use std::collections::BTreeSet;

use skein_kafka::{
    ResponseError,
    messages::{
        AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
        AddPartitionsToTxnResponse, DescribeProducersRequest, DescribeProducersResponse,
        DescribeTransactionsRequest, DescribeTransactionsResponse, EndTxnRequest, EndTxnResponse,
        InitProducerIdRequest, InitProducerIdResponse, ListTransactionsRequest, ListTransactionsResponse,
        WriteTxnMarkersRequest, WriteTxnMarkersResponse,
        add_partitions_to_txn_response::{AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult},
        describe_producers_response::{PartitionResponse, TopicResponse},
        write_txn_markers_response::{
            WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
        },
    },
};
use skein_node_service::kafka::{PartitionKey, TopicKey, TransactionalProducer};

use super::{call::Call, groups::code_of, limits::bounded, partitions, topics::TIMEOUT_DEFAULT};

/// The first versions that know `PRODUCER_FENCED`: of InitProducerId, and of the other requests.
const INIT_FENCED_SINCE: i16 = 4;
const FENCED_SINCE: i16 = 2;

/// The first version of EndTxn that gives each transaction its own epoch (KIP-890).
pub(super) const BUMPS_EPOCH_SINCE: i16 = 5;

pub(super) async fn init_producer_id(
    call: &Call<'_>,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let name = &request.transactional_id.unwrap_or_default();
    let producer = TransactionalProducer { name, id: request.producer_id.0, epoch: request.producer_epoch };
    let next = call
        .service
        .kafka()
        .transactions()
        .init_transactional(call.context, producer, request.transaction_timeout_ms)
        .await;
    let (id, epoch) = next.unwrap_or((-1, -1));
    InitProducerIdResponse::default()
        .with_error_code(fenced_code_of(&next, call.version >= INIT_FENCED_SINCE))
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
}

pub(super) async fn add_partitions(
    call: &Call<'_>,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let producer = TransactionalProducer {
        name: &request.v3_and_below_transactional_id,
        id: request.v3_and_below_producer_id.0,
        epoch: request.v3_and_below_producer_epoch,
    };
    let mut partitions = Vec::new();
    for topic in &request.v3_and_below_topics {
        partitions.extend(topic.partitions.iter().map(|index| (bounded(&topic.name), *index)));
    }
    let added = call.service.kafka().transactions().add_partitions(call.context, producer, &partitions).await;
    let mut verdicts = added.unwrap_or_else(|error| vec![Err(error); partitions.len()]).into_iter();
    let topics = request.v3_and_below_topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut verdicts).map(|(index, verdict)| {
            AddPartitionsToTxnPartitionResult::default()
                .with_partition_index(*index)
                .with_partition_error_code(conclude(call, producer, &verdict))
        });
        AddPartitionsToTxnTopicResult::default()
            .with_name(topic.name.clone())
            .with_results_by_partition(partitions.collect())
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
}

pub(super) async fn add_offsets(call: &Call<'_>, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let name = &request.transactional_id;
    let producer = TransactionalProducer { name, id: request.producer_id.0, epoch: request.producer_epoch };
    let added =
        call.service.kafka().transactions().add_offsets(call.context, producer, &request.group_id).await;
    AddOffsetsToTxnResponse::default().with_error_code(conclude(call, producer, &added))
}

pub(super) async fn end(call: &Call<'_>, request: EndTxnRequest) -> EndTxnResponse {
    let (name, bumps_epoch) = (&request.transactional_id, call.version >= BUMPS_EPOCH_SINCE);
    let producer = TransactionalProducer { name, id: request.producer_id.0, epoch: request.producer_epoch };
    let next = call
        .service
        .kafka()
        .transactions()
        .end_transaction(call.context, producer, request.committed, bumps_epoch)
        .await;
    let (id, epoch) = next.unwrap_or((-1, -1));
    EndTxnResponse::default()
        .with_error_code(conclude(call, producer, &next))
        .with_producer_id(id.into())
        .with_producer_epoch(epoch)
}

pub(super) async fn describe(
    call: &Call<'_>,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let (mut ids, mut seen) = (request.transactional_ids, BTreeSet::new());
    // Each once, so that a short request cannot ask for a huge answer.
    ids.retain(|id| seen.insert(id.0.clone()));
    let mut response = DescribeTransactionsResponse::default();
    for id in ids {
        let described = call.service.kafka().transactions().describe_transaction(call.context, &id).await;
        let (code, state) = (code_of(&described), described.unwrap_or_default());
        call.charge_for(state.topics.len(), &state).await;
        response.transaction_states.push(state.with_error_code(code).with_transactional_id(id));
    }
    response
}

pub(super) async fn list(call: &Call<'_>, request: ListTransactionsRequest) -> ListTransactionsResponse {
    let listed = call.service.kafka().transactions().list_transactions(call.context, request).await;
    let response =
        listed.unwrap_or_else(|error| ListTransactionsResponse::default().with_error_code(error.code()));
    call.charge_for(response.transaction_states.len(), &response).await;
    response
}

pub(super) async fn describe_producers(
    call: &Call<'_>,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let keys: Vec<_> =
        request.topics.iter().flat_map(|of| keys_of(&of.name, &of.partition_indexes)).collect();
    let described = call.service.kafka().producing().describe_producers(call.context, &keys).await;
    call.charge(described.iter().flatten().map(Vec::len).sum(), 0).await;
    let mut described = described.into_iter();
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partition_indexes.iter().zip(&mut described).map(|(index, producers)| {
            PartitionResponse::default()
                .with_partition_index(*index)
                .with_error_code(producers.as_ref().err().map_or(0, partitions::read_code_of))
                .with_active_producers(producers.unwrap_or_default())
        });
        TopicResponse::default().with_name(topic.name.clone()).with_partitions(partitions.collect())
    });
    DescribeProducersResponse::default().with_topics(topics.collect())
}

/// Serves `kafka-transactions.sh abort`. Only its producer can commit a transaction.
pub(super) async fn write_markers(
    call: &Call<'_>,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let context = &call.context.clone().with_timeout(Some(TIMEOUT_DEFAULT));
    let mut response = WriteTxnMarkersResponse::default();
    for marker in request.markers {
        let keys: Vec<_> =
            marker.topics.iter().flat_map(|of| keys_of(&of.name, &of.partition_indexes)).collect();
        let producer = (marker.producer_id.0, marker.producer_epoch);
        let aborted = match marker.transaction_result {
            true if call.service.kafka().users().require_admin(context, "WriteTxnMarkers").await.is_err() => {
                Err(ResponseError::ClusterAuthorizationFailed)
            }
            true => Err(ResponseError::InvalidRequest),
            false => call.service.kafka().producing().abort_transaction(context, producer, &keys).await,
        };
        let (of_all, mut verdicts) = (code_of(&aborted), aborted.unwrap_or_default().into_iter());
        let topics = marker.topics.iter().map(|topic| {
            let partitions = topic.partition_indexes.iter().map(|index| {
                let code = verdicts.next().and_then(Result::err).as_ref().map_or(of_all, partitions::code_of);
                WritableTxnMarkerPartitionResult::default().with_partition_index(*index).with_error_code(code)
            });
            WritableTxnMarkerTopicResult::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        let result = WritableTxnMarkerResult::default().with_producer_id(marker.producer_id);
        response.markers.push(result.with_topics(topics.collect()));
    }
    response
}

fn keys_of<'a>(topic: &'a str, indexes: &'a [i32]) -> impl Iterator<Item = PartitionKey<'a>> {
    indexes.iter().map(move |&index| PartitionKey {
        topic: TopicKey::Name(bounded(topic)),
        index,
        leader_epoch: -1,
    })
}

/// Returns the error code of a producer's request. After a success, its older connections are superseded.
fn conclude<T>(
    call: &Call<'_>,
    producer: TransactionalProducer<'_>,
    result: &Result<T, ResponseError>,
) -> i16 {
    if result.is_ok() {
        call.rank.note_producer(producer.id);
    }
    fenced_code_of(result, call.version >= FENCED_SINCE)
}

fn fenced_code_of<T>(result: &Result<T, ResponseError>, knows_fenced: bool) -> i16 {
    match result {
        Err(ResponseError::InvalidProducerEpoch) if knows_fenced => ResponseError::ProducerFenced.code(),
        _ => code_of(result),
    }
}
