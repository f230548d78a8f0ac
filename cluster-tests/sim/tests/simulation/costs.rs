//! Tests how many Raft entries and durable writes messages cost, and that nothing waits for a deferred ack.

use std::collections::BTreeMap;

use crate::Run;

fn measure(load: &str) -> BTreeMap<String, u32> {
    measure_with("", load)
}

fn measure_with(faults: &str, load: &str) -> BTreeMap<String, u32> {
    let run = Run::script(&format!("{faults} --measure {load}"));
    let measured = run.lines().filter_map(|(_, line)| line.strip_prefix("measured ")?.split_once(": "));
    measured.map(|(name, value)| (name.to_owned(), value.parse().expect("a count"))).collect()
}

/// The counts are for 100 messages.
#[test]
fn at_100_messages_a_second_acks_that_nobody_awaits_cost_no_entries() {
    let cost = measure("slow");
    for consumer in ["Dropped-1", "Dropped-10", "Amqp-1", "Amqp-10"] {
        assert!(cost[&format!("{consumer} entries")] <= 105, "{cost:?}");
        assert!(cost[&format!("{consumer} writes")] <= 240, "{cost:?}");
    }
    assert!(cost["Kept-1 entries"].min(cost["Kept-10 entries"]) >= 150, "{cost:?}");
}

/// Here and below, the counts are for 1,000 messages.
#[test]
fn amqp_consumers_of_100_queues_cost_no_entries() {
    let cost = measure("spread --shards 8");
    assert!(cost["spread entries"] <= 1_050, "{cost:?}");
}

#[test]
fn the_entry_interval_limits_entries_and_writes() {
    let cost = measure("spread --entry-interval-ms 10");
    assert!((80..=105).contains(&cost["spread entries"]) && cost["spread writes"] <= 240, "{cost:?}");
}

#[test]
fn busy_queues_on_three_shards_put_25_messages_into_an_entry() {
    let cost = measure("busy --shards 3");
    assert!(cost["busy entries"] <= 40, "{cost:?}");
}

#[test]
fn deferred_acks_slow_down_neither_a_prefetch_of_one_nor_an_ordered_key() {
    let cost = measure("backlog");
    for limit in ["prefetch", "key"] {
        let ms = |acks: &str| cost[&format!("{acks}-{limit} ms")];
        assert!(ms("Dropped") <= ms("Kept") + 5, "{cost:?}");
        // Its node forwards, which doubles each round trip, and has some acks wait for a commit.
        assert!(ms("Amqp") <= 3 * ms("Kept"), "{cost:?}");
    }
}

#[test]
fn no_confirm_count_close_or_transfer_waits_for_a_deferred_ack_or_misses_it() {
    for flags in ["", "--entry-interval-ms 25"] {
        let cost = measure(&format!("lone {flags}"));
        assert!(cost["confirm ms"] <= 7 && cost["confirm after an ack ms"] <= 7, "{cost:?}");
        assert!(cost["close ms"] <= 15, "{cost:?}");
        assert_eq!((cost["unacked of two"], cost["unacked after a transfer"]), (1, 0), "{cost:?}");
    }
}

#[test]
fn a_node_that_stops_stores_its_deferred_acks() {
    let unacked = |fault| measure_with(fault, "last-ack --nodes 1")["unacked after a fault"];
    // The crash shows that the ack was still deferred.
    assert_eq!(["crash:1:6000..9000", "stop:1:6000..9000"].map(unacked), [1, 0]);
}
