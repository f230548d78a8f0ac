//! Ranges of offsets, and sets and maps made of them, which store one entry per run of messages.

mod range;
mod runs;
mod set;
mod small_map;
#[cfg(test)]
mod tests;

pub use range::OffsetRange;
pub use runs::OffsetRuns;
pub use set::OffsetSet;
