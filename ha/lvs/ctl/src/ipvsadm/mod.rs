//! `ipvsadm` 1.31, `ipvsadm-save` and `ipvsadm-restore`.
//!
//! ```text
//!   line ─▶ tokens ─▶ options ─▶ Order ─┬─ a change ─▶ batch ─▶ node daemon
//!                                       └─ show ─▶ listing │ rules
//! ```

mod listing;
mod names;
mod options;
mod order;
mod rules;
mod show;
mod words;

use std::ffi::OsString;
use std::io::{BufRead, Read};

use control::CallError;
pub use listing::{Columns, Layout};
use lvs_model::api::{CHANGES_MAX, Change, Refusal, op};
use lvs_model::{Protocol, ServiceKey};
pub use names::Names;
pub use order::{Complaint, Order, Subject, read};
pub use rules::rules;
use tool::{SLOW, Stop, Terminal};

/// The exit code for an invalid command line, or if no director responds.
const WRONG: i32 = 2;
/// The exit code for a rejected change.
const REFUSED: i32 = 255;
/// The maximum length of an input line during a restore.
const LINE_BYTES_MAX: u64 = 4096;

const SAVE_HELP: &str = "Usage: ipvsadm-save [-n]

Prints the lines from which ipvsadm-restore makes the table again.

Options:
  -n    numbers in the place of names
";

const RESTORE_HELP: &str = "Usage: ipvsadm-restore < FILE

Clears the table, and does the lines of the standard input, as ipvsadm-save prints them. Those that begin with # are left out.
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
    Batch::run(t, |batch| batch.line(if line.is_empty() { &["-L"] } else { &line }, false))
}

/// Runs `ipvsadm-save` on the given terminal.
pub fn run_save(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let options: Vec<&str> = args.iter().skip(1).map(String::as_str).filter(|a| a.starts_with('-')).collect();
    match options.iter().find(|option| **option != "-n") {
        Some(option) => help(SAVE_HELP, option, t),
        None => Batch::run(t, |batch| batch.line(&[if options.is_empty() { "-S" } else { "-Sn" }], false)),
    }
}

/// Runs `ipvsadm-restore` on the given terminal.
pub fn run_restore(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match args.get(1) {
        // If the user passed a file name, do not clear the table and then wait for keyboard input.
        Some(argument) => help(RESTORE_HELP, argument, t),
        None => Batch::run(t, |batch| {
            batch.changes.push(Change::Clear);
            batch.restore()
        }),
    }
}

fn help(text: &str, argument: &str, t: &mut Terminal<'_>) -> i32 {
    let is_asked = ["-h", "--help"].contains(&argument);
    if is_asked {
        t.print(text);
    } else {
        t.complain(text);
    }
    i32::from(!is_asked)
}

/// Executes command lines in order, and sends consecutive changes to the daemon in one request.
struct Batch<'a, 'b> {
    t: &'a mut Terminal<'b>,
    names: Names,
    changes: Vec<Change>,
    /// The exit code of the last line, as in ipvsadm.
    code: i32,
}

impl Batch<'_, '_> {
    fn run(t: &mut Terminal<'_>, work: impl FnOnce(&mut Batch<'_, '_>) -> Result<(), Stop>) -> i32 {
        let mut batch = Batch { t, names: Names::of_machine(), changes: Vec::new(), code: 0 };
        match work(&mut batch).and_then(|()| batch.send()) {
            Ok(()) => batch.code,
            Err(stop) => {
                batch.t.complain(&format!("{}\n", stop.message));
                stop.code
            }
        }
    }

