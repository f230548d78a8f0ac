//! Spreads Raft's streams to a peer over a few connections, because one task frames and encrypts all that one carries.

use std::{
    iter,
    sync::atomic::{AtomicUsize, Ordering},
};

use tonic::transport::Channel;

/// The most connections to one peer.
const PER_PEER_MAX: usize = 4;

/// Peers get more than one each only within this total, which fits the smallest reserve that a node keeps for peers.
const ALL_PEERS_MAX: usize = 8;

/// Raft's connections to one peer.
pub(super) struct RaftChannels {
    channels: Vec<Channel>,
    stream_count: AtomicUsize,
}

impl RaftChannels {
    /// Prepares a connection for every two threads. More would only split writes that could share a system call.
    pub(super) fn new(threads: usize, dial: impl FnMut() -> Channel) -> Self {
        let channels = iter::repeat_with(dial).take(threads.div_ceil(2).min(PER_PEER_MAX)).collect();
        Self { channels, stream_count: AtomicUsize::new(0) }
    }

    /// Returns the connection that also carries votes, heartbeats and other calls.
    pub(super) fn first(&self) -> Channel {
        self.channels[0].clone()
    }

    /// Returns the connections that a cluster of this size uses.
    pub(super) fn in_use(&self, member_count: usize) -> &[Channel] {
        let share = ALL_PEERS_MAX / member_count.saturating_sub(1).max(1);
        &self.channels[..share.clamp(1, self.channels.len())]
    }

    /// Returns the connection for a new stream. They take turns, so no shard is tied to one that fails.
    pub(super) fn next(&self, member_count: usize) -> &Channel {
        let channels = self.in_use(member_count);
        &channels[self.stream_count.fetch_add(1, Ordering::Relaxed) % channels.len()]
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc, time::Duration};

    use skein_node_env::net::{Network, memory::MemoryNetwork};
    use tonic::transport::Endpoint;

    use super::*;
    use crate::dial::dial;

    #[tokio::test]
    async fn streams_take_turns_on_more_connections_with_more_threads_and_fewer_peers() {
        let network: Arc<dyn Network> = Arc::new(MemoryNetwork::default());
        let endpoint = Endpoint::from_static("http://127.0.0.1:1");
        for (threads, member_count, expected) in
            [(1, 3, 1), (4, 3, 2), (64, 3, 4), (64, 5, 2), (64, 33, 1), (8, 1, 4)]
        {
            let channels = RaftChannels::new(threads, || dial(&network, &endpoint, Duration::from_secs(1)));
            let used: BTreeSet<_> = (0..8).map(|_| std::ptr::from_ref(channels.next(member_count))).collect();
            assert_eq!(used.len(), expected, "{threads} threads, {member_count} members");
        }
    }
}
