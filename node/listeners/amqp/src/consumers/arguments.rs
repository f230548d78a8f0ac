//! The arguments of `basic.consume`.

use std::time::Duration;

use skein_amqp::{Code, Exception, arguments, types::FieldTable};
use skein_proto::node::value::Kind;

/// A consumer's arguments. As with RabbitMQ, arguments that mean nothing to any queue are ignored.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Arguments {
    pub(super) priority: i32,
    pub(super) timeout: Option<Duration>,
}

impl Arguments {
    pub(super) fn parse(table: &FieldTable, queue: &str, vhost: &str) -> Result<Self, Exception> {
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
                (name, _) if name.starts_with("x-stream-") => {
                    return Err(invalid("streams are not supported"));
                }
                _ => {}
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use skein_amqp::types::AMQPValue;

    use super::*;

    fn parse(name: &str, value: AMQPValue) -> Result<Arguments, String> {
        let mut table = FieldTable::default();
        table.insert(name.into(), value);
        Arguments::parse(&table, "q", "/").map_err(|exception| exception.text().to_owned())
    }

    #[test]
    fn unsupported_arguments_are_refused_by_name() {
        assert_eq!(parse("x-priority", AMQPValue::ShortShortInt(-3)).unwrap().priority, -3);
        assert_eq!(parse("x-priority", AMQPValue::LongLongInt(1 << 40)).unwrap().priority, i32::MAX);
        assert_eq!(parse("x-cancel-on-ha-failover", AMQPValue::Boolean(true)), Ok(Arguments::default()));
        for name in ["x-priority", "x-consumer-timeout", "x-stream-offset"] {
            let refusal = parse(name, AMQPValue::LongString("first".into())).unwrap_err();
            assert!(
                refusal.starts_with(&format!("PRECONDITION_FAILED - invalid arg '{name}' for queue 'q'"))
            );
        }
    }
}
