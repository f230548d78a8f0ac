//! The subscriptions and assignments that classic members of the protocol type `consumer` exchange.
//!
//! Later versions of both only append fields. Lists grow only as their elements are found, so a false count costs
//! nothing.

use bytes::{BufMut as _, Bytes};

pub(crate) const PROTOCOL_TYPE: &str = "consumer";

/// Partitions by topic name.
pub(crate) type NamedPartitions = Vec<(String, Vec<i32>)>;

pub(crate) struct ClassicSubscription {
    pub topics: Vec<String>,
    pub has_user_data: bool,
    /// What a cooperative member goes on consuming while it joins.
    pub owned: NamedPartitions,
}

/// Reads only the topics.
pub(crate) fn subscription(mut bytes: &[u8]) -> Option<Vec<String>> {
    take::<2>(&mut bytes)?;
    list(&mut bytes, string)
}

pub(crate) fn whole_subscription(mut bytes: &[u8]) -> Option<ClassicSubscription> {
    let version = i16::from_be_bytes(take(&mut bytes)?);
    let topics = list(&mut bytes, string)?;
    let user_data_bytes = usize::try_from(i32::from_be_bytes(take(&mut bytes)?)).unwrap_or(0);
    bytes.split_off(..user_data_bytes)?;
    // Some clients call it version 1, and end here.
    let owned = if version < 1 || bytes.is_empty() { Vec::new() } else { partitions(&mut bytes)? };
    Some(ClassicSubscription { topics, has_user_data: user_data_bytes > 0, owned })
}

pub(crate) fn assignment(mut bytes: &[u8]) -> Option<NamedPartitions> {
    take::<2>(&mut bytes)?;
    partitions(&mut bytes)
}

/// Writes version 0, which every client reads, without user data.
pub(crate) fn write_assignment(topics: &NamedPartitions) -> Bytes {
    let mut bytes = vec![0, 0];
    bytes.put_u32(topics.len() as u32);
    for (name, indexes) in topics {
        bytes.put_u16(name.len() as u16);
        bytes.put_slice(name.as_bytes());
        bytes.put_u32(indexes.len() as u32);
        bytes.extend(indexes.iter().flat_map(|index| index.to_be_bytes()));
    }
    bytes.put_u32(0);
    bytes.into()
}

fn partitions(bytes: &mut &[u8]) -> Option<NamedPartitions> {
    list(bytes, |bytes| Some((string(bytes)?, list(bytes, |bytes| take(bytes).map(i32::from_be_bytes))?)))
}

fn list<T>(bytes: &mut &[u8], element: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    let count = u32::try_from(i32::from_be_bytes(take(bytes)?)).ok()?;
    (0..count).map(|_| element(bytes)).collect()
}

fn string(bytes: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(i16::from_be_bytes(take(bytes)?)).ok()?;
    String::from_utf8(bytes.split_off(..length)?.to_vec()).ok()
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}
