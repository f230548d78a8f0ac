//! Plants bugs in the nodes of cluster tests, and expects the tests to fail.

use std::{
    path::Path,
    process::{Command, ExitCode},
};

use anyhow::{Context as _, Result, ensure};

use crate::suite::{self, Build, Job, Planted};

/// How many bugs every run of all tests plants.
const SAMPLE_COUNT: usize = 3;

/// A bug of `node/planted/src/lib.rs`, and the cluster test that must notice it.
struct Plant {
    bug: &'static str,
    test: &'static str,
    /// A part of the message with which the test must fail. Any other failure may be an accident.
    check: &'static str,
    /// Whether the test notices it within seconds, without root, and whatever the timing.
    is_sampled: bool,
}

const PLANTS: [Plant; 57] = [
    plant("never-synced", "storage::power_loss::all_nodes_lose_their_power_at_once", "is damaged at byte"),
    plant(
        "vote-forgotten",
        "faults::failover::all_three_die_at_once_and_return",
        "must be greater than the leader id of last_log_id",
    ),
    plant(
        "followers-not-waited-for",
        "faults::failover::nodes_die_again_and_again",
        "than the one that is committed here",
    ),
    sampled(
        "cut-off-leader-stays",
        "faults::network_partitions::a_leader_that_is_cut_off_gives_up_and_is_followed",
        "it says that it leads",
    ),
    plant(
        "deposed-leader-reads",
        "faults::read_index::answers_that_a_leader_only_expects_do_not_confirm_a_read",
        "no follower has heard from the leader since the read",
    ),
    sampled(
        "damage-ends-log",
        "storage::damage::damage_in_the_newest_segment_is_repaired_from_the_others",
        "0 entries are repaired",
    ),
    plant(
        "rewrite-loses",
        "storage::log_space::one_old_message_does_not_hold_the_log_back",
        "a stored message cannot be read",
    ),
    plant(
        "checkpoint-lacks",
        "storage::catch_up::a_follower_that_was_away_for_too_long_gets_a_snapshot",
        "ReplicasAgree:",
    ),
    plant(
        "snapshot-lacks",
        "storage::catch_up::the_only_node_is_replaced_and_nothing_is_left_behind_with_it",
        "a stored message cannot be read",
    ),
    plant(
        "full-disk-takes-entries",
        "operating::runbook::a_node_with_less_room_stays_up_and_catches_up_after_a_purge",
        "node 3 has stopped",
    ),
    plant(
        "snapshot-size-ignored",
        "operating::runbook::no_move_takes_a_node_below_its_watermark",
        "the move has filled the disk",
    ),
    plant(
        "disk-stays-low",
        "bad_days::queues_are_served_again_when_the_disks_have_room",
        "every queue to be served",
    ),
    plant(
        "own-clock-trusted",
        "operating::runbook::a_clock_that_is_a_year_ahead_is_named_and_deletes_nothing",
        "a message has expired early",
    ),
    plant(
        "oldest-replica-recovered",
        "lost_quorums::a_shard_goes_on_from_its_newest_replica",
        "than the one that is committed here",
    ),
    plant(
        "lost-node-heard",
        "lost_quorums::lost_nodes_that_return_as_a_quorum_change_nothing",
        "a lost node was answered",
    ),
    plant(
        "old-copy-trusted",
        "lost_quorums::an_old_copy_forms_no_quorum_with_a_node_that_knows_better",
        "than the one that is committed here",
    ),
    plant(
        "orphan-kept",
        "operating::lost_quorums::a_dead_shard_holds_up_no_other_and_restarts_empty",
        "it still blocks the queue",
    ),
    plant(
        "snapshot-voids-base",
        "storage::incremental_snapshots::a_follower_that_was_away_gets_only_what_it_missed",
        "had to be fetched from other nodes",
    ),
    plant(
        "hollow-takes-entries",
        "membership::placement::a_deleted_replica_returns_by_snapshot_also_after_restarts",
        "the end of node",
    ),
    sampled(
        "removed-node-heard",
        "membership::node_changes::a_node_that_was_removed_while_it_was_away_stays_out",
        "the end of node 4",
    ),
    sampled(
        "empty-directory-taken",
        "storage::damage::a_node_whose_directory_was_emptied_refuses_to_start",
        "the end of node 1",
    ),
    plant(
        "sequence-ignored",
        "clients::forwarding::streams_work_through_any_node",
        "a repeated batch has new offsets",
    ),
    plant("ack-answered-early", "faults::failover::nodes_die_again_and_again", "AckedStaysAcked:"),
    sampled(
        "lease-cut-short",
        "messaging::delivery::a_lease_that_runs_out_gives_the_message_to_the_next",
        "the lease ended early",
    ),
    plant(
        "lease-granted-twice",
        "faults::leader_changes::busy_consumers_get_nothing_twice_when_the_leader_dies",
        "came twice",
    ),
    sampled("neighbour-delivered", "faults::failover::the_leader_dies", "OneMessagePerOffset:"),
    plant("expired-delivered", "rules::messages_expire_while_all_nodes_are_down", "NotAfterExpiry:"),
    sampled("delivered-early", "rules::messages_come_in_their_time_while_leaders_die", "NotBeforeDue:"),
    sampled(
        "dead-letter-doubled",
        "rules::failing_messages_are_dead_lettered_once_while_leaders_die",
        "GivenUpOnce:",
    ),
    sampled("key-not-held", "rules::keys_are_handled_in_order_while_leaders_die", "KeysInOrder:"),
    sampled("id-forgotten", "rules::duplicate_publishes_are_stored_once_without_faults", "StoredOnce:"),
    sampled("priority-ignored", "rules::the_most_urgent_comes_first_while_leaders_die", "MostUrgentFirst:"),
    sampled("seek-ignored", "rules::a_group_is_moved_again_and_again_while_leaders_die", "SeeksHonoured:"),
    sampled(
        "all-active",
        "messaging::delivery_order::only_one_consumer_is_active_and_another_takes_over",
        "a second consumer is active",
    ),
    sampled(
        "filter-ignored",
        "messaging::delivery_order::a_group_gets_only_messages_that_match_its_filter",
        "the filter is ignored",
    ),
    sampled(
        "limit-ignored",
        "messaging::limits::a_full_queue_refuses_or_lets_the_oldest_go",
        "a full queue stores no more",
    ),
    plant(
        "old-partition-takes",
        "messaging::queue_partitions::keys_keep_their_order_while_partitions_become_more_and_leaders_die",
        "no key went to a new partition",
    ),
    plant(
        "new-partition-hurries",
        "messaging::queue_partitions::keys_keep_their_order_while_partitions_become_more_and_leaders_die",
        "keys are out of order",
    ),
    plant(
        "new-partition-forgets",
        "messaging::queue_partitions::a_group_that_is_away_misses_nothing_of_new_partitions",
        "messages are missing",
    ),
    plant(
        "older-not-asked",
        "messaging::added_partitions::new_groups_get_keys_in_order_from_a_node_that_has_not_heard_of_them",
        "keys are out of order",
    ),
    plant(
        "commit-torn",
        "exactly_once::each_input_has_one_output_although_workers_lose_their_leases",
        "among the stored messages: duplicate",
    ),
    plant("commit-lost", "exactly_once::transfers_add_up_while_leaders_die", "torn transaction"),
    plant(
        "acked-twice",
        "exactly_once::each_input_has_one_output_although_workers_lose_their_leases",
        "among the stored messages: duplicate",
    ),
    plant(
        "aborted-delivered",
        "kafka_transactions::transfers_are_atomic_however_they_end",
        "the aborted transaction",
    ),
    plant(
        "delayed-end-accepted",
        "kafka_transactions::transfers_are_atomic_however_they_end",
        "new-protocol: the aborted transaction",
    ),
    plant(
        "late-stage-accepted",
        "kafka_transactions::transfers_are_atomic_however_they_end",
        "a record was accepted after its transaction had ended",
    ),
    plant(
        "archive-not-held",
        "archive::no_cut_has_an_ack_without_the_publish_before_it",
        "gone without their outputs",
    ),
    plant("archive-gap-ignored", "archive::the_archive_goes_on_after_a_gap", "the archive lacks the entries"),
    plant(
        "archive-pack-lacks",
        "archive::cuts_are_restored_and_purges_undone_after_faults_of_the_bucket",
        "archived without content",
    ),
    plant(
        "archive-pack-collected",
        "archive::cuts_are_restored_and_purges_undone_after_faults_of_the_bucket",
        "the archive has faults",
    ),
    plant("archive-commit-torn", "archive::no_cut_has_half_of_a_transaction", "a transfer is torn"),
    plant("hand-over-keeps-writing", "standby::a_hand_over_under_load_loses_nothing", "a confirm is lost"),
    plant(
        "primary-not-fenced",
        "standby::a_forced_promotion_stops_the_primary_and_leads_its_readers_back",
        "the former primary to stop",
    ),
    plant(
        "promotion-torn",
        "standby::a_forced_promotion_passes_over_the_partial_cuts_of_a_dying_primary",
        "a confirm is lost",
    ),
    plant(
        "lost-epoch-hidden",
        "standby::a_forced_promotion_stops_the_primary_and_leads_its_readers_back",
        "a Kafka reader is not led back",
    ),
    plant(
        "cold-before-stored",
        "standby::cold_messages_outlive_failed_uploads_a_promotion_and_collections",
        "the queue cold",
    ),
    plant(
        "cold-object-collected",
        "standby::cold_messages_outlive_failed_uploads_a_promotion_and_collections",
        "cold/",
    ),
];

