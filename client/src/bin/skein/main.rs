//! The command line of Skein: arguments in, exit code out.

mod args;
mod arguments;
mod bench;
mod browse;
mod cluster;
mod connect;
mod consume;
mod context;
mod group;
mod hints;
mod import;
mod interrupt;
mod kafka_group;
mod namespace;
mod output;
mod permission;
mod policy;
mod publish;
mod queue;
mod quota;
mod secrets;
mod text;
mod top;
mod topic;
mod user;

use std::{any::TypeId, io, path::PathBuf, process::ExitCode};

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use skein_proto::names::DEFAULT_NAMESPACE;

use self::{connect::ConnectArgs, output::Output, permission::Scope};

/// The heading for the options of every command, which are listed below the command's own.
const GLOBAL_OPTIONS: &str = "Global options";

/// Publish to, consume from and manage a Skein cluster.
#[derive(Debug, Parser)]
#[command(name = "skein", version, propagate_version = true, after_help = EXAMPLES)]
struct Cli {
    #[command(flatten)]
    connect: ConnectArgs,

    /// Print JSON, one value per line.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS)]
    json: bool,

    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  skein queue create orders
  skein publish orders 'two geese'
  skein consume orders --group mail
  skein --servers 10.0.0.1:7101,10.0.0.2:7101 cluster status
  skein --servers mq1:7101 --ca ca.pem --user ann --namespace shop queue list
  skein context add prod --from cluster.json

Durations are written as 500ms, 30s, 10m, 1h30m or 7d; a number without a unit means seconds.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, declare, update, list, show, purge and delete queues, and redrive dead letters.
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Create, update, seek, list, show and delete consumer groups.
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// List, show and delete the consumer groups of Kafka clients.
    #[command(subcommand)]
    KafkaGroup(kafka_group::KafkaGroupCommand),
    /// Create, declare, bind, show and delete topics, which route messages to queues.
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Give settings to all declared queues or topics whose names match a pattern.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Publish messages to a queue or a topic.
    Publish(publish::PublishArgs),
    /// Take messages from a queue, print them and ack them.
    Consume(consume::ConsumeArgs),
    /// Read messages without consuming them.
    Browse(browse::BrowseArgs),
    /// Show the cluster, add, replace and remove nodes, and move leaders.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show the busiest queues, and which consumer groups keep up.
    Top(top::TopArgs),
    /// Benchmark a cluster: publish and consume for a while, then report throughput, latency and lost messages.
    Bench(bench::BenchArgs),
    /// Manage users, their passwords, API tokens and quotas.
    #[command(subcommand)]
    User(user::UserCommand),
    /// Set what users may do with the queues and topics of a namespace.
    #[command(subcommand)]
    Permission(permission::PermissionCommand),
    /// Manage namespaces, which hold queues and topics, and their quotas.
    #[command(subcommand)]
    Namespace(namespace::NamespaceCommand),
    /// Take over the definitions of another broker.
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Save connections with their credentials, and switch between them.
    #[command(subcommand)]
    Context(context::ContextCommand),
}

fn main() -> ExitCode {
    let arguments = with_negative_values(Cli::command()).get_matches();
    let cli = Cli::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit());
    let output = Output::new(cli.json);
    let ran = tokio::runtime::Runtime::new()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(run(cli, &output)));
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output.failure(&hints::explain(&error), hints::reason(&error));
            ExitCode::FAILURE
        }
    }
}

/// Allows values to begin with a minus, so that an error about such a value names its option. Excludes texts and values
/// that may be left out: the next option would be taken for them.
fn with_negative_values(command: clap::Command) -> clap::Command {
    let texts = [TypeId::of::<String>(), TypeId::of::<PathBuf>()];
    command.mut_subcommands(with_negative_values).mut_args(|argument| {
        let is_text = texts.iter().any(|text| argument.get_value_parser().type_id() == *text);
        let is_option = !argument.is_positional() && argument.get_action().takes_values();
        let may_lack_value = argument.get_num_args().is_some_and(|values| values.min_values() == 0);
        if is_option && !is_text && !may_lack_value { argument.allow_hyphen_values(true) } else { argument }
    })
}

async fn run(cli: Cli, output: &Output) -> anyhow::Result<()> {
    if let Command::Context(command) = cli.command {
        return context::run(command, &cli.connect, output);
    }
    let mut options = cli.connect.options(output)?;
    if let Command::Import(command) = cli.command {
        return Box::pin(import::run(command, options, cli.connect.namespace_name.is_some(), output)).await;
    }
    let namespace = options.namespace.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    // These are about the whole cluster, and must work before the namespace exists.
    if matches!(
        cli.command,
        Command::Cluster(_) | Command::User(_) | Command::Permission(_) | Command::Namespace(_)
    ) {
        options.namespace = None;
    }
    let builder = connect::builder(&options)?;
    let client = builder.clone().connect().await?;
    match cli.command {
        Command::Queue(command) => queue::run(&client, command, output).await,
        Command::Group(command) => group::run(&client, command, output).await,
        Command::KafkaGroup(command) => kafka_group::run(&client, command, output).await,
        Command::Topic(command) => topic::run(&client, command, output).await,
        Command::Policy(command) => policy::run(&client, command, output).await,
        Command::Publish(args) => publish::run(&client, args, output).await,
        Command::Consume(args) => consume::run(&client, args, output).await,
        Command::Browse(args) => browse::run(&client, args, output).await,
        Command::Cluster(command) => cluster::run(&client, command, output).await,
        Command::Top(args) => top::run(&client, args, output).await,
        Command::Bench(args) => bench::run(&client, &builder, args, output).await,
        Command::User(command) => user::run(&client, command, output).await,
        Command::Permission(command) => {
            let scope = Scope { namespace: &namespace, is_flag: cli.connect.namespace_name.is_some() };
            permission::run(&client, command, scope, output).await
        }
        Command::Namespace(command) => namespace::run(&client, command, output).await,
        Command::Context(_) | Command::Import(_) => unreachable!("it needs no client from here, and has run"),
    }
}

/// Whether the program that reads our output has stopped reading, which is not a failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    let io_error = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>());
    io_error.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_command_hides_a_global_option() {
        fn check(command: &clap::Command, globals: &[&clap::Arg]) {
            for (own, global) in
                command.get_arguments().flat_map(|own| globals.iter().map(move |of| (own, of)))
            {
                assert!(own.get_id() != global.get_id() && own.get_long() != global.get_long(), "{own:?}");
            }
            command.get_subcommands().for_each(|command| check(command, globals));
        }
        let cli = Cli::command();
        cli.get_subcommands().for_each(|command| check(command, &cli.get_arguments().collect::<Vec<_>>()));
        cli.debug_assert();
    }

    #[test]
    fn a_value_that_may_be_left_out_is_no_other_option() {
        let create = ["skein", "queue", "create", "orders", "--dedup-window", "--order-by-key"];
        with_negative_values(Cli::command()).try_get_matches_from(create).unwrap();
        let wrong =
            with_negative_values(Cli::command()).try_get_matches_from(["skein", "bench", "--seconds", "-1"]);
        assert!(wrong.unwrap_err().to_string().contains("'-1' for '--seconds"));
    }
}
