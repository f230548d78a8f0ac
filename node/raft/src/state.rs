//! A replica's state on this node: in memory, in its checkpoint, and which of its entries are corrupt.

mod appends;
pub(super) mod cold;
pub(super) mod damage;
pub(super) mod frozen;
pub(super) mod heads;
pub(super) mod load;
pub(super) mod offline;
mod offloads;
pub(super) mod pages;
pub(super) mod removals;
pub(super) mod replica;
pub(super) mod section;
pub(super) mod stopped;
pub(super) mod store;
