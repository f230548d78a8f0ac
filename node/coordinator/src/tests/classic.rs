//! Scenarios of classic groups.

use skein_kafka::{
    ResponseError::*,
    messages::{JoinGroupRequest, ListGroupsRequest},
};

use super::rig::{GROUP, REBALANCE_MS, Rig, SESSION_MS, join};
use crate::{GROUP_BYTES_MAX, Request, Settings, context::text};

const RANGE: &[&str] = &["range"];
const DELAY_MS: u64 = 1_500;

/// Returns a stable group of generation 1, its leader and its follower.
fn pair() -> (Rig, String, String) {
    let mut rig = Rig::new();
    let (leader, follower) = (rig.enter(RANGE).0, rig.enter(RANGE).0);
    rig.pass(DELAY_MS);
    rig.sync(&follower, 1, &[]);
    rig.sync(&leader, 1, &[(&leader, b"one"), (&follower, b"two")]);
    assert_eq!(rig.brief(), ("Stable", 1, 2));
    (rig, leader, follower)
}

fn join_static(id: &str, instance: &str) -> JoinGroupRequest {
    join(id, RANGE).with_group_instance_id(Some(text(instance)))
}

/// Like [`pair`], with the instances `a` and `b`.
fn static_pair() -> (Rig, String, String) {
    let mut rig = Rig::new();
    let tickets = ["a", "b"].map(|instance| rig.join(join_static("", instance)));
    rig.pass(DELAY_MS);
    let [leader, follower] = tickets.map(|ticket| rig.joined(ticket).member_id.to_string());
    rig.sync(&leader, 1, &[(&leader, b"one"), (&follower, b"two")]);
    rig.sync(&follower, 1, &[]);
    (rig, leader, follower)
}

#[test]
fn members_that_start_together_share_a_generation_and_vote_on_its_protocol() {
    let mut rig = Rig::new();
    let (leader, first) = rig.enter(&["own", "range", "sticky"]);
    rig.pass(DELAY_MS - 1);
    let (follower, second) = rig.enter(&["sticky", "range"]);
    rig.enter(&["sticky", "range"]);
    rig.pass(DELAY_MS - 1);
    assert!(rig.is_waiting(first));
    rig.pass(1);
    let (first, second) = (rig.joined(first), rig.joined(second));
    assert_eq!((first.generation_id, first.protocol_name.as_deref()), (1, Some("sticky")));
    assert_eq!((second.leader.as_str(), first.members.len(), second.members.len()), (leader.as_str(), 3, 0));

    let waiting = rig.sync(&follower, 1, &[]);
    assert!(rig.is_waiting(waiting));
    let own = rig.sync(&leader, 1, &[(&follower, b"all")]);
    assert_eq!((&rig.synced(waiting).assignment[..], rig.synced(own).assignment.len()), (&b"all"[..], 0));
}

#[test]
fn bad_joins_are_refused_and_leave_no_group() {
    let mut rig = Rig::new();
    for (request, error) in [
        (join("", RANGE).with_group_id(Default::default()), InvalidGroupId),
        (join("", RANGE).with_session_timeout_ms(10), InvalidSessionTimeout),
        (join("", &[]), InconsistentGroupProtocol),
        (join("", &["range"; 33]), InvalidRequest),
        (join_static("", &"x".repeat(2_000)), InvalidRequest),
        (join("stranger", RANGE), UnknownMemberId),
    ] {
        assert_eq!(rig.join_now(request).error_code, error.code());
        assert_eq!(rig.coordinator.summary(GROUP), None);
    }
    assert_eq!(rig.join_now(join("", RANGE)).error_code, MemberIdRequired.code());
    rig.pass(SESSION_MS);
    assert_eq!(
        (rig.coordinator.summary(GROUP), rig.coordinator.next_deadline(), rig.stores),
        (None, None, 0)
    );

    let (mut rig, ..) = pair();
    for request in [join("", &["other"]), join("", RANGE).with_protocol_type("connect".into())] {
        assert_eq!(rig.join_now(request).error_code, InconsistentGroupProtocol.code());
    }
}

#[test]
fn an_old_client_of_any_protocol_type_joins_without_asking_for_an_id() {
    let mut rig = Rig::with(Settings { initial_rebalance_delay_ms: 0, ..Settings::default() });
    rig.version = 0;
    let joined = rig.join_now(join("", &["sessioned"]).with_protocol_type("connect".into()));
    assert_eq!((joined.error_code, joined.generation_id, &joined.leader), (0, 1, &joined.member_id));
    assert_eq!(rig.coordinator.subscribed_topics(GROUP), Err(NonEmptyGroup));
}

