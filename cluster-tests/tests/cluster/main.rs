//! Tests real clusters: what they do for clients, and what they do when nodes die.
//!
//! Every test has a cluster of its own; two run at a time. `docs/testing.md` says how to repeat one that failed.

mod bad_input;
mod catch_up;
mod chaos;
mod damage;
mod dedup;
mod defaults;
mod delivery;
mod dump;
mod failover;
mod fixtures;
mod forwarding;
mod founding;
mod full_disk;
mod growing;
mod keys;
mod levels;
mod limits;
mod machines;
mod membership;
mod network;
mod parking;
mod partitions;
mod placement;
mod power_loss;
mod queue_partitions;
mod reaching;
mod relays;
mod replay;
mod requests;
mod rules;
mod shop;
mod space;
mod spilling;
mod stalled;
mod stock_clients;
mod succession;
mod teardown;
mod together;
mod topic_partitions;
mod topics;
mod turns;
mod watching;
