//! `skein top`: shows which queues are busy now, and which groups keep up with them.

mod fit;
mod rates;
mod view;

use std::{
    io::{self, IsTerminal as _, Write as _},
    thread,
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use console::{Key, Term};
use futures::future;
use skein_client::{Client, Error, Queue, Topology};
use skein_proto::schema::broker::ListBacklogsRequest;
use tokio::{
    sync::oneshot,
    time::{self, Instant},
};

use self::{
    fit::Screen,
    rates::{QueueActivity, Sample},
};
use crate::{args, backlog, output::Output};

/// Clears a terminal and moves to its top.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// The shortest time over which a rate can be measured.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  skein top                        until q or Ctrl-C
  skein top --sort unacked         most unacked messages first
  skein --json top --count 1       one JSON snapshot

Columns: messages published and done (acked or given up) per second; messages that the group has not
acked, how many of them are leased, the number of consumers, and the age of the oldest unacked one.
For a Kafka group, acked means committed. On a terminal, queues and columns that do not fit are left out.")]
pub(crate) struct TopArgs {
    /// Time between updates.
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = args::duration)]
    interval: Duration,
    /// Maximum number of queues to show.
    #[arg(long, value_name = "N", default_value_t = 20)]
    queues: usize,
    /// How to sort the queues.
    #[arg(long = "sort", alias = "by", value_name = "COLUMN", value_enum, default_value_t = SortKey::Rate)]
    by: SortKey,
    /// Exit after this many updates [default: run until q or Ctrl-C]
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

/// Which queues come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum SortKey {
    /// Highest rate first.
    Rate,
    /// Most unacked messages first.
    #[value(alias = "backlog")]
    Unacked,
}

pub(crate) async fn run(client: &Client, args: TopArgs, output: &Output) -> anyhow::Result<()> {
    anyhow::ensure!(args.interval >= INTERVAL_MIN, "--interval must be at least {INTERVAL_MIN:?}");
    let clears = !output.is_json() && args.count != Some(1) && io::stdout().is_terminal();
    let before = sample(client).await.context("looking at the queues")?;
    let watching = watch(client, &args, before, clears, output);
    if !clears || args.count.is_some() || !io::stdin().is_terminal() {
        return watching.await;
    }
    let mut quit = quit_key();
    let watched = tokio::select! {
        watched = watching => watched,
        _ = &mut quit => return Ok(()),
    };
    // The terminal stays in raw mode until the key is pressed.
    if let Err(error) = &watched {
        output.error(&format!("{error:#}; press q"));
    }
    let _ = quit.await;
    watched
}

/// Resolves once the user has pressed q, or the terminal is gone. Ctrl-C ends the process as usual.
fn quit_key() -> oneshot::Receiver<()> {
    let (pressed, quit) = oneshot::channel();
    thread::spawn(move || {
        let terminal = Term::stdout();
        while terminal.read_key().is_ok_and(|key| !matches!(key, Key::Char('q' | 'Q'))) {}
        let _ = pressed.send(());
    });
    quit
}

async fn watch(
    client: &Client,
    args: &TopArgs,
    mut before: Sample,
    clears: bool,
    output: &Output,
) -> anyhow::Result<()> {
    let mut looks = 0;
    while args.count.is_none_or(|count| looks < count) {
        time::sleep_until(before.at + args.interval).await;
        match Box::pin(refresh(client, args, &before)).await {
            Ok(Refresh { sample, topology, busy, left_out }) => {
                if clears {
                    write!(io::stdout().lock(), "{CLEAR}")?;
                }
                // A single refresh may scroll. Otherwise the last line is for the cursor.
                let screen = output.terminal_size().map(|(columns, rows)| Screen {
                    columns,
                    rows: if clears { rows.saturating_sub(1) } else { usize::MAX },
                });
                output.result(&view::value(&topology, &busy), || {
                    view::text(&topology, &busy, left_out, screen)
                })?;
                looks += 1;
                before = sample;
            }
            // Keep running: a brief loss of a leader may be exactly what the user is watching for.
            Err(error) if error.is_retryable() && args.count.is_none() => {
                output.error(&format!("{error}; looking again"));
                time::sleep(args.interval).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The data for one refresh of the screen.
struct Refresh {
    sample: Sample,
    topology: Topology,
    busy: Vec<QueueActivity>,
    /// How many queues are not in `busy`.
    left_out: usize,
}

async fn refresh(client: &Client, args: &TopArgs, before: &Sample) -> Result<Refresh, Error> {
    let sample = sample(client).await?;
    let mut busy = rates::between(before, &sample);
    rates::sort(&mut busy, args.by);
    let left_out = busy.len().saturating_sub(args.queues);
    busy.truncate(args.queues);
    add_leader_stats(client, &mut busy).await;
    Ok(Refresh { sample, topology: client.topology_of_leaders().await?, busy, left_out })
}

async fn sample(client: &Client) -> Result<Sample, Error> {
    let listing = async { (client.list_queues().await, Instant::now()) };
    let ((queues, at), backlogs) =
        tokio::join!(listing, backlog::if_known(client, ListBacklogsRequest::default()));
    Ok(Sample::of(at, queues?, backlogs))
}

/// Adds stats that only leaders have: consumers and their unacked messages. A queue that is gone meanwhile stays as
/// it is.
async fn add_leader_stats(client: &Client, busy: &mut [QueueActivity]) {
    let asked = future::join_all(busy.iter().map(|busy| client.get_queue(&busy.name))).await;
    for (busy, answer) in busy.iter_mut().zip(asked) {
        if let Ok(Queue { groups, .. }) = answer {
            busy.take_in(&groups);
        }
    }
}
