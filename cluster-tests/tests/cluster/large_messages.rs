//! Messages that are larger than a batch may otherwise be.
