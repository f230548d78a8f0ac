//! Compresses and encrypts the chunks of an object, under a key that is derived for it alone.

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf as _, Bytes};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce},
    hkdf, hmac,
};
use skein_node_env::random::Random;

const MAGIC: &[u8; 8] = b"SKEINARC";
const VERSION: u32 = 1;
const SALT_BYTES: usize = 32;

/// A cold object's name is random and never sealed twice, so it needs no salt. A chunk then opens without the header.
const COLD_SALT: [u8; SALT_BYTES] = [0; SALT_BYTES];

/// LZ4 cannot shrink anything by more.
const COMPRESSION_MAX: usize = 255;

/// The operator's keys, at least one. The first seals, and each opens what it has sealed.
pub(crate) struct Keys(Vec<Key>);

struct Key {
    id: u64,
    secret: [u8; 32],
}

/// An object that is being written.
pub(crate) struct Sealer {
    key: LessSafeKey,
    chunk_count: u64,
    content: Vec<u8>,
}

/// What is wrong with an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("is missing")]
    Missing,
    #[error("is damaged")]
    Damaged,
    #[error("has format {0}, which needs a newer version of Skein")]
    TooNew(u32),
    #[error("is encrypted with another key ({0:016x}) than those in archive.key_file")]
    UnknownKey(u64),
}

impl Keys {
    /// Reads a key from each line that is neither empty nor a comment.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let advice = "write 32 random bytes in Base64, as `openssl rand -base64 32` prints them";
        let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
        let mut keys = Vec::new();
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let secret = STANDARD.decode(line).ok().and_then(|secret| <[u8; 32]>::try_from(secret).ok());
            let secret = secret.with_context(|| format!("line {number} is not a key; {advice}"))?;
            let id = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), MAGIC).as_ref().get_u64_le();
            keys.push(Key { id, secret });
        }
        ensure!(!keys.is_empty(), "it has no key; {advice}");
        Ok(Self(keys))
    }

    pub(crate) fn sealing_id(&self) -> u64 {
        self.0[0].id
    }

    pub(crate) fn seal(&self, name: &str, random: &Random) -> Sealer {
        let salt: Vec<u8> = (0..SALT_BYTES / 8).flat_map(|_| random.u64().to_le_bytes()).collect();
        self.seal_with(name, &salt)
    }

    pub(crate) fn seal_cold(&self, name: &str) -> Sealer {
        self.seal_with(name, &COLD_SALT)
    }

    pub(crate) fn has(&self, id: u64) -> bool {
        self.0.iter().any(|key| key.id == id)
    }

    /// Opens a chunk that [`Sealer::push_placed`] has added to a cold object.
    pub(crate) fn open_cold(
        &self,
        name: &str,
        id: u64,
        number: u32,
        mut sealed: Vec<u8>,
    ) -> Result<Bytes, Fault> {
        let key = self.0.iter().find(|key| key.id == id).ok_or(Fault::UnknownKey(id))?;
        let opened =
            key.derive(&COLD_SALT, name).open_in_place(nonce(number.into()), Aad::empty(), &mut sealed);
        decompress(opened.or(Err(Fault::Damaged))?).ok_or(Fault::Damaged)
    }

    fn seal_with(&self, name: &str, salt: &[u8]) -> Sealer {
        let content = [&MAGIC[..], &VERSION.to_le_bytes(), &self.sealing_id().to_le_bytes(), salt].concat();
        Sealer { key: self.0[0].derive(salt, name), chunk_count: 0, content }
    }

    /// Returns the chunks of an object, if all of it is as it was written under this name.
    pub(crate) fn open(&self, name: &str, content: &[u8]) -> Result<Vec<Bytes>, Fault> {
        let mut rest = content.strip_prefix(MAGIC).ok_or(Fault::Damaged)?;
        let version = rest.try_get_u32_le().map_err(|_| Fault::Damaged)?;
        if version != VERSION {
            return Err(Fault::TooNew(version));
        }
        let id = rest.try_get_u64_le().map_err(|_| Fault::Damaged)?;
        let key = self.0.iter().find(|key| key.id == id).ok_or(Fault::UnknownKey(id))?;
        let (salt, rest) = rest.split_at_checked(SALT_BYTES).ok_or(Fault::Damaged)?;
        open_chunks(&key.derive(salt, name), rest).ok_or(Fault::Damaged)
    }
}

impl Key {
    /// The name is part of the key, so that no object passes for another.
    fn derive(&self, salt: &[u8], name: &str) -> LessSafeKey {
        let (extracted, info) =
            (hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.secret), [name.as_bytes()]);
        LessSafeKey::new(
            extracted.expand(&info, &AES_256_GCM).expect("a key is short enough for HKDF").into(),
        )
    }
}

