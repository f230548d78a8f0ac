//! Tracks usage: each charge counts until it is dropped.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The sum of some charges. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Meter(Arc<AtomicUsize>);

/// A part of a meter's sum.
#[derive(Debug)]
pub(super) struct Charge {
    meter: Meter,
    amount: usize,
}

impl Meter {
    pub(super) fn used(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn charge(&self, amount: usize) -> Charge {
        let mut charge = Charge { meter: self.clone(), amount: 0 };
        charge.set(amount);
        charge
    }
}

impl Charge {
    pub(super) const fn amount(&self) -> usize {
        self.amount
    }

    pub(super) fn set(&mut self, amount: usize) {
        if amount != self.amount {
            self.meter.0.fetch_add(amount.wrapping_sub(self.amount), Ordering::Relaxed);
            self.amount = amount;
        }
    }

    /// Moves the amount to a new charge.
    pub(super) fn take(&mut self) -> Self {
        Self { meter: self.meter.clone(), amount: std::mem::take(&mut self.amount) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}
