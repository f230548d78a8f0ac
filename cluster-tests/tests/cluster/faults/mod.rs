//! Tests nodes, networks and machines that fail.

mod chaos;
mod clocks_and_disks;
mod failover;
mod graceful_stops;
mod gray_failures;
mod leader_changes;
mod network_partitions;
mod pacing;
mod packet_loss;
mod read_index;
mod resumed_streams;
mod tcp_proxies;
mod teardown;
