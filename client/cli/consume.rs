//! `skein consume`: takes messages, prints them, and acks them.

mod idle;
mod unacked;

use std::{io, time::Duration};

use anyhow::{Context as _, bail};
use clap::Args;
use skein_client::{Client, Consumer, Delivery, Message, Received, Retention, Settlement};
use tokio::time;

use self::{idle::Idle, unacked::Unacked};
use crate::{
    bodies::BodyArgs,
    connect::within,
    interrupt::interrupted,
    output::{MessageMeta, Output, progress_bar},
    text::shell_word,
};

/// How long to wait for a message before checking whether the group has any left.
const IDLE: Duration = Duration::from_millis(300);

/// After this many idle waits, a command with unacked messages assumes that they block the remaining ones, as happens
/// with messages of the same key.
const IDLE_WHILE_HOLDING_MAX: u32 = 3;

/// The maximum number of unacked messages.
const CREDIT_MESSAGES: u32 = 1_000;

/// The maximum number of other groups that the note about a new group names.
const GROUPS_NAMED_MAX: usize = 3;

const EXAMPLES: &str = "\
Examples:
  skein consume orders                              all messages, then exit
  skein consume orders --group mail --follow        wait for more until Ctrl-C
  skein consume orders --count 1 --json             one message with all its properties
  skein consume orders --count 1 --settle reject    reject one: it becomes a dead letter";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    /// The queue to consume from.
    queue: String,
    /// The consumer group to join; created if it does not exist.
    #[arg(long, default_value = "default")]
    group: String,
    /// Exit after this many messages; no others are fetched. Use this rather than a pipe to head: every message that is
    /// printed is acked, whether the next program reads it or not.
    #[arg(long, conflicts_with = "priority")]
    count: Option<u64>,
    /// Consumers with a higher priority are served first; the others only while those can take no more.
    #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
    priority: i32,
    /// Be the only consumer of the group; fails if there is another.
    #[arg(long, conflicts_with = "count")]
    exclusive: bool,
    /// What to do with each message once it is printed.
    #[arg(long, value_enum, default_value_t, value_name = "HOW")]
    settle: Settle,
    /// Wait for more messages when none are left.
    #[arg(long, short)]
    follow: bool,
    #[command(flatten)]
    bodies: BodyArgs,
    // How long to wait for a message: the global `--timeout`.
    #[arg(skip)]
    idle_max: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
enum Settle {
    /// Acknowledge it.
    #[default]
    Ack,
    /// Return it when the command ends; requires --count. That counts towards the queue's max-deliveries: to look at
    /// messages without any effect, use skein browse.
    Nack,
    /// Reject it: it goes to the dead-letter queue, if there is one.
    Reject,
}

pub(crate) async fn run(
    client: &Client,
    args: ConsumeArgs,
    idle_max: Option<Duration>,
    output: &Output,
) -> anyhow::Result<()> {
    let args = ConsumeArgs { idle_max: idle_max.filter(|_| !args.follow), ..args };
    if args.settle == Settle::Nack && args.count.is_none() {
        bail!(
            "messages are held until the end, so limit them with --count; to only look at them, use skein browse"
        );
    }
    args.bodies.check(output)?;
    note_new_group(client, &args, output).await;
    let mut printer = Printer { args: &args, output, count: 0 };
    let taken = match args.count {
        Some(count) => {
            let (progress, unacked) =
                (progress_bar(Some(count)), Unacked::new(client, &args.queue, &args.group));
            let taken = take_so_many(client, &mut printer, count, &unacked, &progress).await;
            progress.finish_and_clear();
            // Return them even if printing failed.
            let returned = unacked.give_back().await;
            taken.and(returned.context("the messages come back only when their leases end"))
        }
        None => take_all(client, &mut printer).await,
    };
    if let Some(error) = taken.as_ref().err().and_then(|error| error.downcast_ref::<io::Error>()) {
        printer.note_failure(error);
    }
    taken
}

/// Prints messages, and counts them.
struct Printer<'a> {
    args: &'a ConsumeArgs,
    output: &'a Output,
    count: u64,
}

impl Printer<'_> {
    fn print(&mut self, message: &Message, meta: &MessageMeta) -> io::Result<()> {
        self.args.bodies.print(message, meta, self.output)?;
        self.count += 1;
        Ok(())
    }

    /// Reports how many messages were settled: a program that has stopped reading may not have read all of them.
    fn note_failure(&self, error: &io::Error) {
        let settled = match self.args.settle {
            Settle::Ack => "acked",
            Settle::Reject => "rejected",
            Settle::Nack => return,
        };
        let count = self.count;
        let messages = if count == 1 { "1 message was".to_owned() } else { format!("{count} messages were") };
        if error.kind() == io::ErrorKind::BrokenPipe {
            self.output.note(&format!(
                "the next program has stopped reading; {messages} written to it and {settled}, whether it read them \
                 or not; --count takes only as many as are wanted"
            ));
        } else if count > 0 {
            self.output.note(&format!("{messages} written and {settled}; the others stay in the queue"));
        }
    }
}

