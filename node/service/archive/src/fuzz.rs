//! The reader of objects, for its fuzz target.

use bytes::Bytes;
use prost::Message as _;

use crate::{
    format::{Cut, Entries, Manifest, Records, Report},
    seal::Keys,
};

const KEY: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

/// Reads the bytes as an object, as a compressed chunk, and as a plain one. It seals the last two itself, since no
/// input would pass the encryption. Returns whether they are a valid chunk.
pub fn object(bytes: &[u8]) -> bool {
    let keys = Keys::parse(KEY).expect("it is a key");
    let _ = keys.open("a", bytes);
    let mut sealer = keys.seal_cold("a");
    let (number, position, length) = sealer.push_placed(bytes).expect("inputs are small");
    sealer.push_sealed(bytes.to_vec());
    let object = sealer.finish();
    for chunk in keys.open("a", &object).unwrap_or_default() {
        decode(&chunk);
    }
    let sealed = object[position as usize..][..length as usize].to_vec();
    let chunk = keys.open_cold("a", keys.sealing_id(), number, sealed).expect("it was just sealed");
    assert_eq!(&chunk[..], bytes);
    decode(&chunk)
}

fn decode(chunk: &Bytes) -> bool {
    let entries = Entries::decode(chunk.clone()).ok().and_then(|entries| entries.into_parts().ok());
    for entry in entries.iter().flatten() {
        for (position, _) in entry.parts.iter() {
            let _ = [1, u32::MAX - position, u32::MAX].map(|length| entry.parts.get(position, length));
        }
    }
    let decoded = [
        Cut::decode(chunk.clone()).map(|cut| (cut.is_whole(), cut.oldest_needed())).is_ok(),
        Manifest::decode(chunk.clone()).is_ok(),
        Records::decode(chunk.clone()).map(Records::into_pairs).is_ok(),
        Report::decode(chunk.clone()).is_ok(),
    ];
    entries.is_some() || decoded.contains(&true)
}
