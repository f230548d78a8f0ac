//! Counts records for the list of connections, by the headers of their batches.

use skein_kafka::records::RECORDS_MAX;

/// Where a batch's header has the length of all that follows that field, and the number of its records.
const LENGTH_POSITION: usize = 8;
const COUNT_POSITION: usize = 57;

/// Returns the number of records in consecutive batches, which need not have been checked.
pub(super) fn record_count(mut batches: &[u8]) -> u64 {
    let field = |bytes: &[u8], at: usize| Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
    let mut total = 0;
    while let Some(length) = field(batches, LENGTH_POSITION)
        && let Some((batch, rest)) =
            batches.split_at_checked((length as usize).saturating_add(LENGTH_POSITION + 4))
        && let Some(count) = field(batch, COUNT_POSITION).filter(|count| *count <= RECORDS_MAX)
    {
        (total, batches) = (total + u64::from(count), rest);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_batches_are_counted_and_garbage_is_not() {
        let batch = |count| [&[0; 11][..], &[50], &[0; 48], &[count, 0]].concat();
        let two = [batch(3), batch(4)].concat();
        assert_eq!([&two[..], &two[..123], &[], &[0; 99], &[255; 99]].map(record_count), [7, 3, 0, 0, 0]);
    }
}
