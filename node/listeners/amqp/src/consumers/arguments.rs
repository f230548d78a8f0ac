//! The arguments of `basic.consume`.

use std::time::Duration;

use bytes::Bytes;
use skein_amqp::{
    Code, Exception, arguments,
    types::{AMQPValue, FieldTable},
};
use skein_node_service::subscription::StreamOptions;
use skein_proto::{
    arguments::age_ms,
    schema::node::{
        Filter, FilterList, GroupStart, HeaderValue, filter::Filter as Test, position::Position, value::Kind,
    },
};

use super::consumer::Consumer;

const OFFSET: &str = "x-stream-offset";
const MATCH_UNFILTERED: &str = "x-stream-match-unfiltered";

/// The header that `x-stream-filter` looks at.
const FILTER_VALUE: &str = "x-stream-filter-value";

/// A consumer's arguments. As with RabbitMQ, arguments that mean nothing to any queue are ignored.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Arguments {
    pub(crate) priority: i32,
    pub(crate) timeout: Option<Duration>,
    pub(crate) as_stream: Option<StreamOptions>,
}

impl Arguments {
    pub(crate) fn parse(
        table: &FieldTable,
        queue: &str,
        vhost: &str,
        now_ms: u64,
    ) -> Result<Self, Exception> {
        let mut parsed = Self::default();
        for (name, value) in arguments::from_table(table).values {
            let invalid = |why: &str| {
                let text = format!("invalid arg '{name}' for queue '{queue}' in vhost '{vhost}': {why}");
                Exception::new(Code::PreconditionFailed, text)
            };
            match (name.as_str(), value.kind) {
                ("x-priority", Some(Kind::Integer(priority))) => {
                    parsed.priority =
                        i32::try_from(priority).unwrap_or(if priority < 0 { i32::MIN } else { i32::MAX });
                }
                ("x-priority", _) => return Err(invalid("expected integer")),
                ("x-consumer-timeout", Some(Kind::Integer(ms @ 1..))) => {
                    parsed.timeout = Some(Duration::from_millis(ms.unsigned_abs()));
                }
                ("x-consumer-timeout", _) => return Err(invalid("expected a positive integer")),
                (OFFSET, kind) => {
                    let is_time = matches!(table.inner().get(OFFSET), Some(AMQPValue::Timestamp(_)));
                    let start = kind.and_then(|kind| start(kind, is_time, now_ms));
                    let why = "expected first, last, next, an offset, a timestamp, or an age such as 1h";
                    parsed.as_stream.get_or_insert_default().start = Some(start.ok_or_else(|| invalid(why))?);
                }
                ("x-stream-filter", kind) => {
                    let matches_unfiltered =
                        table.inner().get(MATCH_UNFILTERED) == Some(&AMQPValue::Boolean(true));
                    let filter =
                        filter(kind, matches_unfiltered).ok_or_else(|| invalid("expected strings"))?;
                    parsed.as_stream.get_or_insert_default().filter = Some(filter);
                }
                (MATCH_UNFILTERED, _) => _ = parsed.as_stream.get_or_insert_default(),
                _ => {}
            }
        }
        Ok(parsed)
    }
}

/// Refuses what a stream consumer cannot do.
pub(crate) fn check_stream(consumer: &Consumer, vhost: &str) -> Result<(), Exception> {
    let terms = &consumer.terms;
    let Some(options) = &terms.as_stream else { return Ok(()) };
    let (code, why) = if terms.tag.is_none() {
        (Code::NotImplemented, "basic.get not supported by stream queues")
    } else if terms.subscribe.priority != 0 {
        (Code::PreconditionFailed, "invalid arg 'x-priority' for stream")
    } else if terms.prefetch == 0 && terms.link_credit.is_none() {
        (Code::PreconditionFailed, "consumer prefetch count is not set for stream")
    } else if terms.no_ack && terms.link_credit.is_none() {
        (Code::NotImplemented, "automatic acknowledgement not supported by stream")
    } else if consumer.subscriptions.len() > 1 && matches!(options.start, Some(Position::Offset(1..))) {
        (Code::PreconditionFailed, "each partition has its own offsets; consume one partition of")
    } else {
        return Ok(());
    };
    Err(Exception::new(code, format_args!("{why} queue '{}' in vhost '{vhost}'", terms.subscribe.queue)))
}

/// Reads where a stream consumer begins. A time is in seconds.
pub(crate) fn start(given: Kind, is_time: bool, now_ms: u64) -> Option<Position> {
    Some(match given {
        Kind::Integer(time_s) if is_time => Position::TimeMs(time_s.cast_unsigned().saturating_mul(1_000)),
        Kind::Integer(offset) => Position::Offset(offset.max(0).unsigned_abs()),
        Kind::Text(text) => match &text[..] {
            b"first" => Position::Start(GroupStart::First.into()),
            b"last" => Position::Start(GroupStart::Last.into()),
            b"next" => Position::Start(GroupStart::Next.into()),
            age => Position::TimeMs(now_ms.saturating_sub(age_ms(age)?)),
        },
        _ => return None,
    })
}

/// Reads the filter values of a stream consumer: a text, or a list of them.
pub(crate) fn filter(given: Option<Kind>, matches_unfiltered: bool) -> Option<Filter> {
    let of = |test| Filter { filter: Some(test) };
    let equals = |kind| match kind {
        Some(Kind::Text(value)) => {
            Some(of(Test::HeaderEquals(HeaderValue { name: FILTER_VALUE.into(), value })))
        }
        _ => None,
    };
    let mut filters = match given {
        Some(Kind::List(list)) => {
            list.values.into_iter().map(|value| equals(value.kind)).collect::<Option<_>>()?
        }
        one => vec![equals(one)?],
    };
    if matches_unfiltered {
        // A null value is an empty header.
        filters.push(equals(Some(Kind::Text(Bytes::new())))?);
        filters.push(of(Test::Not(Box::new(of(Test::HeaderExists(FILTER_VALUE.into()))))));
    }
    Some(of(Test::Any(FilterList { filters })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, value: AMQPValue) -> Result<Arguments, String> {
        let mut table = FieldTable::default();
        table.insert(name.into(), value);
        Arguments::parse(&table, "q", "/", 0).map_err(|exception| exception.text().to_owned())
    }

    #[test]
    fn unsupported_arguments_are_refused_by_name() {
        assert_eq!(parse("x-priority", AMQPValue::ShortShortInt(-3)).unwrap().priority, -3);
        assert_eq!(parse("x-priority", AMQPValue::LongLongInt(1 << 40)).unwrap().priority, i32::MAX);
        assert_eq!(parse("x-cancel-on-ha-failover", AMQPValue::Boolean(true)), Ok(Arguments::default()));
        for name in ["x-priority", "x-consumer-timeout", "x-stream-offset"] {
            let refusal = parse(name, AMQPValue::LongString("soon".into())).unwrap_err();
            assert!(
                refusal.starts_with(&format!("PRECONDITION_FAILED - invalid arg '{name}' for queue 'q'"))
            );
        }
    }
}
