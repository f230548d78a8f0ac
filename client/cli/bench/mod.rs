//! `skein bench`: publishes and consumes for a while, then reports how fast it was and whether anything was lost.

mod body;
mod latency;
mod load;
mod measure;
mod processes;
mod queues;
mod replay;
mod replication;
mod report;
mod shape;
mod tally;
mod timer;

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, builder::RangedU64ValueParser};
use skein_client::{Client, ClientBuilder};
use skein_proto::limits::LARGE_MESSAGE_BYTES_MAX;

use self::{body::BODY_BYTES_MIN, queues::Queues, report::Report, shape::Shape};
use crate::{args, interrupt::interrupted, output::Output};

/// The maximum number of queues, producers or consumers. This is more than one machine can keep busy.
const PARTS_MAX: i64 = 1_000_000;

/// The longest measurement or warm-up: a year.
const SECONDS_MAX: u64 = 366 * 24 * 60 * 60;

/// The maximum of unconfirmed bytes over all producers: one second of a fast cluster's throughput. Beyond it, messages
/// would only wait in this process.
const WINDOWS_BYTES_MAX: usize = 512 << 20;

/// The memory overhead of an unconfirmed message beside its body, roughly.
const MESSAGE_OVERHEAD_BYTES: usize = 100;

/// The most calls in flight while queues and clients are set up. They share the cluster's fsyncs.
const SETUP_CALLS_MAX: usize = 64;

const EXAMPLES: &str = "\
Examples:
  skein bench --size 100 --producers 3 --consumers 3 --window 4096 --seconds 30
  skein bench --producers 1 --consumers 1 --window 1 --json       latency of single messages
  skein bench --groups 4 --json                                   every message to four groups
  skein bench --priority --ttl 10m --json                         what some features cost
  skein bench --queues 4 --bindings 1000 --consumers 4 --json     through a topic
  skein bench --partitions 3 --json                               one queue that several nodes lead
  skein bench --rate 10000 --json                                 how it feels when less is going on
  skein bench --producers 50 --window 1 --connection-per-client   many small programs
  skein bench --consumers 0 --seconds 30 --replay --json          how fast a backlog is read
  skein bench --pids $(pgrep -d, skein-node) --json               with the brokers' CPU, memory and disk

The result is a table on a terminal, and otherwise one line of JSON.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct BenchArgs {
    /// Size of each message body, such as 100 or 1KiB; at least 20 bytes.
    #[arg(long, default_value_t = 1024, value_parser = body_size)]
    size: usize,
    /// Number of queues to spread the load over.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=PARTS_MAX))]
    queues: u32,
    /// Number of producers, assigned to the queues in turn.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=PARTS_MAX))]
    producers: u32,
    /// Number of consumers in each group, assigned to the queues in turn; 0 measures publishing alone.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(..=PARTS_MAX))]
    consumers: u32,
    /// Number of consumer groups; each gets every message.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    groups: u32,
    #[command(flatten)]
    shape: Shape,
    /// Maximum number of unconfirmed messages per producer.
    #[arg(long, default_value_t = 512, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    window: usize,
    /// Maximum number of unacked messages per consumer.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    credit: u32,
    /// Messages to publish a second, by all producers together; as many as possible if absent. Latency then counts from
    /// when a message was due, even if it could only be sent later.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// How many seconds to measure for, after the warm-up.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=SECONDS_MAX))]
    seconds: u64,
    /// How long the load runs before anything is measured.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = args::duration)]
    warmup: Duration,
    /// Give each producer and consumer connections of its own, as separate programs have; otherwise all producers
    /// share theirs, and so do all consumers.
    #[arg(long)]
    connection_per_client: bool,
    /// Process ids of brokers on this machine, to measure their CPU, memory, disk writes and sleeps, and the TCP
    /// segments of their network namespace. Raft entries and durable writes are counted too, if all nodes serve their
    /// metrics without TLS or a login.
    #[arg(long, value_delimiter = ',', value_name = "PID,...")]
    pids: Vec<u32>,
    /// At the end, read everything with one consumer per queue; messages that were acked before are kept for that.
    #[arg(long)]
    replay: bool,
    /// Do not delete the queues afterwards.
    #[arg(long)]
    keep: bool,
}