/// Warns if a group is about to be created beside others, since the queue retains messages for it until it is deleted.
async fn note_new_group(client: &Client, ConsumeArgs { queue, group, .. }: &ConsumeArgs, output: &Output) {
    // Consuming reports the errors that matter.
    let Ok(found) = client.get_queue(queue).await else { return };
    let is_first_or_known = found.groups.is_empty() || found.groups.iter().any(|other| other.name == *group);
    if is_first_or_known || found.settings.retention != Retention::UntilAcked {
        return;
    }
    let names: Vec<_> =
        found.groups.iter().take(GROUPS_NAMED_MAX).map(|other| format!("{:?}", other.name)).collect();
    let more = if found.groups.len() > names.len() { " and others" } else { "" };
    output.note(&format!(
        "creating the group {group:?} beside {}{more}; messages are now kept until it has acked them too; undo that \
         with: skein group delete {} {}",
        names.join(", "),
        shell_word(queue),
        shell_word(group),
    ));
}

/// Takes messages until there are none, or the user interrupts.
async fn take_all(client: &Client, printer: &mut Printer<'_>) -> anyhow::Result<()> {
    let args = printer.args;
    let consumer = client.consumer(&args.queue, &args.group);
    let consumer = if args.exclusive { consumer.exclusive() } else { consumer };
    let mut consumer = consumer.credit_messages(CREDIT_MESSAGES).priority(args.priority).build().await?;
    let printed = print_all(client, &mut consumer, printer).await;
    // Close even if printing failed, so that unread messages are returned without counting as delivered.
    consumer.close().await;
    printed
}

async fn print_all(
    client: &Client,
    consumer: &mut Consumer,
    printer: &mut Printer<'_>,
) -> anyhow::Result<()> {
    let args = printer.args;
    let mut last_settled = None;
    while let Some(delivery) = next(client, consumer, Idle::begin(args, printer.output)).await? {
        let Delivery { offset, published_at, attempt, partition, .. } = delivery;
        let provenance = delivery.provenance.clone();
        let meta = MessageMeta { offset, published_at, attempt: Some(attempt), partition, provenance };
        printer.print(&delivery.message, &meta)?;
        last_settled = Some(match args.settle {
            Settle::Ack => delivery.ack(),
            Settle::Nack => delivery.nack(),
            Settle::Reject => delivery.reject(),
        });
    }
    if let Some(settled) = last_settled {
        within(args.idle_max, "answer to the last settlement", settled).await??;
    }
    Ok(())
}

/// Takes at most `count` messages, with unary calls: a stream would have more messages in flight when it ends, which
/// would have to be returned.
async fn take_so_many(
    client: &Client,
    printer: &mut Printer<'_>,
    count: u64,
    unacked: &Unacked,
    progress: &indicatif::ProgressBar,
) -> anyhow::Result<()> {
    let args = printer.args;
    let ConsumeArgs { queue, group, follow, .. } = args;
    let (mut idle, mut idle_count) = (Idle::begin(args, printer.output), 0);
    while printer.count < count {
        let messages_max = u32::try_from(count - printer.count).unwrap_or(u32::MAX).min(CREDIT_MESSAGES);
        let received = tokio::select! {
            received = client.receive(queue, group, messages_max, IDLE) => received?,
            _ = interrupted() => return Ok(()),
        };
        if received.is_empty() {
            idle_count += u32::from(!follow && !unacked.is_empty());
            let is_blocked = idle_count >= IDLE_WHILE_HOLDING_MAX;
            if is_blocked || Box::pin(idle.is_over(client)).await? {
                return Ok(());
            }
            continue;
        }
        let received = unacked.hold(received).await?;
        let mut printed_count = 0;
        let printed = received.iter().try_for_each(
            |Received { message, provenance, offset, partition, attempt, published_at, .. }| {
                let (offset, partition, published_at) = (*offset, *partition, *published_at);
                let meta = MessageMeta {
                    offset,
                    published_at,
                    attempt: Some(*attempt),
                    partition,
                    provenance: provenance.clone(),
                };
                progress.suspend(|| printer.print(message, &meta))?;
                progress.inc(1);
                printed_count += 1;
                io::Result::Ok(())
            },
        );
        let (done, unprinted) = received.split_at(printed_count);
        let settled = settle(unacked, done, args.settle).await;
        unacked.release(unprinted).await;
        settled?;
        printed?;
        (idle, idle_count) = (Idle::begin(args, printer.output), 0);
    }
    Ok(())
}

async fn settle(unacked: &Unacked, messages: &[Received], how: Settle) -> anyhow::Result<()> {
    let failures = match how {
        Settle::Ack => unacked.finish(messages, Settlement::ack).await?,
        Settle::Reject => unacked.finish(messages, Settlement::reject).await?,
        // They are returned at the end.
        Settle::Nack => return Ok(()),
    };
    match &failures[..] {
        [] => Ok(()),
        [one] => bail!("a printed message was not settled, and comes again: {}", one.message),
        [first, ..] => {
            bail!("{} printed messages were not settled, and come again: {}", failures.len(), first.message)
        }
    }
}

/// Returns the next message; `None` if the queue is drained or the user has interrupted.
async fn next(
    client: &Client,
    consumer: &mut Consumer,
    mut idle: Idle<'_>,
) -> anyhow::Result<Option<Delivery>> {
    loop {
        let waited = tokio::select! {
            waited = time::timeout(IDLE, consumer.next()) => waited,
            _ = interrupted() => return Ok(None),
        };
        if let Ok(delivery) = waited {
            return Ok(delivery.transpose()?);
        }
        if Box::pin(idle.is_over(client)).await? {
            return Ok(None);
        }
    }
}
