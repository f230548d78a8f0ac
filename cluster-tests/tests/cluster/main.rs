//! Tests real clusters: their features, and their behaviour when nodes die.
//!
//! Every test has a cluster of its own. `docs/contribute/testing.md` explains how they are scheduled, and how to repeat
//! one.

mod amqp;
mod amqp1;
mod callers;
mod clients;
mod command_line;
mod faults;
mod kafka;
mod membership;
mod messaging;
mod operating;
mod security;
mod storage;
