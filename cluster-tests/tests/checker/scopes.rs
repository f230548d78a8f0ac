//! Tests that a disturbance excuses only the shards and the consumer groups that it affected, and that a run in which
//! too much is excused does not pass.

use std::time::Duration;

use skein_cluster_tests::{
    checks::{Cases, Floor, Property, Verdict, judge_scoped},
    history::Reader,
    rules::{MessageOptions, Rule},
    scopes::{Scope, Scopes},
};

use crate::rules::{Timeline, ms, plain};

const SHARD: u32 = 4;
const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;

/// Returns a timeline for each excusable property, which breaks it shortly after its only disturbance.
fn broken() -> [(Property, Timeline); 5] {
    let two = |rule, second| Timeline::of(rule).publish(0, 0, plain()).publish(1, 100, second).disturb(900);
    let brief = MessageOptions { ttl: Some(ms(200)), ..plain() };
    let urgent = MessageOptions { priority: 7, ..plain() };
    [
        (
            Property::RedeliveryJustified,
            two(Rule::Ids, plain()).done(0, 200).deliver(1, 950).deliver(1, 990).to(2),
        ),
        (Property::DeliveredInOrder, two(Rule::Ids, plain()).done(1, 950).done(0, 990)),
        (Property::NotAfterExpiry, two(Rule::Timed, brief).done(0, 1).done(1, 3_000).dead_letters(&[])),
        (
            Property::MostUrgentFirst,
            two(Rule::Urgent, plain()).publish(2, 120, urgent).done(0, 1_000).done(1, 1_010).done(2, 1_020),
        ),
        (
            Property::SeeksHonoured,
            two(Rule::Moved, plain()).done(0, 200).done(1, 210).seek(1, 1_000).done(1, 1_020).done(0, 2_500),
        ),
    ]
}

/// Returns scopes where the timeline's queue is on [`SHARD`], which [`LEADER`] leads, and its first disturbance has
/// this scope.
fn scopes(timeline: &Timeline, scope: Scope) -> Scopes {
    let mut scopes = Scopes::default();
    scopes.add_queue(&timeline.reader().queue, SHARD, timeline.history.lease);
    scopes.observe(ms(0), LEADER, SHARD, 1, Some(LEADER));
    scopes.narrow(0, scope);
    scopes
}

fn violated(timeline: &Timeline, scopes: &Scopes) -> Vec<Property> {
    match judge_scoped(&timeline.history, scopes, &[]).0 {
        Verdict::Violated(violations) => violations.iter().map(|violation| violation.property).collect(),
        Verdict::Passed(_) => Vec::new(),
        unknown @ Verdict::Unknown(_) => panic!("{unknown}"),
    }
}

#[test]
fn a_disturbance_excuses_only_the_shards_that_it_affects() {
    for (property, timeline) in broken() {
        for scope in [Scope::Cluster, Scope::Shard(SHARD), Scope::Nodes(vec![FOLLOWER, LEADER])] {
            assert_eq!(violated(&timeline, &scopes(&timeline, scope.clone())), [], "{scope:?}");
        }
        for scope in [Scope::Nothing, Scope::Shard(SHARD + 1), Scope::Nodes(vec![FOLLOWER])] {
            assert_eq!(violated(&timeline, &scopes(&timeline, scope.clone())), [property], "{scope:?}");
        }
    }
}

#[test]
fn a_fault_of_a_node_affects_the_shards_that_it_leads_at_that_moment() {
    for (property, timeline) in broken() {
        let led_from = |at_ms| {
            let mut scopes = scopes(&timeline, Scope::Nodes(vec![FOLLOWER]));
            scopes.observe(ms(at_ms), FOLLOWER, SHARD, 2, Some(FOLLOWER));
            violated(&timeline, &scopes)
        };
        assert_eq!(led_from(800), []);
        assert_eq!(led_from(20_000), [property]);
    }
}

