//! The membership of share groups, and a group's own timeouts.

use skein_kafka::ResponseError;

use super::rig::{GROUP, Rig, assignment, beat, join, subscribe};

fn share_group() -> Rig {
    let mut rig = Rig::new();
    rig.options.is_share = true;
    rig.catalog.set("t", 1);
    assert_eq!(assignment(&rig.beat(subscribe("a", &["t"]))), Some([(1, 0)].into()));
    rig
}

#[test]
fn every_member_gets_all_partitions_through_lost_replies_and_failovers() {
    let mut rig = share_group();
    assert_eq!(assignment(&rig.beat(subscribe("b", &["t"]))), Some([(1, 0)].into()));
    rig.catalog.set("t", 2);
    for _ in 0..2 {
        assert_eq!(assignment(&rig.beat(beat("a", 1))), Some([(1, 0), (1, 1)].into()));
        rig.fail_over();
    }
    assert_eq!((rig.beat(beat("a", 3)).member_epoch, rig.brief()), (3, ("Stable", 3, 2)));
    assert_eq!(rig.beat(beat("a", 4)).error_code, ResponseError::FencedMemberEpoch.code());
}

#[test]
fn an_empty_share_group_keeps_its_type_and_its_topics() {
    let mut rig = share_group();
    rig.beat(beat("a", -1));
    rig.fail_over();
    assert_eq!(rig.coordinator.share_topics(GROUP), Some(vec!["t".to_owned()]));
    rig.options.is_share = false;
    assert_eq!(rig.beat(subscribe("b", &["t"])).error_code, ResponseError::GroupIdNotFound.code());
    assert_eq!(
        rig.join_now(join("", &["range"])).error_code,
        ResponseError::InconsistentGroupProtocol.code()
    );
    assert_eq!(rig.commit("", -1), Some(ResponseError::GroupIdNotFound));
}

#[test]
fn a_new_topic_is_added_only_by_a_heartbeat_of_its_subscriber() {
    let mut rig = share_group();
    let epoch = rig.beat(subscribe("b", &["later"])).member_epoch;
    rig.catalog.set("later", 1);
    rig.beat(beat("a", 1));
    assert_eq!(rig.coordinator.share_topics(GROUP).unwrap(), ["t"]);
    let awaited = ["a", "b"].map(|member| rig.coordinator.awaited_share_topics(GROUP, member));
    assert_eq!(awaited, [vec![], vec!["later"]]);
    rig.beat(beat("b", epoch));
    rig.fail_over();
    assert_eq!(rig.coordinator.share_topics(GROUP).unwrap(), ["later", "t"]);
}

#[test]
fn a_configured_session_timeout_outlives_the_coordinator() {
    let mut rig = share_group();
    (rig.options.session_timeout_ms, rig.options.heartbeat_interval_ms) = (Some(90_000), Some(60_000));
    assert_eq!(rig.beat(beat("a", 1)).heartbeat_interval_ms, 60_000);
    rig.fail_over();
    rig.pass(89_999);
    assert_eq!(rig.brief().0, "Stable");
    rig.pass(1);
    assert_eq!(rig.brief().0, "Empty");
}
