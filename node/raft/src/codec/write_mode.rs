//! Encodes and decodes the entry that makes a shard read-only for a hand-over, or writable again.

use bytes::Bytes;
use prost::Message as _;
pub(crate) use skein_proto::schema::storage::WriteMode;
use skein_proto::{features::FeatureLevel, schema::storage::EntryBody};

pub(crate) fn encode(mode: WriteMode, leader_time_ms: u64) -> Bytes {
    let (write_mode, feature_level) = (Some(mode), FeatureLevel::ARCHIVE.stored());
    EntryBody { leader_time_ms, feature_level, write_mode, ..EntryBody::default() }.encode_to_vec().into()
}

/// Returns the mode that an entry without commands sets. An order from an earlier cut comes too late, and sets none.
pub(crate) fn set_by(payload: &Bytes, current: &WriteMode) -> Option<WriteMode> {
    let mode = EntryBody::decode(payload.clone()).ok()?.write_mode?;
    (mode.archive_id != current.archive_id || mode.cut > current.cut).then_some(mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_cut_or_another_archive_makes_a_shard_writable_again() {
        let current = WriteMode { archive_id: "a".into(), cut: 7, read_only: true };
        for (archive_id, cut, is_taken) in [("a", 6, false), ("a", 8, true), ("b", 1, true)] {
            let mode = WriteMode { archive_id: archive_id.into(), cut, read_only: false };
            assert_eq!(set_by(&encode(mode.clone(), 1), &current), is_taken.then_some(mode));
        }
    }
}