    fn line(&mut self, line: &[&str], is_restored: bool) -> Result<(), Stop> {
        let order = read(line, &self.names);
        if !matches!(order, Ok(Order::Change(_))) || self.changes.len() >= CHANGES_MAX {
            self.send()?;
        }
        self.code = 0;
        let version = concat!("ipvsadm v1.31 (Plinth ", env!("CARGO_PKG_VERSION"), ", as IPVS v1.2.1)\n");
        match order {
            Ok(Order::Change(change)) => self.changes.push(change),
            Ok(Order::Show(subject, layout)) => show::show(subject, layout, self.t)?,
            Ok(Order::Help) => self.t.print(include_str!("help.txt")),
            Ok(Order::Version) => self.t.print(version),
            Ok(Order::Restore) if !is_restored => self.restore()?,
            Ok(Order::Restore) | Err(Complaint::NoCommand) => {
                return Err(Stop::new(REFUSED, "Try `ipvsadm -h' or 'ipvsadm --help' for more information."));
            }
            Err(Complaint::Wrong(text)) => return Err(Stop::new(WRONG, text)),
            Err(Complaint::Refused(text)) => self.refused(&text),
        }
        Ok(())
    }

    fn refused(&mut self, text: &str) {
        self.t.complain(&format!("{text}\n"));
        self.code = REFUSED;
    }

    fn restore(&mut self) -> Result<(), Stop> {
        loop {
            let mut line = Vec::new();
            let read = Read::take(&mut *self.t.input, LINE_BYTES_MAX).read_until(b'\n', &mut line);
            match read.map_err(|e| format!("cannot read the standard input: {e}"))? as u64 {
                0 => return Ok(()),
                LINE_BYTES_MAX if !line.ends_with(b"\n") => {
                    self.send()?;
                    return Err(Stop::new(WRONG, format!("a line has more than {LINE_BYTES_MAX} bytes")));
                }
                _ => {}
            }
            let line = String::from_utf8_lossy(&line);
            let words = line.split_ascii_whitespace().take_while(|word| !word.starts_with('#'));
            let words: Vec<&str> = words.filter(|word| *word != "ipvsadm").collect();
            if !words.is_empty() {
                self.line(&words, true)?;
            }
        }
    }

    fn send(&mut self) -> Result<(), Stop> {
        let changes = std::mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }
        let answers: Vec<Option<Refusal>> =
            self.t.ask(op::CHANGE, &changes, SLOW).map_err(|e| unanswered(&e))?;
        if answers.len() != changes.len() {
            let text = format!("the node daemon has answered {} of {} changes", answers.len(), changes.len());
            return Err(Stop::new(REFUSED, text));
        }
        for (change, answer) in changes.iter().zip(answers) {
            self.code = 0;
            if let Some(refusal) = answer {
                self.refused(refusal_text(change, &refusal));
            }
        }
        Ok(())
    }
}

/// Returns ipvsadm's message for a refusal, if it has a suitable one.
fn refusal_text<'a>(change: &Change, refusal: &'a Refusal) -> &'a str {
    use Change::*;
    match (refusal, change) {
        (Refusal::Exists, AddServer(..)) => "Destination already exists",
        (Refusal::Exists, AddLocalAddress(..)) => "Local address already exists",
        (Refusal::Exists, StartDaemon(..)) => "Daemon has already run",
        (Refusal::Exists, _) => "Service already exists",
        (Refusal::NoService, EditService(_) | DeleteService(_) | Zero(_)) => "No such service",
        (Refusal::NoService, _) => "Service not defined",
        (Refusal::NoEntry, StopDaemon(_)) => "No daemon is running",
        (Refusal::NoEntry, DeleteLocalAddress(..)) => "No such local address",
        (Refusal::NoEntry, _) => "No such destination",
        (Refusal::Thresholds, _) => "Numerical result out of range",
        (Refusal::Invalid(text) | Refusal::Failed(text), _) => text,
    }
}

fn unanswered(e: &CallError) -> Stop {
    match e {
        CallError::NoDaemon { .. } => Stop::new(WRONG, format!("Can't initialize ipvs: {e}")),
        _ => Stop::new(REFUSED, e.to_string()),
    }
}

/// The protocol used to look up the port names of a service's servers.
fn protocol(key: &ServiceKey) -> Protocol {
    match key {
        ServiceKey::Port { protocol, .. } => *protocol,
        ServiceKey::Mark { .. } => Protocol::Tcp,
    }
}
