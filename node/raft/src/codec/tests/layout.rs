//! The layout survives encoding, as a command and as a record.

use skein_node_core::broker::{
    Assignment, CatalogCommand, Layout, MoveReason, PlacedNode, Record, RecordKey,
};
use skein_proto::ids::{NodeId, ShardId};

use super::catalog_round_trip;
use crate::{
    codec::{ProposedCommand, decode_access_command, decode_record, encode_key, encode_record},
    compat,
};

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
    let command = CatalogCommand::SetLayout(layout.clone());
    assert_eq!(catalog_round_trip(ProposedCommand::for_catalog(&command)), command);
    // It is stored as a change of access, which only released programs take it for.
    let released = skein_node_core::compat::AccessCommand::SetLayout(layout.clone());
    let bytes = compat::encode_access_command(&released);
    assert_eq!(compat::decode_access_command(bytes.clone()), Ok(released));
    assert!(decode_access_command(bytes).is_err());
    let (key, record) = (RecordKey::Layout, Record::Layout(layout));
    assert_eq!(decode_record(&encode_key(key), &encode_record(&record)).unwrap(), (key, record));
}
