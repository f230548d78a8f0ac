//! The functions that the fuzz targets in `node/fuzz` call, one for each target. Tests call them too, with inputs that
//! the fuzzer found.
//!
//! A function takes any bytes, and panics if the code under test panics or breaks a promise. It returns whether the
//! bytes were valid, so that seeds can be told from noise. An input with several parts has them one after another, each
//! preceded by its length.

mod amqp;
mod amqp1;
mod kafka;
#[cfg(test)]
mod replay;

use bytes::Bytes;
use prost::Message as _;
use skein_node_core::batch::{self, CheckedBatch, MessageLimits};
use skein_node_peer as peer;
use skein_node_raft as raft;
use skein_node_storage::log;
use skein_proto::{ids::ShardId, schema::broker::MessageBatch};

/// The size of the length before each part, in bytes.
const LENGTH_BYTES: usize = 2;

/// Decodes a batch of log records.
pub fn record(bytes: &[u8]) -> bool {
    log::fuzz::record(bytes)
}

/// Opens a log's directory. Each segment consists of its header and its batches; an empty part starts the next one.
pub fn segment(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    let segments: Vec<_> = parts.split(|part| part.is_empty()).collect();
    log::fuzz::directory(&segments)
}

/// Decodes what a peer sends. The first part says what it is; for a snapshot, the other parts are its pieces.
pub fn snapshot(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    match parts.split_first() {
        Some((&[0], pieces)) => peer::fuzz::pieces(pieces).is_some_and(raft::fuzz::receive),
        Some((&[1], [request])) => {
            let request = peer::fuzz::append_request(request);
            request.map(raft::fuzz::append).is_some()
        }
        Some((&[kind], [message])) => peer::fuzz::message(kind - 2, message),
        _ => false,
    }
}

/// Loads a checkpoint: its shard, its position, and then keys and values in turn.
pub fn checkpoint(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    let [shard, position, records @ ..] = &parts[..] else { return false };
    let (records, _) = records.as_chunks();
    let records = records.iter().map(|[key, value]| (key.to_vec(), value.to_vec()));
    raft::fuzz::checkpoint(shard_of(shard), position, records.collect())
}

/// Decodes the entries of a shard's log or, if the part for the shard is empty, batches of messages.
pub fn entry(bytes: &[u8]) -> bool {
    let parts = parts(bytes);
    let Some((shard, payloads)) = parts.split_first() else { return false };
    if shard.is_empty() {
        return payloads.iter().all(|batch| messages(batch));
    }
    raft::fuzz::entries(shard_of(shard), payloads)
}

/// Opens an object of the archive, and decodes its chunks.
pub fn archive(bytes: &[u8]) -> bool {
    skein_node_service_archive::fuzz::object(bytes)
}

/// Decodes what an AMQP client sends, and takes its messages to a consumer.
pub fn amqp(bytes: &[u8]) -> bool {
    amqp::frames(bytes)
}

/// Decodes the frames of an AMQP 1.0 client, applies its filters, and takes its messages to a consumer.
pub fn amqp1(bytes: &[u8]) -> bool {
    amqp1::frames(bytes)
}

/// Decodes a Kafka request, and takes its records to a native consumer and back.
pub fn kafka(bytes: &[u8]) -> bool {
    kafka::request(bytes)
}

/// Checks that every accepted batch can also be decoded and cut.
fn messages(bytes: &[u8]) -> bool {
    let batch = Bytes::copy_from_slice(bytes);
    let limits = MessageLimits { by_key: true, ..MessageLimits::up_to(bytes.len()) };
    let Ok(CheckedBatch { count, runs }) = batch::check(&batch, &limits) else {
        let _ = (batch::messages(&batch).count(), batch::cut(&batch, 1, 2));
        return false;
    };
    let decoded = MessageBatch::decode(&batch[..]).expect("it was accepted");
    assert_eq!(decoded.messages.len(), count as usize);
    assert_eq!(batch::messages(&batch).count(), count as usize);
    if !runs.is_empty() {
        assert_eq!(runs.iter().map(|run| run.count).sum::<u32>(), count);
        assert_eq!(runs.iter().map(|run| run.length as usize).sum::<usize>(), batch.len());
    }
    assert_eq!(batch::cut(&batch, 0, count), Some(batch.clone()));
    assert_eq!(batch::cut(&batch, count, 1), None);
    for (message, at) in batch::messages(&batch).zip(0..) {
        let cut = batch::cut(&batch, at, 1).expect("there are so many");
        let checked = batch::check(&batch::single(&message, &[]), &limits);
        assert_eq!(checked.map(|checked| checked.count), Ok(1));
        assert_eq!(
            MessageBatch::decode(cut).expect("a part is a batch").messages,
            decoded.messages[at as usize..][..1]
        );
    }
    true
}

fn shard_of(part: &[u8]) -> ShardId {
    ShardId::new(part.first().copied().unwrap_or_default().into())
}

/// Cuts an input into its parts. The last one may end early.
fn parts(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk::<LENGTH_BYTES>() {
        let (part, rest) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        parts.push(part);
        bytes = rest;
    }
    parts
}
