//! `crm`, with the syntax and messages of crmsh 4.

mod cluster;
mod commands;
mod configure;
mod constraint_listing;
mod corosync;
mod define;
mod operate;
mod shadow;
mod show;

use std::io::{BufRead, IsTerminal, Read};

use tool::Terminal;
use tool::getopt::{JSON, LongOption, OptionSpec, ParsedOption, parse};

use self::commands::{COMMANDS, CrmCommand, CrmHandler};
use crate::arguments::{script, without_padding};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, refuse};
use crate::live_cluster::DEFAULT_WAIT_TIMEOUT;
use crate::session::{CommonOptions, MessagePrefixes, Session};

const MESSAGE_PREFIXES: MessagePrefixes =
    MessagePrefixes { error: "ERROR: ", warning: "WARNING: ", plain: "INFO: " };
const LEVELS: [&str; 8] =
    ["configure", "resource", "node", "ra", "cluster", "corosync", "maintenance", "cib"];
/// Maximum number of commands that have been read but not yet committed.
const PENDING_MAX: usize = 32_768;

/// The options that may follow any command.
const GLOBAL_FLAGS: [&str; 9] =
    ["-F", "--force", "-w", "--wait", "-h", "--help", "--json", "--dry-run", "--simulate"];

const LONG_OPTIONS: &[LongOption] = &[
    LongOption::value("file", 'f'),
    LongOption::value("cib", 'c'),
    LongOption::value("display", 'D'),
    LongOption::flag("force", 'F'),
    LongOption::flag("wait", 'w'),
    LongOption::flag("dry-run", 'S'),
    LongOption::flag("simulate", 'S'),
    LongOption::flag("version", 'V'),
    LongOption::flag("help", 'h'),
];

const USAGE: &str = "Usage: crm [OPTION...] [LEVEL] [COMMAND...]

Configure and manage the cluster services defined in cluster.conf. `crm LEVEL help` lists the commands of a level. Without a
command, crm reads commands from standard input, and applies configure commands as one change at commit or at the end of input.
Set CIB_file=FILE in the environment to work on a copy of cluster.conf.

Commands:
  status       Show the status of nodes and resources
  verify       Check the configuration for errors
  configure    Configure primitives, groups, clones, constraints and properties
  resource     Start, stop and move resources
  node         Manage standby, maintenance mode and fencing
  ra           List and describe the agents on this host
  cluster      Create, start or stop the cluster; add or remove nodes
  corosync     Show the nodes, their links and the quorum
  maintenance  Switch maintenance mode, or run an agent by hand
  cib          Prepare changes in a named copy of the configuration, and apply them together

Options:
  -f, --file FILE  Read commands from FILE
  -c, --cib NAME   Work on this shadow
  -F, --force      Override the agent's parameter checks, and allow changes to running resources
  -w, --wait       Wait until the cluster has finished applying a change
  --dry-run        Show the change and the resulting steps without applying them
  --json           Print JSON
  --version        Print the version
  -h, --help       Print this help
";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    // Scores such as `-inf:` and `-100:` are not options.
    let is_option =
        |arg: &str| arg.starts_with('-') && !arg.ends_with(':') && arg != "-" && arg.parse::<i64>().is_err();

    // The commands of the level `cluster` have their own options.
    let level = args.iter().skip(1).position(|arg| !is_option(arg)).filter(|at| args[at + 1] == "cluster");
    let is_global =
        |at: usize, arg: &str| level.is_none_or(|level| at <= level) || GLOBAL_FLAGS.contains(&arg);
    let marked = args
        .iter()
        .enumerate()
        .map(|(at, arg)| if is_option(arg) && is_global(at, arg) { arg.clone() } else { format!(" {arg}") });

    let line: Vec<String> = std::iter::once("crm".to_owned()).chain(marked.skip(1)).collect();
    let parsed = parse(&line, &OptionSpec { long: LONG_OPTIONS, ..OptionSpec::short("f:c:D:Fwh") });
    let unmarked = |word: String| word.strip_prefix(' ').map_or_else(|| word.clone(), Into::into);
    let mut words: Vec<String> = parsed.operands.into_iter().map(unmarked).collect();

    let mut options = CommonOptions {
        file: t.variable("CIB_file").filter(|file| !file.is_empty()).map(Into::into),
        ..CommonOptions::default()
    };

    let mut file = None;
    let mut shadow = t.variable("CIB_shadow").filter(|name| !name.is_empty()).map(String::from);
    let mut read = Ok(());

    for item in parsed.items {
        match item {
            ParsedOption::Option('f', path) => file = path.map(unmarked),
            ParsedOption::Option('F', _) => options.force = true,
            ParsedOption::Option('w', _) => options.wait = Some(DEFAULT_WAIT_TIMEOUT),
            ParsedOption::Option('S', _) => options.dry_run = true,
            ParsedOption::Option(JSON, _) => options.json = true,
            ParsedOption::Option('h', _) => words.push("help".into()),
            ParsedOption::Option('V', _) => words = vec!["version".into()],
            ParsedOption::Option('c', name) => shadow = name.map(unmarked),
            // There are no colours to switch off.
            ParsedOption::Option('D', _) => {}
            ParsedOption::Option(other, _) => read = refuse(format!("option -{other} is not supported")),
            ParsedOption::Invalid(message) => read = refuse(message),
        }
    }

    let mut shell = CrmShell {
        session: Session::new(t, options, MESSAGE_PREFIXES),
        level: "",
        number: 0,
        pending: Vec::new(),
    };

    let selected =
        read.and_then(|()| shadow.map_or(Ok(()), |name| shadow::select(&mut shell.session, &[name])));
    let result = selected.and_then(|()| shell.run(&words, file.as_deref()));
    shell.session.finish(&result, USAGE)
}

