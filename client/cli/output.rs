//! Writes results to the terminal or to another program.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use indicatif::{HumanDuration, ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};
use skein_client::{Death, Message, Offset, Provenance, Reason, gateway};

use crate::{
    arguments, question, readable,
    text::{visible, visible_lines, width},
};

/// Writes results to stdout and everything else to stderr.
#[derive(Debug, Clone)]
pub(crate) struct Output {
    json: bool,
    is_terminal: bool,
    assumes_yes: bool,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json, is_terminal: io::stdout().is_terminal(), assumes_yes: false }
    }

    pub(crate) fn assuming_yes(self, assumes_yes: bool) -> Self {
        Self { assumes_yes, ..self }
    }

    /// Returns the columns and rows of the terminal, if the results go to one.
    pub(crate) fn terminal_size(&self) -> Option<(usize, usize)> {
        let size = || console::Term::stdout().size();
        self.is_terminal.then(size).map(|(rows, columns)| (columns.into(), rows.into()))
    }

    /// Whether [`Self::confirm`] would ask. A script that redirects anything, or reads JSON, is never asked.
    pub(crate) fn asks(&self) -> bool {
        let is_attended = self.is_terminal && io::stdin().is_terminal() && io::stderr().is_terminal();
        is_attended && !self.assumes_yes && !self.json
    }

    /// Asks for confirmation, and fails unless the answer is yes.
    pub(crate) fn confirm(&self, question: &str) -> anyhow::Result<()> {
        if self.asks() { question::ask(question, io::stdin().lock(), io::stderr()) } else { Ok(()) }
    }

    pub(crate) fn is_json(&self) -> bool {
        self.json
    }

    /// Writes a result: `value` for programs, `text` for people.
    pub(crate) fn result(&self, value: &Value, text: impl FnOnce() -> String) -> io::Result<()> {
        if self.json { self.line(&value.to_string()) } else { self.line(&visible_lines(&text())) }
    }

    /// Writes a list: one value for each item for programs, `text` for people.
    pub(crate) fn list<T>(
        &self,
        items: &[T],
        value: impl Fn(&T) -> Value,
        text: impl FnOnce() -> String,
    ) -> io::Result<()> {
        if self.json {
            return items.iter().try_for_each(|item| self.line(&value(item).to_string()));
        }
        self.line(&visible_lines(&text()))
    }

    /// Writes one line to stdout.
    pub(crate) fn line(&self, line: &str) -> io::Result<()> {
        if self.json && self.is_terminal {
            return writeln!(io::stdout().lock(), "{}", visible_json(line));
        }
        writeln!(io::stdout().lock(), "{line}")
    }

    /// Writes one line about the progress. It is not a result, so it goes to stderr when a program reads the results.
    pub(crate) fn progress_line(&self, line: &str) -> io::Result<()> {
        if self.json { writeln!(io::stderr().lock(), "{line}") } else { self.line(line) }
    }

    /// Writes a message that was taken or read. Its body is formatted for a terminal, and unchanged otherwise.
    pub(crate) fn message(&self, message: &Message, meta: &MessageMeta) -> io::Result<()> {
        if self.json {
            return self.line(&message_value(message, meta).to_string());
        }
        if self.is_terminal {
            return self.line(&readable::body(&message.body));
        }
        let mut stdout = io::stdout().lock();
        stdout.write_all(&message.body)?;
        stdout.write_all(b"\n")
    }

    /// Writes a note about a result to stderr.
    pub(crate) fn note(&self, sentence: &str) {
        self.error(sentence);
    }

    /// Writes to stderr why there is no result, as one JSON value when a program reads the results.
    pub(crate) fn failure(&self, sentence: &str, reason: Option<Reason>) {
        if !self.json {
            // Keep it on one line, so that a name with a line break cannot imitate another message.
            return self.error(&visible(sentence));
        }
        let reason =
            reason.filter(|reason| *reason != Reason::Unspecified).map(|reason| reason.as_str_name());
        let value = json!({ "error": sentence, "reason": reason });
        let _ = writeln!(io::stderr().lock(), "{}", visible_json(&value.to_string()));
    }

    /// Writes an error to stderr. A failure to write is ignored.
    pub(crate) fn error(&self, sentence: &str) {
        let _ = writeln!(io::stderr().lock(), "skein: {}", visible_lines(sentence));
    }
}

/// Escapes the control characters that JSON allows in strings, and that a terminal would interpret. The JSON value is
/// unchanged.
pub(crate) fn visible_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        match c {
            '\u{7f}'..='\u{9f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                shown += &format!("\\u{:04x}", u32::from(c));
            }
            c => shown.push(c),
        }
    }
    shown
}

/// The metadata of a consumed or browsed message.
pub(crate) struct MessageMeta {
    pub(crate) offset: Offset,
    pub(crate) published_at: SystemTime,
    pub(crate) attempt: Option<u32>,
    pub(crate) partition: Option<u32>,
    pub(crate) provenance: Provenance,
}

