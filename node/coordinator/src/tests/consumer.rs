//! Scenarios of KIP-848 groups.

use std::collections::BTreeMap;

use skein_kafka::{ResponseError::*, messages::ConsumerGroupHeartbeatRequest};

use super::rig::{GROUP, Owned, REBALANCE_MS, Rig, ack, assignment, beat, join, subscribe};
use crate::{Request, Settings, Topics as _, context::text};

/// Members that follow the protocol at once: their epochs and partitions.
#[derive(Default)]
struct Members(BTreeMap<String, (i32, Owned)>);

impl Members {
    fn enter(&mut self, rig: &mut Rig, request: ConsumerGroupHeartbeatRequest) {
        let response = rig.beat(request);
        assert_eq!(response.error_code, 0);
        let owned = assignment(&response).unwrap();
        self.0.insert(response.member_id.unwrap().to_string(), (response.member_epoch, owned));
    }

    /// Returns how many partitions were revoked on the way.
    fn settle(&mut self, rig: &mut Rig) -> usize {
        let mut revoked = 0;
        for _ in 0..4 {
            for (id, (epoch, owned)) in &mut self.0 {
                let response = rig.beat(ack(id, *epoch, owned));
                assert_eq!(response.error_code, 0);
                *epoch = response.member_epoch;
                if let Some(next) = assignment(&response) {
                    revoked += owned.difference(&next).count();
                    *owned = next;
                }
            }
        }
        assert_eq!(rig.brief().0, "Stable");
        revoked
    }

    fn counts(&self) -> Vec<usize> {
        self.0.values().map(|(_, owned)| owned.len()).collect()
    }
}

fn rig_with_topic(partitions: u32) -> Rig {
    let mut rig = Rig::new();
    rig.catalog.set("t", partitions);
    rig
}

#[test]
fn a_partition_is_revoked_before_it_is_assigned_even_across_failovers() {
    let mut rig = rig_with_topic(2);
    let all = assignment(&rig.beat(subscribe("a", &["t"]))).unwrap();
    let second = rig.beat(subscribe("b", &["t"]));
    assert_eq!((all.len(), second.member_epoch, second.heartbeat_interval_ms), (2, 2, 500));
    assert_eq!(assignment(&second), Some(Owned::new()));

    let told = rig.beat(beat("a", 1));
    let retained = assignment(&told).unwrap();
    assert_eq!((told.member_epoch, retained.len(), rig.commit("a", 1)), (1, 1, None));
    rig.fail_over();
    assert_eq!(assignment(&rig.beat(ack("a", 1, &all))), Some(retained.clone()));
    assert_eq!((assignment(&rig.beat(beat("b", 2))), rig.brief()), (None, ("Reconciling", 2, 2)));

    assert_eq!(rig.beat(ack("a", 1, &retained)).member_epoch, 2);
    rig.fail_over();
    assert_eq!(rig.beat(ack("a", 1, &retained)).member_epoch, 2, "the reply was lost");
    assert_eq!(rig.beat(ack("a", 1, &all)).error_code, FencedMemberEpoch.code());
    let last = rig.beat(beat("b", 2));
    assert_eq!((assignment(&last), last.heartbeat_interval_ms), (Some(&all - &retained), 1_500));

    let stores = rig.stores;
    rig.catalog.set("unrelated", 1);
    rig.fail_over();
    assert_eq!((rig.beat(beat("a", 2)).assignment, rig.beat(beat("b", 2)).assignment), (None, None));
    assert_eq!((rig.stores, rig.brief()), (stores, ("Stable", 2, 2)));
}

#[test]
fn offsets_need_the_current_epoch() {
    let mut rig = rig_with_topic(1);
    rig.beat(subscribe("a", &["t"]));
    let errors = [("a", 1), ("a", 2), ("", -1)].map(|(id, epoch)| rig.commit(id, epoch));
    assert_eq!(errors, [None, Some(StaleMemberEpoch), Some(UnknownMemberId)]);
    let errors = [(None, -1), (Some("a"), 0), (Some("b"), 1)]
        .map(|(id, at)| rig.coordinator.check_fetch(GROUP, id, at));
    assert_eq!(errors, [Ok(()), Err(StaleMemberEpoch), Err(UnknownMemberId)]);
    rig.version = 8;
    assert_eq!(rig.commit("a", 1), Some(UnsupportedVersion));
}

