//! Describes and alters the SCRAM credentials of users.

use std::{collections::BTreeMap, ops::RangeInclusive};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        alter_user_scram_credentials_request::ScramCredentialUpsertion,
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_user_scram_credentials_response::{CredentialInfo, DescribeUserScramCredentialsResult},
    },
};
use skein_node_auth::scram::Mechanism;
use skein_node_service::listener::retry_while_unavailable;
use skein_proto::limits::is_valid_user_name;

use super::{
    call::Call,
    refusal::{AccessRefusal, status},
};

const SHA_256: i8 = 1;
const SHA_512: i8 = 2;

/// As in Kafka.
const ITERATIONS: RangeInclusive<i32> = 4_096..=16_384;

/// Clients make salts of up to 64 bytes.
const SALT_BYTES: RangeInclusive<usize> = 1..=256;

const BAD_NAME: &str = "a user's name has 1 to 255 bytes, without control characters or a colon";

pub(super) async fn describe_credentials(
    call: &Call<'_>,
    request: DescribeUserScramCredentialsRequest,
) -> DescribeUserScramCredentialsResponse {
    let mut response = DescribeUserScramCredentialsResponse::default();
    let users = scram_users(call).await;
    (response.error_code, response.error_message) = status(&users);
    let Ok(users) = users else { return response };
    let mut asked = by_user(request.users.into_iter().flatten().map(|user| (user.name, ())));
    if asked.is_empty() {
        asked = by_user(users.keys().map(|name| (StrBytes::from_string(name.clone()), ())));
    }
    for (name, once) in asked {
        let found = once.and_then(|()| users.get(name.as_str()).ok_or_else(no_credential));
        let mut result = DescribeUserScramCredentialsResult::default().with_user(name);
        (result.error_code, result.error_message) = status(&found);
        let infos = found.into_iter().flatten().map(|(mechanism, iterations)| {
            CredentialInfo::default()
                .with_mechanism(if *mechanism == Mechanism::Sha256 { SHA_256 } else { SHA_512 })
                .with_iterations(iterations.cast_signed())
        });
        response.results.push(result.with_credential_infos(infos.collect()));
    }
    response
}

pub(super) async fn alter_credentials(
    call: &Call<'_>,
    request: AlterUserScramCredentialsRequest,
) -> AlterUserScramCredentialsResponse {
    let users =
        match call.service.kafka().users().require_admin(call.context, "AlterUserScramCredentials").await {
            Ok(()) => scram_users(call).await,
            Err(error) => Err(error.into()),
        };
    let deletions = request.deletions.into_iter().map(|old| (old.name, (old.mechanism, None)));
    let upsertions = request.upsertions.into_iter().map(|new| (new.name.clone(), (new.mechanism, Some(new))));
    let mut response = AlterUserScramCredentialsResponse::default();
    for (name, change) in by_user(deletions.chain(upsertions)) {
        let altering = async {
            let user = users.as_ref().map_err(AccessRefusal::clone)?.get(name.as_str());
            alter_credential(call, &name, user.map(Vec::as_slice).unwrap_or_default(), change?).await
        };
        let mut result = AlterUserScramCredentialsResult::default();
        (result.error_code, result.error_message) = status(&altering.await);
        response.results.push(result.with_user(name));
    }
    response
}

async fn scram_users(call: &Call<'_>) -> Result<BTreeMap<String, Vec<(Mechanism, u32)>>, AccessRefusal> {
    call.service.kafka().catalog().refresh().await;
    Ok(call.service.kafka().users().scram_users(call.context).await?)
}

async fn alter_credential(
    call: &Call<'_>,
    name: &str,
    current: &[(Mechanism, u32)],
    (mechanism, new): (i8, Option<ScramCredentialUpsertion>),
) -> Result<(), AccessRefusal> {
    let unacceptable = |message| Err(AccessRefusal::new(ResponseError::UnacceptableCredential, message));
    let (mechanism, key_bytes) = match mechanism {
        _ if !is_valid_user_name(name) => return unacceptable(BAD_NAME),
        SHA_256 => (Mechanism::Sha256, 32),
        SHA_512 => (Mechanism::Sha512, 64),
        _ => {
            return Err(AccessRefusal::new(
                ResponseError::UnsupportedSaslMechanism,
                "the mechanism is unknown",
            ));
        }
    };
    let verifier = match new {
        Some(new) if !ITERATIONS.contains(&new.iterations) => {
            return unacceptable("use 4096 to 16384 iterations");
        }
        Some(new) if !SALT_BYTES.contains(&new.salt.len()) || new.salted_password.len() != key_bytes => {
            return unacceptable("a salt has 1 to 256 bytes, and a salted password as many as its hash");
        }
        Some(new) => {
            Some(mechanism.verifier(&new.salted_password, &new.salt, new.iterations.cast_unsigned()))
        }
        None if current.iter().any(|(has, _)| *has == mechanism) => None,
        None => return Err(no_credential()),
    };
    let set =
        || call.service.kafka().users().set_scram_credential(call.context, name, mechanism, verifier.clone());
    Ok(retry_while_unavailable(set).await?)
}

/// Like Kafka, refuses a user that a request names twice, even with different mechanisms.
fn by_user<T>(items: impl Iterator<Item = (StrBytes, T)>) -> BTreeMap<StrBytes, Result<T, AccessRefusal>> {
    let twice =
        || AccessRefusal::new(ResponseError::DuplicateResource, "a request may name each user only once");
    let mut by_user = BTreeMap::new();
    for (user, item) in items {
        by_user.entry(user).and_modify(|first| *first = Err(twice())).or_insert(Ok(item));
    }
    by_user
}

fn no_credential() -> AccessRefusal {
    AccessRefusal::new(ResponseError::ResourceNotFound, "the user has no such SCRAM credential")
}