#[test]
fn commits_go_by_generation_and_state() {
    let mut unknown = Rig::new();
    assert_eq!((unknown.commit("", -1), unknown.commit("m", 1)), (None, Some(GroupIdNotFound)));
    unknown.version = 8;
    assert_eq!(unknown.commit("m", 1), Some(IllegalGeneration));

    let (mut rig, leader, follower) = pair();
    assert_eq!(rig.commit(&leader, 1), None);
    assert_eq!(
        (rig.commit(&leader, 2), rig.commit("", -1)),
        (Some(IllegalGeneration), Some(UnknownMemberId))
    );
    rig.join(join(&leader, RANGE));
    assert_eq!(
        (rig.heartbeat(&follower, None, 1), rig.commit(&follower, 1)),
        (Some(RebalanceInProgress), None)
    );
    rig.join(join(&follower, RANGE));
    assert_eq!(
        (rig.heartbeat(&follower, None, 2), rig.commit(&follower, 2)),
        (None, Some(RebalanceInProgress))
    );
    assert_eq!(
        rig.leave(&[(&leader, None), ("x", None), (&follower, None)]),
        [None, Some(UnknownMemberId), None]
    );
    assert_eq!((rig.brief(), rig.commit("", -1)), (("Empty", 3, 0), None));
}

#[test]
fn members_are_removed_when_they_miss_heartbeats_the_join_or_the_sync() {
    let (mut rig, leader, _) = pair();
    rig.pass(SESSION_MS - 1);
    assert_eq!(rig.heartbeat(&leader, None, 1), None);
    rig.pass(1);
    assert_eq!(rig.brief(), ("PreparingRebalance", 1, 1));

    let (newcomer, ticket) = rig.enter(RANGE);
    let keep_alive = |rig: &mut Rig, id: &str, generation| {
        for _ in 0..6 {
            assert_ne!(rig.heartbeat(id, None, generation), Some(UnknownMemberId));
            rig.pass(REBALANCE_MS / 6);
        }
    };
    keep_alive(&mut rig, &leader, 1);
    assert_eq!(
        (rig.joined(ticket).leader.as_str(), rig.brief()),
        (newcomer.as_str(), ("CompletingRebalance", 2, 1))
    );
    keep_alive(&mut rig, &newcomer, 2);
    assert_eq!(rig.brief(), ("Empty", 3, 0));
}

#[test]
fn a_static_member_returns_without_a_rebalance_and_fences_its_earlier_self() {
    let (mut rig, leader, follower) = static_pair();
    let back = rig.join_now(join_static("", "a"));
    assert_eq!((back.generation_id, back.skip_assignment, &back.leader), (1, true, &back.member_id));
    rig.fail_over();
    let ticket = rig.sync(&back.member_id, 1, &[]);
    assert_eq!(&rig.synced(ticket).assignment[..], b"one");
    assert_eq!(rig.heartbeat(&leader, Some("a"), 1), Some(FencedInstanceId));
    assert_eq!(rig.heartbeat(&follower, Some("b"), 1), None);

    rig.version = 8;
    let old = rig.join_now(join_static("", "a"));
    assert_eq!((old.skip_assignment, old.leader, old.members.len()), (false, back.member_id, 0));
    let errors = rig.leave(&[(&leader, Some("a")), ("", Some("c")), ("", Some("b"))]);
    assert_eq!(errors, [Some(FencedInstanceId), Some(UnknownMemberId), None]);
    assert_eq!(rig.brief(), ("PreparingRebalance", 1, 1));
}

#[test]
fn a_static_member_that_misses_a_rebalance_keeps_its_place() {
    let (mut rig, leader, follower) = static_pair();
    let ticket = rig.join(join_static(&follower, "b").with_protocols(join("", &["range", "new"]).protocols));
    for _ in 0..6 {
        rig.heartbeat(&leader, Some("a"), 1);
        rig.pass(REBALANCE_MS / 6);
    }
    let joined = rig.joined(ticket);
    assert_eq!((joined.leader.as_str(), joined.members.len()), (follower.as_str(), 2));
}

#[test]
fn a_failover_causes_no_rebalance_and_heartbeats_store_nothing() {
    let (mut rig, leader, follower) = pair();
    let (stores, described) = (rig.stores, rig.coordinator.describe(GROUP, 5));
    for _ in 0..3 {
        rig.pass(SESSION_MS - 1);
        rig.fail_over();
        rig.pass(SESSION_MS - 1);
        assert_eq!((rig.heartbeat(&leader, None, 1), rig.heartbeat(&follower, None, 1)), (None, None));
    }
    assert_eq!(rig.join_now(join(&follower, RANGE)).generation_id, 1);
    assert_eq!((rig.stores, rig.coordinator.describe(GROUP, 5)), (stores, described));
}

