//! Describes and alters client quotas, and holds Fetches to theirs.

use std::{collections::BTreeMap, time::Duration};

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
        DescribeClientQuotasResponse, alter_client_quotas_request::EntryData as QuotaChange,
        alter_client_quotas_response as altered, describe_client_quotas_request::ComponentData,
        describe_client_quotas_response as described,
    },
};
use skein_node_service::{
    kafka::{QuotaClient, QuotaEntity, Selector, Traffic},
    listener::retry_while_unavailable,
};
use tokio::time;

use super::{
    call::Call,
    refusal::{AccessRefusal, status},
};

// The types of entities that can have a quota.
const USER: &str = "user";
const CLIENT_ID: &str = "client-id";

// How a filter matches an entity's name.
const EXACT_NAME: i8 = 0;
const DEFAULT_NAME: i8 = 1;
const ANY_NAME: i8 = 2;

pub(super) async fn describe(
    call: &Call<'_>,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let kafka = call.service.kafka();
    kafka.catalog().refresh().await;
    let rates = kafka.quotas().describe(call.context).await.map_err(AccessRefusal::from);
    let mut response = DescribeClientQuotasResponse::default();
    (response.error_code, response.error_message) = status(&rates);
    let mut matching = BTreeMap::<_, Vec<_>>::new();
    for ((entity, traffic), rate) in rates.into_iter().flatten().filter(|((it, _), _)| is_match(&request, it))
    {
        let value = described::ValueData::default().with_key(traffic.key().into()).with_value(rate as f64);
        matching.entry(entity).or_default().push(value);
    }
    call.charge(3 * matching.len(), 0).await;
    let entries = matching.into_iter().map(|(entity, values)| {
        let parts = parts_of(&entity).map(|(kind, name)| {
            let name = name.map(|name| StrBytes::from_string(name.to_owned()));
            described::EntityData::default().with_entity_type(kind.into()).with_entity_name(name)
        });
        described::EntryData::default().with_entity(parts.collect()).with_values(values)
    });
    response.with_entries(Some(entries.collect()))
}

pub(super) async fn alter(call: &Call<'_>, request: AlterClientQuotasRequest) -> AlterClientQuotasResponse {
    let kafka = call.service.kafka();
    let allowed =
        kafka.users().require_admin(call.context, "AlterClientQuotas").await.map_err(AccessRefusal::from);
    let mut response = AlterClientQuotasResponse::default();
    for change in request.entries {
        let altering = async {
            allowed.clone()?;
            let Some((entity, rates)) = new_rates(&change)? else { return Ok(()) };
            retry_while_unavailable(|| {
                kafka.quotas().alter(call.context, &entity, &rates, request.validate_only)
            })
            .await?;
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

/// Waits until the client is within its quota, for at most `wait_max`. Returns how many bytes it may then get: a
/// second's worth, so that its debt stays short.
///
/// # Errors
/// Its throttle time, if it must get an answer without records, as from Kafka.
pub(super) async fn admit_fetch(call: &Call<'_>, wait_max: Duration) -> Result<usize, Duration> {
    let (quotas, client) = (call.service.kafka().quotas(), client_of(call, Traffic::Fetch));
    let Some(bytes_per_s) = quotas.rate(client) else { return Ok(usize::MAX) };
    let waiting = async {
        tokio::select! {
            biased;
            () = quotas.pause(client) => Ok(bytes_per_s.try_into().unwrap_or(usize::MAX)),
            _ = time::timeout(wait_max, call.hurried()) => Err(quotas.charge(client, 0).max(Duration::from_millis(1))),
        }
    };
    Box::pin(waiting).await
}

/// Counts the bytes of a request or a response. Returns how long the client must then pause.
pub(super) fn charge(call: &Call<'_>, traffic: Traffic, bytes: usize) -> Duration {
    call.service.kafka().quotas().charge(client_of(call, traffic), bytes)
}

/// Returns a throttle time as responses have it.
pub(super) fn millis(throttle: Duration) -> i32 {
    i32::try_from(throttle.as_millis()).unwrap_or(i32::MAX)
}

fn client_of<'a>(call: &'a Call<'_>, traffic: Traffic) -> QuotaClient<'a> {
    QuotaClient { context: call.context, id: &call.client_id, traffic }
}

/// Returns the types of an entity, each with its name. The default has none.
fn parts_of(entity: &QuotaEntity) -> impl Iterator<Item = (&'static str, Option<&str>)> {
    [(USER, &entity.user), (CLIENT_ID, &entity.client)].into_iter().filter_map(|(kind, selector)| {
        match selector {
            Selector::Absent => None,
            Selector::Default => Some((kind, None)),
            Selector::Named(name) => Some((kind, Some(name.as_str()))),
        }
    })
}

fn is_match(request: &DescribeClientQuotasRequest, entity: &QuotaEntity) -> bool {
    let has = |wanted: &ComponentData| {
        let mut names = parts_of(entity).filter(|(kind, _)| *kind == wanted.entity_type.as_str());
        names.any(|(_, name)| match wanted.match_type {
            EXACT_NAME => name.is_some() && name == wanted._match.as_deref(),
            DEFAULT_NAME => name.is_none(),
            other => other == ANY_NAME,
        })
    };
    request.components.iter().all(has)
        && (!request.strict || parts_of(entity).count() == request.components.len())
}

/// Returns `None` for an entity of a type that has no quotas.
fn entity_of(change: &QuotaChange) -> Option<QuotaEntity> {
    let mut entity = QuotaEntity::default();
    for part in &change.entity {
        let selector = match part.entity_type.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client,
            _ => return None,
        };
        let named = part.entity_name.as_ref().map(|name| Selector::Named(name.to_string()));
        if std::mem::replace(selector, named.unwrap_or(Selector::Default)) != Selector::Absent {
            return None;
        }
    }
    Some(entity)
}

type Rates = BTreeMap<Traffic, u64>;

/// Returns an entity and its rates, where 0 is no limit. `None` if the change only removes quotas that cannot exist.
fn new_rates(change: &QuotaChange) -> Result<Option<(QuotaEntity, Rates)>, AccessRefusal> {
    let invalid = |message| Err(AccessRefusal::new(ResponseError::InvalidRequest, message));
    let (entity, mut rates) = (entity_of(change), Rates::new());
    for op in &change.ops {
        let traffic = Traffic::ALL.into_iter().find(|traffic| traffic.key() == op.key.as_str());
        let (traffic, rate) = match traffic.filter(|_| entity.is_some()) {
            None if op.remove => continue,
            None => {
                return invalid(
                    "Skein enforces only producer_byte_rate and consumer_byte_rate, for users and client ids",
                );
            }
            Some(traffic) if op.remove => (traffic, 0),
            Some(traffic) if (1.0..=i64::MAX as f64).contains(&op.value) && op.value.fract() == 0.0 => {
                (traffic, op.value as u64)
            }
            Some(_) => return invalid("a byte rate is a positive whole number"),
        };
        if rates.insert(traffic, rate).is_some() {
            return invalid("a quota is given twice");
        }
    }
    Ok(entity.filter(|_| !rates.is_empty()).map(|entity| (entity, rates)))
}