/// Creates a progress bar on stderr, hidden if that is not a terminal. Without a length it only counts.
pub(crate) fn progress_bar(length: Option<u64>) -> ProgressBar {
    progress_of("messages", length)
}

/// Like [`progress_bar`], for things other than messages.
pub(crate) fn progress_of(things: &str, length: Option<u64>) -> ProgressBar {
    let template = match length {
        Some(_) => "{bar:40} {human_pos}/{human_len} {prefix}, {per_sec:0}, {eta} left",
        None => "{spinner} {human_pos} {prefix}, {per_sec:0}",
    };
    styled_bar(template, length).with_prefix(things.to_owned())
}

/// Creates a progress bar on stderr, which is hidden if that is not a terminal.
pub(crate) fn styled_bar(template: &'static str, length: Option<u64>) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(length, ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr_with_hz(5)).with_style(style)
}

/// Creates a progress bar over shards, with the activity of one of them. It is on stderr, and hidden if that is not a
/// terminal.
pub(crate) fn shards_bar() -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
    }
    let style = ProgressStyle::with_template("{bar:30} {pos} of {len} shards; {wide_msg}")
        .expect("the template is valid");
    ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr_with_hz(5)).with_style(style)
}

/// Formats rows in columns that are padded to their widest cell. The first row is the heading.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<_>> = rows.iter().map(|row| row.iter().map(|cell| visible(cell)).collect()).collect();
    let mut widths: Vec<usize> = Vec::new();
    for row in &rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (widest, cell) in widths.iter_mut().zip(row) {
            *widest = (*widest).max(width(cell));
        }
    }
    let line = |row: &Vec<String>| {
        let cells =
            row.iter().zip(&widths).map(|(cell, widest)| cell.clone() + &" ".repeat(widest - width(cell)));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats a table with many columns. A terminal that is too narrow gets it in parts, each with the first column.
pub(crate) fn wide_table(rows: &[Vec<String>]) -> String {
    let size = io::stdout().is_terminal().then(|| console::Term::stdout().size());
    table_within(rows, size.map_or(usize::MAX, |(_, columns)| columns.into()))
}

fn table_within(rows: &[Vec<String>], width_max: usize) -> String {
    let part = |from: usize, to: usize| {
        let cells =
            |row: &Vec<String>| row.iter().take(1).chain(row.iter().take(to).skip(from)).cloned().collect();
        table(&rows.iter().map(cells).collect::<Vec<_>>())
    };
    let (columns, mut parts, mut from) = (rows.first().map_or(0, Vec::len), Vec::new(), 1);
    while from < columns {
        let fits = |to: &usize| part(from, *to).lines().all(|line| width(line) <= width_max);
        let to = (from + 1..=columns).rev().find(fits).unwrap_or(from + 1);
        parts.push(part(from, to));
        from = to;
    }
    parts.join("\n\n")
}

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the name of a count. A pipe gets the one that was released, because scripts may look for it.
pub(crate) fn count_name(name: &'static str, released: &'static str) -> &'static str {
    if io::stdout().is_terminal() { name } else { released }
}

pub(crate) fn titled(heading: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let heading = heading.iter().map(|title| (*title).to_owned()).collect();
    table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>())
}

pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats a rate, with a decimal if it is small.
pub(crate) fn rate(per_s: f64) -> String {
    if per_s > 0.0 && per_s < 10.0 { format!("{per_s:.1}") } else { format!("{per_s:.0}") }
}

/// The inverse of [`unix_ms`].
pub(crate) fn wall_time(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

/// Formats milliseconds since the Unix epoch in the time format of arguments.
pub(crate) fn timestamp(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    or_dash(time.map(|time| time.format("%FT%TZ")))
}

/// Turns the name of an enum value of the schema, such as `STUCK_REASON_HELD_KEY`, into `held-key`.
pub(crate) fn enum_word(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase().replace('_', "-")
}

/// Returns how long ago a time was. Clocks differ, so a time in the future counts as now.
pub(crate) fn age(time: SystemTime) -> String {
    HumanDuration(time.elapsed().unwrap_or_default()).to_string()
}

/// Formats a duration as it is written in arguments.
pub(crate) fn span(duration: Duration) -> String {
    let ms = duration.as_millis();
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(unit_ms, _)| ms > 0 && ms.is_multiple_of(*unit_ms));
    let (unit_ms, unit) = unit.unwrap_or((1, "ms"));
    format!("{}{unit}", ms / unit_ms)
}

