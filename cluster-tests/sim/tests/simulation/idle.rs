//! Tests how much work a node does while its clients do nothing.

use crate::Run;

/// The limits are per node and second, about a tenth above the counts.
#[test]
fn an_idle_node_writes_nothing_to_its_log_and_sends_and_allocates_little() {
    let Run(table) = Run::of("--scale 4");
    let cells = |start: &str| table.lines().find(|line| line.starts_with(start)).unwrap().split(" | ");
    for (measure, limit) in [("socket writes", 115), ("log writes", 0), ("allocations", 5_500)] {
        let (_, cell) =
            cells("| nodes ").zip(cells("| 4 ")).find(|(name, _)| name.starts_with(measure)).unwrap();
        let idle: usize = cell.split_once(" / ").unwrap().0.parse().unwrap();
        assert!(idle <= limit, "more than {limit} {measure}: {table}");
    }
}
