//! Runs real Skein clusters under faults, and checks their behaviour.
//!
//! A run is recorded as a [`history::History`]; [`checks::judge`] decides whether the broker met its guarantees in it.
//! `docs/contribute/testing.md` explains how the pieces fit, and how to repeat a run that failed.

pub mod amqp;
pub mod amqp1;
pub mod by_hand;
pub mod chaos;
pub mod checkpoints;
pub mod checks;
pub mod cluster;
pub mod containers;
pub mod disk_use;
pub mod faults;
pub mod fixture;
pub mod history;
pub mod http;
pub mod jwt;
pub mod kafka;
pub mod key_order;
pub mod links;
pub mod machine;
pub mod mount;
pub mod network;
pub mod observer;
pub mod pki;
pub mod probes;
pub mod process;
pub mod recorder;
pub mod replicas;
pub mod rules;
pub mod scenario;
pub mod scopes;
pub mod security;
pub mod stamp;
pub mod tls;
#[doc(hidden)]
pub mod transactions;
pub mod wait;
pub mod workload;
