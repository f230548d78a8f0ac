//! Describes and alters the SCRAM credentials and the client quotas of users.

use std::{collections::BTreeMap, ops::RangeInclusive};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsResponse, DescribeClientQuotasRequest, DescribeClientQuotasResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        alter_client_quotas_request::EntryData as QuotaChange,
        alter_client_quotas_response as altered,
        alter_user_scram_credentials_request::ScramCredentialUpsertion,
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_client_quotas_response as described,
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

// The only entity type and key of a quota that nodes enforce.
const USER: &str = "user";
const PRODUCER_BYTE_RATE: &str = "producer_byte_rate";

// How a filter of quotas matches an entity's name.
const EXACT_NAME: i8 = 0;
const ANY_NAME: i8 = 2;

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

pub(super) async fn describe_quotas(
    call: &Call<'_>,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    call.service.kafka().catalog().refresh().await;
    let rates = call.service.kafka().users().publish_rates(call.context).await.map_err(AccessRefusal::from);
    let mut response = DescribeClientQuotasResponse::default();
    (response.error_code, response.error_message) = status(&rates);
    let is_match = |name: &str| match request.components.as_slice() {
        [] => !request.strict,
        [only] if only.entity_type.as_str() == USER => {
            only.match_type == ANY_NAME
                || (only.match_type, only._match.as_deref()) == (EXACT_NAME, Some(name))
        }
        _ => false,
    };
    let entries = rates.into_iter().flatten().filter(|(name, _)| is_match(name)).map(|(name, rate)| {
        let entity = described::EntityData::default()
            .with_entity_type(USER.into())
            .with_entity_name(Some(name.into()));
        let value =
            described::ValueData::default().with_key(PRODUCER_BYTE_RATE.into()).with_value(rate as f64);
        described::EntryData::default().with_entity(vec![entity]).with_values(vec![value])
    });
    response.with_entries(Some(entries.collect()))
}

pub(super) async fn alter_quotas(
    call: &Call<'_>,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let allowed = call
        .service
        .kafka()
        .users()
        .require_admin(call.context, "AlterClientQuotas")
        .await
        .map_err(AccessRefusal::from);
    let mut response = AlterClientQuotasResponse::default();
    for change in request.entries {
        let altering = async {
            allowed.clone()?;
            if let Some((user, rate)) = new_rate(&change)?.filter(|_| !request.validate_only) {
                retry_while_unavailable(|| {
                    call.service.kafka().users().set_publish_rate(call.context, user, rate)
                })
                .await?;
            }
            Ok(())
        };
        let mut entry = altered::EntryData::default();
        (entry.error_code, entry.error_message) = status(&altering.await);
        let entity = change.entity.into_iter().map(|part| {
            altered::EntityData::default()
                .with_entity_type(part.entity_type)
                .with_entity_name(part.entity_name)
        });
        response.entries.push(entry.with_entity(entity.collect()));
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

/// Returns a user and its rate, where 0 is no limit. `None` if the change only removes quotas that cannot exist.
fn new_rate(change: &QuotaChange) -> Result<Option<(&str, u64)>, AccessRefusal> {
    let invalid = |message| Err(AccessRefusal::new(ResponseError::InvalidRequest, message));
    let user = match change.entity.as_slice() {
        [only] if only.entity_type.as_str() == USER => only.entity_name.as_deref(),
        _ => None,
    };
    let mut new = None;
    for op in &change.ops {
        new = match user.filter(|_| op.key.as_str() == PRODUCER_BYTE_RATE) {
            None if op.remove => continue,
            None => return invalid("Skein enforces only producer_byte_rate, and only for a named user"),
            Some(user) if !is_valid_user_name(user) => return invalid(BAD_NAME),
            Some(_) if new.is_some() => return invalid("producer_byte_rate is given twice"),
            Some(user) if op.remove => Some((user, 0)),
            Some(user) if (1.0..=i64::MAX as f64).contains(&op.value) && op.value.fract() == 0.0 => {
                Some((user, op.value as u64))
            }
            Some(_) => return invalid("producer_byte_rate is a positive whole number"),
        };
    }
    Ok(new)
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