#[test]
fn a_failover_within_a_rebalance_waits_only_for_members_that_know_their_ids() {
    let (mut rig, leader, follower) = pair();
    rig.join(join_static("", "new"));
    rig.fail_over();
    rig.join(join(&leader, RANGE));
    assert_eq!(rig.join_now(join(&follower, RANGE)).generation_id, 2);
    rig.fail_over();
    let again = rig.join_now(join(&leader, RANGE));
    assert_eq!((again.generation_id, again.members.len()), (2, 2));
}

#[test]
fn waiting_requests_are_answered_when_they_are_repeated_or_their_group_is_replaced() {
    let (mut rig, leader, _) = pair();
    let stable = rig.state.clone();
    let (first, second) = (rig.join(join(&leader, RANGE)), rig.join(join(&leader, RANGE)));
    assert_eq!(rig.joined(first).error_code, RebalanceInProgress.code());
    rig.coordinator.restore(GROUP, &stable, 0).unwrap();
    rig.collect();
    assert_eq!(
        (rig.joined(second).error_code, rig.brief()),
        (CoordinatorNotAvailable.code(), ("Stable", 1, 2))
    );
}

#[test]
fn members_groups_and_bytes_are_bounded() {
    let mut rig =
        Rig::with(Settings { members_max: 2, groups_max: 2, bytes_max: 3_000, ..Settings::default() });
    let full = GroupMaxSizeReached.code();
    let codes = [(); 3].map(|()| rig.join_now(join("", RANGE)).error_code);
    assert_eq!(codes, [MemberIdRequired.code(), MemberIdRequired.code(), full]);
    let [.., third] = ["a", "b", "c"].map(|instance| rig.join(join_static("", instance)));
    assert_eq!(rig.joined(third).error_code, full);

    let mut heavy = join_static("", "a");
    heavy.protocols[0].metadata = vec![0; 2_500].into();
    let refused = rig.send_to("h", Request::JoinGroup(heavy.clone()));
    assert_eq!(rig.joined(refused).error_code, full);
    assert_eq!((rig.coordinator.keep("i"), rig.coordinator.keep("j")), (Ok(()), Err(GroupMaxSizeReached)));
    rig.coordinator.forget(GROUP);
    let admitted = rig.send_to("h", Request::JoinGroup(heavy));
    assert!(rig.is_waiting(admitted));

    let (mut rig, leader, follower) = pair();
    rig.join(join(&leader, RANGE));
    rig.join(join(&follower, RANGE));
    let ticket = rig.sync(&leader, 2, &[(&leader, &vec![0; GROUP_BYTES_MAX])]);
    assert_eq!(
        (rig.synced(ticket).error_code, rig.brief().0),
        (UnknownServerError.code(), "PreparingRebalance")
    );
}

#[test]
fn administrators_see_groups_and_may_delete_only_what_is_unused() {
    let (mut rig, leader, follower) = pair();
    rig.join(join(&leader, RANGE));
    rig.join(join(&follower, RANGE));
    rig.sync(
        &leader,
        2,
        &[(&leader, b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x07"), (&follower, b"\0\0\x7f\0\0\0")],
    );
    let coordinator = &mut rig.coordinator;
    coordinator.keep("g2").unwrap();
    coordinator.keep("h").unwrap();
    let assigned: Vec<_> =
        coordinator.members(GROUP).into_iter().flat_map(|member| member.assignment).collect();
    assert_eq!(assigned, [("t".to_owned(), vec![7])]);
    let topics = coordinator.subscribed_topics(GROUP).unwrap();
    assert!(topics.contains("t") && !topics.contains("u"));
    let deletions = [GROUP, "h", "x"].map(|group| coordinator.check_delete(group));
    assert_eq!(deletions, [Err(NonEmptyGroup), Ok(()), Err(GroupIdNotFound)]);
    let (known, unknown) = (coordinator.describe(GROUP, 5), coordinator.describe("x", 5));
    assert_eq!(
        (known.protocol_data.as_str(), unknown.group_state.as_str(), unknown.error_code),
        ("range", "Dead", 0)
    );

    let list = |request| coordinator.list("g", &request).map(|(name, _)| name.to_owned()).collect::<Vec<_>>();
    assert_eq!(list(ListGroupsRequest::default().with_types_filter(vec!["Classic".into()])), ["g", "g2"]);
    assert_eq!(list(ListGroupsRequest::default().with_states_filter(vec!["EMPTY".into()])), ["g2"]);
    assert!(list(ListGroupsRequest::default().with_types_filter(vec!["consumer".into()])).is_empty());
}
