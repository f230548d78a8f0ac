//! Tests of logins with a JWT, and of the file with the key set.

use std::{path::Path, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    hmac,
    rand::SystemRandom,
    signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use skein_node_config::AuthConfig;
use skein_node_core::broker::{AccessCommand, Catalog, Quota, Role};
use skein_node_env::{Env, disk::replace_text};
use skein_proto::features::FeatureLevel;
use tokio::time::{advance, sleep};

use super::{Fixture, START_S, assert_invalid, env};
use crate::Authenticator;

/// An RSA public key, and a JWT for each algorithm that OpenSSL signed with it. ring cannot generate RSA keys.
const RSA: &str = include_str!("rsa.json");

/// Longer than a change of the key set takes to be noticed. The paused clock stands still while the file is read.
const RELOAD: Duration = Duration::from_secs(2);

/// An issuer's key.
struct Signer(Ed25519KeyPair, String);

impl Signer {
    fn new(seed: u8) -> Self {
        Self(Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap(), format!("key {seed}"))
    }

    fn jwk(&self) -> Value {
        json!({"kty": "OKP", "crv": "Ed25519", "kid": self.1, "x": encode(self.0.public_key())})
    }

    fn sign(&self, claims: &Value) -> String {
        self.sign_with(&json!({"alg": "EdDSA", "kid": self.1}), claims)
    }

    fn sign_with(&self, header: &Value, claims: &Value) -> String {
        jwt(header, claims, |message| self.0.sign(message))
    }
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn jwt<S: AsRef<[u8]>>(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> S) -> String {
    let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    format!("{message}.{}", encode(sign(message.as_bytes())))
}

fn claims() -> Value {
    json!({"iss": "idp", "aud": "skein", "sub": "ann", "exp": START_S + 60})
}

fn with(mut object: Value, name: &str, value: Value) -> Value {
    object[name] = value;
    object
}

fn config(user_claim: Option<&str>) -> AuthConfig {
    let jwt =
        json!({ "issuer": "idp", "audience": "skein", "keys": "auth/keys.json", "user_claim": user_claim });
    serde_json::from_value(json!({ "jwt": jwt })).unwrap()
}

fn write(env: &Env, text: &str) {
    replace_text(env.disk().as_ref(), Path::new("auth"), "keys.json", text).unwrap();
}

fn key_set(keys: &[Value]) -> String {
    format!("{:#}", json!({ "keys": keys }))
}

async fn trusting(keys: &[Value]) -> Fixture {
    let env = env();
    write(&env, &key_set(keys));
    Fixture::new(env, &config(None)).await
}

#[tokio::test(start_paused = true)]
async fn every_rsa_algorithm_is_verified_unless_the_key_names_another() {
    let rsa: Value = serde_json::from_str(RSA).unwrap();
    let modulus = URL_SAFE_NO_PAD.decode(rsa["key"]["n"].as_str().unwrap()).unwrap();
    let with_leading_zero = with(rsa["key"].clone(), "n", encode([&[0], &modulus[..]].concat()).into());
    let any = trusting(&[with_leading_zero]).await;
    let only_rs256 = trusting(&[with(rsa["key"].clone(), "alg", "RS256".into())]).await;
    for algorithm in ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"] {
        let token = rsa["tokens"][algorithm].as_str().unwrap();
        assert_eq!(any.token(token).await.unwrap().method(), "jwt");
        assert_eq!(only_rs256.token(token).await.is_ok(), algorithm == "RS256");
        let signature = URL_SAFE_NO_PAD.decode(token.rsplit('.').next().unwrap()).unwrap();
        let forged = jwt(&json!({"alg": algorithm}), &claims(), |_| signature);
        assert_invalid(any.token(&forged).await, "signature");
    }
}

#[tokio::test(start_paused = true)]
async fn both_curves_are_verified() {
    let random = SystemRandom::new();
    for (name, curve, algorithm) in [
        ("ES256", "P-256", &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        ("ES384", "P-384", &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
    ] {
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).unwrap();
        let point = &key.public_key().as_ref()[1..];
        let (x, y) = point.split_at(point.len() / 2);
        let fixture = trusting(&[json!({"kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)})]).await;
        let header = json!({"alg": name, "kid": "a key without an id has any"});
        let token = jwt(&header, &claims(), |message| key.sign(&random, message).unwrap());
        assert!(fixture.token(&token).await.is_ok());
        let forged = jwt(&header, &claims(), |_| key.sign(&random, b"something else").unwrap());
        assert_invalid(fixture.token(&forged).await, "signature");
    }
}

#[tokio::test(start_paused = true)]
async fn the_key_decides_the_algorithm_and_the_header_only_picks_the_key() {
    let (signer, other) = (Signer::new(1), Signer::new(2));
    let (one, two) = (trusting(&[signer.jwk()]).await, trusting(&[signer.jwk(), other.jwk()]).await);
    let without_kid = signer.sign_with(&json!({"alg": "EdDSA"}), &claims());
    assert!(one.token(&without_kid).await.is_ok());
    assert_invalid(two.token(&without_kid).await, "does not name its key");
    assert!(two.token(&other.sign(&claims())).await.is_ok());

    let public_as_secret = hmac::Key::new(hmac::HMAC_SHA256, signer.0.public_key().as_ref());
    for (token, words) in [
        (other.sign(&claims()), "not in the node's key set"),
        (other.sign_with(&json!({"alg": "EdDSA", "jwk": other.jwk()}), &claims()), "signature"),
        (jwt(&json!({"alg": "HS256"}), &claims(), |text| hmac::sign(&public_as_secret, text)), "algorithm"),
        (jwt(&json!({"alg": "none"}), &claims(), |_| b""), "known algorithm"),
        (jwt(&json!({"alg": "EdDSA"}), &claims(), |_| b""), "signature"),
        (signer.sign_with(&json!({"alg": "ES256"}), &claims()), "algorithm"),
        (signer.sign_with(&json!({"alg": "EdDSA", "crit": ["x"], "x": 1}), &claims()), "malformed"),
        (signer.sign(&json!(["claims"])), "malformed"),
        (signer.sign(&with(claims(), "groups", "g".repeat(20_000).into())), "longer than"),
        ("..".to_owned(), "neither"),
    ] {
        assert_invalid(one.token(&token).await, words);
    }
}

#[tokio::test(start_paused = true)]
async fn each_claim_is_checked() {
    let signer = Signer::new(1);
    let fixture = trusting(&[signer.jwk()]).await;
    let login = async |name, value| fixture.token(&signer.sign(&with(claims(), name, value))).await;
    for (name, value) in [
        ("aud", json!(["other", "skein"])),
        ("exp", json!(START_S as f64 - 9.5)),
        ("exp", json!(u64::MAX)),
        ("nbf", json!(START_S + 10)),
    ] {
        assert!(login(name, value).await.is_ok(), "{name}");
    }
    for (name, value, words) in [
        ("iss", json!("idp/"), r#"issuer of the JWT is not "idp""#),
        ("iss", json!(["idp"]), r#"claim "iss""#),
        ("aud", json!("other"), r#"audience of the JWT is not "skein""#),
        ("aud", json!([]), "audience"),
        ("aud", json!(["skein", 1]), r#"claim "aud""#),
        ("exp", json!(START_S - 10), "expired"),
        ("exp", json!(-1), "expired"),
        ("exp", json!("9999999"), r#"claim "exp""#),
        ("nbf", json!(START_S + 11), "not valid yet"),
        ("nbf", json!("0"), r#"claim "nbf""#),
        ("sub", json!(1), r#"claim "sub""#),
        ("sub", json!("eve"), "does not exist"),
    ] {
        assert_invalid(login(name, value).await, words);
    }
    for name in ["iss", "aud", "exp", "sub"] {
        let mut claims = claims();
        claims.as_object_mut().unwrap().remove(name);
        assert_invalid(
            fixture.token(&signer.sign(&claims)).await,
            &format!("{name:?} of the JWT is missing"),
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_configured_claim_names_the_user_until_the_jwt_expires() {
    let (signer, env) = (Signer::new(1), env());
    write(&env, &key_set(&[signer.jwk()]));
    let fixture = Fixture::new(env, &config(Some("preferred_username"))).await;
    let token = signer.sign(&with(claims(), "preferred_username", "bob".into()));
    let login = fixture.token(&token).await.unwrap();
    assert_eq!(&**login.name(), "bob");
    advance(Duration::from_secs(70)).await;
    assert_invalid(fixture.check(&login), "expired");
    assert_invalid(fixture.token(&token).await, "expired");
}

#[tokio::test(start_paused = true)]
async fn a_changed_key_set_ends_the_logins_of_removed_keys_and_a_bad_one_changes_nothing() {
    let (old, new) = (Signer::new(1), Signer::new(2));
    let fixture = trusting(&[old.jwk()]).await;
    let of_old = fixture.token(&old.sign(&claims())).await.unwrap();
    let change = async |text: &str| {
        write(&fixture.env, text);
        sleep(RELOAD).await;
    };
    change(&key_set(&[new.jwk(), old.jwk()])).await;
    let of_new = fixture.token(&new.sign(&claims())).await.unwrap();
    change(r#"{"keys": ["#).await;
    assert!(fixture.check(&of_old).is_ok() && fixture.check(&of_new).is_ok());

    change(&key_set(&[new.jwk(), with(Signer::new(3).jwk(), "kid", old.1.clone().into())])).await;
    assert_invalid(fixture.check(&of_old), "removed");
    assert_invalid(fixture.token(&old.sign(&claims())).await, "signature");
    assert!(fixture.check(&of_new).is_ok());
    change(&key_set(&[])).await;
    assert_invalid(fixture.check(&of_new), "removed");
}

#[tokio::test(start_paused = true)]
async fn a_key_set_is_read_as_issuers_write_it() {
    let (signer, env) = (Signer::new(1), env());
    let rsa = serde_json::from_str::<Value>(RSA).unwrap()["key"].clone();
    let keys = key_set(&[
        with(rsa.clone(), "use", "enc".into()),
        with(rsa.clone(), "alg", "RSA-OAEP".into()),
        with(rsa.clone(), "key_ops", json!(["wrapKey"])),
        with(rsa, "n", encode([0xff; 128]).into()),
        json!({"kty": "oct", "k": "c2VjcmV0"}),
        json!({"kty": "EC", "crv": "P-521", "x": "AA", "y": "AA"}),
        json!({"kty": "AKP", "alg": "ML-DSA-44"}),
        with(with(signer.jwk(), "use", "sig".into()), "x5c", json!(["MIIC"])),
    ]);
    write(&env, &format!("\u{feff}{}\r\n", keys.replace('\n', "\r\n")));
    let fixture = Fixture::new(env, &config(None)).await;
    // Without `kid`, this passes only if all other keys are ignored.
    assert!(fixture.token(&signer.sign_with(&json!({"alg": "EdDSA"}), &claims())).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_key_set_that_cannot_be_used_is_refused_at_the_start() {
    let env = env();
    let refusal = |config| Authenticator::new(&env, &config).err().unwrap().to_string();
    assert!(refusal(config(None)).starts_with("auth.jwt.keys: auth/keys.json cannot be used"));
    assert!(refusal(config(Some(""))).starts_with("auth.jwt.user_claim is empty"));
    for (text, words) in [
        ("-----BEGIN PUBLIC KEY-----".to_owned(), "not a JSON Web Key Set"),
        (Signer::new(1).jwk().to_string(), r#"no list "keys""#),
        (key_set(&[json!({"kty": "oct", "k": "c2VjcmV0"})]), "no key for signatures"),
        (key_set(&[json!({"kty": "RSA", "e": "AQAB"})]), r#"key 1 is malformed: its "n""#),
        (key_set(&[with(Signer::new(1).jwk(), "x", "AA".into())]), "not 32 bytes"),
        (" ".repeat((1 << 20) + 1), "larger than"),
    ] {
        write(&env, &text);
        let sentence = refusal(config(None));
        assert!(sentence.contains(words), "{sentence}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_algorithm_may_be_called_ed25519_in_the_jwt_and_in_the_key() {
    let signer = Signer::new(1);
    for of_key in ["EdDSA", "Ed25519"] {
        let fixture = trusting(&[with(signer.jwk(), "alg", of_key.into())]).await;
        for of_jwt in ["EdDSA", "Ed25519"] {
            assert!(fixture.token(&signer.sign_with(&json!({"alg": of_jwt}), &claims())).await.is_ok());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_odd_key_is_skipped_and_reported_while_the_rest_of_the_set_takes_effect() {
    let (old, new) = (Signer::new(1), Signer::new(2));
    let short = encode([1; 31]);
    for odd in [
        json!({"kty": "EC", "crv": "P-256", "x": short, "y": short}),
        json!({"kty": "EC", "crv": "P-521", "x": "AA", "y": "AA"}),
        json!({"kty": "RSA", "n": "not base64!", "e": "AQAB"}),
        json!({"kty": "RSA", "n": encode([0xff; 128]), "e": "AQAB"}),
        json!({"kid": "no type"}),
        json!("no object"),
        with(old.jwk(), "x", 7.into()),
        with(old.jwk(), "alg", "RS256".into()),
    ] {
        let fixture = trusting(&[odd.clone(), old.jwk()]).await;
        let of_old = fixture.token(&old.sign(&claims())).await.unwrap();
        let fault =
            || (fixture.authenticator.key_set_warning(), fixture.authenticator.key_set_faulty().get());
        assert!(matches!(fault(), (Some(warning), 1) if warning.contains("key 1 is")), "{odd}");

        write(&fixture.env, &key_set(&[new.jwk(), odd.clone()]));
        sleep(RELOAD).await;
        assert_invalid(fixture.check(&of_old), "removed");
        assert!(fixture.token(&new.sign(&claims())).await.is_ok(), "{odd}");
        assert!(matches!(fault(), (Some(warning), 1) if warning.contains("key 2 is")), "{odd}");

        write(&fixture.env, &key_set(&[odd]));
        sleep(RELOAD).await;
        assert!(fixture.token(&new.sign(&claims())).await.is_err());
        assert!(fault().0.unwrap().contains("no JWT is accepted"));
        write(&fixture.env, &key_set(&[new.jwk()]));
        sleep(RELOAD).await;
        assert_eq!(fault(), (None, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_share_an_id_all_verify() {
    let (one, mut other) = (Signer::new(1), Signer::new(2));
    other.1.clone_from(&one.1);
    let fixture = trusting(&[one.jwk(), other.jwk()]).await;
    for signer in [one, other] {
        assert!(fixture.token(&signer.sign(&claims())).await.is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_stays_broken_keeps_no_key_valid() {
    let signer = Signer::new(1);
    let token = signer.sign(&with(claims(), "exp", json!(START_S + 3_600)));
    for broken in [Some(""), Some("<html>"), Some(r#"{"error": 503}"#), Some("[]"), None] {
        let fixture = trusting(&[signer.jwk()]).await;
        let login = fixture.token(&token).await.unwrap();
        match broken {
            Some(text) => write(&fixture.env, text),
            None => fixture.env.disk().remove(Path::new("auth/keys.json")).unwrap(),
        }
        sleep(Duration::from_secs(20)).await;
        assert!(fixture.check(&login).is_ok() && fixture.authenticator.key_set_warning().is_some());
        // Another broken content does not begin the time anew.
        write(&fixture.env, "{");
        sleep(Duration::from_secs(12)).await;
        assert_invalid(fixture.check(&login), "removed");

        write(&fixture.env, &key_set(&[signer.jwk()]));
        sleep(RELOAD).await;
        assert!(fixture.token(&token).await.is_ok() && fixture.authenticator.key_set_warning().is_none());
        write(&fixture.env, r#"{"keys": null}"#);
        sleep(RELOAD).await;
        assert!(fixture.token(&token).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_ends_with_its_subject_and_a_refusal_has_the_command_that_allows_it() {
    let (signer, mut catalog) = (Signer::new(1), Catalog::held_at(FeatureLevel::LOGIN_RECORDS));
    let mut fixture = trusting(&[signer.jwk()]).await;
    let of = |subject: &str| signer.sign(&with(claims(), "sub", subject.into()));
    let give = |subject: &str| AccessCommand::SetJwtSubjects {
        user: "admin".into(),
        subjects: [subject.to_owned()].into(),
    };
    let (name, role, quota) = ("admin".to_owned(), Role::Admin, Quota::default());
    catalog.change_users([AccessCommand::CreateUser { name, role, password: None, quota }, give("id:1")]);
    fixture.access = Arc::clone(catalog.access());
    let login = fixture.token(&of("id:1")).await.unwrap();
    for (subject, advice) in [
        ("admin", "`skein user jwt add admin admin`"),
        ("eve", "`skein user create --no-password eve`"),
        ("system:serviceaccount:a:b", "--no-password --jwt-subject=system:serviceaccount:a:b a.b`"),
        ("-x|it's:$y", r"--jwt-subject='-x|it'\''s:$y' -- '-x|it'\''s.$y'`"),
        ("a\nb", "without control characters"),
    ] {
        assert_invalid(fixture.token(&of(subject)).await, advice);
    }
    catalog.change_users([give("id:2")]);
    fixture.access = Arc::clone(catalog.access());
    assert_invalid(fixture.check(&login), "taken away");
    assert_invalid(fixture.token(&of("id:1")).await, "does not exist");
}