#[test]
fn members_that_do_not_revoke_or_fall_silent_are_removed() {
    let mut rig = rig_with_topic(2);
    rig.beat(subscribe("a", &["t"]));
    rig.beat(subscribe("b", &["t"]));
    for _ in 0..2 {
        assert_eq!(rig.beat(beat("a", 1)).error_code, 0);
        rig.pass(REBALANCE_MS / 2);
    }
    assert_eq!(rig.beat(beat("a", 1)).error_code, UnknownMemberId.code());
    assert_eq!(assignment(&rig.beat(beat("b", 2))).unwrap().len(), 2);
    rig.pass(45_000);
    assert_eq!((rig.brief(), rig.coordinator.next_deadline()), (("Empty", 4, 0), None));
}

#[test]
fn bad_heartbeats_are_refused_and_leave_no_group() {
    let mut rig = rig_with_topic(1);
    rig.catalog.set("huge", 100_000);
    let good = || subscribe("a", &["t"]);
    for (request, error) in [
        (subscribe("", &["t"]), InvalidRequest),
        (good().with_rebalance_timeout_ms(-1), InvalidRequest),
        (good().with_subscribed_topic_names(None), InvalidRequest),
        (good().with_rack_id(Some(text(&"x".repeat(2_000)))), InvalidRequest),
        (beat("a", -2), InvalidRequest),
        (beat("a", 3), UnknownMemberId),
        (good().with_server_assignor(Some("sticky".into())), UnsupportedAssignor),
        (good().with_subscribed_topic_regex(Some("(".into())), InvalidRegularExpression),
        (subscribe("a", &["huge"]), GroupMaxSizeReached),
    ] {
        let response = rig.beat(request);
        assert_eq!((response.error_code, response.error_message.is_some()), (error.code(), true));
        assert_eq!(rig.coordinator.summary(GROUP), None);
    }
    let mut rig = Rig::with(Settings { members_max: 1, ..Settings::default() });
    rig.version = 0;
    assert_eq!([(); 2].map(|()| rig.beat(subscribe("", &["t"])).error_code), [0, GroupMaxSizeReached.code()]);
}

#[test]
fn topics_appear_grow_and_go_but_a_catalog_that_is_behind_changes_nothing() {
    let (mut rig, mut members) = (Rig::new(), Members::default());
    members.enter(&mut rig, subscribe("a", &["named"]));
    members.enter(&mut rig, subscribe("b", &[]).with_subscribed_topic_regex(Some("log.*".into())));
    rig.catalog.set("named", 1);
    let behind = rig.catalog.clone();
    rig.catalog.set("named", 3);
    rig.catalog.set("log1", 2);
    rig.beat(beat("a", 1));
    rig.fail_over();
    assert_eq!((members.settle(&mut rig), members.counts()), (0, vec![3, 2]));
    assert!(rig.coordinator.subscribed_topics(GROUP).unwrap().contains("log1"));

    let current = std::mem::replace(&mut rig.catalog, behind);
    rig.fail_over();
    assert_eq!((members.settle(&mut rig), members.counts()), (0, vec![3, 2]));
    rig.catalog = current;
    rig.catalog.delete("log1");
    rig.catalog.delete("named");
    rig.catalog.set("named", 1);
    assert_eq!((members.settle(&mut rig), members.counts()), (5, vec![1, 0]));
}

#[test]
fn an_expression_is_to_be_matched_only_when_it_is_new_or_topics_have_changed() {
    let to_match = |rig: &Rig, heartbeat: ConsumerGroupHeartbeatRequest| {
        let request = Request::ConsumerGroupHeartbeat(heartbeat);
        let pending = rig.coordinator.regex_to_match(GROUP, &request, rig.catalog.version());
        pending.map(|pending| (pending.regex, pending.is_in_use))
    };
    let joining = |id| subscribe(id, &[]).with_subscribed_topic_regex(Some("log.*".into()));
    let mut rig = Rig::new();
    assert_eq!(to_match(&rig, joining("a")), Some(("log.*".to_owned(), false)));
    rig.beat(joining("a"));
    assert_eq!([to_match(&rig, joining("b")), to_match(&rig, beat("a", 1))], [None, None]);
    rig.catalog.set("log1", 2);
    rig.fail_over();
    assert_eq!(to_match(&rig, beat("a", 1)), Some(("log.*".to_owned(), true)));
    assert_eq!([to_match(&rig, subscribe("a", &["t"])), to_match(&rig, beat("a", -1))], [None, None]);
    rig.beat(beat("a", 1));
    assert_eq!(to_match(&rig, beat("a", 2)), None);
}

