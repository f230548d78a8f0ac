//! Reads points in time, for every option that takes one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, FixedOffset, Local, Offset as _, Utc};
use clap::ArgMatches;
use prost_types::Timestamp;
use skein_client::Position;

/// The lengths of Unix times from 2001 to 2286, in seconds and in milliseconds. As durations they would exceed 31
/// years.
const UNIX_SECONDS_DIGITS: usize = 10;
const UNIX_MS_DIGITS: usize = 13;

const HINT: &str = "use a time such as 2026-11-26T12:00:00Z, or a Unix time in seconds or milliseconds";

/// Reads a time in the format of RFC 3339, such as `2026-11-26T12:00:00Z`, or a Unix time. Without a zone, it is UTC.
pub(crate) fn time(text: &str) -> Result<SystemTime, String> {
    let written = || SystemTime::try_from(text.parse::<Timestamp>().ok()?).ok();
    let time = if is_number(text) { unix_time(text) } else { written() };
    time.ok_or_else(|| HINT.to_owned())
}

/// Reads a time, or how long ago it was: `ago` is the text as a duration, if it is one.
pub(crate) fn time_or_ago(text: &str, ago: Option<Duration>) -> Result<SystemTime, String> {
    let hint = format!("{HINT}, or 10m for ten minutes ago");
    let is_unix_time = is_number(text) && text.len() >= UNIX_SECONDS_DIGITS;
    let Some(ago) = ago.filter(|_| !is_unix_time) else { return time(text).map_err(|_| hint) };
    let time = SystemTime::now().checked_sub(ago).filter(|time| *time >= UNIX_EPOCH);
    time.ok_or_else(|| format!("that is before 1970; {hint}"))
}

/// Returns a note for each time on the command line that has no zone, if the local one is not UTC.
pub(crate) fn zone_notes(matches: &ArgMatches) -> Vec<String> {
    let note = |id: &clap::Id| {
        let time = match matches.try_get_one::<Position>(id.as_str()) {
            Ok(Some(Position::Time(time))) => time,
            _ => matches.try_get_one::<SystemTime>(id.as_str()).ok()??,
        };
        let text = matches.get_raw(id.as_str())?.next()?.to_str()?;
        zone_note(text, utc(*time)?.with_timezone(&Local).offset().fix())
    };
    let below = matches.subcommand().map(|(_, matches)| zone_notes(matches));
    matches.ids().filter_map(note).chain(below.into_iter().flatten()).collect()
}

fn zone_note(text: &str, local: FixedOffset) -> Option<String> {
    // A duration has no minus sign, and a date has two; a third one begins a zone offset.
    let lacks_zone = text.matches('-').count() == 2 && !text.contains(['Z', 'z', '+']);
    let written = utc(time(text).ok()?)?.format("%Y-%m-%dT%H:%M:%S");
    (lacks_zone && local.local_minus_utc() != 0)
        .then(|| format!("{text:?} has no zone, so it counts as UTC; for local time, write {written}{local}"))
}

fn utc(time: SystemTime) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp(time.duration_since(UNIX_EPOCH).ok()?.as_secs().try_into().ok()?, 0)
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn unix_time(digits: &str) -> Option<SystemTime> {
    let since = match digits.len() {
        UNIX_SECONDS_DIGITS => Duration::from_secs(digits.parse().ok()?),
        UNIX_MS_DIGITS => Duration::from_millis(digits.parse().ok()?),
        _ => return None,
    };
    Some(UNIX_EPOCH + since)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::when;

    #[test]
    fn times_are_points_or_spans_ago() {
        let noon = UNIX_EPOCH + Duration::from_secs(1_795_694_400);
        let written = ["2026-11-26T12:00:00Z", "2026-11-26T13:00:00+01:00", "2026-11-26 12:00:00"];
        for text in written.into_iter().chain(["1795694400", "1795694400000"]) {
            assert_eq!((when(text), time(text)), (Ok(noon), Ok(noon)), "{text}");
        }
        for text in ["10m", "600"] {
            let ago = when(text).unwrap().elapsed().unwrap();
            assert!((600..660).contains(&ago.as_secs()), "{ago:?}");
            assert!(time(text).is_err());
        }
        for text in ["", "noon", "2026-11-26T25:00:00Z", "10x", "17956944000", "1795694400000000", "99999d"] {
            assert!(when(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_without_zone_gets_a_note_where_the_local_zone_differs() {
        let [new_york, london] = [5, 0].map(|hours| FixedOffset::west_opt(hours * 3_600).unwrap());
        let note = zone_note("2026-11-26 12:00:00", new_york).unwrap();
        assert!(note.ends_with("counts as UTC; for local time, write 2026-11-26T12:00:00-05:00"), "{note}");
        assert!(zone_note("2026-11-26", new_york).is_some());
        assert_eq!(zone_note("2026-11-26 12:00:00", london), None);
        for text in
            ["2026-11-26T12:00:00Z", "2026-11-26T12:00:00-05:00", "2026-11-26T12:00:00+01:00", "1795694400"]
        {
            assert_eq!(zone_note(text, new_york), None, "{text}");
        }
    }
}
