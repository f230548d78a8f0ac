//! The settings of the AMQP listener: `listen.amqp` and the section `[amqp]`.

use std::{net::SocketAddr, ops::RangeInclusive, time::Duration};

use serde::Deserialize;
use skein_amqp::{FRAME_BYTES_MAX, FRAME_BYTES_MIN};
use skein_proto::limits::LARGE_BODY_BYTES_MAX;
use toml::Spanned;

use super::values::{Contradiction, refuse};

const PRODUCT: &str = "Skein";

/// A frame also bounds a message's properties, which must fit beside the largest body.
const FRAME_BYTES: RangeInclusive<u32> = FRAME_BYTES_MIN..=FRAME_BYTES_MAX;

/// A year; longer times would only overflow.
const CONSUMER_TIMEOUT_S_MAX: u32 = 366 * 24 * 3_600;

/// How a node speaks AMQP.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AmqpConfig {
    /// Where it listens. `None`: it speaks no AMQP.
    pub listen: Option<SocketAddr>,
    /// From where guest/guest is accepted, as long as no login is required.
    pub guest: Guest,
    /// The heartbeat timeout that is proposed to clients, in seconds; 0 for none.
    pub heartbeat_s: u16,
    /// The most bytes of a frame.
    pub frame_max: u32,
    /// The most channels of a connection.
    pub channel_max: u16,
    /// The most bytes of a message's body.
    pub message_bytes_max: usize,
    /// How long a delivery may stay unacked before its channel is closed. `None`: for ever.
    pub consumer_timeout: Option<Duration>,
    /// The `version` that clients are told. They take it for RabbitMQ's, and choose their features by it.
    pub version: String,
    /// The `product` that clients are told.
    pub product: String,
}

/// From where the user `guest` with the password `guest` may connect, as an anonymous client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Guest {
    /// Only from this machine.
    #[default]
    Loopback,
    /// From any address.
    Anywhere,
    /// From nowhere.
    Never,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AmqpFile {
    guest: Option<Guest>,
    heartbeat_s: Option<u16>,
    frame_max: Option<Spanned<u32>>,
    channel_max: Option<Spanned<u16>>,
    message_bytes_max: Option<Spanned<usize>>,
    consumer_timeout_s: Option<Spanned<u32>>,
    version: Option<Spanned<String>>,
    product: Option<Spanned<String>>,
}

/// The defaults are RabbitMQ's.
impl Default for AmqpConfig {
    fn default() -> Self {
        Self {
            listen: None,
            guest: Guest::default(),
            heartbeat_s: 60,
            frame_max: FRAME_BYTES_MAX,
            channel_max: 2_047,
            message_bytes_max: LARGE_BODY_BYTES_MAX,
            consumer_timeout: Some(Duration::from_mins(30)),
            version: "4.2.0".to_owned(),
            product: PRODUCT.to_owned(),
        }
    }
}

impl AmqpConfig {
    /// Returns the `product` that clients of AMQP 1.0 are told. RabbitMQ's libraries refuse any other broker.
    #[doc(hidden)]
    #[must_use]
    pub fn amqp1_product(&self) -> &str {
        if self.product == PRODUCT { "RabbitMQ" } else { &self.product }
    }
}

impl Guest {
    /// Returns whether a guest may connect from this address.
    #[must_use]
    pub const fn admits(self, remote_addr: SocketAddr) -> bool {
        match self {
            Self::Loopback => remote_addr.ip().to_canonical().is_loopback(),
            Self::Anywhere => true,
            Self::Never => false,
        }
    }
}

