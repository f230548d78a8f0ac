//! Lays out the help of all commands: examples first, commands in groups, and the connection options only once.

use clap::{Arg, Command};

use crate::connect;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Messages", &["publish", "consume", "push", "request", "browse", "search"]),
    ("Queues and routing", &["queue", "group", "kafka-group", "topic", "policy"]),
    ("Monitoring", &["top", "history", "events", "connections", "transaction"]),
    ("Cluster", &["cluster", "definitions", "backup", "restore", "bench"]),
    ("Access", &["user", "permission", "acl", "namespace"]),
    ("Migration", &["check", "import"]),
    ("Setup", &["context", "login", "logout", "completions"]),
];

/// Examples for the commands that have no `after_help`. Each gets the lines that begin with its name.
const EXAMPLES: &str = include_str!("examples.txt");

/// How many of its subcommands lend a command their first example: enough to show the pattern.
const LENT_EXAMPLES_MAX: usize = 3;

const OPENING: &str = "{about-with-newline}\n{before-help}{usage-heading} {usage}\n\n";

const POINTER: &str = "For --servers, --timeout and the other connection options, see skein --help.";

/// Changes only the help; every command line is parsed as before.
pub(crate) fn arranged(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let mut template = OPENING.to_owned();
    for (title, names) in GROUPS {
        template += &format!("{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            template += &format!("  {:13}{}\n", command.get_name(), command.get_about().unwrap_or_default());
        }
        template.push('\n');
    }
    template += &format!("{header}Options of all commands:{header:#}\n{{options}}{{after-help}}");
    // clap hands a global option down only to commands that lack it, so these hidden copies take its place.
    let connecting =
        root.get_arguments().filter(|option| option.get_help_heading() == Some(connect::HEADING));
    let hidden: Vec<Arg> = connecting.map(|option| option.clone().hide(true)).collect();
    root.help_template(template).mut_subcommands(|command| examples_first(command, "skein").args(&hidden))
}

fn examples_first(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let command = command.mut_subcommands(|below| examples_first(below, &path));
    let examples = match command.get_after_help() {
        Some(own) => own.to_string(),
        None => format!("Examples:\n  {}", example_lines(&command, &path).join("\n  ")),
    };
    let template = format!("{OPENING}{{all-args}}{{after-help}}");
    command.before_help(examples).after_help(POINTER).help_template(template)
}

fn example_lines(command: &Command, path: &str) -> Vec<String> {
    if !command.has_subcommands() {
        return EXAMPLES.lines().filter(|line| line.starts_with(path)).map(str::to_owned).collect();
    }
    let first = |below: &Command| {
        let text = below.get_before_help()?.to_string();
        let line = text.lines().find(|line| line.contains(path) && !line.ends_with('\\'))?;
        // Leaves out the comment.
        line.trim().split("  ").next().map(str::to_owned)
    };
    command.get_subcommands().filter_map(first).take(LENT_EXAMPLES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help_of(path: &str) -> String {
        crate::command().try_get_matches_from(path.split(' ').chain(["--help"])).unwrap_err().to_string()
    }

    #[test]
    fn the_top_level_has_every_command_and_the_connection_options() {
        let help = help_of("skein");
        for command in crate::command().get_subcommands() {
            assert!(help.contains(&format!("\n  {:13}", command.get_name())), "{command} is in no group");
        }
        assert!(help.contains("--tls-server-name <NAME>"), "{help}");
    }

    #[test]
    fn every_command_begins_with_examples_and_omits_the_connection_options() {
        fn check(parent: &Command, path: &str) {
            for command in parent.get_subcommands() {
                let path = format!("{path} {}", command.get_name());
                let help = help_of(&path);
                let (opening, rest) = help.split_once("Usage:").unwrap();
                assert!(opening.contains("Example") && opening.contains("skein "), "{help}");
                assert!(!rest.contains("--tls-server-name <NAME>"), "{help}");
                check(command, &path);
            }
        }
        check(&crate::command(), "skein");
    }

    #[test]
    fn the_listed_examples_parse_with_a_connection_option() {
        for line in EXAMPLES.lines() {
            let matches = crate::command().try_get_matches_from(line.split(' ').chain(["--tls"]));
            assert!(matches.is_ok_and(|matches| matches.get_flag("tls")), "{line}");
        }
    }
}
