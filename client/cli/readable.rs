//! Formats a body for a terminal: text with its control characters escaped, other bytes in hexadecimal, gzip unpacked.

use std::io::Read as _;

use flate2::read::MultiGzDecoder;

use crate::text::visible_lines;

/// More than anyone reads in a terminal. A small body can unpack to a thousand times its size.
const UNPACKED_BYTES_MAX: usize = 1 << 20;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// As in `hexdump -C`; a row fits 80 columns.
const ROW_BYTES: usize = 16;

pub(crate) fn body(bytes: &[u8]) -> String {
    let Some(mut unpacked) = gunzip(bytes) else { return text_or_hex(bytes) };
    let is_cut = unpacked.len() > UNPACKED_BYTES_MAX;
    if is_cut {
        // Half a character would make a text look binary.
        let half = std::str::from_utf8(&unpacked[..UNPACKED_BYTES_MAX]).err();
        let half = half.filter(|error| error.error_len().is_none());
        unpacked.truncate(half.map_or(UNPACKED_BYTES_MAX, |error| error.valid_up_to()));
    }
    let part = if is_cut { "only the first " } else { "" };
    format!("(gzip, {part}{} bytes unpacked)\n{}", unpacked.len(), text_or_hex(&unpacked))
}

/// Unpacks up to one byte more than is shown. `None` unless the bytes are valid gzip that far.
fn gunzip(bytes: &[u8]) -> Option<Vec<u8>> {
    if !bytes.starts_with(&GZIP_MAGIC) {
        return None;
    }
    let mut unpacked = Vec::new();
    MultiGzDecoder::new(bytes).take(UNPACKED_BYTES_MAX as u64 + 1).read_to_end(&mut unpacked).ok()?;
    Some(unpacked)
}

fn text_or_hex(bytes: &[u8]) -> String {
    // Protobuf and the like are often valid UTF-8. Logs have bells and escape sequences.
    let is_binary = |c: char| c.is_ascii_control() && !"\t\n\r\x07\x1b".contains(c);
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_binary) => {
            text.split('\t').map(visible_lines).collect::<Vec<_>>().join("\t")
        }
        _ => bytes.chunks(ROW_BYTES).enumerate().map(hex_row).collect::<Vec<_>>().join("\n"),
    }
}

fn hex_row((row, bytes): (usize, &[u8])) -> String {
    let hex = bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(" ");
    let letter = |byte: &u8| if (b' '..=b'~').contains(byte) { char::from(*byte) } else { '.' };
    let text: String = bytes.iter().map(letter).collect();
    format!("{:08x}  {hex:columns$} |{text}|", row * ROW_BYTES, columns = 3 * ROW_BYTES)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::GzEncoder};

    use super::*;

    fn gzip(text: &str) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn text_is_escaped_and_other_bytes_have_text_beside_them() {
        assert_eq!(body(b"a\tb\n\x1b]0;t\x07\xc3\xbc"), "a\tb\n\\u{1b}]0;t\\u{7}ü");
        let first = "00000000  63 61 66 e9 20 61 75 20 6c 61 69 74 1b 61 62 63  |caf. au lait.abc|";
        assert_eq!(body(b"caf\xe9 au lait\x1babcd"), format!("{first}\n00000010  64{} |d|", " ".repeat(46)));
        assert!(body(b"\x08\x01").starts_with("00000000  08 01"));
    }

    #[test]
    fn gzip_is_unpacked_within_a_bound() {
        let packed = gzip("[73314510714175489]");
        assert_eq!(body(&packed), "(gzip, 19 bytes unpacked)\n[73314510714175489]");
        assert!(body(&packed[..packed.len() - 1]).starts_with("00000000  1f 8b"));
        let large = body(&gzip(&"注".repeat(UNPACKED_BYTES_MAX)));
        assert!(large.starts_with("(gzip, only the first 1048575 bytes unpacked)\n注"));
    }
}