#[test]
fn a_static_member_finds_its_partitions_when_it_returns() {
    let (mut rig, mut members) = (rig_with_topic(4), Members::default());
    let instance = |request: ConsumerGroupHeartbeatRequest| request.with_instance_id(Some("i".into()));
    members.enter(&mut rig, instance(subscribe("a", &["t"])));
    members.enter(&mut rig, subscribe("b", &["t"]));
    members.settle(&mut rig);
    assert_eq!(rig.beat(instance(subscribe("c", &["t"]))).error_code, UnreleasedInstanceId.code());
    assert_eq!(rig.beat(instance(beat("a", -2))).member_epoch, -2);
    let before = members.0.remove("a").unwrap();
    rig.fail_over();
    members.settle(&mut rig);
    members.enter(&mut rig, instance(subscribe("c", &["t"])));
    assert_eq!((&members.0["c"], rig.brief()), (&before, ("Stable", 2, 2)));
    assert_eq!(rig.beat(instance(beat("a", 2))).error_code, FencedInstanceId.code());
    assert_eq!((rig.leave(&[("", Some("i"))]), rig.brief()), (vec![None], ("Reconciling", 3, 1)));
}

#[test]
fn uniform_is_balanced_and_moves_no_more_than_it_must() {
    let (mut rig, mut members) = (rig_with_topic(17), Members::default());
    rig.catalog.set("u", 7);
    for count in 1..=9 {
        members.enter(&mut rig, subscribe(&format!("m{count}"), &["t", "u"]));
        assert_eq!(members.settle(&mut rig), if count == 1 { 0 } else { 24 / count });
        assert!(members.counts().iter().all(|owned| (24 / count..=24 / count + 1).contains(owned)));
    }
    members.0.remove("m1");
    rig.beat(beat("m1", -1));
    assert_eq!((members.settle(&mut rig), members.counts()), (0, vec![3; 8]));

    let (mut rig, mut members) = (rig_with_topic(6), Members::default());
    rig.catalog.set("u", 3);
    for (id, topics) in [("a", &["t", "u"][..]), ("b", &["t"]), ("c", &["u"])] {
        members.enter(&mut rig, subscribe(id, topics));
    }
    members.settle(&mut rig);
    // With unequal subscriptions, the balance is between members that could take each other's partitions.
    let [both, only_t, only_u] = members.counts()[..] else { panic!("three members") };
    assert!(both + only_t + only_u == 9 && both.abs_diff(only_t) <= 1 && both.abs_diff(only_u) <= 1);
    assert!(members.0["b"].1.iter().all(|(topic, _)| *topic == 1));
    assert!(members.0["c"].1.iter().all(|(topic, _)| *topic == 2));
}

#[test]
fn range_gives_a_member_the_same_indexes_of_each_topic() {
    let (mut rig, mut members) = (rig_with_topic(3), Members::default());
    rig.catalog.set("u", 3);
    for id in ["b", "a"] {
        members.enter(&mut rig, subscribe(id, &["t", "u"]).with_server_assignor(Some("range".into())));
    }
    members.settle(&mut rig);
    assert_eq!(members.0["a"].1, Owned::from([(1, 0), (1, 1), (2, 0), (2, 1)]));
    let described = rig.coordinator.describe_consumer(GROUP);
    let last = &described.members[1].assignment.topic_partitions[1];
    assert_eq!((described.assignor_name.as_str(), last.topic_name.as_str()), ("range", "u"));
    assert_eq!(last.partitions, [2]);
}

#[test]
fn only_an_empty_group_changes_its_protocol() {
    let mut rig = rig_with_topic(1);
    let (classic, _) = rig.enter(&["range"]);
    assert_eq!(rig.beat(subscribe("a", &["t"])).error_code, GroupIdNotFound.code());
    assert_eq!(rig.coordinator.describe_consumer(GROUP).error_code, GroupIdNotFound.code());
    rig.leave(&[(&classic, None)]);
    assert_eq!(rig.beat(subscribe("a", &["t"])).error_code, 0);
    assert_eq!(rig.join_now(join("", &["range"])).error_code, InconsistentGroupProtocol.code());
    rig.beat(beat("a", -1));
    rig.join_now(join("", &[]));
    assert_eq!(rig.coordinator.summary(GROUP).unwrap().group_type, "consumer");
    rig.enter(&["range"]);
    assert_eq!(rig.coordinator.summary(GROUP).unwrap().group_type, "classic");
}

#[test]
fn a_join_stores_a_large_group_only_for_the_members_whose_partitions_change() {
    let (mut rig, mut members) = (Rig::new(), Members::default());
    for index in 0..100 {
        members.enter(&mut rig, subscribe(&format!("m{index}"), &["t"]));
    }
    rig.catalog.set("t", 150);
    members.settle(&mut rig);
    let stores = rig.stores;
    members.enter(&mut rig, subscribe("last", &["t"]));
    assert_eq!(members.settle(&mut rig), 1);
    // The join, the revocation, its acknowledgement and the assignment.
    assert_eq!(rig.stores - stores, 4);
}