const fn plant(bug: &'static str, test: &'static str, check: &'static str) -> Plant {
    Plant { bug, test, check, is_sampled: false }
}

const fn sampled(bug: &'static str, test: &'static str, check: &'static str) -> Plant {
    Plant { bug, test, check, is_sampled: true }
}

/// Runs the tests for the named bugs, or for all, and prints whether each test caught its bug.
pub(crate) fn run(root: &Path, bugs: &[&str]) -> Result<ExitCode> {
    for bug in bugs {
        let is_known = PLANTS.iter().any(|plant| plant.bug == *bug);
        ensure!(is_known, "there is no bug {bug:?}; docs/contribute/testing.md has their names");
    }
    let chosen = PLANTS.iter().filter(|plant| bugs.is_empty() || bugs.contains(&plant.bug));
    suite::run_jobs(root, jobs(&Build::cluster_tests(root)?, chosen)?)
}

/// Returns the jobs for a few bugs, which the commit selects. Outside a git repository they are the first ones.
pub(crate) fn sample(root: &Path, build: &Build) -> Result<Vec<Job>> {
    let commit = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root).output();
    let commit =
        commit.map(|commit| String::from_utf8_lossy(&commit.stdout).into_owned()).unwrap_or_default();
    let draw = commit.get(..6).and_then(|digits| usize::from_str_radix(digits, 16).ok());
    jobs(build, drawn(draw.unwrap_or_default()))
}

