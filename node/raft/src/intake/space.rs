//! How much of its disk a replica may use: pure rules.

use skein_node_env::free_space::DiskState;

use crate::wire::ReplicaLag;

/// A node's free space.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    disk: DiskState,
    /// The log takes its space in segments.
    segment_bytes: u64,
}

/// A replica's role in its shard's quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is being moved here, which must not take the disk below its watermark.
    Learner,
    Voter,
    /// The shard has no quorum without it, not even for the purge that would make room.
    NeededVoter,
}

/// The free bytes at which a snapshot breaks off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Floors {
    pub entries_bytes: u64,
    /// Not counting the log's spare files, which the checkpoints cannot use.
    pub records_bytes: u64,
}

/// Whether a snapshot fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Fits(Floors),
    /// Only once the replica is discarded: its state keeps messages that are gone from the snapshot.
    FitsInPlace,
    TooLarge,
}

impl Space {
    pub(super) const fn new(disk: DiskState, segment_bytes: u64) -> Self {
        Self { disk, segment_bytes }
    }

    pub(super) const fn less(mut self, bytes: u64) -> Self {
        self.disk.free_bytes = self.disk.free_bytes.saturating_sub(bytes);
        self
    }

    pub(super) fn takes_entries(self, role: Role) -> bool {
        self.disk.free_bytes >= self.floor_bytes(role)
    }

    /// `held_bytes` is what the replica's present state keeps.
    pub(super) fn judge_snapshot(self, role: Role, lag: &ReplicaLag, held_bytes: u64) -> Verdict {
        let ReplicaLag { live_bytes, missing_bytes, .. } = *lag;
        // An interrupted snapshot has brought messages that the state does not know.
        let present_bytes = held_bytes.max(live_bytes.saturating_sub(missing_bytes));
        let frees_space = live_bytes <= present_bytes;
        let floors = self.floors(role, frees_space);
        // So that the copy does not break off in its last segment.
        let margin_bytes = if role == Role::Learner { self.segment_bytes } else { 0 };
        let free_after_bytes = (self.disk.free_bytes + present_bytes).saturating_sub(live_bytes);
        let fits_after = free_after_bytes >= self.floor_bytes(role) + margin_bytes;
        let fits_beside = self.disk.free_bytes >= floors.entries_bytes.saturating_add(missing_bytes);
        if missing_bytes == 0 || fits_beside && (fits_after || frees_space) {
            Verdict::Fits(floors)
        } else if fits_after && held_bytes > 0 {
            Verdict::FitsInPlace
        } else {
            Verdict::TooLarge
        }
    }

    /// Returns the floors of a voter's snapshot, which may use half of the space below the watermark.
    pub(super) fn usual_floors(self) -> Floors {
        let entries_bytes = self.disk.mark_bytes / 2;
        // The log's reserve is a part of that half.
        let records_bytes = entries_bytes.saturating_sub(2 * self.segment_bytes).max(entries_bytes / 8);
        Floors { entries_bytes, records_bytes }
    }

    pub(super) fn floors(self, role: Role, frees_space: bool) -> Floors {
        match role {
            Role::Learner => Floors { entries_bytes: self.floor_bytes(role), ..self.usual_floors() },
            Role::Voter if !frees_space => self.usual_floors(),
            Role::Voter | Role::NeededVoter => {
                let entries_bytes = self.floor_bytes(Role::NeededVoter);
                Floors { entries_bytes, records_bytes: entries_bytes / 8 }
            }
        }
    }

    /// Returns the free bytes below which a replica takes no messages.
    fn floor_bytes(self, role: Role) -> u64 {
        match role {
            Role::Learner => self.disk.mark_bytes + self.segment_bytes,
            Role::Voter => self.disk.full_bytes(),
            // One more segment for compaction, and some space for checkpoints.
            Role::NeededVoter => self.segment_bytes + self.segment_bytes / 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The watermark is at 800, the disk is full at 600, and a segment has 100.
    fn space(free_bytes: u64) -> Space {
        Space::new(DiskState { free_bytes, mark_bytes: 800, is_low: free_bytes < 800 }, 100)
    }

    /// Returns the floor of the entries, if the snapshot fits.
    fn judge(
        role: Role,
        free_bytes: u64,
        [held_bytes, live_bytes, missing_bytes]: [u64; 3],
    ) -> Result<u64, Verdict> {
        let lag = ReplicaLag { live_bytes, missing_bytes, ..ReplicaLag::default() };
        match space(free_bytes).judge_snapshot(role, &lag, held_bytes) {
            Verdict::Fits(floors) => Ok(floors.entries_bytes),
            other => Err(other),
        }
    }

    #[test]
    fn a_learner_stops_above_the_watermark_and_a_needed_voter_last() {
        for (role, floor_bytes) in [(Role::Learner, 900), (Role::Voter, 600), (Role::NeededVoter, 125)] {
            assert!(
                space(floor_bytes).takes_entries(role) && !space(floor_bytes).less(1).takes_entries(role)
            );
        }
    }

    #[test]
    fn a_new_replica_must_fit_above_the_watermark_as_a_whole() {
        assert_eq!(judge(Role::Learner, 6_000, [0, 5_000, 5_000]), Ok(900));
        assert_eq!(judge(Role::Learner, 5_999, [0, 5_000, 5_000]), Err(Verdict::TooLarge));
        assert_eq!(judge(Role::Learner, 2_000, [0, 5_000, 1_000]), Ok(900), "most of it has come before");
    }

    #[test]
    fn a_full_disk_takes_a_snapshot_that_frees_space_or_is_needed() {
        assert_eq!(judge(Role::Voter, 500, [5_000, 5_050, 50]), Err(Verdict::TooLarge));
        assert_eq!(judge(Role::NeededVoter, 500, [5_000, 5_050, 50]), Ok(125));
        assert_eq!(judge(Role::Voter, 225, [5_000, 4_990, 100]), Ok(125));
        assert_eq!(judge(Role::Voter, 0, [5_000, 10, 0]), Ok(125));
    }

    #[test]
    fn a_replica_is_discarded_only_if_a_whole_one_fits_then() {
        assert_eq!(judge(Role::Voter, 200, [5_000, 4_600, 4_600]), Err(Verdict::FitsInPlace));
        assert_eq!(judge(Role::Voter, 200, [5_000, 4_601, 4_601]), Err(Verdict::TooLarge));
        assert_eq!(judge(Role::Voter, 5_200, [0, 4_600, 4_600]), Ok(400));
    }
}
