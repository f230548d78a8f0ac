//! The node's own numbers for sessions and links.
//!
//! They cannot be the client's, which may use a number again before the node has answered its last `end` or `detach`.

use std::sync::{Arc, Weak};

/// A number that is in use for as long as a clone of it exists.
pub(super) type Number = Arc<u16>;

#[derive(Default)]
pub(super) struct Numbers(Vec<Weak<u16>>);

impl Numbers {
    /// Takes the lowest free number, unless that is above `max`.
    pub(super) fn take(&mut self, max: u16) -> Option<Number> {
        let index = self.0.iter().position(|number| number.strong_count() == 0).unwrap_or(self.0.len());
        let number = Arc::new(u16::try_from(index).ok().filter(|number| *number <= max)?);
        self.0.resize_with(self.0.len().max(index + 1), Weak::new);
        self.0[index] = Arc::downgrade(&number);
        Some(number)
    }
}