/// Runs a command without access to the host. A command that sends requests to the cluster or the host is rejected.
pub fn run_offline(attempt: &mut CommandAttempt, words: &[String]) -> Result {
    let (level, words) = level_of(words).ok_or(Error::Usage)?;
    match find(level, words)? {
        (CrmCommand { run: CrmHandler::Change(change) | CrmHandler::Show(change), .. }, words) => {
            change(attempt, words)
        }
        _ => Err(Error::Usage),
    }
}

fn level_of(words: &[String]) -> Option<(&'static str, &[String])> {
    let (first, rest) = words.split_first()?;
    let mut candidates = LEVELS.into_iter().filter(|level| level.starts_with(first.as_str()));
    candidates.next().filter(|_| candidates.next().is_none()).map(|level| (level, rest))
}

/// Finds a command by its name or by an unambiguous prefix.
fn find<'a>(level: &str, words: &'a [String]) -> Result<(&'static CrmCommand, &'a [String])> {
    let (name, rest) = words.split_first().ok_or(Error::Usage)?;
    let of_level = || COMMANDS.iter().filter(|command| command.level == level);
    let mut by_prefix =
        of_level().filter(|command| command.names.split('|').any(|alias| alias.starts_with(name.as_str())));
    let exact = of_level().find(|command| command.names.split('|').any(|alias| alias == name));
    let command = exact.or_else(|| by_prefix.next().filter(|_| by_prefix.next().is_none()));

    let dot = if level.is_empty() { "" } else { "." };
    Ok((command.ok_or_else(|| format!("{level}{dot}{name}: No such command"))?, rest))
}

fn help(level: &str) -> String {
    let entry = |command: &CrmCommand| format!("  {}\n      {}\n", command.usage(), command.help);
    let entries: String = COMMANDS.iter().filter(|command| command.level == level).map(entry).collect();
    if level.is_empty() { USAGE.into() } else { format!("Usage:\n{entries}") }
}

