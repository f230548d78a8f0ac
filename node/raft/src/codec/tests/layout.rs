//! The layout survives encoding, as a command and as a record.

use skein_node_core::broker::{
    AccessCommand, AccessKey, AccessRecord, Assignment, Layout, MoveReason, PlacedNode, Record, RecordKey,
};
use skein_proto::ids::{NodeId, ShardId};

use crate::codec::{decode_access_command, decode_record, encode_access_command, encode_key, encode_record};

#[test]
fn every_field_of_a_layout_is_stored() {
    let [one, two] = [1, 2].map(NodeId::new);
    let reasons = [MoveReason::Repair, MoveReason::Membership, MoveReason::Zones, MoveReason::Balance];
    let moving = reasons.map(|reason| Assignment {
        voters: [one, two].into(),
        reason: Some(reason),
        preferred_leader: Some(two),
        founders: [one].into(),
    });
    let layout = Layout {
        version: 2,
        nodes: [(one, PlacedNode::default()), (two, PlacedNode { zone: Some("b".into()), is_dead: true })]
            .into(),
        replica_count: 3,
        shards: (0..).map(ShardId::new).zip(moving.into_iter().chain([Assignment::default()])).collect(),
        desired_shard_count: 4,
        peak_node_count: 5,
        paused_until_ms: 6,
        needs_balance: true,
        accepted_skew_ppm: Some(0),
        disks_balanced_at_ms: 7,
        leaders_balanced_at_ms: 8,
    };
    let command = AccessCommand::SetLayout(layout.clone());
    assert_eq!(decode_access_command(encode_access_command(&command)).unwrap(), command);
    let (key, record) = (RecordKey::Access(AccessKey::Layout), Record::Access(AccessRecord::Layout(layout)));
    assert_eq!(decode_record(&encode_key(key), &encode_record(&record)).unwrap(), (key, record));
}
