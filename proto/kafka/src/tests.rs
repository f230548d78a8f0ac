//! Tests of the whole crate, and what they share.

mod allocations;
mod batches;
mod compression;
mod conversion;
mod reference;
mod requests;
mod responses;
mod splicing;

use proptest::test_runner::{Config, RngSeed};

fn seeded(cases: u32) -> Config {
    Config { cases, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() }
}
