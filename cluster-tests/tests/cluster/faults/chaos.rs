//! Tests a minute of faults of every kind, on a secure cluster.
//!
//! For more time, and for more nodes:
//! `cargo run --release -p skein-cluster-tests --bin chaos -- --secure --minutes 60`.

use std::time::Duration;

use skein_cluster_tests::{
    chaos::{self, Fault, FaultPlan, Order},
    scenario,
};

/// Five nodes with their load are too many for two cores on which other tests run as well.
const NODES: u64 = 3;

const LENGTH: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn whatever_happens_for_a_minute_nothing_is_lost() {
    let plan = FaultPlan {
        seed: scenario::seed(),
        nodes: NODES,
        length: LENGTH,
        rounds_max: usize::MAX,
        faults: Fault::among(NODES),
        order: Order::Drawn,
        load_per_s: 0,
    };
    if let Err((report, why)) = chaos::run_secure(&plan).await {
        panic!("{report}\n{why}\nto repeat it: SKEIN_SEED={} and this test", plan.seed);
    }
}
