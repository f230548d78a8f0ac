//! Lets concurrent calls share the catalog's catch-ups: when a thousand clients reconnect, they all declare at once.

use std::sync::atomic::{AtomicU64, Ordering};

use skein_node_env::tasks::boxed;
use tokio::sync::Mutex;

use crate::{NodeHandles, resolver::Resolver};

/// Waits for this node's catalog to be current, with few requests to its leader.
pub struct SharedCatchUp {
    resolver: Resolver,
    attempts: SingleFlight,
}

impl SharedCatchUp {
    pub fn new(handles: &NodeHandles) -> Self {
        Self { resolver: Resolver::new(handles), attempts: SingleFlight::default() }
    }

    /// Like [`Resolver::catch_up_catalog`]. Callers that arrive during one attempt share the next attempt.
    #[boxed]
    pub async fn catch_up(&self) -> bool {
        self.attempts.run(self.resolver.catch_up_catalog()).await
    }
}

/// Runs one catch-up at a time. Each serves all callers that came before it began.
#[derive(Debug, Default)]
struct SingleFlight {
    /// How many have begun.
    begun: AtomicU64,
    /// The number of the last one that has ended, and whether it succeeded.
    ended: Mutex<(u64, bool)>,
}

impl SingleFlight {
    /// Returns the result of a catch-up that began after this call did: `own`, unless another caller's serves.
    async fn run(&self, own: impl Future<Output = bool>) -> bool {
        let too_early = self.begun.load(Ordering::SeqCst);
        let mut ended = self.ended.lock().await;
        if ended.0 <= too_early {
            let number = self.begun.fetch_add(1, Ordering::SeqCst) + 1;
            *ended = (number, own.await);
        }
        ended.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_that_arrive_during_a_catch_up_share_the_next() {
        let (shared, runs) = (SingleFlight::default(), AtomicU64::new(0));
        let catch_up = || async {
            tokio::task::yield_now().await;
            runs.fetch_add(1, Ordering::SeqCst) > 0
        };
        let results = tokio::join!(shared.run(catch_up()), shared.run(catch_up()), shared.run(catch_up()));
        assert_eq!((results, runs.into_inner()), ((false, true, true), 2));
    }
}
