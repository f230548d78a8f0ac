//! Lists the counters, and fails a large run that has missed a rare path, or has excused too many checks.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

/// The minimum number of seeds for a run to count as large.
pub(crate) const LARGE_RUN: u64 = 300;

const JUDGED_PERCENT_MIN: usize = 95;

/// The paths that a large run must reach, each with a part of its log message.
pub(crate) const RARE_PATHS: [(&str, &str); 17] = [
    ("elections", ": serving as leader "),
    ("step-downs", "steps down as leader"),
    ("fast failovers", "failing over a dead node's shards"),
    ("relays", "another node relays the calls"),
    ("sick nodes", "the node is sick"),
    ("snapshots", "the snapshot has been installed here"),
    ("incremental snapshots", "the snapshot was incremental"),
    ("rewritten segments", "a segment was rewritten"),
    ("repaired entries", "a damaged entry was repaired"),
    ("lost writes", "recovered from the lost write"),
    ("rebuilt replicas", "has been rebuilt"),
    ("disks below the watermark", "is nearly full"),
    ("replicas without room", "the disk has no room for this replica"),
    ("uses of the reserve", "the log gives up a spare file"),
    ("old copies noticed", "this data directory is an old copy"),
    ("gaps in the archive", "the archive gets a gap"),
    ("forced quorums", "a recovery has made this replica the only voter"),
];

/// The paths that workloads and faults count themselves.
const COUNTED_PATHS: &[&str] = &[
    "NotAfterExpiry judged",
    "MostUrgentFirst judged",
    "SeeksHonoured judged",
    "confirms durable on a quorum",
    "confirms held to the time limit",
    "deliveries held to the time limit",
    "step-downs held to the time limit",
    "exits on a full disk",
    "checkpoint stores set aside",
    "crashes with unflushed checkpoints",
    "queues served at the end",
    "shards continued from a survivor",
    "messages kept by a recovery",
    "nodes added",
    "nodes replaced",
    "added shards with confirms",
    "shards spread over zones",
    "dead nodes left without replicas",
    "returned nodes used again",
    "restarts of removed nodes refused",
    "empty directories refused",
    "directories of other nodes refused",
    "directories of other clusters refused",
    "raises from level 1",
    "raises from level 6",
    "raises from level 10",
    "leadership transfers",
    "clock jumps",
    "messages that outlived a wrong clock",
    "AMQP channels that outlived a fault",
    "AMQP dead letters",
    "AMQP redeliveries",
    "AMQP 1.0 confirms",
    "AMQP 1.0 credits withdrawn",
    "AMQP 1.0 deliveries in several frames",
    "AMQP 1.0 drains judged",
    "AMQP 1.0 releases",
    "delayed AMQP messages routed when due",
    "delayed AMQP messages routed by a later binding",
    "backlogs cut by a policy",
    "batches from before compaction",
    "Kafka resends",
    "share accepts confirmed",
    "share redeliveries",
    "Kafka transactions timed out",
    "Kafka records refused after an abort",
    "delayed Kafka commits",
    "Kafka commits of replaced members refused",
    "Kafka reconnects without a rebalance",
    "records dropped by key compaction",
    "expired tombstones judged",
    "messages judged against changing bindings",
    "failed atomic publishes",
    "partitions added under load",
    "active consumers that left with messages",
    "refusals by full queues",
    "interrupted redrives",
    "transfers across shards",
    "refused transfers",
    "late commits refused",
    "lookups judged",
    "lookups refused",
    "resumed restores",
    "restored tokens judged",
    "backups that started over",
    "writes to a full bucket",
    "lost answers of the bucket",
    "late requests to the bucket",
    "objects collected",
    "reused packs",
    "reused packs collected",
    "cuts rebuilt",
    "archived digests compared",
    "restored inputs judged",
    "purges undone",
    "archives current after a recovery",
];