impl Sealer {
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.push_sealed(lz4_flex::compress_prepend_size(chunk));
    }

    /// Like [`Self::push`], and returns the chunk's number, position and length; `None` beyond 4 GiB.
    pub(crate) fn push_placed(&mut self, chunk: &[u8]) -> Option<(u32, u32, u32)> {
        let (number, position) = (self.chunk_count, self.content.len() + size_of::<u32>());
        self.push(chunk);
        let length = self.content.len() - position;
        Some((number.try_into().ok()?, position.try_into().ok()?, length.try_into().ok()?))
    }

    /// Ends the object with an empty chunk, so that it cannot be cut short unnoticed.
    pub(crate) fn finish(mut self) -> Bytes {
        self.push_sealed(Vec::new());
        self.content.into()
    }

    pub(crate) fn push_sealed(&mut self, mut bytes: Vec<u8>) {
        let sealed = self.key.seal_in_place_append_tag(nonce(self.chunk_count), Aad::empty(), &mut bytes);
        let length = sealed.ok().and(u32::try_from(bytes.len()).ok()).expect("a chunk has less than 4 GiB");
        self.chunk_count += 1;
        self.content.extend_from_slice(&length.to_le_bytes());
        self.content.extend_from_slice(&bytes);
    }
}

fn open_chunks(key: &LessSafeKey, mut rest: &[u8]) -> Option<Vec<Bytes>> {
    let mut chunks = Vec::new();
    loop {
        let length = rest.try_get_u32_le().ok()? as usize;
        let mut sealed = rest.split_off(..length)?.to_vec();
        let opened: &[u8] = key.open_in_place(nonce(chunks.len() as u64), Aad::empty(), &mut sealed).ok()?;
        if opened.is_empty() {
            return rest.is_empty().then_some(chunks);
        }
        chunks.push(decompress(opened)?);
    }
}

fn decompress(mut opened: &[u8]) -> Option<Bytes> {
    let size = opened.try_get_u32_le().ok()? as usize;
    (size / COMPRESSION_MAX <= opened.len())
        .then(|| lz4_flex::decompress(opened, size).ok())?
        .map(Bytes::from)
}

fn nonce(chunk: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&chunk.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn keys(secrets: &[u8]) -> Keys {
        let lines: Vec<_> = secrets.iter().map(|secret| STANDARD.encode([*secret; 32])).collect();
        Keys::parse(&format!("\u{feff}# the newest first\r\n{}\r\n\r\n", lines.join("\r\n"))).unwrap()
    }

    fn sealed(chunks: &[Vec<u8>]) -> Bytes {
        let mut sealer = keys(&[1]).seal("a", &Random::seeded(1));
        chunks.iter().for_each(|chunk| sealer.push(chunk));
        sealer.finish()
    }

    #[test]
    fn an_object_is_small_and_opens_only_with_its_key_and_its_name() {
        let chunks = [b"geese ".repeat(1_000), vec![0; 1 << 20]];
        let object = sealed(&chunks);
        assert!(object.len() < 5_000 && !object.windows(5).any(|bytes| bytes == b"geese"));
        assert_eq!(keys(&[2, 1]).open("a", &object).unwrap(), chunks);
        assert_eq!(keys(&[2]).open("a", &object), Err(Fault::UnknownKey(keys(&[1]).sealing_id())));
        assert_eq!(keys(&[1]).open("b", &object), Err(Fault::Damaged));
    }

    #[test]
    fn a_cold_chunk_opens_alone_and_only_in_its_place() {
        let keys = keys(&[1]);
        let mut sealer = keys.seal_cold("a");
        sealer.push(b"ducks");
        let (number, position, length) = sealer.push_placed(b"geese").unwrap();
        let chunk = sealer.finish()[position as usize..][..length as usize].to_vec();
        let open = |name, number| keys.open_cold(name, keys.sealing_id(), number, chunk.clone());
        assert_eq!(open("a", number).unwrap(), "geese");
        assert_eq!([open("b", number), open("a", 0)], [Err(Fault::Damaged), Err(Fault::Damaged)]);
    }

    #[test]
    fn a_refused_key_is_not_repeated() {
        let error = Keys::parse("\nhunter22").err().unwrap().to_string();
        assert!(error.starts_with("line 2 is not a key") && !error.contains("hunter"), "{error}");
        assert!(Keys::parse("# none\n").is_err());
    }

    proptest! {
        #[test]
        fn no_changed_or_shortened_object_opens(chunks in vec(vec(any::<u8>(), 0..40), 0..4), bit in 0..8) {
            let (object, keys) = (sealed(&chunks), keys(&[1]));
            prop_assert_eq!(keys.open("a", &object).unwrap(), chunks);
            for at in 0..object.len() {
                let mut changed = object.to_vec();
                changed[at] ^= 1_u8 << bit;
                prop_assert!(keys.open("a", &changed).is_err() && keys.open("a", &object[..at]).is_err());
            }
        }

        #[test]
        fn a_sealed_chunk_of_any_content_takes_bounded_memory(size in 0_u32..30_000, rest in vec(any::<u8>(), 0..60)) {
            let mut sealer = keys(&[1]).seal("a", &Random::seeded(1));
            sealer.push_sealed([&size.to_le_bytes()[..], &rest[..]].concat());
            let opened = keys(&[1]).open("a", &sealer.finish()).unwrap_or_default();
            prop_assert!(opened.concat().len() <= rest.len() * COMPRESSION_MAX);
        }
    }
}
