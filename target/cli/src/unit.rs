//! `plinth unit`: manages the LUNs whose reservations the cluster stores.

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use runtime::control::{ControlClient, Operation};
use serde_json::Value;
use target_config::cluster::LedgerReport;
use target_engine::operations::{AcceptUnitState, ForgetUnit, ListUnits};
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Table, Terminal, arguments, request};

/// Manage clustered LUNs, whose reservations the cluster stores (LUNs with the bsopts cluster=NAME or shared=NAME)
#[derive(Debug, Parser)]
#[command(name = "plinth unit", version)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List each LUN's serving nodes, its reservations, and what it is waiting for
    List,
    /// Continue without a missing node; this discards the reservations and fences that only that node has stored, so a fenced
    /// initiator may regain access
    Accept,
    /// Delete the stored state of a LUN that no node serves
    Forget {
        /// Name of the LUN, as in cluster=NAME
        name: String,
    },
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth unit", args, |args, t| match arguments::<Arguments>(args, t) {
        Ok(arguments) => {
            let done = run(arguments, t);
            t.finish("plinth unit", done.map(|()| 0))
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
    let list = |items: Vec<String>| if items.is_empty() { "-".into() } else { items.join(", ") };
    let mut notes = String::new();

    for unit in &report.units {
        let nodes = unit.nodes.iter().map(|node| format!("{} ({})", node.node, node.state)).collect();
        let reservation = unit.reservation.map_or("-".into(), |kind| format!("type {kind}"));
        let generation = unit.generation.to_string();
        table.row([unit.name.clone(), list(nodes), generation, reservation, list(unit.keys.clone())]);
        notes.extend(unit.unpersisted_nodes.iter().map(|node| {
            format!("{} is waiting for node {node} to store its latest change; run `plinth status` on that node for the cause\n", unit.name)
        }));

        notes.extend(
            unit.wait_reason
                .iter()
                .map(|reason| format!("{} is not served on this node: {reason}\n", unit.name)),
        );

        notes.extend(unit.delay().map(|delay| delay + "\n"));
    }

    notes.extend(report.persist_error.iter().map(|error| format!("{error}\n")));
    match &report.unknown {
        Some(reason) => format!("The cluster's stored LUN state is not available on this node: {reason}\n"),
        None => format!("{table}{notes}"),
    }
}
