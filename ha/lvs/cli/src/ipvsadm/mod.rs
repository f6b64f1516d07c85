//! `ipvsadm` 1.31, `ipvsadm-save` and `ipvsadm-restore`.
//!
//! ```text
//!   line ─▶ tokens ─▶ options ─▶ IpvsadmAction ─┬─ a change ─▶ batch ─▶ node daemon
//!                                               └─ show ─▶ listing │ save
//! ```

mod command_line;
mod error;
mod listing;
mod options;
mod resolver;
mod save;
mod show;
mod tokenizer;

use std::ffi::OsString;
use std::io::{BufRead, Read};

pub use command_line::{IpvsadmAction, ListingKind, read};
pub use error::CommandLineError;
pub use listing::{Columns, ListingOptions};
use lvs_core::model::api::{CHANGES_MAX, TableChange, TableChangeError};
use lvs_core::model::{Protocol, ServiceKey};
use lvs_engine::api::op;
pub use resolver::NameResolver;
use runtime::control::CallError;
pub use save::rules;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal};

/// The exit code for an invalid command line, or if no director responds.
const EXIT_USAGE: i32 = 2;
/// The exit code for a rejected change.
const EXIT_REJECTED: i32 = 255;
/// The maximum length of an input line during a restore.
const LINE_BYTES_MAX: u64 = 4096;

const SAVE_HELP: &str = "Usage: ipvsadm-save [-n]

Print the table as rules that ipvsadm-restore can load.

Options:
  -n    Print numeric addresses and ports instead of names
";

const RESTORE_HELP: &str = "Usage: ipvsadm-restore < FILE

Clear the table, then load rules in ipvsadm-save format from standard input. Lines that begin with # are ignored.
";

/// The entry point of `ipvsadm`.
pub fn ipvsadm(args: &[OsString]) -> i32 {
    Terminal::run("ipvsadm", args, run)
}

/// The entry point of `ipvsadm-save`.
pub fn ipvsadm_save(args: &[OsString]) -> i32 {
    Terminal::run("ipvsadm-save", args, run_save)
}

/// The entry point of `ipvsadm-restore`.
pub fn ipvsadm_restore(args: &[OsString]) -> i32 {
    Terminal::run("ipvsadm-restore", args, run_restore)
}

/// Runs `ipvsadm` on the given terminal.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let line: Vec<&str> = args.iter().skip(1).map(String::as_str).collect();
    CommandBatch::run(t, |batch| batch.run_line(if line.is_empty() { &["-L"] } else { &line }, false))
}

/// Runs `ipvsadm-save` on the given terminal.
pub fn run_save(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let options: Vec<&str> = args.iter().skip(1).map(String::as_str).filter(|a| a.starts_with('-')).collect();
    match options.iter().find(|option| **option != "-n") {
        Some(option) => help(SAVE_HELP, option, t),
        None => CommandBatch::run(t, |batch| {
            batch.run_line(&[if options.is_empty() { "-S" } else { "-Sn" }], false)
        }),
    }
}

/// Runs `ipvsadm-restore` on the given terminal.
pub fn run_restore(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match args.get(1) {
        // If the user passed a file name, do not clear the table and then wait for keyboard input.
        Some(argument) => help(RESTORE_HELP, argument, t),
        None => CommandBatch::run(t, |batch| {
            batch.changes.push(TableChange::Clear);
            batch.restore()
        }),
    }
}

fn help(text: &str, argument: &str, t: &mut Terminal<'_>) -> i32 {
    let is_requested = ["-h", "--help"].contains(&argument);
    if is_requested {
        t.print(text);
    } else {
        t.print_stderr(text);
    }

    i32::from(!is_requested)
}

/// Executes command lines in order, and sends consecutive changes to the daemon in one request.
struct CommandBatch<'a, 'b> {
    t: &'a mut Terminal<'b>,
    names: NameResolver,
    changes: Vec<TableChange>,
    /// The exit code of the last line, as in ipvsadm.
    code: i32,
}

impl CommandBatch<'_, '_> {
    fn run(
        t: &mut Terminal<'_>,
        work: impl FnOnce(&mut CommandBatch<'_, '_>) -> Result<(), ExitError>,
    ) -> i32 {
        let mut batch =
            CommandBatch { t, names: NameResolver::from_host_settings(), changes: Vec::new(), code: 0 };
        match work(&mut batch).and_then(|()| batch.send()) {
            Ok(()) => batch.code,
            Err(error) => {
                batch.t.print_stderr(&format!("{}\n", error.message));
                error.code
            }
        }
    }