#[test]
fn a_broken_stream_excuses_its_own_group_and_only_after_a_fault() {
    for (property, mut timeline) in broken() {
        let broke = |timeline: &Timeline, reader: &Reader, from_ms, to_ms| {
            let mut scopes = scopes(timeline, Scope::Nodes(vec![FOLLOWER]));
            scopes.stream_broke(reader, ms(from_ms), ms(to_ms));
            violated(timeline, &scopes)
        };
        let own = timeline.reader();
        assert_eq!(broke(&timeline, &own, 910, 960), []);
        assert_eq!(
            broke(&timeline, &Reader { group: "other".to_owned(), ..own.clone() }, 910, 960),
            [property]
        );
        assert_eq!(broke(&timeline, &own, 4_000, 4_100), [property], "it broke afterwards");
        timeline.history.disturbances.clear();
        assert_eq!(broke(&timeline, &own, 910, 960), [property], "nothing explains the break");
    }
}

#[test]
fn what_a_follower_loses_sight_of_is_no_change_of_leader() {
    let mut scopes = Scopes::default();
    for (reporter, term, leader, is_change, what) in [
        (FOLLOWER, 3, Some(LEADER), false, "the first look"),
        (FOLLOWER, 3, None, false, "the follower is cut off"),
        (FOLLOWER, 2, Some(FOLLOWER), false, "the follower is behind"),
        (FOLLOWER, 3, Some(LEADER), false, "the follower is back"),
        (LEADER, 3, None, true, "the leader steps down"),
        (FOLLOWER, 3, Some(LEADER), false, "the follower has not noticed"),
        (LEADER, 3, Some(LEADER), true, "the leader resumes"),
        (FOLLOWER, 4, None, true, "an election"),
        (FOLLOWER, 4, Some(FOLLOWER), true, "its winner"),
    ] {
        assert_eq!(scopes.observe(ms(0), reporter, SHARD, term, leader), is_change, "{what}");
    }
}

#[test]
fn a_run_that_judges_less_than_its_floor_is_no_pass() {
    let timeline =
        (0..4).fold(Timeline::of(Rule::Ids), |timeline, number| timeline.publish(number, 0, plain()));
    let timeline = timeline.done(0, 100).disturb(900).done(1, 1_000).done(2, 2_000).done(3, 3_000);
    let property = Property::RedeliveryJustified;
    let judge =
        |scope, floor| judge_scoped(&timeline.history, &scopes(&timeline, scope), &[(property, floor)]);
    let (verdict, coverage) = judge(Scope::Shard(SHARD), Floor::Cases(1));
    assert!(verdict.is_pass(), "{verdict}");
    assert_eq!(coverage.of(property), Cases { judged: 1, excused: 3 });
    assert_eq!(coverage.to_string(), "judged/excused: DeliveredInOrder 1/3 RedeliveryJustified 1/3");
    assert!(judge(Scope::Shard(SHARD), Floor::Percent(25)).0.is_pass());
    for floor in [Floor::Cases(2), Floor::Percent(26)] {
        assert!(matches!(judge(Scope::Shard(SHARD), floor).0, Verdict::Unknown(_)), "{floor:?}");
        assert!(judge(Scope::Nothing, floor).0.is_pass(), "{floor:?}");
    }
    let without_cases = [(Property::SeeksHonoured, Floor::Percent(1))];
    assert!(!judge_scoped(&timeline.history, &Scopes::default(), &without_cases).0.is_pass());
}

#[test]
fn a_short_lease_is_judged_and_each_queue_has_its_own() {
    let again_after = |after_ms: u64, lease_s| {
        let timeline =
            Timeline::of(Rule::Ids).publish(0, 0, plain()).deliver(0, 100).deliver(0, 100 + after_ms).to(2);
        let mut scopes = Scopes::default();
        scopes.add_queue(&timeline.reader().queue, SHARD, Duration::from_secs(lease_s));
        scopes.add_queue("other", SHARD, ms(1));
        violated(&timeline, &scopes)
    };
    assert_eq!(again_after(100, 2), [Property::RedeliveryJustified]);
    assert_eq!(again_after(1_900, 2), []);
    assert_eq!(again_after(1_900, 30), [Property::RedeliveryJustified]);
}
