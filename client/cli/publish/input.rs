//! Divides a file or stdin into messages.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use skein_client::{Message, Provenance};
use skein_proto::limits::LARGE_MESSAGE_BYTES_MAX;
use tokio::{
    fs::File,
    io::{self, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader},
    time,
};

use super::json;

/// The mark that Windows programs put at the start of a UTF-8 file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Ctrl-C also ends the program that writes to a pipe, maybe in the middle of a message. A message that is terminated
/// by the end of a pipe is delayed for this long, so that the signal is seen first.
const SIGNAL_WAIT: Duration = Duration::from_millis(20);

/// How the input is divided into messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Format {
    /// Each line is the body of a message.
    #[default]
    Lines,
    /// Each line is a message as printed by browse --json and consume --json; blank lines are skipped.
    Json,
    /// All of it is the body of one message, byte for byte.
    Whole,
}

/// Messages that are read one after the other. No more than one is in memory.
pub(super) struct Input {
    reader: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    format: Format,
    may_be_pipe: bool,
    line: u64,
    /// A warning about suspicious input, until it has been printed.
    note: Option<String>,
    has_noted: bool,
}

/// Reads a file, or else stdin, as the body of one message.
pub(crate) async fn read_whole(file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    let body = Input::open(file, Format::Whole).await?.read().await.context("the body cannot be sent")?;
    Ok(body.unwrap_or_default())
}

impl Input {
    /// Opens a file, or else stdin.
    pub(super) async fn open(file: Option<&Path>, format: Format) -> anyhow::Result<Self> {
        let Some(path) = file else {
            return Ok(Self { may_be_pipe: true, ..Self::new(Box::new(io::stdin()), format) });
        };
        let file = File::open(path).await.with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self { may_be_pipe: !path.is_file(), ..Self::new(Box::new(file), format) })
    }

    fn new(reader: Box<dyn AsyncRead + Send + Unpin>, format: Format) -> Self {
        let reader = BufReader::new(reader);
        Self { reader, format, may_be_pipe: false, line: 0, note: None, has_noted: false }
    }

    /// Returns the next message, with the properties of `template` where it has none of its own. `None` at the end.
    pub(super) async fn next(&mut self, template: &Message) -> anyhow::Result<Option<(Message, Provenance)>> {
        while let Some(bytes) = self.read().await? {
            if self.format != Format::Json {
                return Ok(Some((Message { body: bytes.into(), ..template.clone() }, Provenance::default())));
            }
            if !bytes.trim_ascii().is_empty() {
                return json::message(&bytes, template).map(Some);
            }
        }
        Ok(None)
    }

    /// Returns the line of the last message or error, counted from 1.
    pub(super) const fn line(&self) -> u64 {
        self.line
    }

    /// Returns, once, why the input does not look like lines of text.
    pub(super) const fn take_note(&mut self) -> Option<String> {
        self.note.take()
    }

    /// Reads the next line, or the whole input.
    async fn read(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        // In JSON, a byte of a body takes up to six characters.
        let bytes_max = LARGE_MESSAGE_BYTES_MAX * if self.format == Format::Json { 8 } else { 1 };
        let mut bytes = Vec::new();
        // Allow for a byte order mark and a line ending, so that the limit truncates only a line that is refused
        // anyway.
        let mut limited = (&mut self.reader).take((BYTE_ORDER_MARK.len() + bytes_max + "\r\n".len()) as u64);
        self.line += 1;
        if self.format == Format::Whole {
            if self.line > 1 {
                return Ok(None);
            }
            limited.read_to_end(&mut bytes).await.context("cannot read the message")?;
            wait_for_signal(self.may_be_pipe).await;
        } else {
            limited.read_until(b'\n', &mut bytes).await.context("cannot read the messages")?;
            // Files of JSON may have been concatenated.
            if (self.line == 1 || self.format == Format::Json) && bytes.starts_with(BYTE_ORDER_MARK) {
                bytes.drain(..BYTE_ORDER_MARK.len());
            }
            if bytes.is_empty() {
                return Ok(None);
            }
            wait_for_signal(self.may_be_pipe && !bytes.ends_with(b"\n")).await;
            self.trim_and_check(&mut bytes)?;
        }
        ensure!(bytes.len() <= bytes_max, "it has more than {bytes_max} bytes, which no queue takes");
        Ok(Some(bytes))
    }

    fn trim_and_check(&mut self, line: &mut Vec<u8>) -> anyhow::Result<()> {
        if line.pop_if(|last| *last == b'\n').is_some() {
            line.pop_if(|last| *last == b'\r');
        }
        ensure!(
            self.line > 1 || !is_utf_16(line),
            "the input is UTF-16 or UTF-32; save it as UTF-8 (iconv -f UTF-16 -t UTF-8), or publish it as one message \
             with --format whole"
        );
        if self.format == Format::Lines
            && !self.has_noted
            && let Some(oddity) = oddity(line)
        {
            (self.note, self.has_noted) = (Some(format!("line {} {oddity}", self.line)), true);
        }
        Ok(())
    }
}

