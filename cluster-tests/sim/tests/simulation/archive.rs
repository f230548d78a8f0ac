//! Tests the archive on a bucket with faults. The simulator itself verifies it, and restores some of its cuts.

use skein_sim::Observation;

use crate::{
    Run,
    log_space::{FILL_THEN_REST, has_freed_space},
};

const WORK: &str = "--work archive --shards 3 --fill-until-s 0";

#[test]
fn cuts_are_restored_and_purges_undone_after_faults_of_the_bucket() {
    let faults = "bucket-late::4000..9000 bucket-full::10000..12000 bucket-loses-answers::13000..16000";
    let run = Run::script(&format!("{faults} crash:1:17000..18000 {WORK} --archive-images 4"));
    for counter in ["archived digests compared", "reused packs", "purges undone", "restored inputs judged"] {
        assert!(run.count(counter) > 0, "no {counter}: {}", run.0);
    }
}

/// Node 1 takes the cuts. The leaders of the pipeline's two shards take turns in hearing of them late.
#[test]
fn no_cut_has_an_ack_without_the_publish_before_it() {
    let faults = "detour-from=1:2:1000..15000 detour-from=1:3:15000..30000";
    let run = Run::script(&format!("{faults} --work archive --shards 2 --fill-until-s 0 --archive-images 8"));
    assert!(run.count("restored inputs judged") > 0, "{}", run.0);
}

/// With slow disks, many cuts fall between the steps of a commit.
#[test]
fn no_cut_has_half_of_a_transaction() {
    let run = Run::script(&format!("slow-disk=30:1,2,3:1000..30000 {WORK} --archive-images 10"));
    assert!(run.count("restored tokens judged") > 0, "{}", run.0);
}

#[test]
fn the_archive_goes_on_after_a_gap() {
    let run =
        Run::script("bucket-down::4000..27000 --archive --lag-kib 16 --fill-until-s 27 --archive-images 20");
    assert!(run.count("gaps in the archive") > 0, "{}", run.0);
}

#[test]
fn the_archive_goes_on_after_a_recovery() {
    let run = Run::script("disaster:1,2:10000..16000 --archive");
    assert_eq!(run.count("archives current after a recovery"), 1);
}

#[test]
fn a_dead_bucket_stops_no_confirm_and_holds_back_no_more_of_the_log_than_it_may() {
    let run = Run::script(&format!("bucket-down::4000..95000 --archive --lag-kib 1024 {FILL_THEN_REST}"));
    assert!((1..=3).all(|node| has_freed_space(&run, node)), "{}", run.0);
    assert!(
        run.count("confirms held to the time limit") > 0 && run.count("confirms without a time limit") == 0
    );
}

/// The script's fault only makes the run last beyond the first collection.
#[test]
fn three_busy_nodes_make_a_request_a_second_and_lag_ten_seconds_at_most() {
    let run = Run::script(
        "bucket-slow=1::1..130000 --archive default --shards 3 --rules ids,keyed --fill-until-s 0",
    );
    let cuts = run.lines().filter_map(|(_, line)| match Observation::parse(line)? {
        Observation::Cut(cut) => (cut.taken_at_ms < 130_000).then_some(cut),
        _ => None,
    });
    let cuts: Vec<_> = cuts.collect();
    let (first, last) = (cuts[0], cuts[cuts.len() - 1]);
    assert!(first.stored_at_ms <= 10_000 && last.taken_at_ms >= 120_000, "{cuts:?}");
    assert!(cuts.windows(2).all(|pair| pair[1].stored_at_ms - pair[0].taken_at_ms <= 10_000), "{cuts:?}");
    // With fewer than a cut and three tails every 5 s, a node was idle.
    let per_minute =
        60_000 * (last.request_count - first.request_count) / (last.stored_at_ms - first.stored_at_ms);
    assert!((48..=60).contains(&per_minute), "{per_minute} requests a minute: {cuts:?}");
}
