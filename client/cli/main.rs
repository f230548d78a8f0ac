//! The command line of Skein: arguments in, exit code out.

mod acl;
mod args;
mod arguments;
mod backlog;
mod backup;
mod bench;
mod bodies;
mod browse;
mod check;
mod cluster;
mod completions;
mod connect;
mod connections;
mod consume;
mod context;
mod definitions;
mod destructive;
mod dialer;
mod group;
mod help;
mod hints;
mod history;
mod import;
mod interrupt;
mod kafka_group;
mod login;
mod namespace;
mod output;
mod permission;
mod policy;
mod position;
mod publish;
mod push;
mod question;
mod queue;
mod quota;
mod readable;
mod request;
mod restore;
mod search;
mod secrets;
mod text;
mod times;
mod tips;
mod top;
mod topic;
mod transaction;
mod unacked;
mod user;
mod waits;

use std::{any::TypeId, io, path::PathBuf, process::ExitCode, thread, time::Duration};

use clap::{
    CommandFactory as _, FromArgMatches as _, Parser, Subcommand, builder::FalseyValueParser,
    parser::ValueSource,
};
use skein_client::ClientBuilder;
use skein_proto::names::DEFAULT_NAMESPACE;
use tokio::runtime::{Builder, Runtime};

use self::{connect::ConnectArgs, output::Output, permission::Scope};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The release, and the commit if this was built in a git checkout.
const VERSION: &str = git_version::git_version!(
    args = ["--always", "--abbrev=8", "--exclude=*"],
    prefix = concat!(env!("CARGO_PKG_VERSION"), " ("),
    suffix = ")",
    fallback = env!("CARGO_PKG_VERSION"),
);

/// The heading for the options of every command, which are listed below the command's own.
const GLOBAL_OPTIONS: &str = "Global options";

/// Publish to, consume from and manage a Skein cluster.
#[derive(Debug, Parser)]
#[command(name = "skein", version = VERSION, propagate_version = true, before_help = EXAMPLES, after_help = VALUES)]
struct Cli {
    #[command(flatten)]
    connect: ConnectArgs,

    /// Print JSON, one value per line.
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS)]
    json: bool,

    /// Do not ask before deleting something. Only a terminal is ever asked.
    #[arg(long, short, global = true, help_heading = GLOBAL_OPTIONS, env = "SKEIN_YES")]
    #[arg(value_parser = FalseyValueParser::new())]
    yes: bool,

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
  skein context add prod --from cluster.json";

const VALUES: &str = "\
Durations are written as 500ms, 30s, 10m, 1h30m or 7d; a number without a unit means seconds.
Times are written as 2026-11-26T12:00:00Z, or as Unix time; a time without a zone is UTC.
A position is first, last, next, an offset, a time (Unix time as @1795694400), or a duration ago.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage queues, and redrive dead letters.
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Manage consumer groups and their unacked messages.
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// List, show and delete the consumer groups of Kafka clients.
    #[command(subcommand)]
    KafkaGroup(kafka_group::KafkaGroupCommand),
    /// Manage topics, which route messages to queues.
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Give settings to declared queues or topics by a name pattern.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Publish messages to a queue or a topic.
    #[command(visible_alias = "pub")]
    Publish(publish::PublishArgs),
    /// Send a request to a queue, and print the answer.
    Request(request::RequestArgs),
    /// Take messages from a queue, print them and ack them.
    Consume(consume::ConsumeArgs),
    /// Post the messages of a queue to an HTTP endpoint.
    Push(push::PushArgs),
    /// Read messages without consuming them.
    Browse(browse::BrowseArgs),
    /// Find messages by id, key or text, without consuming them.
    Search(search::SearchArgs),
    /// Show the cluster, add and remove nodes, and move leaders.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show the busiest queues, and which consumer groups keep up.
    Top(top::TopArgs),
    /// List clients' connections, the busiest first, or close one.
    Connections(connections::ConnectionsArgs),
    /// List open transactions, or abort one.
    #[command(subcommand)]
    Transaction(transaction::TransactionCommand),
    /// Show the last hour's rates and counts.
    History(history::HistoryArgs),
    /// Show the last hour's changes of nodes, links and leaders.
    Events,
    /// Measure throughput, latency and lost messages.
    Bench(bench::BenchArgs),
    /// Manage users, their passwords, API tokens and quotas.
    #[command(subcommand)]
    User(user::UserCommand),
    /// Set what users may do in a namespace.
    #[command(subcommand)]
    Permission(permission::PermissionCommand),
    /// List, add and remove ACLs, which allow or deny single operations.
    #[command(subcommand)]
    Acl(acl::AclCommand),
    /// Manage namespaces of queues and topics, and their quotas.
    #[command(subcommand)]
    Namespace(namespace::NamespaceCommand),
    /// Export queues, topics, users and the like, or apply such a file.
    #[command(subcommand)]
    Definitions(definitions::DefinitionsCommand),
    /// Back up the whole cluster while it runs, or verify a backup.
    Backup(backup::BackupArgs),
    /// Load a backup into a new cluster, or one queue into this one.
    Restore(restore::RestoreArgs),
    /// List what would differ on Skein for a running RabbitMQ or Kafka.
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Import the definitions of another broker.
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Save connections with their credentials, and switch between them.
    #[command(subcommand)]
    Context(context::ContextCommand),
    /// Log in through your company's OpenID provider.
    Login(login::LoginArgs),
    /// End the login of `skein login`.
    Logout,
    /// Print a completion script for a shell.
    Completions(completions::CompletionsArgs),
}

