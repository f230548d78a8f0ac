//! Reads a message from a line of JSON. No tree of values is built: that could take a hundred times the line's size.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, anyhow, bail, ensure};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Deserializer;
use skein_client::{Message, Provenance};

/// The most headers in a line. Each takes about 100 bytes of memory, however short it is.
const HEADERS_MAX: usize = 100_000;

/// The most bytes of a value that an error quotes.
const QUOTED_BYTES_MAX: usize = 60;

/// Reads a message in the JSON format of [`Output::message`](crate::output::Output::message), with the properties of
/// `template` where it has none of its own. Where and when the message was published before is left out.
pub(super) fn message(line: &[u8], template: &Message) -> anyhow::Result<(Message, Provenance)> {
    let (mut message, mut provenance) = (template.clone(), Provenance::default());
    let mut names = Vec::new();
    for member in members(object(line)?) {
        let (name, value) = member?;
        let is_known = set(&name, value, &mut message, &mut provenance)
            .map_err(|needed| anyhow!("its {name:?} is {}; give {needed}", excerpt(value)))?;
        ensure!(
            is_known,
            "it has an unknown field {:?}; your data belongs into \"body\", or without --format json, the whole line \
             is the body",
            excerpt(&name)
        );
        ensure!(names.iter().all(|(other, _)| *other != name), "it has {name:?} twice");
        names.push((name, value));
    }
    let has_body = names.iter().any(|(name, value)| name == "body" && *value != "null");
    ensure!(has_body || provenance.is_tombstone, "it has no \"body\"");
    Ok((message, provenance))
}

/// Checks that a line is one JSON object.
fn object(line: &[u8]) -> anyhow::Result<&str> {
    const WRONG: &str = "it is not a JSON object, as browse --json prints one";
    let text =
        std::str::from_utf8(line).map_err(|_| anyhow!("it is not UTF-8; save the file in that encoding"))?;
    let trimmed = text.trim_ascii();
    ensure!(!trimmed.starts_with('['), "{WRONG}, but an array; jq -c '.[]' puts each element on a line");
    ensure!(trimmed.starts_with('{'), "{WRONG}, but begins with {:?}", excerpt(trimmed));
    match serde_json::from_str::<IgnoredAny>(text) {
        Ok(_) => Ok(trimmed),
        Err(error) if error.is_eof() => {
            bail!("{WRONG}: it ends too early; jq -c . puts each object on one line")
        }
        Err(_) if trimmed.contains("}\r{") => {
            bail!("{WRONG}: its lines end with CR alone; tr '\\r' '\\n' converts them")
        }
        // The parser has seen one line, so its line number would mislead.
        Err(error) => bail!("{WRONG}: {}", error.to_string().replace(" at line 1 column ", " at column ")),
    }
}

/// Returns the names and values of a well-formed object, each value as it is written.
fn members(object: &str) -> impl Iterator<Item = anyhow::Result<(String, &str)>> {
    let mut rest = object;
    std::iter::from_fn(move || {
        let start = rest.trim_ascii_start().strip_prefix(['{', ','])?.trim_ascii_start();
        let (name, behind) = split_value(start)?;
        let (value, behind) = split_value(behind.trim_ascii_start().strip_prefix(':')?.trim_ascii_start())?;
        rest = behind;
        Some(parse(name).map(|name| (name, value)).context("the name of a field is not valid Unicode"))
    })
}

/// Splits a text after its first JSON value.
fn split_value(text: &str) -> Option<(&str, &str)> {
    let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    text.split_at_checked(values.byte_offset())
}

