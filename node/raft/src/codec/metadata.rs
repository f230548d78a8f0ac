//! Encodes raft's metadata in the log: votes, commit positions, memberships, and the kinds of entries.
//!
//! An entry's payload shows its kind, without a byte spent on commands. An empty payload is a leader's blank entry; one
//! that begins with 0, which no protobuf message can, is a membership; every other payload is an `EntryBody`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut as _, Bytes, BytesMut};
use openraft::{BasicNode, EntryPayload, entry::RaftEntry as _};
use prost::Message as _;
use skein_node_storage::log::{Entry, EntryId};
pub(crate) use skein_proto::schema::storage::RemovalRecord;
use skein_proto::{ids::NodeId, schema::storage};

use super::{
    digest::{Digest, Tally},
    write_mode::WriteMode,
};
use crate::{
    types::{Body, Membership, RaftEntry},
    wire::{Vote, entry_id, log_id},
};

/// The first byte of a membership's payload: a protobuf tag of field 0, which does not exist.
const MEMBERSHIP_MARK: u8 = 0;

/// A record that was read intact but cannot be understood.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The record is not the protobuf message that it should be.
    #[error("a record is not the {what} that it should be")]
    Malformed {
        /// The expected kind of record.
        what: &'static str,
        /// The decoder's error.
        source: prost::DecodeError,
    },
    /// A membership that openraft refuses.
    #[error("a membership contradicts itself: {reason}")]
    Contradictory {
        /// openraft's reason.
        reason: String,
    },
    /// A message without a field it must have.
    #[error("a {what} lacks its {field}")]
    Incomplete {
        /// The kind of record.
        what: &'static str,
        /// The missing field.
        field: &'static str,
    },
}

pub(crate) fn entry_to_log(entry: RaftEntry) -> Entry {
    let id = entry_id(&entry.log_id);
    let payload = match entry.payload {
        EntryPayload::Blank => Bytes::new(),
        EntryPayload::Normal(body) => body.0,
        EntryPayload::Membership(membership) => encode_marked_membership(&membership),
    };
    Entry { index: id.index, term: id.term, payload }
}

pub(crate) fn entry_from_log(entry: Entry) -> Result<RaftEntry, RecordError> {
    let payload = match entry.payload.first() {
        None => EntryPayload::Blank,
        Some(&MEMBERSHIP_MARK) => EntryPayload::Membership(decode_membership(&entry.payload[1..])?),
        Some(_) => EntryPayload::Normal(Body(entry.payload)),
    };
    Ok(RaftEntry::new(log_id(EntryId { term: entry.term, index: entry.index }), payload))
}

pub(crate) fn is_membership(payload: &[u8]) -> bool {
    payload.first() == Some(&MEMBERSHIP_MARK)
}

pub(crate) fn encode_vote(vote: Vote) -> Bytes {
    let record = storage::VoteRecord { term: vote.term, node_id: vote.node.get(), committed: vote.committed };
    record.encode_to_vec().into()
}

pub(crate) fn decode_vote(bytes: &[u8]) -> Result<Vote, RecordError> {
    let record = storage::VoteRecord::decode(bytes)
        .map_err(|source| RecordError::Malformed { what: "vote", source })?;
    Ok(Vote { term: record.term, node: NodeId::new(record.node_id), committed: record.committed })
}

pub(crate) fn encode_log_id(id: EntryId) -> Bytes {
    storage::LogIdRecord { term: id.term, index: id.index }.encode_to_vec().into()
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> Result<EntryId, RecordError> {
    let record = storage::LogIdRecord::decode(bytes)
        .map_err(|source| RecordError::Malformed { what: "log id", source })?;
    Ok(EntryId { term: record.term, index: record.index })
}

/// A checkpoint's position: the entry it was taken after, and the membership in force there.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub applied: Option<EntryId>,
    pub membership: Membership,
    pub membership_id: Option<EntryId>,
    /// Whether the state was discarded, because the replica was removed or is being rebuilt.
    pub is_hollow: bool,
    pub is_rebuilding: bool,
    /// The digest of the checkpoint's records; `None` in format 1.
    pub digest: Option<Digest>,
    pub write_mode: WriteMode,
    pub removals: Vec<RemovalRecord>,
}

