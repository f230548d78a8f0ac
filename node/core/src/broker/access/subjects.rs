//! Gives a certificate's subject one canonical form, however its distinguished name is spelled (RFC 2253).

use std::fmt::Write as _;

/// The attribute types that have names, in Java or OpenSSL. The first name of each is the canonical one.
const TYPES: [(&str, &[&str]); 18] = [
    ("2.5.4.3", &["CN"]),
    ("2.5.4.4", &["SURNAME", "SN"]),
    ("2.5.4.5", &["SERIALNUMBER"]),
    ("2.5.4.6", &["C"]),
    ("2.5.4.7", &["L"]),
    ("2.5.4.8", &["ST", "S"]),
    ("2.5.4.9", &["STREET"]),
    ("2.5.4.10", &["O"]),
    ("2.5.4.11", &["OU"]),
    ("2.5.4.12", &["T", "TITLE"]),
    ("2.5.4.17", &["POSTALCODE"]),
    ("2.5.4.42", &["GIVENNAME", "GN"]),
    ("2.5.4.43", &["INITIALS"]),
    ("2.5.4.44", &["GENERATION", "GENERATIONQUALIFIER"]),
    ("2.5.4.46", &["DNQ", "DNQUALIFIER"]),
    ("0.9.2342.19200300.100.1.1", &["UID"]),
    ("0.9.2342.19200300.100.1.25", &["DC"]),
    ("1.2.840.113549.1.9.1", &["EMAILADDRESS", "EMAIL", "E"]),
];

// DER's tags of the strings that are not UTF-8 or a part of it.
const TELETEX_STRING: u8 = 0x14;
const BMP_STRING: u8 = 0x1e;

/// A parsed distinguished name: its parts in order, each a sorted set of `TYPE=value` with the value escaped.
pub(super) struct DistinguishedName(Vec<Vec<String>>);

impl DistinguishedName {
    /// Ignores spaces around separators and the case of types. Values may be escaped, quoted, or DER in hex.
    pub(super) fn parse(mut text: &str) -> Option<Self> {
        let mut parts = vec![Vec::new()];
        loop {
            let (kind, rest) = text.split_once('=')?;
            let (kind, (value, rest)) =
                (attribute_type(kind)?, attribute_value(rest.trim_start_matches(' '))?);
            let part = parts.last_mut()?;
            part.push(format!("{kind}={value}"));
            let mut rest = rest.trim_start_matches(' ').chars();
            match rest.next() {
                None => break,
                Some('+') => {}
                Some(',' | ';') => parts.push(Vec::new()),
                Some(_) => return None,
            }
            text = rest.as_str();
        }
        for part in &mut parts {
            part.sort_unstable();
        }
        Some(Self(parts))
    }

    /// Whether a text has an attribute of a known type, also in OpenSSL's form with slashes or behind a label.
    pub(super) fn is_meant(text: &str) -> bool {
        let mut kinds =
            text.split_inclusive([',', ';', '+', '/', '=']).filter_map(|word| word.strip_suffix('='));
        kinds.any(|kind| attribute_type(kind).is_some())
    }

    /// Returns the canonical form, which has no control characters.
    pub(super) fn canonical(&self) -> String {
        self.0.iter().map(|part| part.join("+")).collect::<Vec<_>>().join(",")
    }

    /// Whether it has one common name, and that is this one.
    pub(super) fn has_common_name(&self, name: &str) -> bool {
        self.common_names().eq([escaped(name).as_str()])
    }

    pub(super) fn common_names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().flatten().filter_map(|attribute| attribute.strip_prefix("CN="))
    }

    /// Whether a value is a lone star, which its author takes for a wildcard.
    pub(super) fn has_wildcard(&self) -> bool {
        self.0.iter().flatten().any(|attribute| attribute.ends_with("=*"))
    }
}

fn attribute_type(text: &str) -> Option<String> {
    let text = text.trim_matches(' ').to_ascii_uppercase();
    let text = text.strip_prefix("OID.").unwrap_or(&text);
    if let Some((_, names)) = TYPES.iter().find(|(oid, names)| *oid == text || names.contains(&text)) {
        return Some(names[0].to_owned());
    }
    let is_number = |arc: &str| !arc.is_empty() && arc.bytes().all(|byte| byte.is_ascii_digit());
    (text.contains('.') && text.split('.').all(is_number)).then(|| text.to_owned())
}

