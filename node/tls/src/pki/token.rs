//! The join token of a cluster with TLS: all that a new node needs in order to find the cluster and to trust it.
//!
//! After [`PREFIX`] comes base64url, which needs no quoting in a shell, a URL or YAML. It holds the CA's fingerprint,
//! then the secret, the node's URI and the members' addresses with spaces between them, and a CRC-32C of all that.

use std::{borrow::Cow, fmt};

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};

use super::{Fingerprint, NodeName, PkiError};

/// Tells such a token from that of a cluster without TLS, which is only the secret, in hexadecimal digits.
const PREFIX: &str = "skein1_";

/// The longest token: more than the addresses of seven members take.
const BYTES_MAX: usize = 8_192;

/// The content of a join token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The secret that identifies the invitation in the catalog.
    pub secret: String,
    /// The fingerprint of the CA that signs the members' certificates.
    pub ca: Fingerprint,
    /// The cluster, and the id that the node is invited with.
    pub name: NodeName,
    /// Where the members are reached by other nodes, as `host:port`.
    pub members: Vec<String>,
}

impl JoinToken {
    /// Returns the token as text.
    pub fn encode(&self) -> String {
        let text = format!("{} {} {}", self.secret, self.name.uri(), self.members.join(" "));
        let mut bytes = [&self.ca[..], text.as_bytes()].concat();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Reads a token, and ignores the white space that wrapped lines and files add. `None` for the token of a cluster
    /// without TLS.
    ///
    /// # Errors
    /// If it is cut off or changed.
    pub fn decode(text: &str) -> Result<Option<Self>, PkiError> {
        if text.len() > BYTES_MAX {
            return Err(PkiError::Token);
        }
        let text: String = text.split_whitespace().collect();
        let Some(encoded) = text.strip_prefix(PREFIX) else { return Ok(None) };
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok();
        bytes.as_deref().and_then(Self::from_bytes).map(Some).ok_or(PkiError::Token)
    }

    /// Returns the secret of a token of either kind.
    ///
    /// # Errors
    /// See [`decode`](Self::decode).
    pub fn secret_of(text: &str) -> Result<Cow<'_, str>, PkiError> {
        Ok(Self::decode(text)?.map_or_else(|| text.trim().into(), |token| token.secret.into()))
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (content, checksum) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(content).to_be_bytes() != *checksum {
            return None;
        }
        let (ca, text) = content.split_first_chunk::<32>()?;
        let mut words = str::from_utf8(text).ok()?.split_whitespace();
        let (secret, name) = (words.next()?.to_owned(), NodeName::from_uri(words.next()?)?);
        Some(Self { secret, ca: *ca, name, members: words.map(str::to_owned).collect() })
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("JoinToken").field("name", &self.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_pasting_and_shows_damage() {
        let token = JoinToken {
            secret: "c0ffee".to_owned(),
            ca: [0xfb; 32],
            name: NodeName::from_uri("skein://shop/node/4").unwrap(),
            members: vec!["one:7301".to_owned(), "[::1]:7302".to_owned()],
        };
        let text = token.encode();
        assert!(text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{text}");
        let wrapped = format!(" {}\r\n  {}\n", &text[..50], &text[50..]);
        assert_eq!(JoinToken::decode(&wrapped).unwrap().as_ref(), Some(&token));
        for end in PREFIX.len()..text.len() {
            assert!(JoinToken::decode(&text[..end]).is_err(), "cut at {end}");
        }
        assert!(JoinToken::decode(&text.replacen("-_v7", "-_v8", 1)).is_err());
        assert_eq!(JoinToken::decode("c0ffee").unwrap(), None);
        for either in [text.as_str(), "c0ffee\n"] {
            assert_eq!(JoinToken::secret_of(either).unwrap(), "c0ffee");
        }
        assert!(!format!("{token:?}").contains("c0ffee"));
    }
}
