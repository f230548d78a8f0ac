//! Reads messages from a file or stdin.

use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use serde_json::{Map, Value};
use skein_client::{Message, Provenance};
use skein_proto::limits::LARGE_MESSAGE_BYTES_MAX;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};

/// How the input is divided into messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Format {
    /// Each line is the body of a message.
    #[default]
    Lines,
    /// Each line is a message as printed by browse --json and consume --json.
    Json,
    /// All of it is the body of one message.
    Whole,
}

/// Messages that are read one after the other. No more than one is in memory.
pub(super) struct Input<R> {
    reader: BufReader<R>,
    format: Format,
    /// How many lines were read.
    pub(super) lines: u64,
}

impl<R: AsyncRead + Unpin> Input<R> {
    pub(super) fn new(reader: R, format: Format) -> Self {
        Self { reader: BufReader::new(reader), format, lines: 0 }
    }

    /// Returns the next message, with the properties of `template` where it has none of its own. `None` at the end.
    pub(super) async fn next(&mut self, template: &Message) -> anyhow::Result<Option<(Message, Provenance)>> {
        // In JSON, a byte of a body takes up to six characters.
        let bytes_max = LARGE_MESSAGE_BYTES_MAX * if self.format == Format::Json { 8 } else { 1 };
        let mut bytes = Vec::new();
        let mut limited = (&mut self.reader).take(bytes_max as u64 + 1);
        if self.format == Format::Whole {
            if self.lines > 0 {
                return Ok(None);
            }
            limited.read_to_end(&mut bytes).await.context("cannot read the message")?;
        } else if limited.read_until(b'\n', &mut bytes).await.context("cannot read the messages")? == 0 {
            return Ok(None);
        }
        self.lines += 1;
        if self.format != Format::Whole && bytes.last() == Some(&b'\n') {
            bytes.pop();
            bytes.pop_if(|last| *last == b'\r');
        }
        ensure!(bytes.len() <= bytes_max, "it has more than {bytes_max} bytes, which no queue takes");
        match self.format {
            Format::Lines | Format::Whole => {
                Ok(Some((Message { body: bytes.into(), ..template.clone() }, Provenance::default())))
            }
            Format::Json => from_json(&bytes, template).map(Some),
        }
    }
}

/// Reads what [`Output::message`](crate::output::Output::message) writes as JSON. Where and when the message was
/// published before is left out.
fn from_json(line: &[u8], template: &Message) -> anyhow::Result<(Message, Provenance)> {
    let fields: Map<String, Value> =
        serde_json::from_slice(line).context("it is not a JSON object, as browse --json prints one")?;
    ensure!(fields.contains_key("body"), "it has no \"body\"");
    let (mut message, mut provenance) = (template.clone(), Provenance::default());
    for (name, value) in &fields {
        let read = match name.as_str() {
            "body" => bytes_of(value).map(|bytes| message.body = bytes.into()),
            "key" => bytes_of(value).map(|bytes| message.key = bytes.into()),
            "message_id" => text_of(value).map(|text| message.message_id = text),
            "correlation_id" => text_of(value).map(|text| message.correlation_id = text),
            "reply_to" => text_of(value).map(|text| message.reply_to = text),
            "content_type" => text_of(value).map(|text| message.content_type = text),
            "ttl_ms" => value.as_u64().map(|ms| message.ttl = Some(Duration::from_millis(ms))),
            "delay_ms" => value.as_u64().map(|ms| message.delay = Some(Duration::from_millis(ms))),
            "deliver_at_ms" => time_of(value).map(|time| message.deliver_at = Some(time)),
            "priority" => {
                value.as_u64().and_then(|n| u8::try_from(n).ok()).map(|priority| message.priority = priority)
            }
            "headers" => add_headers(value, &mut message),
            "amqp_properties" => {
                let properties = value.as_str().and_then(|text| text.parse().ok());
                properties.map(|properties| provenance.amqp_properties = Some(properties))
            }
            "tombstone" => value.as_bool().map(|is_tombstone| provenance.is_tombstone = is_tombstone),
            "kafka_record" => value
                .as_str()
                .and_then(|text| text.parse().ok())
                .map(|record| provenance.kafka = Some(record)),
            "offset" | "published_at_ms" | "kafka_timestamp_ms" | "partition" | "attempt" | "topic"
            | "deaths" => Some(()),
            _ => bail!("it has an unknown field {name:?}"),
        };
        read.with_context(|| format!("its {name:?} is {value}, which is not possible"))?;
    }
    Ok((message, provenance))
}

