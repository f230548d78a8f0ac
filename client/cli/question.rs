//! Asks before a command destroys something.

use std::io::{BufRead, Write};

use anyhow::{Context as _, ensure};

use crate::text::visible_lines;

/// The maximum length of an answer: one terminal line.
const ANSWER_BYTES_MAX: u64 = 4 << 10;

/// Fails unless the answer is yes. The end of the input is a no.
pub(crate) fn ask(question: &str, input: impl BufRead, mut prompt: impl Write) -> anyhow::Result<()> {
    write!(prompt, "{} [y/N] ", visible_lines(question))?;
    prompt.flush()?;
    let mut answer = Vec::new();
    input.take(ANSWER_BYTES_MAX).read_until(b'\n', &mut answer).context("cannot read the answer")?;
    if !answer.ends_with(b"\n") {
        writeln!(prompt)?;
    }
    let is_yes = ["y", "yes"].iter().any(|yes| answer.trim_ascii().eq_ignore_ascii_case(yes.as_bytes()));
    ensure!(is_yes, "nothing was changed; --yes skips the question");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_yes_is_yes() {
        let goes_on = |answer: &str| ask("Delete?", answer.as_bytes(), io::sink()).is_ok();
        assert_eq!(["y\n", " Yes\r\n", "y"].map(goes_on), [true; 3]);
        assert_eq!(["\n", "", "n\n", "yes please\n", "n\ny\n"].map(goes_on), [false; 5]);
        assert!(ask("Delete?", io::BufReader::new(io::repeat(b'y')), io::sink()).is_err());
    }

    #[test]
    fn a_name_in_the_question_stays_text() {
        let mut shown = Vec::new();
        ask("Delete a\x1b[2K?", &b"y\n"[..], &mut shown).unwrap();
        assert_eq!(shown, b"Delete a\\u{1b}[2K? [y/N] ");
    }
}
