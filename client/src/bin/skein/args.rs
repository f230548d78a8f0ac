//! Arguments that several commands share, and how they are read.

use std::{
    env,
    time::{Duration, SystemTime},
};

use clap::{Args, builder::FalseyValueParser};
use prost_types::Timestamp;
use skein_client::{Client, ConnectError};

/// Where the nodes of `skein-node dev` listen.
const SERVERS_DEFAULT: &str = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";

/// Shorter than the library's default, because a user is waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The heading for the options of every command, which are listed below the command's own.
pub(crate) const GLOBAL_OPTIONS: &str = "Global options";

/// How to reach the cluster.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectArgs {
    /// Nodes of the cluster; one that answers is enough [default: $SKEIN_SERVERS, or local ports 7101 to 7103]
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS)]
    #[arg(value_delimiter = ',', value_name = "HOST:PORT,...")]
    servers: Vec<String>,
    /// Connect to these servers only, and never to the addresses that nodes advertise.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS, env = "SKEIN_ONLY_GIVEN_SERVERS")]
    #[arg(value_parser = FalseyValueParser::new())]
    only_given_servers: bool,
}

impl ConnectArgs {
    pub(crate) async fn client(&self) -> Result<Client, ConnectError> {
        let servers = match &self.servers[..] {
            [] => env::var("SKEIN_SERVERS").unwrap_or_else(|_| SERVERS_DEFAULT.to_owned()),
            servers => servers.join(","),
        };
        let servers = servers.split(',').filter(|server| !server.trim().is_empty());
        let builder = Client::builder().servers(servers).only_given_servers(self.only_given_servers);
        builder.request_timeout(REQUEST_TIMEOUT).connect().await
    }
}

/// Reads `250ms`, `30s`, `5m`, `2h` or `7d`; a bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    if text.starts_with('-') {
        return Err("a duration cannot be negative; use a whole number and a unit, such as 30s".to_owned());
    }
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit_ms = match unit {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => {
            return Err(format!(
                "\"{unit}\" is not a unit of time; use a whole number with ms, s, m, h or d"
            ));
        }
    };
    let number: u64 = number.parse().map_err(|_| "use a whole number and a unit, such as 30s".to_owned())?;
    number.checked_mul(unit_ms).map(Duration::from_millis).ok_or_else(|| "that is too long".to_owned())
}

/// Reads a duration as a message's time to live. It cannot be 0: no consumer could take the message.
pub(crate) fn time_to_live(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        Duration::ZERO => Err("must be greater than 0; omit it to let messages wait for any time".to_owned()),
        ttl => Ok(ttl),
    }
}

/// The error for a setting of 0. On the wire, 0 stands for the default, so it would not mean what it seems to.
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

/// Reads `4096`, `10MB` or `1GiB`; a bare number is bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    if text.starts_with('-') {
        return Err("a size cannot be negative; use a whole number and a unit, such as 64MiB".to_owned());
    }
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit_bytes = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        "tib" => 1 << 40,
        _ => {
            return Err(format!(
                "\"{unit}\" is not a unit of size; use a whole number with kB, MB, GB, TB, KiB, MiB, GiB or TiB"
            ));
        }
    };
    let number: u64 = number.parse().map_err(|_| "use a whole number and a unit, such as 10MB".to_owned())?;
    number.checked_mul(unit_bytes).ok_or_else(|| "that is too large".to_owned())
}

/// Reads a time in the format of RFC 3339, such as `2026-11-26T12:00:00Z`.
pub(crate) fn time(text: &str) -> Result<SystemTime, String> {
    let timestamp = text.parse::<Timestamp>().ok();
    let time = timestamp.and_then(|timestamp| SystemTime::try_from(timestamp).ok());
    time.ok_or_else(|| "use a time such as 2026-11-26T12:00:00Z".to_owned())
}

/// Reads a time, or how long ago it was, such as `10m`.
pub(crate) fn when(text: &str) -> Result<SystemTime, String> {
    let ago = duration(text).ok().and_then(|ago| SystemTime::now().checked_sub(ago));
    if ago.is_some_and(|ago| ago < SystemTime::UNIX_EPOCH) {
        return Err(
            "that is before 1970; use a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago"
                .to_owned(),
        );
    }
    let time = ago.map_or_else(|| time(text), Ok);
    time.map_err(|_| "use a time such as 2026-11-26T12:00:00Z, or 10m for ten minutes ago".to_owned())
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
        ];
        for (text, ms) in durations {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert!(time_to_live("0ms").is_err() && time_to_live("1ms").is_ok());
        for text in ["", "s", "5 s", "5w", "-1s", "99999999999999999999s", "18446744073709551615h"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn settings_are_never_nothing() {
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
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MB", "1 MB", "1m", "-1", "1.5GB", "99999999TiB"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_points_or_spans_ago() {
        let noon = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_694_400);
        for text in ["2026-11-26T12:00:00Z", "2026-11-26T13:00:00+01:00", "2026-11-26 12:00:00"] {
            assert_eq!(when(text), Ok(noon), "{text}");
            assert_eq!(time(text), Ok(noon), "{text}");
        }
        let ago = when("10m").unwrap().elapsed().unwrap();
        assert!((600..660).contains(&ago.as_secs()), "{ago:?}");
        assert!(time("10m").is_err());
        // The last one may be meant as milliseconds since 1970.
        for text in ["", "noon", "2026-11-26T25:00:00Z", "10w", "1795694400000"] {
            assert!(when(text).is_err(), "{text}");
        }
    }

    #[test]
    fn headers_have_names() {
        assert_eq!(header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(header("=b").is_err());
        assert!(header("a").is_err());
    }
}