    fn run_line(&mut self, line: &[&str], is_in_restore: bool) -> Result<(), ExitError> {
        let action = read(line, &self.names);
        if !matches!(action, Ok(IpvsadmAction::Change(_))) || self.changes.len() >= CHANGES_MAX {
            self.send()?;
        }

        self.code = 0;
        let version = concat!("ipvsadm v1.31 (Plinth ", env!("CARGO_PKG_VERSION"), ", as IPVS v1.2.1)\n");

        match action {
            Ok(IpvsadmAction::Change(change)) => self.changes.push(change),
            Ok(IpvsadmAction::Show(kind, listing_options)) => show::show(kind, listing_options, self.t)?,
            Ok(IpvsadmAction::Help) => self.t.print(include_str!("help.txt")),
            Ok(IpvsadmAction::Version) => self.t.print(version),
            Ok(IpvsadmAction::Restore) if !is_in_restore => self.restore()?,
            Ok(IpvsadmAction::Restore) | Err(CommandLineError::NoCommand) => {
                return Err(ExitError::new(
                    EXIT_REJECTED,
                    "Try `ipvsadm -h' or 'ipvsadm --help' for more information.",
                ));
            }
            Err(CommandLineError::InvalidUsage(text)) => return Err(ExitError::new(EXIT_USAGE, text)),
            Err(CommandLineError::Refused(text)) => self.report_rejection(&text),
        }

        Ok(())
    }

    fn report_rejection(&mut self, text: &str) {
        self.t.print_stderr(&format!("{text}\n"));
        self.code = EXIT_REJECTED;
    }

    fn restore(&mut self) -> Result<(), ExitError> {
        loop {
            let mut line = Vec::new();
            let read = Read::take(&mut *self.t.input, LINE_BYTES_MAX).read_until(b'\n', &mut line);
            match read.map_err(|e| format!("cannot read standard input: {e}"))? as u64 {
                0 => return Ok(()),
                LINE_BYTES_MAX if !line.ends_with(b"\n") => {
                    self.send()?;
                    return Err(ExitError::new(
                        EXIT_USAGE,
                        format!("input line exceeds {LINE_BYTES_MAX} bytes"),
                    ));
                }
                _ => {}
            }

            for line in base::text::file_text(&line).lines() {
                let words = line.split_ascii_whitespace().take_while(|word| !word.starts_with('#'));
                let words: Vec<&str> = words.filter(|word| *word != "ipvsadm").collect();
                if !words.is_empty() {
                    self.run_line(&words, true)?;
                }
            }
        }
    }

    fn send(&mut self) -> Result<(), ExitError> {
        let changes = std::mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }

        let results = tool::request::<op::Change>(&self.t.root, &changes, LONG_REQUEST_TIMEOUT)
            .map_err(|e| call_exit_error(&e))?;
        if results.len() != changes.len() {
            let text = format!(
                "the node daemon returned results for {} of {} changes",
                results.len(),
                changes.len()
            );
            return Err(ExitError::new(EXIT_REJECTED, text));
        }

        for (change, result) in changes.iter().zip(results) {
            self.code = 0;
            if let Some(refusal) = result {
                self.report_rejection(ipvsadm_error_text(change, &refusal));
            }
        }
        Ok(())
    }
}

/// Returns ipvsadm's message for a refusal, if it has a suitable one.
fn ipvsadm_error_text<'a>(change: &TableChange, refusal: &'a TableChangeError) -> &'a str {
    use TableChange::*;
    match (refusal, change) {
        (TableChangeError::Exists, AddServer(..)) => "Destination already exists",
        (TableChangeError::Exists, AddLocalAddress(..)) => "Local address already exists",
        (TableChangeError::Exists, StartDaemon(..)) => "Daemon has already run",
        (TableChangeError::Exists, _) => "Service already exists",
        (TableChangeError::NoService, EditService(_) | DeleteService(_) | Zero(_)) => "No such service",
        (TableChangeError::NoService, _) => "Service not defined",
        (TableChangeError::NoEntry, StopDaemon(_)) => "No daemon is running",
        (TableChangeError::NoEntry, DeleteLocalAddress(..)) => "No such local address",
        (TableChangeError::NoEntry, _) => "No such destination",
        (TableChangeError::Thresholds, _) => "Numerical result out of range",
        (TableChangeError::Invalid(text) | TableChangeError::Failed(text), _) => text,
    }
}

fn call_exit_error(e: &CallError) -> ExitError {
    match e {
        CallError::NoDaemon { .. } => ExitError::new(EXIT_USAGE, format!("Can't initialize ipvs: {e}")),
        _ => ExitError::new(EXIT_REJECTED, e.to_string()),
    }
}

/// The protocol used to look up the port names of a service's servers.
fn protocol(key: &ServiceKey) -> Protocol {
    match key {
        ServiceKey::Port { protocol, .. } => *protocol,
        ServiceKey::Mark { .. } => Protocol::Tcp,
    }
}
