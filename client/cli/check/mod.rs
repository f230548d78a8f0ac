//! `skein check`: reads a running RabbitMQ or Kafka, changes nothing, and lists what would differ on Skein.

mod findings;
mod kafka;
mod kafka_connection;
mod management_api;
mod rabbitmq;
mod source;

use clap::Subcommand;

use self::{kafka_connection::Mechanism, source::Source};
use crate::{connect::ConnectArgs, output::Output};

const EXAMPLES: &str = "\
Examples:
  skein check rabbitmq http://rabbit-1:15672 --user admin
  skein check kafka kafka-1:9092
  skein check kafka kafka-1:9093 --ca ca.pem --user admin --mechanism scram-sha-512

The connection options are for that broker, and must name an administrator: other users see only a part of it. No
credentials are taken from contexts or variables, and no Skein cluster is needed. The exit status is 1 if there is a
blocker, or if the broker cannot be read.";

#[derive(Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Check plugins, protocols in use, definitions, users, limits and message sizes. Needs an administrator.
    #[command(after_help = EXAMPLES)]
    Rabbitmq {
        /// The address of the management API, which usually has the port 15672.
        url: String,
    },
    /// Check the defaults and plugins of brokers, topics, groups, users, ACLs and quotas.
    #[command(after_help = EXAMPLES)]
    Kafka {
        /// One of the brokers. All others are asked too.
        #[arg(value_name = "HOST:PORT")]
        broker: String,
        /// How --user logs in.
        #[arg(long, value_enum, default_value = "plain")]
        mechanism: Mechanism,
    },
}

pub(crate) async fn run(command: CheckCommand, flags: &ConnectArgs, output: &Output) -> anyhow::Result<()> {
    let findings = match command {
        CheckCommand::Rabbitmq { url } => {
            let api = management_api::ManagementApi::new(&url, flags, output)?;
            rabbitmq::check(&api).await?
        }
        CheckCommand::Kafka { broker, mechanism } => {
            kafka::check(&Source::new(&broker, false, flags, output)?, &broker, mechanism).await?
        }
    };
    findings.report(output)
}
