//! Counts the use of a resource, usually bytes. A charge never waits or fails: its owner checks the meter first.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::sync::Notify;

/// The sum of some charges, and its limit; by default there is none. Clones share it.
#[derive(Debug, Clone)]
pub struct Meter(Arc<Counter>);

#[derive(Debug)]
struct Counter {
    limit: usize,
    used: AtomicUsize,
    freed: Notify,
}

/// An amount that counts until this is dropped.
#[derive(Debug)]
pub struct MeterCharge {
    meter: Meter,
    amount: usize,
}

impl Default for Meter {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl Meter {
    /// Creates a meter with this limit.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Counter { limit, used: AtomicUsize::new(0), freed: Notify::new() }))
    }

    /// Adds an amount, even beyond the limit.
    pub fn charge(&self, amount: usize) -> MeterCharge {
        let mut charge = MeterCharge { meter: self.clone(), amount: 0 };
        charge.set(amount);
        charge
    }

    /// Returns the sum of all charges.
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::SeqCst)
    }

    pub fn is_used_up(&self) -> bool {
        self.used() >= self.0.limit
    }

    pub fn is_half_used(&self) -> bool {
        self.used() >= self.0.limit / 2
    }

    /// Waits until the sum is below the limit.
    pub async fn available(&self) {
        loop {
            let freed = self.0.freed.notified();
            if !self.is_used_up() {
                return;
            }
            freed.await;
        }
    }
}

impl MeterCharge {
    /// Returns this charge's part of the sum.
    pub const fn amount(&self) -> usize {
        self.amount
    }

    /// Raises or lowers the amount.
    pub fn set(&mut self, amount: usize) {
        let change = amount.wrapping_sub(std::mem::replace(&mut self.amount, amount));
        if change == 0 {
            return;
        }
        let Counter { limit, used, freed } = &*self.meter.0;
        let before = used.fetch_add(change, Ordering::SeqCst);
        if before >= *limit && before.wrapping_add(change) < *limit {
            freed.notify_waiters();
        }
    }

    /// Moves the amount to a new charge.
    pub fn take(&mut self) -> Self {
        Self { meter: self.meter.clone(), amount: std::mem::take(&mut self.amount) }
    }
}

impl Drop for MeterCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_meter_can_be_overdrawn_and_is_available_again_below_its_limit() {
        let meter = Meter::new(100);
        let (first, second) = (meter.charge(49), meter.charge(100));
        let mut available = pin!(meter.available());
        assert!(available.as_mut().now_or_never().is_none());
        drop(first);
        assert!(meter.is_used_up() && available.as_mut().now_or_never().is_none());
        drop(second);
        assert!(!meter.is_half_used() && available.now_or_never().is_some());
    }
}
