//! How the commands that read messages print their bodies.

use std::io::{self, Write as _};

use clap::Args;
use skein_client::Message;

use crate::output::{MessageMeta, Output};

#[derive(Debug, Args)]
pub(crate) struct BodyArgs {
    /// Print bodies byte for byte: without a newline after each, and unescaped even on a terminal.
    #[arg(long)]
    raw: bool,
}

impl BodyArgs {
    /// Refuses `--raw` with `--json`. clap cannot check that, because `--json` may come before the subcommand.
    pub(crate) fn check(&self, output: &Output) -> anyhow::Result<()> {
        anyhow::ensure!(!(self.raw && output.is_json()), "give --raw or --json, not both");
        Ok(())
    }

    /// Prints a message and flushes it, since it may be acked next.
    pub(crate) fn print(&self, message: &Message, meta: &MessageMeta, output: &Output) -> io::Result<()> {
        if !self.raw {
            return output.message(message, meta);
        }
        let mut stdout = io::stdout().lock();
        stdout.write_all(&message.body)?;
        stdout.flush()
    }
}
