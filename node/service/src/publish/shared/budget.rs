//! Counts the bytes that a node holds for some purpose. A charge never waits: its owner looks at the count first.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::Notify;

/// A count of bytes, and its limit.
pub(in crate::publish) struct Budget {
    bytes_max: usize,
    used_bytes: AtomicUsize,
    freed: Notify,
}

/// Bytes that count until this is dropped.
pub(in crate::publish) struct Charge {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    pub(in crate::publish) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used_bytes: AtomicUsize::new(0), freed: Notify::new() })
    }

    pub(in crate::publish) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.used_bytes.fetch_add(bytes, Ordering::SeqCst);
        Charge { budget: Arc::clone(self), bytes }
    }

    pub(in crate::publish) fn is_used_up(&self) -> bool {
        self.used_bytes.load(Ordering::SeqCst) >= self.bytes_max
    }

    pub(in crate::publish) fn is_half_used(&self) -> bool {
        self.used_bytes.load(Ordering::Relaxed) >= self.bytes_max / 2
    }

    /// Waits while the budget is used up.
    pub(super) async fn available(&self) {
        loop {
            let freed = self.freed.notified();
            if !self.is_used_up() {
                return;
            }
            freed.await;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let before = self.budget.used_bytes.fetch_sub(self.bytes, Ordering::SeqCst);
        if before >= self.budget.bytes_max && before - self.bytes < self.budget.bytes_max {
            self.budget.freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_budget_can_be_overdrawn_and_is_available_again_below_its_limit() {
        let budget = Budget::new(100);
        let (first, second) = (budget.charge(49), budget.charge(100));
        let mut available = pin!(budget.available());
        assert!(available.as_mut().now_or_never().is_none());
        drop(first);
        assert!(budget.is_used_up() && available.as_mut().now_or_never().is_none());
        drop(second);
        assert!(!budget.is_half_used() && available.now_or_never().is_some());
    }
}
