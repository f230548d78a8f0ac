//! The id of a cluster across promotions of standbys.
//!
//! Clients always see the id that the first cluster was formed with, so they carry on at another site. Peers and the
//! archive see it with the number of promotions after a dot, so that no former primary passes for its successor.

/// The id that the nodes of a standby show to each other.
pub const STANDBY: &str = "standby";

/// Returns the id that clients see.
pub fn for_clients(id: &str) -> &str {
    split(id).0
}

/// Returns the id that the cluster has after its next promotion.
pub fn successor(id: &str) -> String {
    let (first, promotion_count) = split(id);
    format!("{first}.{}", promotion_count + 1)
}

fn split(id: &str) -> (&str, u64) {
    id.split_once('.').and_then(|(first, count)| Some((first, count.parse().ok()?))).unwrap_or((id, 0))
}