async fn wait_for_signal(may_be_cut: bool) {
    if may_be_cut {
        time::sleep(SIGNAL_WAIT).await;
    }
}

/// Whether a first line has a byte order mark of UTF-16 or UTF-32, or is ASCII in UTF-16.
fn is_utf_16(line: &[u8]) -> bool {
    let marks: [&[u8]; 3] = [b"\xff\xfe", b"\xfe\xff", b"\0\0\xfe\xff"];
    let is_ascii_at = |at: usize| {
        line.chunks_exact(2).all(|unit| unit[at].is_ascii() && unit[at] != 0 && unit[1 - at] == 0)
    };
    marks.iter().any(|mark| line.starts_with(mark)) || line.len() >= 4 && (is_ascii_at(0) || is_ascii_at(1))
}

fn oddity(line: &[u8]) -> Option<&'static str> {
    if line.contains(&0) || std::str::from_utf8(line).is_err() {
        return Some(
            "is not UTF-8 text, and is published as it is; --format whole publishes a binary file as one message",
        );
    }
    line.contains(&b'\r').then_some(
        "has a carriage return, which does not end a message; tr '\\r' '\\n' makes it one that does",
    )
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use futures::FutureExt as _;

    use super::*;

    /// Returns the bodies with their lines, and the notes.
    async fn all(
        input: impl AsRef<[u8]>,
        format: Format,
    ) -> anyhow::Result<(Vec<(u64, String)>, Vec<String>)> {
        let mut input = Input::new(Box::new(Cursor::new(input.as_ref().to_vec())), format);
        let (mut bodies, mut notes) = (Vec::new(), Vec::new());
        while let Some((message, _)) = input.next(&Message::new("").priority(3)).await? {
            assert_eq!(message.priority, 3);
            bodies.push((input.line(), String::from_utf8_lossy(&message.body).into_owned()));
            notes.extend(input.take_note());
        }
        Ok((bodies, notes))
    }

    #[tokio::test]
    async fn input_that_a_signal_may_have_truncated_is_delayed() {
        let is_at_once = |text: &'static str, format, may_be_pipe| {
            let mut input = Input { may_be_pipe, ..Input::new(Box::new(text.as_bytes()), format) };
            input.read().now_or_never().is_some()
        };
        assert!(is_at_once("one\ntw", Format::Lines, true) && is_at_once("tw", Format::Lines, false));
        assert!(!is_at_once("tw", Format::Lines, true) && !is_at_once("one\n", Format::Whole, true));
    }

    #[tokio::test]
    async fn input_is_divided_as_asked() {
        type Bodies = &'static [(u64, &'static str)];
        let cases: [(&str, Format, Bodies); 6] = [
            ("one\r\n\ntwo", Format::Lines, &[(1, "one"), (2, ""), (3, "two")]),
            ("\u{feff}one\n\u{feff}two\n", Format::Lines, &[(1, "one"), (2, "\u{feff}two")]),
            ("\u{feff}", Format::Lines, &[]),
            ("", Format::Lines, &[]),
            ("\u{feff}one\r\ntwo\n", Format::Whole, &[(1, "\u{feff}one\r\ntwo\n")]),
            (
                "\u{feff}{\"body\":\"a\"}\r\n \r\n\u{feff}{\"body\":\"b\"}\n\n",
                Format::Json,
                &[(1, "a"), (3, "b")],
            ),
        ];
        for (input, format, expected) in cases {
            let expected: Vec<_> = expected.iter().map(|(line, body)| (*line, (*body).to_owned())).collect();
            assert_eq!(all(input, format).await.unwrap(), (expected, Vec::new()), "{input:?}");
        }
        let endless = "x".repeat(LARGE_MESSAGE_BYTES_MAX + 9);
        for format in [Format::Lines, Format::Whole] {
            assert!(all(&endless, format).await.unwrap_err().to_string().contains("more than"));
        }
    }

    #[tokio::test]
    async fn utf_16_is_refused_unless_it_is_one_message() {
        for text in ["\u{feff}注文\n", "geese\r\nducks\r\n"] {
            for bytes_of in [u16::to_le_bytes, u16::to_be_bytes] {
                let input: Vec<_> = text.encode_utf16().flat_map(bytes_of).collect();
                for format in [Format::Lines, Format::Json] {
                    assert!(
                        all(&input, format).await.unwrap_err().to_string().contains("UTF-16"),
                        "{input:?}"
                    );
                }
                assert_eq!(all(&input, Format::Whole).await.unwrap().0.len(), 1);
            }
        }
    }

    #[tokio::test]
    async fn input_that_is_not_lines_of_text_gets_one_note() {
        for (input, note) in
            [(&b"a\n\x89PNG\n\xff\n"[..], "line 2 is not UTF-8"), (&b"a\rb\r"[..], "line 1 has a carriage")]
        {
            let (_, notes) = all(input, Format::Lines).await.unwrap();
            assert!(notes.len() == 1 && notes[0].starts_with(note), "{notes:?}");
        }
    }
}