fn add_headers(value: &Value, message: &mut Message) -> Option<()> {
    for (name, value) in value.as_object()? {
        message.headers.insert(name.clone(), bytes_of(value)?.into());
    }
    Some(())
}

fn text_of(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn time_of(value: &Value) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(value.as_u64()?))
}

/// Reads a text, or `{"hex": "..."}` for bytes that are none.
fn bytes_of(value: &Value) -> Option<Vec<u8>> {
    if let Some(text) = value.as_str() {
        return Some(text.as_bytes().to_vec());
    }
    let hex = value.get("hex")?.as_str()?.as_bytes();
    let digit = |byte: u8| (byte as char).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let pairs = hex.chunks(2).map(|pair| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?));
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use skein_client::Offset;

    use super::*;
    use crate::output::{Seen, message_value};

    async fn all(input: &str, format: Format, template: &Message) -> anyhow::Result<Vec<Message>> {
        let mut input = Input::new(input.as_bytes(), format);
        let mut messages = Vec::new();
        while let Some((message, _)) = input.next(template).await? {
            messages.push(message);
        }
        Ok(messages)
    }

    #[tokio::test]
    async fn input_is_divided_as_asked() {
        let template = Message::new("").priority(3);
        let message = |body: &str| Message::new(body.to_owned()).priority(3);
        let lines = all("one\r\n\ntwo", Format::Lines, &template).await.unwrap();
        assert_eq!(lines, [message("one"), message(""), message("two")]);
        assert_eq!(all("one\ntwo\n", Format::Whole, &template).await.unwrap(), [message("one\ntwo\n")]);
        assert_eq!(all("", Format::Lines, &template).await.unwrap(), []);
        let endless = "x".repeat(LARGE_MESSAGE_BYTES_MAX + 1);
        for format in [Format::Lines, Format::Whole] {
            assert!(all(&endless, format, &template).await.unwrap_err().to_string().contains("more than"));
        }
    }

    #[tokio::test]
    async fn what_browse_prints_can_be_published_again() {
        let message = Message { correlation_id: "c".into(), ..Message::new(vec![0xff, 0]) };
        let message = message.key("k").headers([("a", "1")]).ttl(Duration::from_millis(5)).priority(9);
        let message = message.deliver_at(SystemTime::UNIX_EPOCH + Duration::from_millis(7));
        let mut provenance = Provenance::default();
        provenance.amqp_properties = Some("AAAAAAAAAAEAAA==".parse().unwrap());
        (provenance.is_tombstone, provenance.kafka) = (true, Some("AAAAAAAAAAEIBw==".parse().unwrap()));
        let mut seen = Seen {
            offset: Offset::new(7),
            published_at: SystemTime::now(),
            attempt: Some(1),
            partition: Some(2),
            provenance: provenance.clone(),
        };
        seen.provenance.topic = "events".to_owned();
        let printed = message_value(&message, &seen).to_string();
        assert!(printed.contains(r#""kafka_timestamp_ms":7"#), "{printed}");
        assert_eq!(from_json(printed.as_bytes(), &Message::default()).unwrap().1, provenance);
        let template = Message::new("").key("other").headers([("a", "2")]);
        assert_eq!(all(&printed, Format::Json, &template).await.unwrap(), [message]);
        assert_eq!(all(r#"{"body":"b"}"#, Format::Json, &template).await.unwrap()[0].key, "other");
    }

    #[tokio::test]
    async fn wrong_json_is_refused_with_a_reason() {
        let wrong = [
            ("{}", "no \"body\""),
            ("hello", "not a JSON object"),
            (r#"{"body":"b","prio":1}"#, "unknown field \"prio\""),
            (r#"{"body":"b","priority":-1}"#, "\"priority\" is -1"),
            (r#"{"body":{"hex":"f"}}"#, "\"body\" is"),
        ];
        for (line, why) in wrong {
            let refused = all(line, Format::Json, &Message::default()).await.unwrap_err().to_string();
            assert!(refused.contains(why), "{line}: {refused}");
        }
    }
}
