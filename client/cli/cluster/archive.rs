//! The archive's part of `skein cluster status`.

use serde_json::{Value, json};
use skein_proto::schema::broker::GetArchiveResponse;

use crate::{output::timestamp, text::visible};

/// Returns one line, after an empty one.
pub(super) fn text(archive: &GetArchiveResponse) -> String {
    let state = match archive.restorable_at_ms {
        0 => "no restorable time is known".to_owned(),
        at_ms => format!("restorable up to {}, {} s ago", timestamp(at_ms), archive.lag_ms / 1_000),
    };
    match archive.problem.as_str() {
        "" => format!("\n\narchive: {state}"),
        // It may quote the store's answer.
        problem => format!("\n\narchive: {state}; {}", visible(problem)),
    }
}

pub(super) fn value(archive: &GetArchiveResponse) -> Value {
    json!({
        "restorable_at_ms": Some(archive.restorable_at_ms).filter(|at_ms| *at_ms > 0),
        "lag_ms": archive.lag_ms,
        "problem": Some(&archive.problem).filter(|problem| !problem.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archives_problem_stays_on_its_line_and_cannot_steer_the_terminal() {
        let problem = "full\n\u{1b}[2J\u{202e}".to_owned();
        let text =
            text(&GetArchiveResponse { enabled: true, restorable_at_ms: 1_000, lag_ms: 7_300, problem });
        let line = text.trim_start();
        assert!(line.starts_with("archive: restorable up to 1970-01-01T00:00:01Z, 7 s ago; full"), "{line}");
        assert!(!line.contains(['\n', '\u{1b}', '\u{202e}']), "{line:?}");
    }
}