fn main() -> ExitCode {
    let arguments =
        command().try_get_matches().unwrap_or_else(|error| tips::without_risky_tips(error).exit());
    let cli = Cli::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit());
    let output = Output::new(cli.json).assuming_yes(cli.yes);
    times::zone_notes(&arguments).iter().for_each(|note| output.note(note));
    // SKEIN_TIMEOUT is set for all commands, so it must not end those that wait for messages.
    let is_flag = arguments.value_source("timeout") == Some(ValueSource::CommandLine);
    let idle_max = cli.connect.timeout.filter(|_| is_flag);
    let ran = runtime_for(&cli.command).map_err(anyhow::Error::from).and_then(|runtime| {
        let ran = runtime.block_on(run(cli, idle_max, &output));
        // Dropping the runtime would wait for a read of stdin, which may never end.
        runtime.shutdown_background();
        ran
    });
    match ran {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output.failure(&hints::explain(&error), hints::reason(&error));
            ExitCode::FAILURE
        }
    }
}

/// A benchmark leaves cores to the nodes, which often share its machine. One thread also costs less for each message.
fn runtime_for(command: &Command) -> io::Result<Runtime> {
    let has_few_cores = thread::available_parallelism().is_ok_and(|cores| cores.get() <= 2);
    if matches!(command, Command::Bench(_)) && has_few_cores {
        Builder::new_current_thread().enable_all().build()
    } else {
        Runtime::new()
    }
}

fn command() -> clap::Command {
    let command = with_short_options(with_negative_values(Cli::command()));
    help::arranged(command.mut_subcommands(|noun| noun.mut_subcommands(with_aliases)))
}

fn with_short_options(command: clap::Command) -> clap::Command {
    command.mut_subcommands(with_short_options).mut_args(|option| match option.get_long() {
        Some("group") => option.short('g'),
        Some("key") => option.short('k'),
        _ => option,
    })
}

/// Adds the names that other tools use for the same verb.
fn with_aliases(verb: clap::Command) -> clap::Command {
    match verb.get_name() {
        "list" => verb.visible_alias("ls"),
        "show" => verb.visible_alias("info").alias("describe"),
        "delete" => verb.visible_alias("rm"),
        _ => verb,
    }
}

/// Allows values to begin with a minus, so that an error about such a value names its option. Excludes strings and
/// optional values: the next option would be mistaken for their value.
fn with_negative_values(command: clap::Command) -> clap::Command {
    let texts = [TypeId::of::<String>(), TypeId::of::<PathBuf>()];
    command.mut_subcommands(with_negative_values).mut_args(|argument| {
        let is_text = texts.iter().any(|text| argument.get_value_parser().type_id() == *text);
        let is_option = !argument.is_positional() && argument.get_action().takes_values();
        let may_lack_value = argument.get_num_args().is_some_and(|values| values.min_values() == 0);
        if is_option && !is_text && !may_lack_value { argument.allow_hyphen_values(true) } else { argument }
    })
}

