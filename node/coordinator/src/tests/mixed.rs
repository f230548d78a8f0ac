//! Classic and KIP-848 members in one group: what the simulation's orderly clients do not reach.

use bytes::Bytes;
use skein_kafka::{ResponseError, messages::JoinGroupRequest};

use super::rig::{GROUP, REBALANCE_MS, Rig, assignment, beat, join, join_owning, subscribe};
use crate::consumer_protocol::write_assignment;

/// A classic group whose one static member has both partitions of `t`. Returns that member's id too.
fn classic_group(request: JoinGroupRequest) -> (Rig, String) {
    let mut rig = Rig::new();
    rig.options.may_mix_protocols = true;
    rig.catalog.set("t", 2);
    let ticket = rig.join(request.with_group_instance_id(Some("one".into())));
    rig.pass(2_000);
    let id = rig.joined(ticket).member_id.to_string();
    rig.sync(&id, 1, &[(&id, &write_assignment(&vec![("t".into(), vec![0, 1])]))]);
    (rig, id)
}

#[test]
fn a_classic_member_that_does_not_join_again_loses_its_partitions_and_is_fenced() {
    let (mut rig, old) = classic_group(join("", &["range"]));
    assert_eq!(assignment(&rig.beat(subscribe("new", &["t"]))), Some([].into()));
    rig.fail_over();
    rig.version = 7;
    assert_eq!([1, 2].map(|epoch| rig.commit(&old, epoch)), [None, Some(ResponseError::IllegalGeneration)]);
    for _ in 0..5 {
        assert_eq!(rig.heartbeat(&old, None, 1), Some(ResponseError::RebalanceInProgress));
        assert_eq!(assignment(&rig.beat(beat("new", 2))), None);
        rig.pass(REBALANCE_MS / 5);
    }
    assert_eq!(assignment(&rig.beat(beat("new", 2))), Some([(1, 0), (1, 1)].into()));
    assert_eq!(rig.commit(&old, 1), Some(ResponseError::UnknownMemberId));
    let late = rig.join_now(join_owning(&old, &["t"], &vec![("t".into(), vec![0, 1])]));
    assert_eq!(late.error_code, ResponseError::UnknownMemberId.code());
}

#[test]
fn streams_and_connect_do_not_mix_with_kip_848() {
    let mut streams = join("", &["stream"]);
    streams.protocols[0].metadata = Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01x");
    for request in [streams, join("", &["sessioned"]).with_protocol_type("connect".into())] {
        let (mut rig, old) = classic_group(request.clone());
        assert_eq!(rig.beat(subscribe("new", &["t"])).error_code, ResponseError::GroupIdNotFound.code());
        assert_eq!(rig.heartbeat(&old, None, 1), None);
        rig.leave(&[(&old, None)]);
        rig.beat(subscribe("new", &["t"]));
        assert_eq!(rig.join_now(request).error_code, ResponseError::InconsistentGroupProtocol.code());
    }
}

#[test]
fn a_coordinator_that_does_not_know_an_assigned_partition_does_not_convert() {
    let (mut rig, _) = classic_group(join("", &["range"]));
    rig.catalog.set("t", 1);
    assert_eq!(
        rig.beat(subscribe("new", &["t"])).error_code,
        ResponseError::CoordinatorLoadInProgress.code()
    );
    assert_eq!(rig.coordinator.summary(GROUP).unwrap().group_type, "classic");
}
