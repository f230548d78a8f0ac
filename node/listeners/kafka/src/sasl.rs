//! The messages of the SASL mechanisms: PLAIN (RFC 4616), SCRAM (RFC 5802) and OAUTHBEARER (RFC 7628).

use base64::{Engine as _, engine::general_purpose::STANDARD};
use skein_node_auth::{
    Credentials,
    scram::{self, Challenge},
};
use skein_node_config::{LoginMethod, Logins};
use skein_proto::limits;

/// With PLAIN, the user whose password is an API token or a JWT.
const TOKEN_USER: &str = "$token";

/// The longest message. JWTs that list many groups reach 8 KiB.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mechanism {
    Plain,
    Scram(scram::Mechanism),
    OAuthBearer,
}

/// A client's claimed identity and requested namespace.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) credentials: Credentials,
    pub(super) namespace: Option<String>,
}

/// A message that does not follow its mechanism. Nothing of it is quoted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the SASL message is malformed: {0}")]
pub(super) struct MalformedSasl(&'static str);

/// A SCRAM exchange after the client's first message.
pub(super) struct ScramExchange {
    gs2_header: String,
    client_first_bare: String,
    user: String,
    namespace: Option<String>,
    nonce: String,
}

/// The same after the server's.
pub(super) struct ChallengedExchange {
    exchange: ScramExchange,
    challenge: Challenge,
    server_first: String,
}

impl Mechanism {
    const ALL: [(&str, Self); 4] = [
        ("PLAIN", Self::Plain),
        ("SCRAM-SHA-256", Self::Scram(scram::Mechanism::Sha256)),
        ("SCRAM-SHA-512", Self::Scram(scram::Mechanism::Sha512)),
        ("OAUTHBEARER", Self::OAuthBearer),
    ];

    /// Returns the mechanisms that can carry any of these logins, with their names.
    pub(super) fn offered(logins: Logins) -> impl Iterator<Item = (&'static str, Self)> {
        Self::ALL.into_iter().filter(move |(_, mechanism)| match mechanism {
            Self::Plain => logins.allows_plain(),
            Self::Scram(_) => logins.allows(LoginMethod::Scram),
            Self::OAuthBearer => logins.allows_bearer(),
        })
    }
}

pub(super) fn plain(message: &[u8]) -> Result<Claim, MalformedSasl> {
    let [acting_as, name, password] = text(message)?.split('\0').collect::<Vec<_>>()[..] else {
        return Err(MalformedSasl("PLAIN has three parts"));
    };
    let ((user, namespace), password) = (identity(name, acting_as)?, password.to_owned());
    let credentials = if user == TOKEN_USER {
        Credentials::Token(password)
    } else {
        Credentials::Password { user, password }
    };
    Ok(Claim { credentials, namespace })
}

/// The extension `namespace` chooses the namespace.
pub(super) fn bearer(message: &[u8]) -> Result<Claim, MalformedSasl> {
    let pairs = text(message)?.split('\u{1}').skip(1);
    let value = |key: &str| pairs.clone().find_map(|pair| pair.strip_prefix(key));
    let authorization =
        value("auth=").and_then(|value| Credentials::from_authorization(value.as_bytes()).ok());
    let credentials = authorization.filter(|credentials| matches!(credentials, Credentials::Token(_)));
    let credentials = credentials.ok_or(MalformedSasl("it has no bearer token"))?;
    Ok(Claim { credentials, namespace: value("namespace=").map(name).transpose()? })
}

impl ScramExchange {
    pub(super) fn begin(message: &[u8]) -> Result<Self, MalformedSasl> {
        let message = text(message)?;
        let ["n" | "y", acting_as, bare] = message.splitn(3, ',').collect::<Vec<_>>()[..] else {
            return Err(MalformedSasl("it must begin with `n,,`; there is no channel binding"));
        };
        let mut attributes = bare.split(',');
        let mut next = |key| attributes.next().and_then(|attribute| attribute.strip_prefix(key));
        let (name, nonce) = next("n=").zip(next("r=")).ok_or(MalformedSasl("it needs a name and a nonce"))?;
        let unescape = |name: &str| name.replace("=2C", ",").replace("=3D", "=");
        let (user, namespace) = identity(&unescape(name), &unescape(acting_as.trim_start_matches("a=")))?;
        let gs2_header = message[..message.len() - bare.len()].to_owned();
        Ok(Self { gs2_header, client_first_bare: bare.to_owned(), user, namespace, nonce: nonce.to_owned() })
    }

    pub(super) fn user(&self) -> &str {
        &self.user
    }

    pub(super) fn challenge(mut self, challenge: Challenge, server_nonce: &str) -> ChallengedExchange {
        self.nonce.push_str(server_nonce);
        let (salt, iterations) = (STANDARD.encode(challenge.salt()), challenge.iterations());
        ChallengedExchange {
            server_first: format!("r={},s={salt},i={iterations}", self.nonce),
            exchange: self,
            challenge,
        }
    }
}

impl ChallengedExchange {
    pub(super) fn server_first(&self) -> &str {
        &self.server_first
    }

    /// Returns the client's claim, and the server's last message. That must only be sent once the claim is verified.
    pub(super) fn finish(self, message: &[u8]) -> Result<(Claim, String), MalformedSasl> {
        let ScramExchange { gs2_header, client_first_bare, user, namespace, nonce } = self.exchange;
        let (without_proof, proof) =
            text(message)?.rsplit_once(",p=").ok_or(MalformedSasl("it has no proof"))?;
        let mut attributes = without_proof.split(',');
        let mut next = |key| attributes.next().and_then(|attribute| attribute.strip_prefix(key));
        // librdkafka before 2.6.1 puts its own nonce in front once more.
        let (binding, repeated) = (next("c="), next("r=").unwrap_or_default());
        if binding != Some(&STANDARD.encode(gs2_header)) || !repeated.ends_with(&nonce) {
            return Err(MalformedSasl("it belongs to another exchange"));
        }
        let proof = STANDARD.decode(proof).map_err(|_| MalformedSasl("its proof is not base64"))?;
        let auth_message = format!("{client_first_bare},{},{without_proof}", self.server_first);
        let signature = STANDARD.encode(self.challenge.server_signature(auth_message.as_bytes()));
        let credentials = Credentials::Scram(self.challenge.answered(user, auth_message, proof));
        Ok((Claim { credentials, namespace }, format!("v={signature}")))
    }
}

/// Splits `user` or `user:namespace`. No user has a colon in its name, and none acts as another.
fn identity(claimed: &str, acting_as: &str) -> Result<(String, Option<String>), MalformedSasl> {
    if !acting_as.is_empty() && acting_as != claimed {
        return Err(MalformedSasl("a user acts only as itself"));
    }
    let (user, namespace) =
        claimed.split_once(':').map_or((claimed, None), |(user, rest)| (user, Some(rest)));
    Ok((name(user)?, namespace.map(name).transpose()?))
}

fn name(text: &str) -> Result<String, MalformedSasl> {
    let valid = limits::is_valid_name(text).then(|| text.to_owned());
    valid.ok_or(MalformedSasl("a user or a namespace has 1 to 255 bytes, and no control characters"))
}

fn text(message: &[u8]) -> Result<&str, MalformedSasl> {
    let text = str::from_utf8(message).ok().filter(|text| text.len() <= MESSAGE_BYTES_MAX);
    text.ok_or(MalformedSasl("it is not UTF-8, or longer than 16 KiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_and_bearer_messages_name_a_user_or_a_token_and_a_namespace() {
        let claim = |credentials, namespace: Option<&str>| {
            Ok(Claim { credentials, namespace: namespace.map(Into::into) })
        };
        let ann = || Credentials::Password { user: "ann".to_owned(), password: "p:w".to_owned() };
        let token = || Credentials::Token("skein_1".to_owned());
        assert_eq!(plain(b"\0ann\0p:w"), claim(ann(), None));
        assert_eq!(plain(b"ann:a:b\0ann:a:b\0p:w"), claim(ann(), Some("a:b")));
        assert_eq!(plain(b"\0$token:shop\0skein_1"), claim(token(), Some("shop")));
        assert_eq!(
            bearer(b"n,,\x01auth=Bearer skein_1\x01namespace=shop\x01\x01"),
            claim(token(), Some("shop"))
        );
        for bad in [
            &b"admin\0ann\0pw"[..],
            b"\0ann",
            b"\0ann\0pw\0",
            b"\0\xff\0pw",
            b"\0ann:\x1f\0pw",
            b"\0\0pw",
            b"",
        ] {
            assert!(
                plain(bad).is_err() && bearer(bad).is_err() && ScramExchange::begin(bad).is_err(),
                "{bad:?}"
            );
        }
    }

    #[test]
    fn the_exchange_of_rfc_7677_goes_word_for_word() {
        let (hash, server_nonce) = (scram::Mechanism::Sha256, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0");
        let verifier = hash.derive("pencil", &STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap(), 4_096);
        let challenged = || {
            let exchange = ScramExchange::begin(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO").unwrap();
            exchange.challenge(Challenge::new(hash, verifier.clone()), server_nonce)
        };
        let nonce = format!("rOprNGfwEbeRWgbNEkqO{server_nonce}");
        assert_eq!(challenged().server_first(), format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let last = format!("c=biws,r={nonce},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        let (claim, signature) = challenged().finish(last.as_bytes()).unwrap();
        assert_eq!(signature, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert_eq!(claim.credentials.claimed_user(), Some("user"));
        for replayed in [last.replace("$k0", "$k1"), last.replace("biws", "eSws")] {
            assert!(challenged().finish(replayed.as_bytes()).is_err());
        }
        assert_eq!(ScramExchange::begin(b"n,,n=a=2Cb=3D2C:x,r=1").unwrap().user(), "a,b=2C");
        assert!(ScramExchange::begin(b"p=tls-unique,,n=user,r=1").is_err());
    }
}
