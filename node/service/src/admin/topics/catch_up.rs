//! Lets concurrent calls share the catalog's catch-ups: when a thousand clients reconnect, they all declare at once.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

/// Runs one catch-up at a time. Each serves all callers that came before it began.
#[derive(Debug, Default)]
pub(super) struct SharedCatchUp {
    /// How many have begun.
    begun: AtomicU64,
    /// The number of the last one that has ended, and whether it succeeded.
    ended: Mutex<(u64, bool)>,
}

impl SharedCatchUp {
    /// Returns the result of a catch-up that began after this call did: `own`, unless another caller's serves.
    pub(super) async fn run(&self, own: impl Future<Output = bool>) -> bool {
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
    async fn those_who_come_during_a_catch_up_share_the_next() {
        let (shared, runs) = (SharedCatchUp::default(), AtomicU64::new(0));
        let catch_up = || async {
            tokio::task::yield_now().await;
            runs.fetch_add(1, Ordering::SeqCst) > 0
        };
        let results = tokio::join!(shared.run(catch_up()), shared.run(catch_up()), shared.run(catch_up()));
        assert_eq!((results, runs.into_inner()), ((false, true, true), 2));
    }
}
