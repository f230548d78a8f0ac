//! Reads checked values into the library's types.
//!
//! The library's decoder is not used. It misreads some valid arrays, and then follows sizes and nesting that no check
//! has seen. Its encoder fails on some values too, so the results hold only plain ones, and omit what no one reads.

use bytes::BytesMut;
use fe2o3_amqp_types::{
    definitions::{self, ErrorCondition, Fields, ReceiverSettleMode, Role, SenderSettleMode},
    messaging::{
        DistributionMode, Source, Target, TargetArchetype, TerminusDurability, TerminusExpiryPolicy,
    },
    performatives::{Attach, Begin, Detach, Flow, Open},
    primitives::{self, Array, Symbol},
    sasl::{SaslCode, SaslInit, SaslOutcome},
    transaction::Coordinator,
};

use super::{composite, flag, uint};
use crate::{put, value::Value};

pub(super) fn sasl_init(fields: Value<'_>) -> Option<SaslInit> {
    let [mechanism, response] = fields.fields()?;
    let initial_response = response.binary().map(|bytes| bytes.to_vec().into());
    Some(SaslInit { mechanism: mechanism.text()?.into(), initial_response, hostname: None })
}

pub(super) fn sasl_outcome(fields: Value<'_>) -> Option<SaslOutcome> {
    let [code] = fields.fields()?;
    let codes = [SaslCode::Ok, SaslCode::Auth, SaslCode::Sys, SaslCode::SysPerm, SaslCode::SysTemp];
    Some(SaslOutcome { code: choice(code, codes)?, additional_data: None })
}

pub(super) fn open(fields: Value<'_>) -> Option<Open> {
    let [container, hostname, frame_max, channel_max, idle, _, _, offered, _, properties] =
        fields.fields()?;
    Some(Open {
        container_id: string(container).unwrap_or_default(),
        hostname: optional(hostname, string)?,
        max_frame_size: optional(frame_max, uint)?.unwrap_or(u32::MAX).into(),
        channel_max: optional(channel_max, ushort)?.unwrap_or(u16::MAX).into(),
        idle_time_out: optional(idle, uint)?,
        outgoing_locales: None,
        incoming_locales: None,
        offered_capabilities: symbols(offered),
        desired_capabilities: None,
        properties: map(properties, plain),
    })
}

pub(super) fn begin(fields: Value<'_>) -> Option<Begin> {
    let [remote_channel, next_id, incoming, outgoing, handle_max] = fields.fields()?;
    Some(Begin {
        remote_channel: optional(remote_channel, ushort)?,
        next_outgoing_id: uint(next_id)?,
        incoming_window: uint(incoming)?,
        outgoing_window: uint(outgoing)?,
        handle_max: optional(handle_max, uint)?.unwrap_or(u32::MAX).into(),
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    })
}

/// Unsettled deliveries are left out, which sets `incomplete_unsettled`.
pub(super) fn attach(fields: Value<'_>) -> Option<Attach> {
    use ReceiverSettleMode::{First, Second};
    use SenderSettleMode::{Mixed, Settled, Unsettled};

    let [name, handle, role, sends, receives, from, to, unsettled, incomplete, count, size, _, _, properties] =
        fields.fields()?;
    Some(Attach {
        name: string(name)?,
        handle: uint(handle)?.into(),
        role: if role.boolean()? { Role::Receiver } else { Role::Sender },
        snd_settle_mode: optional(sends, |mode| choice(mode, [Unsettled, Settled, Mixed]))?.unwrap_or(Mixed),
        rcv_settle_mode: optional(receives, |mode| choice(mode, [First, Second]))?.unwrap_or(First),
        source: optional(from, source)?.map(Box::new),
        target: optional(to, target)?.map(Box::new),
        unsettled: None,
        incomplete_unsettled: flag(incomplete)?
            || unsettled.map().is_some_and(|mut all| all.next().is_some()),
        initial_delivery_count: optional(count, uint)?,
        max_message_size: optional(size, Value::unsigned)?,
        offered_capabilities: None,
        desired_capabilities: None,
        properties: map(properties, plain),
    })
}

pub(super) fn flow(fields: Value<'_>) -> Option<Flow> {
    let [incoming_id, incoming, outgoing_id, outgoing, handle, count, credit, _, drain, echo] =
        fields.fields()?;
    Some(Flow {
        next_incoming_id: optional(incoming_id, uint)?,
        incoming_window: uint(incoming)?,
        next_outgoing_id: uint(outgoing_id)?,
        outgoing_window: uint(outgoing)?,
        handle: optional(handle, uint)?.map(Into::into),
        delivery_count: optional(count, uint)?,
        link_credit: optional(credit, uint)?,
        available: None,
        drain: flag(drain)?,
        echo: flag(echo)?,
        properties: None,
    })
}