fn drawn(draw: usize) -> impl Iterator<Item = &'static Plant> {
    let sampled = PLANTS.iter().filter(|plant| plant.is_sampled);
    let first = draw % sampled.clone().count();
    sampled.cycle().skip(first).take(SAMPLE_COUNT)
}

fn jobs(build: &Build, plants: impl Iterator<Item = &'static Plant>) -> Result<Vec<Job>> {
    let job = |&Plant { bug, test, check, .. }: &Plant| {
        let found = build.cluster_jobs()?.into_iter().find(|job| job.name == test);
        let mut job = found.with_context(|| format!("there is no test {test} to catch {bug}"))?;
        job.command.env("SKEIN_NODE_BIN", suite::planted_node()?).env("SKEIN_PLANTED_BUG", bug);
        job.planted = Some(Planted { bug, check });
        Ok(job)
    };
    plants.map(job).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn commits_take_turns_with_the_bugs() {
        let bugs = |draw| drawn(draw).map(|plant| plant.bug).collect::<BTreeSet<_>>();
        assert!((0..100).all(|draw| bugs(draw).len() == SAMPLE_COUNT));
        let sampled = PLANTS.iter().filter(|plant| plant.is_sampled).count();
        assert_eq!((0..100).flat_map(bugs).collect::<BTreeSet<_>>().len(), sampled);
    }

    #[test]
    fn every_bug_is_planted_and_in_the_table_of_the_documentation() {
        let node = include_str!("../../node/planted/src/lib.rs");
        let variants = node.lines().filter_map(|line| line.strip_prefix("    ")?.strip_suffix(','));
        let is_name = |name: &&str| name.chars().all(char::is_alphanumeric);
        let mut planted: BTreeSet<_> = variants.filter(is_name).collect();
        let documentation = include_str!("../../docs/contribute/testing.md");
        for Plant { bug, test, .. } in PLANTS {
            let variant =
                bug.split('-').map(|word| word[..1].to_uppercase() + &word[1..]).collect::<String>();
            assert!(planted.remove(variant.as_str()), "{bug} is none of the node's");
            let (_, name) = test.rsplit_once("::").unwrap();
            let row = documentation.lines().find(|line| line.starts_with(&format!("| `{bug}` |")));
            assert!(
                row.is_some_and(|row| row.contains(name)),
                "{bug} is not in docs/contribute/testing.md with {name}"
            );
        }
        assert!(planted.is_empty(), "{planted:?} are never planted");
    }
}