/// The paths that a large run with `--standby` must reach instead.
const STANDBY_PATHS: &[&str] = &[
    "hand-overs",
    "dropped hand-overs outlived",
    "forced promotions",
    "promotions after a partial cut",
    "promotions with a node down",
    "returns to the first site",
    "standby directories emptied",
    "shards added before a promotion",
    "gaps in the archive",
    "digests compared by standbys",
    "confirms judged after a promotion",
    "restarts of fenced nodes refused",
    "cuts restored across a promotion",
    "Kafka readers led back",
    "reads of cold objects",
];

/// The counters that a large run need not reach.
const OTHER_COUNTERS: &[&str] = &[
    "AMQP confirms",
    "AMQP connections forced",
    "AMQP gets",
    "AMQP messages stored without a confirm",
    "AMQP prefetches filled",
    "Kafka assignments judged",
    "Kafka commits judged",
    "Kafka commits of past epochs refused",
    "Kafka committed offsets judged",
    "Kafka end offsets judged",
    "Kafka records consumed by groups",
    "Kafka records judged",
    "aborted restores",
    "atomic publishes",
    "checks excused",
    "checks judged",
    "confirms",
    "confirms during faults",
    "confirms during faults within 100 ms",
    "confirms of healthy shards during a recovery",
    "confirms without a time limit",
    "dead letters saved in both queues",
    "deliveries to single active consumers",
    "deliveries without a time limit",
    "exits on a damaged log",
    "failed backups",
    "faults",
    "fetches at the confirmed end",
    "keyed messages in growing queues",
    "lost invitations withdrawn",
    "messages dropped by full queues",
    "messages lost with a quorum",
    "messages that a redrive found moved",
    "new groups held back by older partitions",
    "nodes removed",
    "planted bugs",
    "queues followed on every node",
    "messages resolved by an operator",
    "partial steps of the history",
    "redriven messages",
    "redriven messages held to their order",
    "replies",
    "restored messages judged",
    "restores",
    "settlements held to the time limit",
    "settlements without a time limit",
    "shards restarted empty",
    "shards that kept their quorum",
    "topics created too late to be judged",
    "torn writes given up by the operator",
    "transfers with unknown outcomes",
    "transfers within a shard",
];

/// Whether a counter of this name exists. This distinguishes a counter that is still 0 from a misspelled name.
pub fn is_counter(name: &str) -> bool {
    paths().any(|path| path == name) || STANDBY_PATHS.contains(&name) || OTHER_COUNTERS.contains(&name)
}

pub(crate) fn check(counts: &BTreeMap<String, usize>) -> Result<()> {
    let count = |name: &str| {
        assert!(is_counter(name), "there is no counter {name:?}");
        counts.get(name).copied().unwrap_or_default()
    };
    check_reached(paths(), counts)?;
    let (judged, excused) = (count("checks judged"), count("checks excused"));
    ensure!(
        100 * judged > JUDGED_PERCENT_MIN * (judged + excused),
        "{excused} checks were excused, and {judged} judged"
    );
    Ok(())
}

pub(crate) fn check_standby(counts: &BTreeMap<String, usize>) -> Result<()> {
    check_reached(STANDBY_PATHS.iter().copied(), counts)
}

fn check_reached(paths: impl Iterator<Item = &'static str>, counts: &BTreeMap<String, usize>) -> Result<()> {
    let missed: Vec<_> = paths.filter(|path| counts.get(*path).is_none_or(|count| *count == 0)).collect();
    ensure!(missed.is_empty(), "no seed had any {}", missed.join(", or "));
    Ok(())
}

fn paths() -> impl Iterator<Item = &'static str> {
    RARE_PATHS.into_iter().map(|(name, _)| name).chain(COUNTED_PATHS.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_of_zero_or_many_excuses_fail_a_run() {
        let passes = |name, count| {
            let counts = paths().map(|path| (path, 1)).chain([("checks judged", 96), (name, count)]);
            check(&counts.map(|(name, count)| (name.to_owned(), count)).collect()).is_ok()
        };
        assert!(passes("checks excused", 4));
        assert!(!passes("checks excused", 6));
        assert!(!passes("snapshots", 0));
    }
}
