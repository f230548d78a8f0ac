//! `skein completions`: prints a script that completes commands and options in a shell.

use std::io::{self, Write as _};

use clap::Args;
use clap_complete::Shell;

const EXAMPLES: &str = "\
Examples:
  source <(skein completions bash)                in ~/.bashrc
  source <(skein completions zsh)                 in ~/.zshrc, after compinit
  skein completions fish > ~/.config/fish/completions/skein.fish";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

pub(crate) fn run(args: &CompletionsArgs, command: clap::Command) -> io::Result<()> {
    io::stdout().write_all(&script(args.shell, command))
}

/// Writes to memory, since the generator panics on a broken pipe.
fn script(shell: Shell, mut command: clap::Command) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "skein", &mut script);
    script
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn bash_completes_commands_and_options() {
        let mut bash = Command::new("bash").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let asks = "
            COMP_WORDS=(skein kafka-group sh) COMP_CWORD=2; _skein skein sh kafka-group; echo $COMPREPLY
            COMP_WORDS=(skein queue create --lea) COMP_CWORD=3; _skein skein --lea create; echo $COMPREPLY";
        let input = [script(Shell::Bash, crate::command()), asks.into()].concat();
        bash.stdin.take().unwrap().write_all(&input).unwrap();
        assert_eq!(String::from_utf8(bash.wait_with_output().unwrap().stdout).unwrap(), "show\n--lease\n");
    }
}