pub(crate) fn message_value(message: &Message, meta: &MessageMeta) -> Value {
    let headers: BTreeMap<&str, Value> =
        message.headers.iter().map(|(name, value)| (name.as_str(), bytes_value(value))).collect();
    let mut value = json!({
        "offset": meta.offset.get(),
        "published_at_ms": unix_ms(meta.published_at),
        "body": bytes_value(&message.body),
    });
    let texts = [
        ("message_id", &message.message_id),
        ("correlation_id", &message.correlation_id),
        ("reply_to", &message.reply_to),
        ("content_type", &message.content_type),
    ];
    for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        value[name] = json!(text);
    }
    if !message.key.is_empty() {
        value["key"] = bytes_value(&message.key);
    }
    if !headers.is_empty() {
        value["headers"] = json!(headers);
    }
    let times_ms = [
        ("ttl_ms", message.ttl.map(|ttl| ttl.as_millis())),
        ("delay_ms", message.delay.map(|delay| delay.as_millis())),
        ("deliver_at_ms", message.deliver_at.map(|time| unix_ms(time).into())),
    ];
    for (name, ms) in times_ms {
        if let Some(ms) = ms {
            value[name] = json!(u64::try_from(ms).unwrap_or(u64::MAX));
        }
    }
    if let Some(partition) = meta.partition {
        value["partition"] = json!(partition);
    }
    if message.priority > 0 {
        value["priority"] = json!(message.priority);
    }
    if let Some(attempt) = meta.attempt {
        value["attempt"] = json!(attempt);
    }
    add_provenance(&mut value, &meta.provenance);
    value
}

fn add_provenance(value: &mut Value, provenance: &Provenance) {
    let Provenance { topic, deaths, amqp_properties, is_tombstone, kafka, .. } = provenance;
    let death = |Death { queue, reason, count, time, topic, keys, .. }: &Death| {
        let keys: Value = keys.iter().map(|key| bytes_value(key)).collect();
        json!({
            "queue": queue, "reason": reason, "count": count, "time_ms": unix_ms(*time), "topic": topic, "keys": keys
        })
    };
    if !topic.is_empty() {
        value["topic"] = json!(topic);
    }
    if !deaths.is_empty() {
        value["deaths"] = deaths.iter().map(death).collect();
    }
    if let Some(properties) = amqp_properties {
        value["amqp_properties"] = json!(properties.to_string());
    }
    if let Some(properties) = gateway::amqp_properties(provenance) {
        value["amqp"] = arguments::to_json(&properties);
    }
    if *is_tombstone {
        value["tombstone"] = json!(true);
    }
    if let Some(record) = kafka {
        value["kafka_record"] = json!(record.to_string());
        value["kafka_timestamp_ms"] = json!(record.timestamp().map(unix_ms));
    }
}

/// Returns a string if the bytes are text, otherwise `{"hex": "..."}`.
pub(crate) fn bytes_value(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "hex": bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned() {
        let rows = [vec!["NAME".to_owned(), "COUNT".to_owned()], vec!["a".to_owned(), "1".to_owned()]];
        assert_eq!(table(&rows), "NAME  COUNT\na     1");
        let rows = [["注文", "1"], ["a\u{202e}", "2"], ["ü", "3"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table(&rows), "注文       1\na\\u{202e}  2\nü          3");
    }

    #[test]
    fn a_narrow_terminal_gets_a_table_in_parts() {
        let rows = [["G", "ONE", "TWO", "FILTER"], ["a", "1", "2", "key = long"]];
        let rows = rows.map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(table_within(&rows, usize::MAX), table(&rows));
        assert_eq!(table_within(&rows, 11), "G  ONE  TWO\na  1    2\n\nG  FILTER\na  key = long");
    }

    #[test]
    fn a_terminal_gets_no_control_characters() {
        let value = json!("\u{1b}\u{9b}\u{202e}ü");
        let shown = visible_json(&value.to_string());
        assert_eq!(shown, r#""\u001b\u009b\u202eü""#);
        assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), value);
    }

    #[test]
    fn messages_become_json_without_empty_fields() {
        let meta = MessageMeta {
            offset: Offset::new(7),
            published_at: UNIX_EPOCH,
            attempt: Some(1),
            partition: None,
            provenance: Provenance::default(),
        };
        let message = Message::new("hi").key(vec![0xff]);
        let expected = json!({
            "offset": 7, "published_at_ms": 0, "body": "hi", "key": { "hex": "ff" }, "attempt": 1
        });
        assert_eq!(message_value(&message, &meta), expected);

        let meta = MessageMeta {
            offset: Offset::new(7),
            published_at: UNIX_EPOCH,
            attempt: None,
            partition: None,
            provenance: Provenance::default(),
        };
        let message =
            Message::new("hi").ttl(Duration::from_secs(1)).delay(Duration::from_secs(2)).priority(9);
        let message = message.deliver_at(UNIX_EPOCH + Duration::from_secs(3));
        let expected = json!({
            "offset": 7,
            "published_at_ms": 0,
            "body": "hi",
            "ttl_ms": 1_000,
            "delay_ms": 2_000,
            "deliver_at_ms": 3_000,
            "priority": 9
        });
        assert_eq!(message_value(&message, &meta), expected);
    }

    #[test]
    fn spans_are_written_in_their_largest_unit() {
        let spans = [(0, "0ms"), (1_500, "1500ms"), (90_000, "90s"), (3_600_000, "1h"), (172_800_000, "2d")];
        for (ms, text) in spans {
            assert_eq!(span(Duration::from_millis(ms)), text);
        }
    }
}
