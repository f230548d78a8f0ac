//! Reads the subscriptions and assignments that members of the protocol type `consumer` exchange.
//!
//! Every version of both begins with its number and a list of topics, which is all that is read. Lists grow only as
//! their elements are found, so a false count costs nothing.

pub(super) const PROTOCOL_TYPE: &str = "consumer";

pub(super) fn subscription(mut bytes: &[u8]) -> Option<Vec<String>> {
    take::<2>(&mut bytes)?;
    list(&mut bytes, string)
}

pub(super) fn assignment(mut bytes: &[u8]) -> Option<Vec<(String, Vec<i32>)>> {
    take::<2>(&mut bytes)?;
    list(&mut bytes, |bytes| {
        Some((string(bytes)?, list(bytes, |bytes| take(bytes).map(i32::from_be_bytes))?))
    })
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