impl Position {
    /// The position of a replica that has discarded a damaged or wrong state.
    pub(crate) fn rebuilding(applied: Option<EntryId>) -> Self {
        Self { applied, is_hollow: true, is_rebuilding: true, ..Self::default() }
    }
}

pub(crate) fn encode_position(position: &Position) -> Vec<u8> {
    let record = storage::PositionRecord {
        applied: position.applied.map(log_id_record),
        membership: Some(membership_record(&position.membership)),
        membership_id: position.membership_id.map(log_id_record),
        hollow: position.is_hollow,
        rebuilding: position.is_rebuilding,
        removals: position.removals.clone(),
        write_mode: Some(position.write_mode.clone()).filter(|mode| *mode != WriteMode::default()),
        digest: position.digest.map(|Digest { stored, replicated }| storage::DigestRecord {
            record_count: stored.count,
            stored_sum: stored.sum,
            replicated_sum: replicated,
        }),
    };
    record.encode_to_vec()
}

pub(crate) fn decode_position(bytes: &[u8]) -> Result<Position, RecordError> {
    let what = "checkpoint position";
    let record =
        storage::PositionRecord::decode(bytes).map_err(|source| RecordError::Malformed { what, source })?;
    let membership = record.membership.ok_or(RecordError::Incomplete { what, field: "membership" })?;
    Ok(Position {
        applied: record.applied.map(|id| EntryId { term: id.term, index: id.index }),
        membership: membership_from_record(membership)?,
        membership_id: record.membership_id.map(|id| EntryId { term: id.term, index: id.index }),
        is_hollow: record.hollow,
        is_rebuilding: record.rebuilding,
        removals: record.removals,
        write_mode: record.write_mode.unwrap_or_default(),
        digest: record.digest.map(|digest| Digest {
            stored: Tally { count: digest.record_count, sum: digest.stored_sum },
            replicated: digest.replicated_sum,
        }),
    })
}

fn log_id_record(id: EntryId) -> storage::LogIdRecord {
    storage::LogIdRecord { term: id.term, index: id.index }
}

pub(crate) fn encode_marked_membership(membership: &Membership) -> Bytes {
    let record = membership_record(membership);
    let mut bytes = BytesMut::with_capacity(1 + record.encoded_len());
    bytes.put_u8(MEMBERSHIP_MARK);
    bytes.put_slice(&record.encode_to_vec());
    bytes.freeze()
}

fn decode_membership(bytes: &[u8]) -> Result<Membership, RecordError> {
    let record = storage::MembershipRecord::decode(bytes)
        .map_err(|source| RecordError::Malformed { what: "membership", source })?;
    membership_from_record(record)
}

fn membership_record(membership: &Membership) -> storage::MembershipRecord {
    storage::MembershipRecord {
        voter_sets: membership
            .get_joint_config()
            .iter()
            .map(|voters| storage::VoterSet { node_ids: voters.iter().copied().collect() })
            .collect(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
    }
}

fn membership_from_record(record: storage::MembershipRecord) -> Result<Membership, RecordError> {
    let voter_sets: Vec<BTreeSet<u64>> =
        record.voter_sets.into_iter().map(|voters| voters.node_ids.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, BasicNode> =
        record.nodes.into_iter().map(|(id, address)| (id, BasicNode::new(address))).collect();
    if voter_sets.is_empty() {
        // A group that is not formed yet has no members, which `Membership::new` refuses.
        return Ok(Membership::default());
    }
    Membership::new(voter_sets, nodes)
        .map_err(|error| RecordError::Contradictory { reason: error.to_string() })
}