/// Sets a property unless the value is null. Returns whether there is such a property. The error describes the expected
/// value.
fn set(
    name: &str,
    value: &str,
    message: &mut Message,
    provenance: &mut Provenance,
) -> Result<bool, &'static str> {
    const BYTES: &str = r#"a string, or pairs of hexadecimal digits as in {"hex": "ff00"}"#;
    const TEXT: &str = "a string";
    const MS: &str = "a whole number of milliseconds, without quotes";
    const PRINTED: &str = "the string that browse --json has printed";
    let ms = || parse(value).map(Duration::from_millis);
    let (read, needed) = match name {
        "body" => (body_of(value).map(|bytes| message.body = bytes.into()), BYTES),
        "key" => (bytes_of(value).map(|bytes| message.key = bytes.into()), BYTES),
        "message_id" => (text_of(value).map(|text| message.message_id = text), TEXT),
        "correlation_id" => (text_of(value).map(|text| message.correlation_id = text), TEXT),
        "reply_to" => (text_of(value).map(|text| message.reply_to = text), TEXT),
        "content_type" => (text_of(value).map(|text| message.content_type = text), TEXT),
        "ttl_ms" => (ms().map(|ttl| message.ttl = Some(ttl)), MS),
        "delay_ms" => (ms().map(|delay| message.delay = Some(delay)), MS),
        "deliver_at_ms" => {
            let time = ms().and_then(|since| SystemTime::UNIX_EPOCH.checked_add(since));
            (time.map(|time| message.deliver_at = Some(time)), MS)
        }
        "priority" => {
            let needed = "a whole number from 0 to 255, without quotes or a point";
            (parse(value).map(|priority| message.priority = priority), needed)
        }
        "headers" => (add_headers(value, message), "an object of at most 100,000 strings"),
        "tombstone" => {
            (parse(value).map(|is_tombstone| provenance.is_tombstone = is_tombstone), "true or false")
        }
        "amqp_properties" => {
            let properties = parse::<String>(value).and_then(|text| text.parse().ok());
            (properties.map(|properties| provenance.amqp_properties = Some(properties)), PRINTED)
        }
        "kafka_record" => {
            let record = parse::<String>(value).and_then(|text| text.parse().ok());
            (record.map(|record| provenance.kafka = Some(record)), PRINTED)
        }
        "offset" | "published_at_ms" | "kafka_timestamp_ms" | "partition" | "attempt" | "topic"
        | "deaths" | "lease_token" | "parked_at_ms" | "amqp" => {
            return Ok(true);
        }
        _ => return Ok(false),
    };
    if read.is_some() || value == "null" { Ok(true) } else { Err(needed) }
}

fn add_headers(object: &str, message: &mut Message) -> Option<()> {
    if !object.starts_with('{') {
        return None;
    }
    for (index, member) in members(object).enumerate() {
        let (name, value) = member.ok().filter(|_| index < HEADERS_MAX)?;
        if value != "null" {
            message.headers.insert(name, bytes_of(value)?.into());
        }
    }
    Some(())
}

/// Like [`bytes_of`], but any other object or array is the body as it is written.
fn body_of(value: &str) -> Option<Vec<u8>> {
    let is_json = value.starts_with(['{', '[']) && hex_of(value).is_none();
    if is_json { Some(value.as_bytes().to_vec()) } else { bytes_of(value) }
}

/// Reads a string, or `{"hex": "..."}` for bytes that are not text.
fn bytes_of(value: &str) -> Option<Vec<u8>> {
    let Some(hex) = hex_of(value) else { return text_of(value).map(String::into_bytes) };
    let hex = parse::<String>(hex)?;
    let digit = |byte: u8| (byte as char).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    hex.as_bytes().chunks(2).map(|pair| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?)).collect()
}

/// Returns the value of an object whose only field is `hex`.
fn hex_of(value: &str) -> Option<&str> {
    let mut members = members(value);
    let (name, hex) = members.next()?.ok()?;
    (name == "hex" && members.next().is_none()).then_some(hex)
}

/// Reads a string. A number or a boolean is taken as it is written.
fn text_of(value: &str) -> Option<String> {
    match value.as_bytes().first()? {
        b'"' => parse(value),
        b'{' | b'[' | b'n' => None,
        _ => Some(value.to_owned()),
    }
}

fn parse<T: DeserializeOwned>(value: &str) -> Option<T> {
    serde_json::from_str(value).ok()
}