pub(super) fn detach(fields: Value<'_>) -> Option<Detach> {
    let [handle, closed, cause] = fields.fields()?;
    Some(Detach { handle: uint(handle)?.into(), closed: flag(closed)?, error: error(cause) })
}

pub(super) fn error(value: Value<'_>) -> Option<definitions::Error> {
    let [condition, description] = value.described()?.1.fields()?;
    Some(definitions::Error::new(ErrorCondition::Custom(condition.text()?.into()), string(description), None))
}

/// Reads a field that has one symbol or several.
pub(super) fn symbols(field: Value<'_>) -> Option<Array<Symbol>> {
    let names = field.list().into_iter().flatten().chain([field]).filter_map(Value::text);
    Some(names.filter(|name| name.is_ascii()).map(Symbol::from).collect::<Array<_>>())
        .filter(|all| !all.is_empty())
}

/// Each filter stays encoded, as a binary.
fn source(value: Value<'_>) -> Option<Source> {
    let (0x28, fields) = composite(value)? else { return None };
    let Target { address, durable, expiry_policy, timeout, dynamic, .. } = terminus(fields)?;
    let [.., mode, filter, _, outcomes, capabilities] = fields.fields::<11>()?;
    let encoded = |value: Value<'_>| {
        let mut out = BytesMut::new();
        put::value(&mut out, value);
        primitives::Value::Binary(out.to_vec().into())
    };
    Some(Source {
        address,
        durable,
        expiry_policy,
        timeout,
        dynamic,
        distribution_mode: optional(mode, |mode| DistributionMode::try_from(mode.text()?).ok())?,
        filter: optional(filter, |filter| map(filter, encoded))?,
        outcomes: symbols(outcomes),
        capabilities: symbols(capabilities),
        ..Source::default()
    })
}

fn target(value: Value<'_>) -> Option<TargetArchetype> {
    match composite(value)? {
        (0x29, fields) => {
            Some(Target { capabilities: symbols(fields.fields::<7>()?[6]), ..terminus(fields)? }.into())
        }
        (0x30, _) => Some(TargetArchetype::Coordinator(Coordinator { capabilities: None })),
        _ => None,
    }
}

/// Reads the fields that sources and targets share.
fn terminus(fields: Value<'_>) -> Option<Target> {
    let [address, durable, expiry, timeout, dynamic] = fields.fields()?;
    let levels =
        [TerminusDurability::None, TerminusDurability::Configuration, TerminusDurability::UnsettledState];
    Some(Target {
        address: optional(address, string)?,
        durable: choice(durable, levels).unwrap_or_default(),
        expiry_policy: expiry
            .text()
            .and_then(|name| TerminusExpiryPolicy::try_from(name).ok())
            .unwrap_or_default(),
        timeout: uint(timeout).unwrap_or(0),
        dynamic: flag(dynamic)?,
        ..Target::default()
    })
}

fn map(field: Value<'_>, read: impl Fn(Value<'_>) -> primitives::Value) -> Option<Fields> {
    field.map()?.map(|(key, value)| Some((key.text()?.into(), read(value)))).collect()
}

/// Returns a text, a boolean or a long, and null for any other value.
fn plain(value: Value<'_>) -> primitives::Value {
    let text = string(value).map(primitives::Value::String);
    text.or(value.boolean().map(Into::into)).or(value.integer().map(Into::into)).unwrap_or_default()
}

/// Reads a field that may be null. `None` if it has another type.
#[allow(clippy::option_option, reason = "the outer one is the failure, as everywhere in this module")]
fn optional<'a, T>(field: Value<'a>, read: impl FnOnce(Value<'a>) -> Option<T>) -> Option<Option<T>> {
    if field.is_null() { Some(None) } else { read(field).map(Some) }
}

fn choice<T, const N: usize>(field: Value<'_>, choices: [T; N]) -> Option<T> {
    choices.into_iter().nth(ushort(field)?.into())
}

fn ushort(field: Value<'_>) -> Option<u16> {
    field.unsigned()?.try_into().ok()
}

fn string(field: Value<'_>) -> Option<String> {
    field.text().map(str::to_owned)
}
