//! Reads a client's credentials from its SASL response.

use std::sync::Arc;

use skein_amqp::{Code, Exception, Field, Table};
use skein_node_auth::Credentials;
use skein_node_config::{LoginMethod, Logins};

/// Returns the mechanisms of a port for a client that has shown a certificate with this name, or none.
pub(super) fn mechanisms(logins: Logins, certificate: Option<&Arc<str>>) -> String {
    let admits_guest = logins.allows(LoginMethod::Anonymous);
    let takes_passwords = logins.allows_plain() || admits_guest;
    let mechanisms = [
        ("PLAIN AMQPLAIN", takes_passwords),
        ("ANONYMOUS", admits_guest),
        // If nothing else is offered, trying this tells a client that it lacks a certificate.
        ("EXTERNAL", certificate.is_some() || !takes_passwords),
    ];
    mechanisms
        .iter()
        .filter(|(_, is_offered)| *is_offered)
        .map(|(name, _)| *name)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Decodes a response. No exception quotes it.
pub(super) fn credentials(
    mechanism: &str,
    response: &[u8],
    certificate: Option<&Arc<str>>,
) -> Result<Credentials, Exception> {
    let pair = match (mechanism, certificate) {
        ("PLAIN", _) => plain(response),
        ("AMQPLAIN", _) => amqplain(response),
        // As with RabbitMQ, this stands for the guest, and is admitted where that is.
        ("ANONYMOUS", _) => Some((&b"guest"[..], &b"guest"[..])),
        ("EXTERNAL", Some(name)) => return Ok(Credentials::Certificate(Arc::clone(name))),
        ("EXTERNAL", None) => {
            return Err(refused(mechanism, "it needs a client certificate that a client_ca has signed"));
        }
        _ => {
            let explanation = format!("unknown authentication mechanism '{mechanism}'");
            return Err(Exception::new(Code::CommandInvalid, explanation));
        }
    };
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    let decoded = || Some(Credentials::Password { user: text(pair?.0)?, password: text(pair?.1)? });
    decoded().ok_or_else(|| refused(mechanism, "the response has no user and password in UTF-8"))
}

pub(super) fn refused(mechanism: &str, why: &str) -> Exception {
    let explanation = format!("Login was refused using authentication mechanism {mechanism}. Cause: {why}");
    Exception::new(Code::AccessRefused, explanation)
}

/// RFC 4616. A user acts only as itself.
fn plain(response: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = response.split(|byte| *byte == 0);
    let (acting_as, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    (parts.next().is_none() && (acting_as.is_empty() || acting_as == user)).then_some((user, password))
}

/// The entries of a table, without its length.
fn amqplain(response: &[u8]) -> Option<(&[u8], &[u8])> {
    let table = Table::parse(response)?;
    match (table.get(b"LOGIN")?, table.get(b"PASSWORD")?) {
        (Field::Text(user), Field::Text(password)) => Some((user, password)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mechanism_yields_its_credentials_or_a_refusal() {
        let ann = Ok(Credentials::Password { user: "ann".to_owned(), password: "pw".to_owned() });
        let name = Arc::from("ann");
        let read = |mechanism, response: &[u8], certificate| {
            credentials(mechanism, response, certificate).map_err(|exception| exception.code())
        };
        assert_eq!(read("PLAIN", b"\0ann\0pw", None), ann);
        assert_eq!(read("PLAIN", b"ann\0ann\0pw", Some(&name)), ann);
        assert_eq!(read("AMQPLAIN", b"\x05LOGINS\0\0\0\x03ann\x08PASSWORDS\0\0\0\x02pw", None), ann);
        assert_eq!(read("EXTERNAL", b"bob", Some(&name)), Ok(Credentials::Certificate(Arc::clone(&name))));
        assert_eq!(read("ANONYMOUS", b"trace", None), read("PLAIN", b"\0guest\0guest", None));
        for bad in [&b"admin\0ann\0pw"[..], b"\0ann", b"\0ann\0pw\0", b"\0\xff\0pw", b""] {
            for mechanism in ["PLAIN", "AMQPLAIN", "EXTERNAL"] {
                assert_eq!(read(mechanism, bad, None), Err(Code::AccessRefused));
            }
        }
        assert_eq!(read("CRAM-MD5", b"", None), Err(Code::CommandInvalid));
    }
}