fn body_size(text: &str) -> Result<usize, String> {
    let bytes = usize::try_from(args::size(text)?).ok();
    let allowed = BODY_BYTES_MIN..=LARGE_MESSAGE_BYTES_MAX;
    bytes
        .filter(|bytes| allowed.contains(bytes))
        .ok_or_else(|| format!("give {BODY_BYTES_MIN} to {LARGE_MESSAGE_BYTES_MAX} bytes"))
}

pub(crate) async fn run(
    client: &Client,
    builder: &ClientBuilder,
    mut args: BenchArgs,
    output: &Output,
) -> anyhow::Result<()> {
    ensure!(args.consumers == 0 || args.consumers >= args.queues, "give at least one consumer per queue");
    ensure!(args.warmup.as_secs() <= SECONDS_MAX, "--warmup can be at most a year");
    let window_max = WINDOWS_BYTES_MAX / (args.size + MESSAGE_OVERHEAD_BYTES) / args.producers as usize;
    let mib = WINDOWS_BYTES_MAX >> 20;
    ensure!(
        window_max > 0,
        "one message of each producer is more than {mib} MiB; lower --producers or --size"
    );
    if args.window > window_max {
        output
            .note(&format!("--window is lowered to {window_max}, so that at most {mib} MiB are unconfirmed"));
        args.window = window_max;
    }
    let queues = Queues::new(&args);
    let measured = Box::pin(set_up_and_measure(client, builder, &args, &queues, output)).await;
    // The result comes first: it is worth having even if the queues cannot be deleted.
    let printed = measured.and_then(|report| print(&report, &args, output));
    let deleted = if args.keep { Ok(()) } else { Box::pin(queues.delete(client)).await };
    printed.and(deleted)
}

async fn set_up_and_measure(
    client: &Client,
    builder: &ClientBuilder,
    args: &BenchArgs,
    queues: &Queues,
    output: &Output,
) -> anyhow::Result<Report> {
    tell_phase("setting up", output)?;
    let set_up = async {
        queues.create(client, args).await?;
        measure::connect(builder, args, queues).await.context("cannot start the producers and consumers")
    };
    let clients = tokio::select! {
        clients = set_up => clients?,
        () = interrupted() => bail!("interrupted before anything was measured"),
    };
    let topology = if args.pids.is_empty() { None } else { client.topology().await.ok() };
    let mut report = measure::measure(clients, topology.as_ref(), args, output).await?;
    if args.replay {
        report.replayed =
            Some(replay::replay(&builder.clone().connect().await?, &queues.names, args.credit).await?);
    }
    Ok(report)
}

/// Prints the result, and fails if messages were lost.
fn print(report: &Report, args: &BenchArgs, output: &Output) -> anyhow::Result<()> {
    match output.terminal_size() {
        Some(_) => output.result(&report.to_json(), || report.to_text())?,
        None => output.line(&report.to_json().to_string())?,
    }
    report.warnings(args.rate).for_each(|warning| output.note(&warning));
    let lost_count = report.lost_count();
    ensure!(lost_count == 0, "{lost_count} confirmed messages were never received");
    Ok(())
}

/// Shows the current phase, if the output is a terminal.
fn tell_phase(phase: &str, output: &Output) -> std::io::Result<()> {
    if output.terminal_size().is_some() { output.progress_line(phase) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units_and_a_range() {
        assert_eq!(["20", "1KiB", "16MiB"].map(body_size), [Ok(20), Ok(1_024), Ok(16 << 20)]);
        assert!(["19", "18MiB", "99999999999"].into_iter().all(|text| body_size(text).is_err()));
    }
}
