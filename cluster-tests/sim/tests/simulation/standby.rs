//! Tests promotions. The simulator itself judges each successor, the former primary and the archive.

use crate::Run;

fn reaches(arguments: &str, counters: &[&str]) {
    let run = Run::of(&format!("--keep-going --standby {arguments}"));
    for counter in counters {
        assert!(run.count(counter) > 0, "no {counter}: {}", run.0);
    }
}

#[test]
fn a_hand_over_under_load_loses_nothing() {
    reaches("--ending hand-over --script", &["hand-overs", "digests compared by standbys"]);
}

#[test]
fn a_forced_promotion_stops_the_primary_and_leads_its_readers_back() {
    reaches("--ending alive --script", &["restarts of fenced nodes refused", "Kafka readers led back"]);
}

#[test]
fn a_forced_promotion_passes_over_the_partial_cuts_of_a_dying_primary() {
    reaches("--ending destroyed --script", &["promotions after a partial cut"]);
}

/// An upload is refused, and its node does not live to repeat it.
#[test]
fn cold_messages_outlive_failed_uploads_a_promotion_and_collections() {
    reaches(
        "--cold --script bucket-denies-cold::2000..4000 crash:1,2,3:3900..4100",
        &["reads of cold objects"],
    );
}

#[test]
fn three_drawn_seeds_pass() {
    reaches("--seeds 3", &["confirms judged after a promotion"]);
}