impl AmqpFile {
    pub(super) fn check(self) -> Result<AmqpConfig, Contradiction> {
        let default = AmqpConfig::default();
        let timeout_s = within("consumer_timeout_s", self.consumer_timeout_s, 0..=CONSUMER_TIMEOUT_S_MAX)?;
        let timeout = |seconds: u32| (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        if let Some(version) = &self.version
            && !(version.get_ref().len() <= 64 && version.get_ref().starts_with(|c: char| c.is_ascii_digit()))
        {
            return refuse(version, "amqp.version is no version; write one of RabbitMQ's, such as \"4.2.0\"");
        }
        if let Some(product) = self.product.as_ref().filter(|name| !(1..=64).contains(&name.get_ref().len()))
        {
            return refuse(
                product,
                "amqp.product must have 1 to 64 bytes; write a name, such as \"RabbitMQ\"",
            );
        }
        Ok(AmqpConfig {
            listen: None,
            guest: self.guest.unwrap_or(default.guest),
            heartbeat_s: self.heartbeat_s.unwrap_or(default.heartbeat_s),
            frame_max: within("frame_max", self.frame_max, FRAME_BYTES)?.unwrap_or(default.frame_max),
            channel_max: within("channel_max", self.channel_max, 1..=u16::MAX)?
                .unwrap_or(default.channel_max),
            message_bytes_max: within("message_bytes_max", self.message_bytes_max, 1..=LARGE_BODY_BYTES_MAX)?
                .unwrap_or(default.message_bytes_max),
            consumer_timeout: timeout_s.map_or(default.consumer_timeout, timeout),
            version: self.version.map_or(default.version, Spanned::into_inner),
            product: self.product.map_or(default.product, Spanned::into_inner),
        })
    }
}

fn within<T: PartialOrd + std::fmt::Display>(
    field: &str,
    given: Option<Spanned<T>>,
    range: RangeInclusive<T>,
) -> Result<Option<T>, Contradiction> {
    match given {
        Some(given) if !range.contains(given.get_ref()) => {
            let (value, min, max) = (given.get_ref(), range.start(), range.end());
            refuse(&given, format!("amqp.{field} is {value}; write {min} to {max}"))
        }
        given => Ok(given.map(Spanned::into_inner)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{Config, NodeConfig};

    const GOOD: &str = r#"data_dir = "data"
advertise = { grpc = "new:7101", http = "new:7201" }
[listen]
grpc = "127.0.0.1:7101"
http = "127.0.0.1:7201"
amqp = "0.0.0.0:5672"
[amqp]
"#;

    fn parse(text: &str) -> Result<AmqpConfig, String> {
        let parsed = NodeConfig::parse(Path::new("node.toml"), text, None);
        parsed.map(|config| config.amqp).map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }

    #[test]
    fn the_example_says_what_the_defaults_are() {
        let example = include_str!("../../../deploy/node.example.toml");
        let section =
            example.lines().skip_while(|line| *line != "# [amqp]").take_while(|line| !line.is_empty());
        let settings: Vec<_> = section.filter_map(|line| line.strip_prefix("# ")).collect();
        let settings: Vec<_> =
            settings.into_iter().filter(|line| line.split(' ').nth(1) == Some("=")).collect();
        assert_eq!(settings.len(), 8);
        let listen = "0.0.0.0:5672".parse().ok();
        let parsed = parse(&format!("{GOOD}{}", settings.join("\n")));
        assert_eq!(parsed, Ok(AmqpConfig { listen, ..AmqpConfig::default() }));
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        assert_eq!(parse(&format!("{GOOD}consumer_timeout_s = 0")).unwrap().consumer_timeout, None);
        let cases = [
            ("frame_max = 100", "node.toml:8: amqp.frame_max is 100; write 4096 to 131072"),
            ("channel_max = 0", "node.toml:8: amqp.channel_max is 0"),
            ("message_bytes_max = 16777217", "write 1 to 16777216"),
            ("version = \"\"", "amqp.version is no version"),
            ("product = \"\"", "amqp.product must have 1 to 64 bytes"),
            ("guest = \"always\"", "expected one of `loopback`, `anywhere`, `never`"),
        ];
        for (line, expected) in cases {
            let refused = parse(&format!("{GOOD}{line}")).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
        let refused = parse(&GOOD.replace("5672", "7201")).unwrap_err();
        assert!(refused.contains("node.toml:6: listen.amqp has the same port as listen.http"), "{refused}");
        assert!(Config::parse(Path::new("node.toml"), GOOD, None).is_err(), "the settings would be lost");
    }

    #[test]
    fn a_guest_is_admitted_by_its_address() {
        let from = ["127.0.0.2:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "10.0.0.1:1"];
        let admitted = |guest: Guest| from.map(|address| guest.admits(address.parse().unwrap()));
        assert_eq!(admitted(Guest::Loopback), [true, true, true, false]);
        assert_eq!((admitted(Guest::Anywhere), admitted(Guest::Never)), ([true; 4], [false; 4]));
    }
}