fn excerpt(text: &str) -> String {
    match text.char_indices().find(|(at, _)| *at >= QUOTED_BYTES_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use skein_client::Offset;

    use super::*;
    use crate::output::{MessageMeta, message_value};

    fn read(line: &str) -> anyhow::Result<Message> {
        Ok(message(line.as_bytes(), &Message::new("").key("given"))?.0)
    }

    #[test]
    fn what_browse_prints_can_be_published_again() {
        let sent = Message { correlation_id: "c".into(), ..Message::new(vec![0xff, 0]) };
        let sent = sent.key("k").headers([("a", "1")]).ttl(Duration::from_millis(5)).priority(9);
        let sent = sent.deliver_at(SystemTime::UNIX_EPOCH + Duration::from_millis(7));
        let mut provenance = Provenance::default();
        provenance.amqp_properties = Some("AAAAAAAAAAEAAA==".parse().unwrap());
        (provenance.is_tombstone, provenance.kafka) = (true, Some("AAAAAAAAAAEIBw==".parse().unwrap()));
        let mut meta = MessageMeta {
            offset: Offset::new(7),
            published_at: SystemTime::now(),
            attempt: Some(1),
            partition: Some(2),
            provenance: provenance.clone(),
        };
        meta.provenance.topic = "events".to_owned();
        let printed = message_value(&sent, &meta).to_string();
        assert!(printed.contains(r#""kafka_timestamp_ms":7"#), "{printed}");
        assert_eq!(message(printed.as_bytes(), &Message::default()).unwrap().1, provenance);
        let template = Message::new("").key("other").headers([("a", "2")]);
        assert_eq!(message(printed.as_bytes(), &template).unwrap().0, sent);
        assert_eq!(message(br#"{"body":"b"}"#, &template).unwrap().0.key, "other");
    }

    #[test]
    fn what_the_http_api_adds_to_a_message_is_left_out() {
        let line = r#"{"body":"b","lease_token":"1.2.3","parked_at_ms":7}"#;
        assert_eq!(read(line).unwrap(), Message::new("b").key("given"));
    }

    #[test]
    fn a_body_that_is_json_is_stored_as_it_is_written() {
        for body in
            [r#"{"colour": "teal", "hex": "008080"}"#, r#"{"hex":"00","a":1}"#, "[1.10, {}]", "{}", "1e400"]
        {
            assert_eq!(read(&format!(r#" {{ "body" : {body} , "key":"k"}} "#)).unwrap().body, body);
        }
        assert_eq!(read(r#"{"body":{ "hex" : "fF00" }}"#).unwrap().body, vec![0xff, 0]);
    }

    #[test]
    fn null_is_absent_and_numbers_stand_for_their_text() {
        let line = r#"{"body":"ü","key":null,"priority":null,"message_id":42,"headers":{"a":1.0,"b":null}}"#;
        let expected = Message::new("ü").key("given").headers([("a", "1.0")]);
        assert_eq!(read(line).unwrap(), Message { message_id: "42".into(), ..expected });
    }

    #[test]
    fn wrong_json_is_refused_with_a_short_reason() {
        let long = format!(r#"{{"body":"b","key":[{}0]}}"#, "0,".repeat(10_000));
        let wrong = [
            ("{}", "no \"body\""),
            (r#"{"body":null}"#, "no \"body\""),
            ("hello", "not a JSON object"),
            (r#"[{"body":"b"}]"#, "an array"),
            ("{", "ends too early"),
            ("{\"body\":1}\r{\"body\":2}", "CR alone"),
            (r#"{"body":"b"},"#, "trailing characters at column 13"),
            (r#"{"body":"b","prio":1}"#, "unknown field \"prio\""),
            (r#"{"body":"a","body":"b"}"#, "\"body\" twice"),
            (r#"{"body":"b","priority":-1}"#, "\"priority\" is -1; give a whole number"),
            (r#"{"body":"b","ttl_ms":"3"}"#, "without quotes"),
            (r#"{"body":"b","headers":["a"]}"#, "give an object"),
            (r#"{"body":{"hex":"f"}}"#, "pairs of hexadecimal digits"),
            (long.as_str(), "…; give a string"),
        ];
        for (line, why) in wrong {
            let refused = read(line).unwrap_err().to_string();
            assert!(refused.contains(why) && refused.len() < 200, "{line}: {refused}");
        }
    }
}
