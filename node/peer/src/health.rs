//! The model of health: which nodes are down or sick, and how each peer is reached.
//!
//! Each pair of nodes exchanges heartbeats that carry the sender's measurements, so every node knows every link.
//! Whether a node is down is decided by a quorum of the others. Whether it is sick is decided by the node itself, by
//! comparison with the others. Both affect only who leads and where calls go, never what is committed.
//! The model is pure; [`HealthMonitor`](crate::HealthMonitor) drives it.
//!
//! | module | job |
//! |---|---|
//! | [`shared`] | shares the model among tasks |
//! | [`model`] | combines all measurements into verdicts and routes |
//! | [`diagnosis`] | this node's symptoms, and whether it is sick |
//! | [`pace`] | which links have frequent heartbeats |
//! | [`link`] | the adaptive failure detector of one link |
//! | [`history`] | decaying statistics, and probation |
//! | [`view`] | the results, for the rest of the node |

mod diagnosis;
mod history;
mod link;
pub(crate) mod model;
mod pace;
pub(crate) mod shared;
#[cfg(test)]
mod tests;
pub(crate) mod view;
