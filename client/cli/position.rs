//! Reads positions, for every `--from` and `--until`.

use std::time::{SystemTime, UNIX_EPOCH};

use skein_client::{Offset, Position};

use crate::args;

const TIMES: &str = "a time such as 2026-11-26T12:00:00Z or @1795694400, or 10m for ten minutes ago";

/// Reads a word, an offset, a time, or a duration ago. A bare number is an offset, so a Unix time begins with `@`.
pub(crate) fn parse(text: &str) -> Result<Position, String> {
    match (text, text.parse::<u64>()) {
        ("first" | "oldest" | "earliest", _) => Ok(Position::First),
        ("last" | "newest", _) => Ok(Position::Last),
        ("next" | "end" | "latest", _) => Ok(Position::Next),
        (_, Ok(offset)) => Ok(Position::Offset(Offset::new(offset))),
        _ => {
            let time = text.strip_prefix('@').map_or_else(|| args::when(text), args::time);
            time.map(Position::Time).map_err(|_| format!("use first, last, next, an offset, {TIMES}"))
        }
    }
}

/// Reads a position for a command that can only start at a time.
pub(crate) fn time(text: &str) -> Result<SystemTime, String> {
    match parse(text) {
        Ok(Position::First) => Ok(UNIX_EPOCH),
        Ok(Position::Time(time)) => Ok(time),
        _ => Err(format!("use first, {TIMES}")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_bare_number_is_always_an_offset() {
        for offset in [0, 600, 1_795_694_400, u64::MAX] {
            assert_eq!(parse(&offset.to_string()), Ok(Position::Offset(Offset::new(offset))));
            assert!(time(&offset.to_string()).is_err());
        }
        for text in ["2026-11-26T12:00:00Z", "@1795694400", "@1795694400000"] {
            assert_eq!(time(text), Ok(UNIX_EPOCH + Duration::from_secs(1_795_694_400)), "{text}");
        }
        assert!((600..660).contains(&time("10m").unwrap().elapsed().unwrap().as_secs()));
        for text in ["", "least", "-1", "@", "@10m", "18446744073709551616"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
