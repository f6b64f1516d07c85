//! `plinth unit`: manages the LUNs whose reservations the cluster stores.

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use control::{ControlClient, Operation};
use serde_json::Value;
use target_cluster::LedgerReport;
use target_daemon::operations::{AcceptUnitState, ForgetUnit, ListUnits};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Table, Terminal, arguments, request};

/// Logical units whose reservations the cluster remembers: LUNs with the bsopts cluster=NAME or shared=NAME.
#[derive(Debug, Parser)]
#[command(name = "plinth unit", version)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// who serves each, its reservations, and what it waits for
    List,
    /// continue without a missing node; discards the reservations and fences that only it has stored, so a fenced initiator may get access again
    Accept,
    /// drop all that is remembered of a unit that no node serves
    Forget {
        /// as in cluster=NAME
        name: String,
    },
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth unit", args, |args, t| match arguments::<Arguments>(args, t) {
        Ok(arguments) => {
            let done = run(arguments, t);
            t.end("plinth unit", done.map(|()| 0))
        }
        Err(code) => code,
    })
}

fn run(Arguments { command, json }: Arguments, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let done = match command.unwrap_or(Command::List) {
        Command::List if json => {
            // Pass the reply through, because the daemon may be another release with other fields.
            let report: Value =
                ControlClient::connect(&t.root)?.call(ListUnits::NAME, &(), LONG_REQUEST_TIMEOUT)?;
            return Ok(t.json(&report)?);
        }
        Command::List => {
            let report = request::<ListUnits>(&t.root, &(), LONG_REQUEST_TIMEOUT)?;
            t.print(&text(&report));
            return Ok(());
        }
        Command::Accept => request::<AcceptUnitState>(&t.root, &(), LONG_REQUEST_TIMEOUT)?,
        Command::Forget { name } => request::<ForgetUnit>(&t.root, &name, LONG_REQUEST_TIMEOUT)?,
    };
    if json {
        t.json(&done)?;
    }
    Ok(())
}

fn text(report: &LedgerReport) -> String {
    let mut table = Table::new(["UNIT", "NODES", "GENERATION", "RESERVATION", "KEYS"]);
    let list = |words: Vec<String>| if words.is_empty() { "-".into() } else { words.join(", ") };
    let mut notes = String::new();
    for unit in &report.units {
        let nodes = unit.nodes.iter().map(|node| format!("{} ({})", node.node, node.state)).collect();
        let reservation = unit.reservation.map_or("-".into(), |kind| format!("type {kind}"));
        let generation = unit.generation.to_string();
        table.row([unit.name.clone(), list(nodes), generation, reservation, list(unit.keys.clone())]);
        notes.extend(unit.unstored.iter().map(|node| {
            format!("{} waits until node {node} has stored its last change; `plinth status` there says why it has not\n", unit.name)
        }));
        notes.extend(unit.waits.iter().map(|why| format!("{} is not served here: {why}\n", unit.name)));
        notes.extend(unit.delay().map(|delay| delay + "\n"));
    }
    notes.extend(report.trouble.iter().map(|trouble| format!("{trouble}\n")));
    match &report.unknown {
        Some(why) => format!("What the cluster remembers is not known here: {why}\n"),
        None => format!("{table}{notes}"),
    }
}
