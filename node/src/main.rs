//! The program `skein-node`: reads the arguments, runs the subcommand, and sets the exit code.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod overrides;

use std::{process::ExitCode, thread, time::Duration};

use clap::{Parser, Subcommand};
use skein_node::{program, tasks, telemetry};
#[cfg(all(target_os = "linux", target_env = "gnu"))]
use skein_node_storage::checkpoint::hooks;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The release, and the commit if this was built in a git checkout.
const VERSION: &str = git_version::git_version!(
    args = ["--always", "--abbrev=8", "--exclude=*"],
    prefix = concat!(env!("CARGO_PKG_VERSION"), " ("),
    suffix = ")",
    fallback = env!("CARGO_PKG_VERSION"),
);

/// How often the allocator is asked to return memory that has been free for long enough.
const PURGE_EVERY: Duration = Duration::from_secs(1);

/// A node of Skein, a replicated message queue.
#[derive(Parser)]
#[command(version = VERSION, about, max_term_width = 110)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Write all that a secure cluster needs: a CA, certificates, configurations and the first admin's credentials.
    Init(program::InitOptions),
    /// Issue or renew the certificate of a node or a user.
    Certificate(program::CertificateOptions),
    /// Run one node as its configuration says, until SIGTERM or SIGINT; a second one ends it at once.
    Run(Box<program::RunOptions>),
    /// Ask a running node whether it is well. Ends with an error when it is not, or does not answer.
    Health(program::HealthOptions),
    /// Run a local cluster of real processes until Ctrl-C, to try things out.
    Dev(program::DevOptions),
    /// Run a local cluster under load, make its leader fail again and again, and check that nothing is lost.
    Demo(program::DemoOptions),
    /// Show what a stopped node has on disk, and check all of it. Never writes there. Ends with an error when something
    /// is damaged.
    Dump(program::DumpOptions),
    /// Write a backup from what one stopped node has on disk, and say what it may lack. Never writes there. For a
    /// cluster that runs, use `skein backup`.
    Backup(program::BackupOptions),
    /// List, verify or extract the continuous backup in a bucket or a folder. Needs no running cluster.
    Archive(program::ArchiveOptions),
    /// Print the messages that a stopped node has of a queue, for `skein publish --format json`. Never writes there.
    Export(program::ExportOptions),
    /// Make a user an administrator with a new password, through the data directory of a node that runs on this
    /// machine. Needs no login.
    ResetPassword(program::ResetPasswordOptions),
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Init(options) => program::init(&options),
        Command::Certificate(options) => program::certificate(&options),
        Command::Run(options) => run(&options),
        Command::Health(options) => program::health(&options),
        Command::Dev(options) => program::dev(&options),
        Command::Demo(options) => program::demo(&options),
        Command::Dump(options) => program::dump(&options),
        Command::Backup(options) => program::backup(&options),
        Command::Archive(options) => program::archive(&options),
        Command::Export(options) => program::export(&options),
        Command::ResetPassword(options) => program::reset_password(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The one line that tells the user why the process ended.
            #[expect(clippy::print_stderr, reason = "the program's last word")]
            {
                eprintln!("skein-node: {error:#}");
            }
            program::exit_code(&error)
        }
    }
}

fn run(options: &program::RunOptions) -> anyhow::Result<()> {
    telemetry::start()?;
    // mimalloc purges only while it frees pages, so a node that falls idle would keep the memory of its last peak.
    tasks::spawn_thread("purge", || {
        loop {
            thread::sleep(PURGE_EVERY);
            mimalloc::collect(false);
        }
    })?;
    program::run(options)
}