/// A configuration command, with its arguments and its line number.
type PendingCommand = (&'static CrmCommand, Vec<String>, usize);

fn apply(attempt: &mut CommandAttempt, steps: &[PendingCommand]) -> Result {
    for (command, words, line) in steps {
        if let CrmHandler::Change(change) | CrmHandler::Show(change) | CrmHandler::Save(change) = command.run
        {
            command.with_usage_message(change(attempt, words)).map_err(|error| error.at(*line))?;
        }
    }
    Ok(())
}

struct CrmShell<'s, 't> {
    session: Session<'s, 't>,
    level: &'static str,
    /// The number of the script line that is being read.
    number: usize,
    /// The `configure` changes that are waiting for `commit`.
    pending: Vec<PendingCommand>,
}

impl CrmShell<'_, '_> {
    fn run(&mut self, words: &[String], file: Option<&str>) -> Result {
        let reads_stdin = words.is_empty() || level_of(words).is_some_and(|(_, rest)| rest.is_empty());
        self.run_line(words, false)?;

        match file.filter(|file| *file != "-") {
            Some(file) => {
                self.lines(&ha_admin::conf_file::read(file.as_ref())?, 0, false)?;
            }
            None if reads_stdin => self.read_input()?,
            None => {}
        }

        self.commit()
    }

    /// Runs the lines of `text`. `before` is the number of input lines that precede `text`. Returns whether to continue reading.
    fn lines(&mut self, text: &str, before: usize, is_interactive: bool) -> Result<bool> {
        let begin = if before == 0 || is_interactive { 0 } else { before + 1 };
        for (number, words) in script(text).map_err(|error| error.at(begin))? {
            self.number = if is_interactive { 0 } else { before + number };
            if !self.run_line(&words, is_interactive).map_err(|error| error.at(self.number))? {
                return Ok(false);
            }
        }

        Ok(true)
    }

    fn read_input(&mut self) -> Result {
        let is_interactive = self.session.t.variable("TERM").is_some() && std::io::stdin().is_terminal();
        let mut text = String::new();
        let mut number = 0;
        let mut before = 0;

        loop {
            if is_interactive {
                self.session.flush();
                let name = shadow::current(&self.session).unwrap_or_else(|| "live".into());
                self.session.t.print_stderr(&format!("crm({name}){}# ", self.level));
            }

            let remaining_bytes = ha_conf::BYTES_MAX.saturating_sub(text.len()) as u64;
            let bytes = Read::take(&mut *self.session.t.input, remaining_bytes)
                .read_line(&mut text)
                .map_err(|e| format!("standard input: {e}"))?;

            number += 1;
            if text.len() >= ha_conf::BYTES_MAX {
                return refuse(format!("line {number} is too long"));
            }
            if bytes > 0 && text.lines().last().is_some_and(|line| without_padding(line).ends_with('\\')) {
                continue;
            }

            match self.lines(
                &std::mem::take(&mut text),
                std::mem::replace(&mut before, number),
                is_interactive,
            ) {
                Ok(should_continue) if should_continue && bytes > 0 => {}
                Ok(_) if is_interactive && !self.pending.is_empty() => {
                    return refuse("exiting without a commit: the pending changes were discarded");
                }
                Ok(_) => return Ok(()),
                Err(error @ Error::Refused { .. }) if is_interactive => {
                    for message in error.messages().iter() {
                        self.session.t.print_stderr(&format!("{}{message}\n", MESSAGE_PREFIXES.error));
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs one line, and returns whether to continue reading. If the input is interactive, mistakes are reported immediately.
    fn run_line(&mut self, words: &[String], is_interactive: bool) -> Result<bool> {
        let is_in_current_level = !self.level.is_empty() && find(self.level, words).is_ok();
        let (level, words) = level_of(words).filter(|_| !is_in_current_level).unwrap_or((self.level, words));

        // `ra` is also a sublevel of `configure`.
        let (level, words) = match words {
            [ra, rest @ ..] if level == "configure" && ra == "ra" => ("ra", rest),
            _ => (level, words),
        };
        let Some(first) = words.first() else {
            self.level = level;
            return Ok(true);
        };

        match first.as_str() {
            "quit" | "exit" | "bye" => return Ok(false),
            "end" | "up" | "cd" | "back" => {
                self.leave_level(is_interactive)?;
                self.level = "";
            }
            "commit" if level == "cib" => self.command(find(level, words)?, is_interactive)?,
            "commit" if words[1..].iter().any(|word| word != "force" && word != "replace") => {
                return refuse("syntax: commit [force] [replace]");
            }
            "commit" => self.commit()?,
            "refresh" | "reset" if level == "configure" => self.pending.clear(),
            "version" => {
                self.session.report.add_line(format!("crm 4.4.1 (plinth {})", env!("CARGO_PKG_VERSION")));
            }
            _ if first == "help" || (words.len() == 2 && words[1] == "help") => {
                let level = level_of(&words[1..]).map_or(level, |(level, _)| level);
                self.session.report.out += &help(level);
            }
            _ => self.command(find(level, words)?, is_interactive)?,
        }

        Ok(true)
    }

    fn command(
        &mut self,
        (command, words): (&'static CrmCommand, &[String]),
        is_interactive: bool,
    ) -> Result {
        // Pending changes belong to the configuration that was in use when they were entered.
        if command.level == "cib" {
            self.leave_level(is_interactive && self.level == "configure")?;
        }

        let step = [(command, words.to_vec(), self.number)];
        let apply_all = |attempt: &mut CommandAttempt| {
            apply(attempt, &self.pending)?;
            attempt.report = crate::attempt::CommandReport::default();
            apply(attempt, &step)
        };

        match command.run {
            CrmHandler::Request(handler) => {
                return command.with_usage_message(handler(&mut self.session, words));
            }
            CrmHandler::Show(_) => {
                let report = self.session.run_without_commit(&apply_all)?;
                self.session.report.append(report);
            }
            CrmHandler::Save(_) => {
                let mut report = self.session.run_without_commit(&apply_all)?;
                if let Some(path) = words.first().filter(|path| *path != "-" && !self.session.options.dry_run)
                {
                    crate::session::write(path.as_ref(), &std::mem::take(&mut report.out))?;
                }

                self.session.report.append(report);
            }
            CrmHandler::Change(_) if command.level != "configure" => {
                self.commit()?;
                self.session.run_command(&|attempt| apply(attempt, &step))?;
            }
            CrmHandler::Change(_) if self.pending.len() >= PENDING_MAX => {
                return refuse(format!("more than {PENDING_MAX} changes without a commit"));
            }
            CrmHandler::Change(_) => {
                if is_interactive {
                    self.session.run_without_commit(&apply_all)?;
                }
                self.pending.extend(step);
            }
        }

        Ok(())
    }

    /// Commits the pending changes, unless the user must do that explicitly.
    fn leave_level(&mut self, needs_explicit_commit: bool) -> Result {
        if needs_explicit_commit && !self.pending.is_empty() {
            return refuse("there are pending changes: use commit to apply them, or refresh to discard them");
        }

        self.commit()
    }

    fn commit(&mut self) -> Result {
        if !self.pending.is_empty() {
            self.session.run_command(&|attempt| apply(attempt, &self.pending))?;
            self.pending.clear();
        }
        Ok(())
    }
}
