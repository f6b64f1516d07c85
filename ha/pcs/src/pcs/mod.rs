//! `pcs`, with the syntax and messages of version 0.11, plus the older syntax that scripts still use.

pub(crate) mod agent_catalog;
mod auth;
mod backup;
pub(crate) mod cluster;
pub(crate) mod cluster_setup;
pub(crate) mod command_line;
pub(crate) mod commands;
mod constraint_listing;
mod constraints;
mod create;
mod groups;
mod nvsets;
mod ops;
mod quorum;
mod relations;
mod resource_config;
mod resources;
mod settings;
mod status;
mod stonith;
mod unsupported;

use tool::Terminal;

use self::command_line::PcsCommandLine;
use self::commands::{COMMANDS, PcsCommand, PcsHandler};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, plural, quoted, refuse};
use crate::session::{CommonOptions, MessagePrefixes, Session};

const MESSAGE_PREFIXES: MessagePrefixes =
    MessagePrefixes { error: "Error: ", warning: "Warning: ", plain: "" };

const USAGE: &str = "Usage: pcs [-f FILE] [OPTION...] COMMAND...

Configure and manage the cluster services defined in cluster.conf. `pcs COMMAND --help` shows a command's arguments.

Commands:
  status      Show the status of nodes and resources
  host        Log in to other hosts
  cluster     Create, start, stop or change the cluster; save or apply copies of the configuration
  quorum      Show the votes and options; add or remove a quorum device
  qdevice     Make this host a quorum device for other clusters
  node        Manage standby and maintenance mode
  property    Manage cluster properties
  resource    Manage primitives, groups and clones, and list their agents
  constraint  Manage location, colocation and ordering constraints
  stonith     Manage fence devices
  config      Show, back up or restore the entire configuration

Options:
  -f FILE      Work on this copy of cluster.conf instead of the cluster
  --wait[=N]   Wait until the cluster has finished applying a change, for at most N seconds
  --dry-run    Show the change and the resulting steps without applying them (also --simulate)
  --force      Override the agent's parameter checks
  --json       Print JSON (also --output-format=json)
  --version    Print the version
  -h, --help   Print this help
";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let read = PcsCommandLine::read(args.get(1..).unwrap_or_default())
        .and_then(|line| Ok((line.common_options()?, line)));
    let (options, mut line) = match read {
        Ok(read) => read,
        Err(error) => {
            let options =
                CommonOptions { json: args.iter().any(|arg| arg == "--json"), ..CommonOptions::default() };
            return Session::new(t, options, MESSAGE_PREFIXES).finish(&Err(error), USAGE);
        }
    };

    if line.has("--version") {
        t.print(&format!("0.11.5 (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return 0;
    }

    let help_word = line.args.iter().take(2).position(|word| word == "help").map(|at| line.args.remove(at));
    let usage = usage(&line.args);
    if line.has("--help") || help_word.is_some() {
        t.print(&usage);
        return 0;
    }

    let mut session = Session::new(t, options, MESSAGE_PREFIXES);
    let result = find(&line).and_then(|(command, words)| match command.run {
        PcsHandler::Change(change) | PcsHandler::Show(change) => {
            session.run_command(&|attempt| change(attempt, &line, words))
        }
        PcsHandler::Prepared(prepare, change) => {
            prepare(&mut session, &line, words)?;
            session.run_command(&|attempt| change(attempt, &line, words))
        }
        PcsHandler::Request(handler) => handler(&mut session, &line, words),
    });

    session.finish(&result, &usage)
}

/// Runs a command without access to the host. A `Request` command is rejected, and the cluster step of a `Prepared` command is
/// skipped.
pub fn run_offline(attempt: &mut CommandAttempt, args: &[String]) -> Result {
    let line = PcsCommandLine::read(args)?;
    line.common_options()?;

    match find(&line)? {
        (
            PcsCommand {
                run: PcsHandler::Change(change) | PcsHandler::Show(change) | PcsHandler::Prepared(_, change),
                ..
            },
            words,
        ) => change(attempt, &line, words),
        _ => Err(Error::Usage),
    }
}

/// The number of leading `words` that match the command.
fn matching_words(command: &PcsCommand, words: &[String]) -> usize {
    let fits = |(aliases, word): &(&str, &String)| aliases.split('|').any(|alias| alias == *word);
    command.name.split(' ').zip(words).take_while(fits).count()
}

/// Finds the command that matches the most words of the line, and returns it with the remaining words.
fn find(line: &PcsCommandLine) -> Result<(&'static PcsCommand, &[String])> {
    if let Some(reason) = unsupported::unsupported_command_message(&line.args) {
        return refuse(reason);
    }

    let length = |command: &PcsCommand| command.name.split(' ').count();
    let full_matches =
        COMMANDS.iter().filter(|command| matching_words(command, &line.args) == length(command));
    let command = full_matches.max_by_key(|command| length(command)).ok_or(Error::Usage)?;
    let common_options = match command.run {
        PcsHandler::Change(_) | PcsHandler::Prepared(..) => "--json -f --force --wait --dry-run",
        PcsHandler::Show(_) => "--json -f",
        PcsHandler::Request(_) => "--json",
    };

    let is_accepted = |name: &&str| {
        common_options
            .split(' ')
            .chain(command.syntax.split([' ', '[', ']', '|', '=']))
            .any(|option| option == *name)
    };

    let rejected: Vec<&str> =
        line.options.iter().map(|(name, _)| name.as_str()).filter(|name| !is_accepted(name)).collect();
    if !rejected.is_empty() {
        let s = plural(rejected.len());
        let are = if rejected.len() == 1 { "is" } else { "are" };
        return refuse(format!(
            "Specified option{s} {} {are} not supported in this command",
            quoted(rejected)
        ));
    }

    Ok((command, &line.args[length(command)..]))
}

/// The usage text of the commands that share the longest prefix with `words`.
fn usage(words: &[String]) -> String {
    let longest_match =
        COMMANDS.iter().map(|command| matching_words(command, words)).max().unwrap_or_default();
    if longest_match == 0 {
        return USAGE.into();
    }

    let matching = COMMANDS
        .iter()
        .filter(|command| matching_words(command, words) == longest_match && !command.help.is_empty());

    let entry = |command: &PcsCommand| {
        format!(
            "  {}\n      {}\n",
            format!("pcs {} {}", command.name, command.syntax).trim_end(),
            command.help
        )
    };

    let all: String = matching.map(entry).collect();
    if all.is_empty() { usage(&words[..longest_match - 1]) } else { format!("Usage:\n{all}") }
}

/// Requires that no arguments remain.
fn require_no_args(words: &[String]) -> Result {
    if words.is_empty() { Ok(()) } else { Err(Error::Usage) }
}

/// Requires at least one argument.
fn require_args(words: &[String]) -> Result<&[String]> {
    if words.is_empty() { Err(Error::Usage) } else { Ok(words) }
}
