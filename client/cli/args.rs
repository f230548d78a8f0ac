//! Arguments that several commands share, and how they are read.

use std::time::{Duration, SystemTime};

use bytesize::ByteSize;
use humantime::DurationError;

use crate::times;
pub(crate) use crate::times::time;

/// Reads `250ms`, `30s`, `1.5h`, `1h30m` or `7d`; a bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    const HINT: &str = "use numbers with ms, s, m, h, d or w, such as 30s or 1h30m";
    if text.starts_with('-') {
        return Err(format!("a duration cannot be negative; {HINT}"));
    }
    // humantime would read `M` as months.
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("\"M\" is not a unit of time; {HINT}"));
    }
    // humantime does not accept bare numbers, and counts milliseconds in nanoseconds, which overflow sooner.
    let plain = match text.strip_suffix("ms") {
        Some(number) => number.parse().map(Duration::from_millis),
        None => text.parse().map(Duration::from_secs),
    };
    let duration = plain.or_else(|_| humantime::parse_duration(text)).map_err(|error| match error {
        DurationError::NumberOverflow => "that is too long, or too precise".to_owned(),
        DurationError::UnknownUnit { unit, .. } if !unit.is_empty() => {
            format!("{unit:?} is not a unit of time; {HINT}")
        }
        _ => HINT.to_owned(),
    })?;
    // Durations are sent as milliseconds, and 0 stands for the default in many places.
    match u64::try_from(duration.as_millis()) {
        Ok(ms) if Duration::from_millis(ms) == duration => Ok(duration),
        Ok(_) => Err("a duration must be a whole number of milliseconds".to_owned()),
        Err(_) => Err("that is too long".to_owned()),
    }
}

/// Reads a duration as a message's time to live. It cannot be 0: no consumer could take the message.
pub(crate) fn time_to_live(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("must be greater than 0; omit it to let messages wait for any time".to_owned()),
        ttl => Ok(ttl),
    }
}

/// The error for a setting of 0. On the wire, 0 stands for the default, so it would not take effect as zero.
const NO_SETTING: &str = "must be greater than 0; omit it for the default, or reset it with skein queue update QUEUE \
                          --clear SETTING";

/// Reads a duration for a setting, which cannot be 0.
pub(crate) fn set_duration(text: &str) -> Result<Duration, String> {
    duration(text).and_then(not_nothing)
}

/// Reads a whole number for a setting.
pub(crate) fn set_count(text: &str) -> Result<u32, String> {
    set_count64(text).and_then(|value| u32::try_from(value).map_err(|_| "the number is too large".to_owned()))
}

/// Reads a larger whole number for a setting.
pub(crate) fn set_count64(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "use a whole number, such as 10".to_owned()).and_then(not_nothing)
}

/// Reads a size for a setting, as [`size`] does.
pub(crate) fn set_size(text: &str) -> Result<u64, String> {
    size(text).and_then(not_nothing)
}

fn not_nothing<T: Default + PartialEq>(value: T) -> Result<T, String> {
    if value == T::default() { Err(NO_SETTING.to_owned()) } else { Ok(value) }
}

/// Reads `4096`, `10MB` or `1.5GiB`; a bare number is bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    const HINT: &str = "use a number with kB, MB, GB, TB, KiB, MiB, GiB or TiB, such as 64MiB";
    if text.starts_with('-') {
        return Err(format!("a size cannot be negative; {HINT}"));
    }
    let unit = text.trim_start_matches(|c: char| !c.is_alphabetic());
    let ByteSize(bytes) = text.parse().map_err(|_| match unit.parse::<bytesize::Unit>() {
        Err(_) if !unit.is_empty() => format!("{unit:?} is not a unit of size; {HINT}"),
        _ => HINT.to_owned(),
    })?;
    // `1M` is 1,000,000 bytes to bytesize and Kubernetes, and 1,048,576 to Docker and the JVM.
    if unit.len() == 1 && !unit.eq_ignore_ascii_case("b") {
        let (number, unit) = (text.trim_end_matches(unit), unit.to_uppercase());
        return Err(format!(
            "write {number}{unit}B for powers of 1000, or {number}{unit}iB for powers of 1024"
        ));
    }
    // bytesize saturates.
    if bytes == u64::MAX && text.trim_end_matches(['b', 'B']).parse() != Ok(bytes) {
        return Err("that is too large".to_owned());
    }
    Ok(bytes)
}

/// Reads a time, or how long ago it was, such as `10m`.
pub(crate) fn when(text: &str) -> Result<SystemTime, String> {
    times::time_or_ago(text, duration(text).ok())
}

/// Reads `name=value`.
pub(crate) fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("use NAME=VALUE".to_owned()),
    }
}

/// Refuses a header that is given twice, because one of its values would be lost.
pub(crate) fn check_no_header_twice(headers: &[(String, String)]) -> anyhow::Result<()> {
    for (index, (name, _)) in headers.iter().enumerate() {
        anyhow::ensure!(
            headers[..index].iter().all(|(other, _)| other != name),
            "header {name:?} is given twice; a message has each header once"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        let durations = [
            ("250ms", 250),
            ("30s", 30_000),
            ("2", 2_000),
            ("5m", 300_000),
            ("1h", 3_600_000),
            ("7d", 604_800_000),
            ("007s", 7_000),
            ("0", 0),
            ("18446744073709551615ms", u64::MAX),
            ("1h30m", 5_400_000),
            ("1h 30m", 5_400_000),
            ("1.5s", 1_500),
            ("1s500ms", 1_500),
            ("2w", 1_209_600_000),
        ];
        for (text, ms) in durations {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert!(time_to_live("0ms").is_err() && time_to_live("1ms").is_ok());
        for text in [
            "",
            "s",
            "ms",
            "5x",
            "5M",
            "1h30",
            "1.5",
            "500us",
            "1.5ms",
            "-1s",
            "18446744073709551615",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn settings_of_zero_are_refused() {
        assert_eq!(set_duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!((set_count("10"), set_count64("10"), set_size("1kB")), (Ok(10), Ok(10), Ok(1_000)));
        let refused =
            [set_duration("0s").unwrap_err(), set_count("0").unwrap_err(), set_size("0").unwrap_err()];
        assert!(refused.iter().all(|refused| refused.contains("--clear")), "{refused:?}");
        assert!(set_count("0.5").unwrap_err().contains("whole number") && set_count("-1").is_err());
        assert!(set_count("4294967296").is_err() && set_count64("4294967296").is_ok());
    }

    #[test]
    fn sizes_have_units() {
        for (text, bytes) in [
            ("4096", 4_096),
            ("10MB", 10_000_000),
            ("1GiB", 1 << 30),
            ("2kb", 2_000),
            ("7b", 7),
            ("3TiB", 3 << 40),
            ("1KB", 1_000),
            ("1mib", 1 << 20),
            ("9007199254740993b", (1 << 53) + 1),
            ("18446744073709551615", u64::MAX),
            ("1 MB", 1_000_000),
            ("1.5GiB", 3 << 29),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MB", "1k", "1M", "1XB", "-1", "1.5", "99999999TiB", "18446744073709551616"] {
            assert!(size(text).is_err(), "{text}");
        }
        assert_eq!(size("1g").unwrap_err(), "write 1GB for powers of 1000, or 1GiB for powers of 1024");
    }

    #[test]
    fn headers_have_names() {
        assert_eq!(header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(header("=b").is_err());
        assert!(header("a").is_err());
    }
}
