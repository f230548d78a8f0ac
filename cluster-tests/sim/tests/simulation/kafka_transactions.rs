//! Tests Kafka's transactions across shards under scripted faults.

use crate::Run;

#[test]
fn transfers_are_atomic_however_they_end() {
    let run = Run::script("crash:2:9000..12000 --shards 3 --work kafka-transactions");
    for path in [
        "Kafka commits judged",
        "Kafka transactions timed out",
        "delayed Kafka commits",
        "Kafka records refused after an abort",
    ] {
        assert!(run.count(path) > 0, "there were no {path}: {}", run.0);
    }
}