async fn run(cli: Cli, idle_max: Option<Duration>, output: &Output) -> anyhow::Result<()> {
    match cli.command {
        Command::Context(command) => return context::run(command, &cli.connect, output),
        Command::Completions(ref args) => return Ok(completions::run(args, command())?),
        Command::Backup(ref args) if args.verify => return backup::verify(args, output),
        Command::Check(command) => return Box::pin(check::run(command, &cli.connect, output)).await,
        Command::Login(args) => return Box::pin(login::log_in(args, &cli.connect, output)).await,
        Command::Logout => return Box::pin(login::log_out(&cli.connect, output)).await,
        _ => {}
    }
    let (builder, chosen) = Box::pin(client_builder(&cli, output)).await?;
    if let Command::Import(command) = cli.command {
        return Box::pin(import::run(command, builder, chosen, &cli.connect, output)).await;
    }
    if let Command::Definitions(command) = cli.command {
        return Box::pin(definitions::run(command, builder, &cli.connect, output)).await;
    }
    let (namespace, timeout) = (chosen.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned()), cli.connect.timeout);
    let client = connect::connect(&builder, output).await?;
    if output.asks()
        && let Some(question) = Box::pin(destructive::question(&client, &cli.command)).await
    {
        output.confirm(&question)?;
    }
    match cli.command {
        Command::Queue(command) => queue::run(&client, command, output).await,
        Command::Group(command) => group::run(&client, command, output).await,
        Command::KafkaGroup(command) => kafka_group::run(&client, command, output).await,
        Command::Topic(command) => topic::run(&client, command, output).await,
        Command::Policy(command) => policy::run(&client, command, output).await,
        Command::Publish(args) => publish::run(&client, args, timeout, output).await,
        Command::Request(args) => request::run(&client, args, timeout, output).await,
        Command::Consume(args) => consume::run(&client, args, idle_max, output).await,
        Command::Push(args) => Box::pin(push::run(&client, args, timeout, output)).await,
        Command::Browse(args) => browse::run(&client, args, idle_max, output).await,
        Command::Cluster(command) => cluster::run(&client, command, timeout, output).await,
        Command::Connections(args) => connections::run(&client, args, output).await,
        Command::Transaction(command) => transaction::run(&client, command, output).await,
        Command::Search(args) => search::run(&client, args, output).await,
        Command::History(args) => history::run(&client, args, output).await,
        Command::Events => history::events(&client, output).await,
        Command::Top(args) => top::run(&client, args, output).await,
        Command::Bench(args) => bench::run(&client, &builder, args, output).await,
        Command::User(command) => user::run(&client, command, output).await,
        Command::Acl(command) => acl::run(&client, command, output).await,
        Command::Permission(command) => {
            let scope = Scope { namespace: &namespace, is_flag: cli.connect.namespace_name.is_some() };
            permission::run(&client, command, scope, output).await
        }
        Command::Backup(args) => backup::run(&client, &args, output).await,
        Command::Restore(args) => restore::run(&client, args, output).await,
        Command::Namespace(command) => namespace::run(&client, command, output).await,
        Command::Check(_)
        | Command::Context(_)
        | Command::Login(_)
        | Command::Logout
        | Command::Completions(_)
        | Command::Import(_)
        | Command::Definitions(_) => {
            unreachable!("these commands are handled earlier")
        }
    }
}

/// Returns the builder of the command's clients, and the namespace that flags, variables or the context choose.
async fn client_builder(cli: &Cli, output: &Output) -> anyhow::Result<(ClientBuilder, Option<String>)> {
    let (mut options, token_context) = cli.connect.options(output)?;
    let namespace = options.namespace.clone();
    options.namespace.take_if(|_| is_cluster_wide(&cli.command));
    // If a command waits for the cluster to change, `--timeout` limits that wait, and each call has the default
    // timeout.
    let waits = matches!(&cli.command, Command::Cluster(command) if command.waits());
    let timeout = cli.connect.timeout.filter(|_| !waits);
    let mut builder = connect::builder(&options, timeout)?;
    if let Some(context) = token_context
        && let Some(token) = login::resume(context, timeout, output).await?
    {
        builder = builder.renewable_token(&token);
    }
    Ok((builder, namespace))
}

/// These commands are about the whole cluster, and must work before the namespace exists.
const fn is_cluster_wide(command: &Command) -> bool {
    matches!(
        command,
        Command::Cluster(_)
            | Command::Connections(connections::ConnectionsArgs { queue: None, group: None, .. })
            | Command::Events
            | Command::User(_)
            | Command::Permission(_)
            | Command::Namespace(_)
            | Command::Backup(_)
            | Command::Restore(restore::RestoreArgs { queue: None, .. })
            | Command::Import(_)
            | Command::Definitions(_)
    )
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
    fn every_command_and_argument_has_help() {
        fn lacking(command: &clap::Command, path: &str) -> Vec<String> {
            let path = format!("{path} {}", command.get_name());
            let bare = command.get_arguments().filter(|argument| argument.get_help().is_none());
            let own = bare.map(|argument| format!("{path} {}", argument.get_id()));
            let below = command.get_subcommands().flat_map(|command| lacking(command, &path));
            own.chain(command.get_about().is_none().then(|| path.clone())).chain(below).collect()
        }
        assert_eq!(lacking(&command(), ""), [""; 0]);
    }

    #[test]
    fn aliases_from_other_tools_are_accepted() {
        command().debug_assert();
        for line in [
            "context ls",
            "context rm dev",
            "queue ls",
            "queue rm q -y",
            "queue info q",
            "group ls q",
            "topic describe t",
            "queue create q --lease 1m30s --redelivery-delay 1.5s --lower-priority-percent 0",
            "queue redrive q --reason max_deliveries",
            "history --since 600",
            "search q -k a --from-time 1795694400",
            "top --by backlog",
            "connections -g mail --by bytes",
            "--timeout 1s cluster wait",
            "cluster drain 2 --timeout 0",
        ] {
            let matches = command().try_get_matches_from(["skein"].into_iter().chain(line.split(' ')));
            assert!(matches.and_then(|matches| Cli::from_arg_matches(&matches)).is_ok(), "{line}");
        }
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
