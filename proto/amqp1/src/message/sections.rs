//! Finds and checks the sections of an encoded message.

use crate::{
    Condition, Error,
    value::{EMPTY_VALUES_MAX, Value},
};

pub(super) const HEADER: u8 = 0x70;
const DELIVERY_ANNOTATIONS: u8 = 0x71;
pub(super) const ANNOTATIONS: u8 = 0x72;
pub(super) const PROPERTIES: u8 = 0x73;
pub(super) const APPLICATION_PROPERTIES: u8 = 0x74;
pub(super) const DATA: u8 = 0x75;
const SEQUENCE: u8 = 0x76;
const VALUE: u8 = 0x77;
const FOOTER: u8 = 0x78;

/// The symbolic descriptors, from [`HEADER`] on.
const NAMES: [&str; 9] = [
    "amqp:header:list",
    "amqp:delivery-annotations:map",
    "amqp:message-annotations:map",
    "amqp:properties:list",
    "amqp:application-properties:map",
    "amqp:data:binary",
    "amqp:amqp-sequence:list",
    "amqp:amqp-value:*",
    "amqp:footer:map",
];

/// A checked message. Each value is a section without its descriptor, or null if the message lacks it.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sections<'a> {
    /// The header, a list.
    pub header: Value<'a>,
    /// The message annotations, a map.
    pub annotations: Value<'a>,
    /// The properties, a list.
    pub properties: Value<'a>,
    /// The application properties, a map.
    pub application_properties: Value<'a>,
    /// The encoded body sections.
    pub body: &'a [u8],
    /// The encoded message annotations, properties and application properties.
    pub(super) metadata: &'a [u8],
    pub(super) body_and_footer: &'a [u8],
    /// Whether the body consists of data sections.
    pub(super) is_data: bool,
    /// The descriptor of the first section.
    pub(super) first: u8,
}

impl<'a> Sections<'a> {
    /// Reads the payload of a delivery.
    ///
    /// # Errors
    /// If a section is malformed, nested too deeply or out of order, or there is no body.
    pub fn parse(payload: &'a [u8]) -> Result<Self, Error> {
        let (mut sections, mut rest, mut previous) = (Self::default(), payload, 0);
        let (mut metadata_start, mut body_start, mut body_end) = (0, 0, 0);
        // One budget for all sections, since some may repeat.
        let mut values_left = payload.len() + EMPTY_VALUES_MAX;
        while !rest.is_empty() {
            let code = take_descriptor(&mut rest).ok_or_else(|| malformed("a section", "is unknown"))?;
            let name = NAMES[usize::from(code - HEADER)];
            let invalid = || malformed(name, "is malformed or nested too deeply");
            let value =
                Value::take(&mut rest).filter(|value| has_its_type(code, *value)).ok_or_else(invalid)?;
            values_left =
                value.count_values().and_then(|count| values_left.checked_sub(count)).ok_or_else(invalid)?;
            if !may_follow(previous, code) {
                return Err(malformed(name, "is out of order"));
            }
            match code {
                HEADER => sections.header = value,
                ANNOTATIONS => sections.annotations = value,
                PROPERTIES => sections.properties = value,
                APPLICATION_PROPERTIES => sections.application_properties = value,
                DATA => sections.is_data = true,
                _ => {}
            }
            let end = payload.len() - rest.len();
            match code {
                HEADER | DELIVERY_ANNOTATIONS => (metadata_start, body_start) = (end, end),
                ANNOTATIONS..DATA => body_start = end,
                DATA..FOOTER => body_end = end,
                _ => {}
            }
            if previous == 0 {
                sections.first = code;
            }
            previous = code;
        }
        if body_end == 0 {
            return Err(malformed("the body", "is missing"));
        }
        sections.metadata = &payload[metadata_start..body_start];
        sections.body = &payload[body_start..body_end];
        sections.body_and_footer = &payload[body_start..];
        Ok(sections)
    }

    /// Returns the property `to`.
    #[must_use]
    pub fn to(&self) -> Option<&'a str> {
        self.properties.list()?.nth(2)?.text()
    }

    /// Returns the property `user-id`.
    #[must_use]
    pub fn user_id(&self) -> Option<&'a [u8]> {
        self.properties.list()?.nth(1)?.binary()
    }

    /// Splits each data section into its head and its bytes.
    pub(super) fn data(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone + use<'a> {
        let mut rest = self.body;
        std::iter::from_fn(move || {
            let before = rest;
            take_descriptor(&mut rest).filter(|code| *code == DATA)?;
            let bytes = Value::take(&mut rest)?.payload;
            Some((&before[..before.len() - rest.len() - bytes.len()], bytes))
        })
    }
}

/// Takes the descriptor of a section, in any of its forms.
pub(super) fn take_descriptor(rest: &mut &[u8]) -> Option<u8> {
    if let [0, 0x53, code @ HEADER..=FOOTER, after @ ..] = *rest {
        *rest = after;
        return Some(*code);
    }
    *rest = rest.strip_prefix(&[0])?;
    let descriptor = Value::take(rest)?;
    (HEADER..).zip(NAMES).find_map(|(code, name)| descriptor.is_descriptor(code.into(), name).then_some(code))
}

fn may_follow(previous: u8, code: u8) -> bool {
    match previous {
        DATA | SEQUENCE => code == previous || code == FOOTER,
        _ => code > previous,
    }
}

/// Checks the type of a section, and of the fields that a node acts on.
fn has_its_type(code: u8, value: Value<'_>) -> bool {
    let is_up_to = |field: Value<'_>, max: u64| field.is_null() || field.unsigned().is_some_and(|n| n <= max);
    match code {
        HEADER => value.fields().is_some_and(|[_durable, priority, ttl]| {
            is_up_to(priority, u8::MAX.into()) && is_up_to(ttl, u32::MAX.into())
        }),
        PROPERTIES => value.fields().is_some_and(|[_id, user]| user.is_null() || user.binary().is_some()),
        DATA => value.binary().is_some(),
        SEQUENCE => value.fields::<0>().is_some(),
        VALUE => true,
        _ => value.is_null() || value.map().is_some(),
    }
}

fn malformed(part: &str, fault: &str) -> Error {
    Error::new(Condition::DECODE_ERROR, format_args!("invalid message: {part} {fault}"))
}
