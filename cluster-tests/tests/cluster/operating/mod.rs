//! Tests setting up, administering and monitoring a cluster.

pub(crate) mod administering;
mod backlog_and_search;
mod command_line;
mod health_signals;
mod init;
mod limit_usage;
mod lost_quorums;
mod monitoring;
mod on_call;
mod one_message;
mod open_transactions;
mod ports;
mod runbook;
mod starting;
mod statistics;
mod traces;
