//! Resolves the target or the source that an `attach` names.

use bytes::Bytes;
use skein_amqp::types::ShortString;
use skein_amqp1::{
    Condition, Error,
    address::{self, Address, MANAGEMENT},
    filter::Filter,
    types::{
        messaging::{
            self, DeleteOnClose, DistributionMode, LifetimePolicy, Outcome, Released, TargetArchetype,
            TerminusExpiryPolicy,
        },
        primitives::{self, Symbol},
    },
    value::Value,
};
use skein_node_service::{Publisher, ReplyMailbox, subscription::StreamOptions};
use skein_proto::schema::node::{self, Subscribe, position::Position, value::Kind};

use super::link::Link;
use crate::{
    consumers::{
        arguments,
        consumer::{ConsumerSettings, subscribe_to},
    },
    context::ChannelContext,
    exceptions::{Subject, refusal, refused_publish},
};

/// The capability of a dynamic source that receives direct replies.
const VOLATILE_QUEUE: &str = "rabbitmq:volatile-queue";

const OUTCOMES: [&str; 4] =
    ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];

/// The most filter expressions of a link: one of each kind.
const EXPRESSIONS_MAX: usize = 3;

/// Where the messages of a link from the client go.
#[derive(PartialEq, Eq)]
pub(super) enum Target {
    Fixed(Address),
    /// Each message names its address.
    Anonymous,
    Management,
}

/// Where the messages of a link to the client come from.
pub(super) enum Source {
    Queue(Box<ConsumerSettings>, Vec<Filter>),
    Replies(ReplyMailbox),
    Management,
}

pub(super) async fn open_target(
    context: &ChannelContext,
    link: &mut Link,
    publisher: &mut Publisher,
) -> Result<Target, Error> {
    let target = match link.checked_request()?.target.as_deref_mut() {
        Some(TargetArchetype::Target(target)) => target,
        Some(TargetArchetype::Coordinator(_)) => {
            return Err(Error::new(
                Condition::NOT_IMPLEMENTED,
                "transactions are not supported with AMQP 1.0",
            ));
        }
        None => return Err(Error::new(Condition::INVALID_FIELD, "a sender needs a target")),
    };
    if target.dynamic {
        let queue = declare_dynamic_queue(context).await?;
        (target.address, target.expiry_policy) =
            (Some(address::of_queue(&queue)), TerminusExpiryPolicy::LinkDetach);
        target.dynamic_node_properties = Some(LifetimePolicy::from(DeleteOnClose {}).into());
        link.dynamic_queue = Some(queue.clone());
        return Ok(Target::Fixed(Address { exchange: String::new(), key: queue }));
    }
    let address = match target.address.as_deref() {
        None | Some("") => return Ok(Target::Anonymous),
        Some(MANAGEMENT) => return Ok(Target::Management),
        Some(address) => Address::parse(address)?,
    };
    publisher.check_target(&address.exchange, &address.key).await.map_err(|error| match address.queue() {
        Some(queue) => refusal(&error, context, Subject::Queue(queue)),
        None => refused_publish(&error, context, &address.exchange),
    })?;
    Ok(Target::Fixed(address))
}

pub(super) async fn open_source(context: &ChannelContext, link: &mut Link) -> Result<Source, Error> {
    let (is_settled, tag) =
        (link.is_settled, ShortString::truncated(link.name.replace(char::is_control, "?")));
    let attach = link.checked_request()?;
    let priority = match attach.properties.as_ref().and_then(|all| all.get("rabbitmq:priority")) {
        Some(primitives::Value::Long(priority)) => i32::try_from(*priority).ok(),
        other => other.is_none().then_some(0),
    };
    let priority =
        priority.ok_or_else(|| Error::new(Condition::INVALID_FIELD, "rabbitmq:priority must be an int"))?;
    let no_queue = || Error::new(Condition::INVALID_FIELD, "a receiver needs the source /queues/NAME");
    let source = attach.source.as_deref_mut().ok_or_else(no_queue)?;
    let (as_stream, expressions) = read_filters(source, context.env.clock().wall_ms())?;
    source.default_outcome = Some(Outcome::Released(Released {}));
    source.outcomes = Some(OUTCOMES.into_iter().map(Symbol::from).collect());
    let queue = match source.address.as_deref() {
        _ if source.dynamic && as_stream.is_some() => return Err(not_a_stream()),
        _ if source.dynamic => {
            source.expiry_policy = TerminusExpiryPolicy::LinkDetach;
            source.dynamic_node_properties = Some(LifetimePolicy::from(DeleteOnClose {}).into());
            if source
                .capabilities
                .iter()
                .flat_map(|all| all.iter())
                .any(|name| name.as_str() == VOLATILE_QUEUE)
            {
                let mailbox = context.service.amqp().open_reply_mailbox(&context.request);
                source.address = Some(address::of_queue(mailbox.address()));
                let unsettled =
                    || Error::new(Condition::NOT_IMPLEMENTED, "direct replies need snd-settle-mode settled");
                return is_settled.then_some(Source::Replies(mailbox)).ok_or_else(unsettled);
            }
            let queue = declare_dynamic_queue(context).await?;
            source.address = Some(address::of_queue(&queue));
            link.dynamic_queue.insert(queue).clone()
        }
        Some(MANAGEMENT) => {
            link.is_settled = true;
            return Ok(Source::Management);
        }
        address => Address::parse(address.ok_or_else(no_queue)?)?.queue().ok_or_else(no_queue)?.to_owned(),
    };
    let subscribe = Subscribe { priority, name: tag.to_string(), ..subscribe_to(&queue) };
    let settings = ConsumerSettings {
        tag: Some(tag),
        subscribe,
        as_stream,
        no_ack: is_settled,
        prefetch: 0,
        link_credit: Some(0),
        timeout: None,
    };
    Ok(Source::Queue(Box::new(settings), expressions))
}

