//! Partitions of a queue: their names, and which one a key belongs to. Clients and nodes must agree on both.

use crate::limits::PARTITIONS_MAX;

/// Returns the name of a partition, which is itself a queue.
#[must_use]
pub fn name(queue: &str, partition: u32) -> String {
    format!("{queue}/{partition}")
}

/// Splits the name of a partition into its queue and its number. `None` for other names.
#[must_use]
pub fn parse(name: &str) -> Option<(&str, u32)> {
    let (queue, number) = name.rsplit_once('/')?;
    let partition: u32 = number.parse().ok().filter(|partition| *partition < PARTITIONS_MAX)?;
    // Each partition has one name: neither +1 nor 01 is valid.
    (partition.to_string() == number).then_some((queue, partition))
}

/// Returns the partition key of a message: its key, or else its id, so that a message that is sent
/// again reaches the partition that already has it. `None` if it has neither: it can go to any partition.
#[must_use]
pub fn partition_key<'a>(key: &'a [u8], message_id: &'a [u8]) -> Option<&'a [u8]> {
    [key, message_id].into_iter().find(|bytes| !bytes.is_empty())
}

/// The error for messages that belong to several partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MixedPartitions;

/// Returns the one partition, out of `partitions`, of messages with these [partition keys](partition_key). `None` if
/// any will do.
///
/// # Errors
/// If the messages belong to several partitions.
///
/// # Panics
/// If `partitions` is 0.
pub fn common_partition<'a>(
    keys: impl Iterator<Item = &'a [u8]>,
    partitions: u32,
) -> Result<Option<u32>, MixedPartitions> {
    KeyHash::Jump.common_partition(keys, partitions)
}

/// How a queue's publishers turn a key into a partition. Nodes do not check that they do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyHash {
    /// The jump consistent hash. Keys keep their order when partitions are added.
    #[default]
    Jump,
    /// As in Kafka's Java client. Keys lose their order when partitions are added.
    Murmur2,
}

impl KeyHash {
    /// Returns the partition of a key, given the number of partitions.
    ///
    /// # Panics
    /// If `partitions` is 0.
    #[must_use]
    pub fn partition(self, key: &[u8], partitions: u32) -> u32 {
        match self {
            Self::Jump => of_key(key, partitions),
            Self::Murmur2 => (murmur2(key) & 0x7fff_ffff) % partitions,
        }
    }

    /// Like [`common_partition`], with this hash.
    ///
    /// # Errors
    /// If the messages belong to several partitions.
    pub fn common_partition<'a>(
        self,
        keys: impl Iterator<Item = &'a [u8]>,
        partitions: u32,
    ) -> Result<Option<u32>, MixedPartitions> {
        let mut wanted = keys.map(|key| self.partition(key, partitions));
        let first = wanted.next();
        if wanted.all(|other| Some(other) == first) { Ok(first) } else { Err(MixedPartitions) }
    }
}

/// Appleby's `MurmurHash2`, with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR);
    }
    if !tail.is_empty() {
        let word = tail.iter().rev().fold(0, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

/// Returns the partition of a key, given the number of partitions. If partitions are added, a key stays where it is or
/// moves to a new partition.
///
/// The jump consistent hash of Lamping and Veach (2014, <https://arxiv.org/abs/1406.2294>), of the key's CRC-32C.
///
/// # Panics
/// If `partitions` is 0.
#[must_use]
pub fn of_key(key: &[u8], partitions: u32) -> u32 {
    assert!(partitions > 0, "a key needs a partition");
    let mut state = u64::from(crc32c::crc32c(key));
    let mut partition = 0;
    loop {
        state = state.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        // Integer arithmetic gives the same result everywhere.
        match u32::try_from(((u64::from(partition) + 1) << 31) / ((state >> 33) + 1)) {
            Ok(next) if next < partitions => partition = next,
            _ => return partition,
        }
    }
}

/// The former name of [`partition_key`].
#[deprecated(since = "0.2.0", note = "use `partition_key`")]
#[must_use]
pub fn spread_by<'a>(key: &'a [u8], message_id: &'a [u8]) -> Option<&'a [u8]> {
    partition_key(key, message_id)
}

/// The former name of [`common_partition`].
#[deprecated(since = "0.2.0", note = "use `common_partition`")]
pub fn of_all<'a>(
    keys: impl Iterator<Item = &'a [u8]>,
    partitions: u32,
) -> Result<Option<u32>, MixedPartitions> {
    common_partition(keys, partitions)
}

/// The former name of [`MixedPartitions`]. Not a type alias, which could not be used as a value.
#[doc(hidden)]
pub use MixedPartitions as Apart;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_come_back() {
        assert_eq!(name("orders", 12), "orders/12");
        assert_eq!(parse("orders/12"), Some(("orders", 12)));
        assert_eq!(parse("a/b/0"), Some(("a/b", 0)));
        for other in ["orders", "orders/", "orders/x", "orders/01", "orders/+1", "orders/-1", "orders/4096"] {
            assert_eq!(parse(other), None, "{other}");
        }
    }

    #[test]
    fn keys_are_spread_evenly_and_move_only_to_new_partitions() {
        let keys: Vec<_> = (0..10_000).map(|n| format!("key-{n}")).collect();
        for (before, after) in [(1, 2), (4, 5), (4, 16), (100, 256)] {
            let mut counts = vec![0; after as usize];
            for key in &keys {
                let (old, new) = (of_key(key.as_bytes(), before), of_key(key.as_bytes(), after));
                assert!(old == new || new >= before, "{key} went from {old} to {new}");
                counts[new as usize] += 1;
            }
            let fair = keys.len() / after as usize;
            let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
            assert!(*least > fair / 3 && *most < fair * 3, "{least} to {most}, {fair} on average");
        }
    }

    #[test]
    fn messages_with_a_key_or_else_an_id_belong_together_or_do_not() {
        assert_eq!(partition_key(b"key", b"id"), Some(&b"key"[..]));
        assert_eq!(partition_key(b"", b"id"), Some(&b"id"[..]));
        assert_eq!(partition_key(b"", b""), None);
        let of = |keys: &[&'static str]| common_partition(keys.iter().map(|key| key.as_bytes()), 8);
        assert_eq!(of(&[]), Ok(None));
        assert_eq!(of(&["customer-1", "customer-1"]), Ok(Some(4)));
        assert_eq!(of(&["customer-1", "customer-2"]), Err(MixedPartitions));
    }

    /// The values are those of Kafka's Java client.
    #[test]
    fn murmur2_agrees_with_kafka() {
        for (key, hash) in [
            ("21", -973_932_308),
            ("abc", 479_470_107),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
        ] {
            assert_eq!(murmur2(key.as_bytes()) as i32, hash, "{key}");
        }
        assert_eq!(KeyHash::Murmur2.partition(b"foobar", 50), 16, "the sign bit is dropped");
    }

    /// Stored messages do not move: another partition for a key would send its new messages past its old ones.
    #[test]
    fn keys_stay_where_they_are_from_one_version_to_the_next() {
        let of = |key: &str| [2, 3, 8, 256].map(|partitions| of_key(key.as_bytes(), partitions));
        assert_eq!(of(""), [0, 0, 0, 0]);
        assert_eq!((of("customer-1"), of("customer-2")), ([1, 1, 4, 83], [1, 2, 6, 165]));
    }
}