/// Returns the value with which a text begins, in its canonical form, and the rest.
fn attribute_value(text: &str) -> Option<(String, &str)> {
    if let Some(text) = text.strip_prefix('#') {
        let (hex, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_hexdigit).count());
        let der: Vec<_> = hex.as_bytes().chunks(2).map(hex_byte).collect::<Option<_>>()?;
        let other = || format!("#{}", hex.to_ascii_lowercase());
        return (!der.is_empty()).then(|| (der_string(&der).map_or_else(other, |text| escaped(&text)), rest));
    }
    let (is_quoted, text) = text.strip_prefix('"').map_or((false, text), |text| (true, text));
    let (bytes, mut value, mut at, mut significant) = (text.as_bytes(), Vec::new(), 0, 0);
    loop {
        match (bytes.get(at), is_quoted) {
            (None, true) => return None,
            (None | Some(b',' | b';' | b'+'), false) | (Some(b'"'), true) => break,
            (Some(b'\\'), _) => {
                let (byte, length) = match bytes.get(at + 1..at + 3).and_then(hex_byte) {
                    Some(byte) => (byte, 3),
                    None => (*bytes.get(at + 1).filter(|byte| !byte.is_ascii_alphanumeric())?, 2),
                };
                value.push(byte);
                (at, significant) = (at + length, value.len());
            }
            (Some(&byte), _) => {
                value.push(byte);
                at += 1;
                if is_quoted || byte != b' ' {
                    significant = value.len();
                }
            }
        }
    }
    Some((escaped(str::from_utf8(&value[..significant]).ok()?), &text[at + usize::from(is_quoted)..]))
}

fn hex_byte(digits: &[u8]) -> Option<u8> {
    let [high, low] = <[u8; 2]>::try_from(digits).ok()?.map(|digit| char::from(digit).to_digit(16));
    u8::try_from(high? * 16 + low?).ok()
}

/// Decodes a value of one of DER's string types.
fn der_string(der: &[u8]) -> Option<String> {
    let (tag, length, content) = match der {
        [tag, length @ 0..=0x7f, content @ ..] | [tag, 0x81, length, content @ ..] => {
            (*tag, usize::from(*length), content)
        }
        [tag, 0x82, high, low, content @ ..] => {
            (*tag, usize::from(u16::from_be_bytes([*high, *low])), content)
        }
        _ => return None,
    };
    match (tag, content.as_chunks()) {
        _ if content.len() != length => None,
        (0x0c | 0x12 | 0x13 | 0x16 | 0x1a, _) => String::from_utf8(content.to_vec()).ok(),
        (TELETEX_STRING, _) => Some(content.iter().copied().map(char::from).collect()),
        (BMP_STRING, (units, [])) => {
            char::decode_utf16(units.iter().copied().map(u16::from_be_bytes)).map(Result::ok).collect()
        }
        _ => None,
    }
}

fn escaped(value: &str) -> String {
    let mut text = String::new();
    for (at, char) in value.char_indices() {
        if char.is_control() {
            for byte in char.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(text, "\\{byte:02X}");
            }
            continue;
        }
        let is_outer_space = char == ' ' && (at == 0 || at + 1 == value.len());
        if is_outer_space || ",+\"\\<>;=#".contains(char) {
            text.push('\\');
        }
        text.push(char);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> Option<String> {
        DistinguishedName::parse(text).map(|name| name.canonical())
    }

    #[test]
    fn the_spellings_of_a_name_are_equal_and_other_names_are_not() {
        let names: [&[&str]; 9] = [
            &["CN=a,OU=pay", "cn=a, ou = pay ", "CN=a;OU=pay", "2.5.4.3=#0c0161,OID.2.5.4.11=#1303706179"],
            &["CN=a,OU=Pay"],
            &["OU=pay,CN=a"],
            &["CN=a+OU=pay", "OU=pay + CN=a"],
            &[r"CN=a\,OU\=pay", r#"CN="a,OU=pay""#, r"CN=a\2cOU=pay"],
            &[r"CN=a\ ,OU=pay", r#"CN="a " ,OU=pay"#],
            &["CN=ö", r"CN=\C3\B6", "CN=#1401f6", "CN=#1E0200F6"],
            &["EMAILADDRESS=a@b", "emailAddress=a@b", "1.2.840.113549.1.9.1=#1603614062"],
            &[r"1.2.3=#02010a+CN=\0A", "1.2.3=#02010A+CN=#0c010a"],
        ];
        for spellings in names {
            for spelling in spellings {
                assert_eq!(canonical(spelling).as_deref(), Some(spellings[0]), "{spelling}");
            }
        }
        for malformed in
            ["", "ann", "CN=a,", "CN=a,b", "XY=a", "CN=#0", "CN=\"a", "CN=\"a\"b", r"CN=a\", r"CN=\ff"]
        {
            assert_eq!(canonical(malformed), None, "{malformed}");
        }
    }
}
