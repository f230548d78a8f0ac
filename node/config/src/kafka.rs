//! The settings of the Kafka listener: `listen.kafka` and the section `[kafka]`.

use std::net::SocketAddr;

use serde::Deserialize;
use skein_proto::{ids::NodeId, limits::PARTITIONS_MAX};
use toml::Spanned;

use super::{
    advertise::{advertised, check_advertise},
    values::{Contradiction, refuse},
};

/// How a node speaks Kafka's protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaConfig {
    /// Where it listens. `None`: it does not speak the protocol.
    pub listen: Option<SocketAddr>,
    /// The `host:port` that clients are told for this node, in which `{node_id}` stands for its id. `None`: the host
    /// that gRPC clients are told, with the port of `listen`.
    pub advertise: Option<String>,
    /// Whether a topic is created when a client that may create it asks for its metadata.
    pub auto_create_topics: bool,
    /// The partitions of a topic whose creator names no number.
    pub default_partitions: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KafkaFile {
    advertise: Option<Spanned<String>>,
    auto_create_topics: Option<bool>,
    default_partitions: Option<Spanned<u32>>,
}

/// The defaults are Kafka's.
impl Default for KafkaConfig {
    fn default() -> Self {
        Self { listen: None, advertise: None, auto_create_topics: true, default_partitions: 1 }
    }
}

impl KafkaConfig {
    /// Sets the address that clients are told.
    #[doc(hidden)]
    pub fn set_advertise(&mut self, address: &str) -> Result<(), String> {
        check_advertise(address)?;
        self.advertise = Some(address.to_owned());
        Ok(())
    }

    /// Returns the address that clients are told for a node whose gRPC clients are told `clients`.
    #[doc(hidden)]
    pub fn advertised(&self, node: NodeId, clients: &str) -> Option<String> {
        Some(advertised(self.advertise.as_deref(), self.listen?, node, clients))
    }
}

impl KafkaFile {
    pub(super) fn check(self) -> Result<KafkaConfig, Contradiction> {
        let mut config = KafkaConfig::default();
        config.auto_create_topics = self.auto_create_topics.unwrap_or(config.auto_create_topics);
        if let Some(given) = self.default_partitions {
            config.default_partitions = *given.get_ref();
            if !(1..=PARTITIONS_MAX).contains(given.get_ref()) {
                let count = given.get_ref();
                return refuse(
                    &given,
                    format!("kafka.default_partitions is {count}; write 1 to {PARTITIONS_MAX}"),
                );
            }
        }
        if let Some(given) = self.advertise {
            config
                .set_advertise(given.get_ref())
                .or_else(|why| refuse(&given, format!("kafka.advertise {why}")))?;
        }
        Ok(config)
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
kafka = "0.0.0.0:9092"
[kafka]
"#;

    fn parse(text: &str) -> Result<KafkaConfig, String> {
        let parsed = NodeConfig::parse(Path::new("node.toml"), text, None);
        parsed.map(|config| config.kafka).map_err(|error| format!("{:#}", anyhow::Error::from(error)))
    }

    #[test]
    fn clients_are_told_an_address_that_reaches_the_listener() {
        let told = |text: &str, clients| parse(text).unwrap().advertised(NodeId::new(2), clients).unwrap();
        assert_eq!(told(GOOD, "skein-2:7101"), "skein-2:9092");
        assert_eq!(told(GOOD, "[::1]:7101"), "[::1]:9092");
        let bound = GOOD.replace("0.0.0.0", "10.0.0.2");
        assert_eq!(told(&bound, "10.1.1.2:7101"), "10.0.0.2:9092");
        assert_eq!(told(&bound, "skein-2:7101"), "skein-2:9092");
        assert_eq!(told(&format!("{GOOD}advertise = 'k{{node_id}}:909{{node_id}}'"), "a:1"), "k2:9092");
        assert_eq!(KafkaConfig::default().advertised(NodeId::new(2), "a:1"), None);
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        let cases = [
            ("default_partitions = 0", "node.toml:8: kafka.default_partitions is 0; write 1 to"),
            (
                "advertise = '0.0.0.0:9092'",
                "node.toml:8: kafka.advertise is \"0.0.0.0:9092\"; write the host:port",
            ),
            ("advertise = 'PLAINTEXT://a:9092'", "write the host:port"),
            ("advertise = 'a'", "write the host:port"),
        ];
        for (line, expected) in cases {
            let refused = parse(&format!("{GOOD}{line}")).unwrap_err();
            assert!(refused.contains(expected), "{refused}");
        }
        let refused = parse(&GOOD.replace("[kafka]", "amqp = '127.0.0.1:9092'")).unwrap_err();
        assert!(refused.contains("node.toml:6: listen.kafka has the same port as listen.amqp"), "{refused}");
        assert!(Config::parse(Path::new("node.toml"), GOOD, None).is_err(), "the settings would be lost");
    }
}