/// A filter that does not apply refuses the link. Leaving it out of the answer would be enough for the specification,
/// but most clients do not look.
fn read_filters(
    source: &messaging::Source,
    now_ms: u64,
) -> Result<(Option<StreamOptions>, Vec<Filter>), Error> {
    let (mut start, mut values, mut matches_unfiltered, mut expressions) = (None, None, false, Vec::new());
    let entries = || source.filter.iter().flat_map(|filters| filters.iter());
    for (key, entry) in entries() {
        let key = key.as_str();
        let invalid =
            || Error::new(Condition::INVALID_FIELD, format_args!("the filter '{key}' has an invalid value"));
        let primitives::Value::Binary(encoded) = entry else { return Err(invalid()) };
        let entry = Value::take(&mut &encoded[..]).ok_or_else(invalid)?;
        // Older clients name RabbitMQ's filters only by their keys.
        let (descriptor, value) = entry.described().unwrap_or((Value::default(), entry));
        match descriptor.text().unwrap_or(key) {
            "rabbitmq:stream-offset-spec" => {
                let time = value.timestamp().map(|ms| Position::TimeMs(ms.max(0).unsigned_abs()));
                start =
                    Some(time.or_else(|| arguments::start(kind(value)?, false, now_ms)).ok_or_else(invalid)?);
            }
            "rabbitmq:stream-filter" => values = Some((kind(value), invalid())),
            "rabbitmq:stream-match-unfiltered" => matches_unfiltered = value.boolean().ok_or_else(invalid)?,
            _ => match Filter::parse(descriptor, value)?.filter(|_| expressions.len() < EXPRESSIONS_MAX) {
                Some(expression) => expressions.push(expression),
                None => {
                    return Err(Error::new(
                        Condition::NOT_IMPLEMENTED,
                        format_args!("the filter '{key}' is not supported"),
                    ));
                }
            },
        }
    }
    let filter = values
        .map(|(values, invalid)| arguments::filter(values, matches_unfiltered).ok_or(invalid))
        .transpose()?;
    let is_stream =
        entries().next().is_some() || matches!(source.distribution_mode, Some(DistributionMode::Copy));
    Ok((is_stream.then_some(StreamOptions { start, filter }), expressions))
}

fn kind(value: Value<'_>) -> Option<Kind> {
    let text = || Some(Kind::Text(Bytes::copy_from_slice(value.text()?.as_bytes())));
    let list = || {
        let values = value.list()?.map(|element| node::Value { kind: kind(element) }).collect();
        Some(Kind::List(node::ValueList { values }))
    };
    value.integer().map(Kind::Integer).or_else(text).or_else(list)
}

async fn declare_dynamic_queue(context: &ChannelContext) -> Result<String, Error> {
    let declaration = Some(node::QueueDeclaration { exclusive: true, ..Default::default() });
    let request = node::DeclareQueueRequest { name: String::new(), declaration };
    let declared = context.service.amqp().declare_queue(&context.request, request).await;
    Ok(declared.map_err(|error| refusal(&error, context, Subject::None))?.name)
}

/// Deletes the queue that was created for a link. It is exclusive, so after a failure it goes with the connection.
pub(super) async fn delete_dynamic_queue(context: &ChannelContext, link: &mut Link) {
    let Some(name) = link.dynamic_queue.take() else { return };
    let request = node::RemoveQueueRequest { name, ..Default::default() };
    if let Err(error) = context.service.amqp().remove_queue(&context.request, request).await {
        tracing::debug!(%error, "a dynamic queue stays until its connection ends");
    }
}

pub(super) fn deleted(queue: &str) -> Error {
    Error::new(Condition::RESOURCE_DELETED, format_args!("queue '{queue}' was deleted"))
}

pub(super) fn not_a_stream() -> Error {
    Error::new(
        Condition::NOT_IMPLEMENTED,
        "filters and browsing need a stream, or another queue that keeps acked messages",
    )
}
