//! `plinth replica`: shows replicated devices and resync progress, and explains their states. After a split brain, it lists the
//! differences and the divergence snapshots.

mod diff;
mod explain;
mod integrity;
mod snapshots;
mod table;
use std::time::Duration;

use clap::{Parser, Subcommand};
pub use explain::explain as explain_resource;
#[cfg(test)]
pub(crate) use explain::tests;
use replicator_engine::api::{DiffRequest, ResourceStatus};
use tool::{ExitError, Terminal, arguments, output};

use crate::daemon_client::{self, RequestFailure};
use crate::integrity::{IntegrityCommand, ScrubArguments};

/// The exit code if a device is degraded.
const EXIT_DEGRADED: i32 = 3;

/// Show replicated devices and explain their states
#[derive(Debug, Parser)]
#[command(name = "plinth replica", version)]
struct ReplicaArguments {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ReplicaCommand,
}

#[derive(Debug, Subcommand)]
enum ReplicaCommand {
    /// Show devices, their states and resync progress. Exit code 3 means that there is a problem
    Status {
        /// Resource to show; by default, all resources
        resource: Option<String>,
    },
    /// Show the status after each change and every second, until Ctrl-C
    Watch {
        /// Resource to watch; by default, all resources
        resource: Option<String>,
    },
    /// Explain the cause of each state, and what to do about it
    Explain {
        /// Resource to explain; by default, all resources
        resource: Option<String>,
    },
    /// Manage the checksums with which both nodes detect and repair corrupt blocks
    Integrity {
        /// Do not ask before accepting wrong data
        #[arg(long, short, global = true)]
        yes: bool,
        #[command(subcommand)]
        command: IntegrityCommand,
    },
    Scrub(ScrubArguments),
    /// List what this node has written since the nodes diverged in a split brain
    Diff {
        /// A resource, or one of its volumes
        #[arg(value_name = "RESOURCE[/VOLUME]", value_parser = diff::parse_diff_request)]
        wanted: DiffRequest,
        /// Compare with the other node's `--json` output, to show which node wrote each range; `-` means standard input
        #[arg(long, value_name = "FILE")]
        with: Option<String>,
    },
    /// List and manage divergence snapshots: data that this node discarded after a split brain, retained until you drop it
    Snapshots {
        #[command(subcommand)]
        command: Option<snapshots::SnapshotCommand>,
    },
}

/// Runs the command and returns its exit code.
pub(crate) fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let arguments: ReplicaArguments = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let json = arguments.json;
    let result = match arguments.command {
        ReplicaCommand::Status { resource } => status(resource.as_deref(), json, t),
        ReplicaCommand::Watch { resource } => watch(resource.as_deref(), json, t),
        ReplicaCommand::Explain { resource } => explain(resource.as_deref(), json, t),
        ReplicaCommand::Integrity { yes, command } => integrity::run(&command.into(), yes, json, t),
        ReplicaCommand::Scrub(arguments) => integrity::run(&arguments.into(), false, json, t),
        ReplicaCommand::Diff { wanted, with } => diff::run(&wanted, with.as_deref(), json, t),
        ReplicaCommand::Snapshots { command } => snapshots::run(command.as_ref(), json, t),
    };

    t.finish("plinth replica", result)
}

fn find(name: Option<&str>, t: &Terminal<'_>) -> Result<Vec<ResourceStatus>, ExitError> {
    let mut all = daemon_client::view(t).map_err(|e| RequestFailure::from(e).exit_error)?;
    if let Some(name) = name {
        let names: Vec<String> = all.iter().map(|resource| resource.name.clone()).collect();
        all.retain(|resource| resource.name == name);

        if all.is_empty() {
            let hint = base::nearest(name, names.iter().map(String::as_str));
            let hint = hint
                .map_or("run `drbdadm up` to create it".to_owned(), |near| format!("did you mean {near}?"));
            return Err(format!("this node has no resource {name}; {hint}").into());
        }
    }

    Ok(all)
}

fn health_exit_code(all: &[ResourceStatus]) -> i32 {
    if all.iter().all(|resource| resource.is_healthy() && resource.integrity_problems().next().is_none()) {
        0
    } else {
        EXIT_DEGRADED
    }
}

fn status(name: Option<&str>, json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let all = find(name, t)?;
    if json {
        t.json(&all)?;
    } else {
        t.print(&table::table(&all));
        for problem in all.iter().flat_map(ResourceStatus::integrity_problems) {
            t.print_stderr(&format!("Warning: {problem}\n"));
        }
    }

    Ok(health_exit_code(&all))
}

fn watch(name: Option<&str>, json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    loop {
        let next = daemon_client::current_events(t).map_err(|e| RequestFailure::from(e).exit_error)?.next;
        let all = find(name, t)?;

        if json {
            // One line per update, for programs.
            t.print(&format!("{}\n", serde_json::to_string(&all)?));
        } else {
            if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
                // Move the cursor to the top left and clear the screen.
                t.print("\x1b[H\x1b[J");
            }
            t.print(&table::table(&all));
        }

        let _ = t.out.flush();
        if output::is_stdout_closed() {
            return Ok(health_exit_code(&all));
        }

        daemon_client::poll_events_since(t, next, Some(Duration::from_secs(1)))
            .map_err(|e| RequestFailure::from(e).exit_error)?;
    }
}

fn explain(name: Option<&str>, json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let all = find(name, t)?;
    let divergence_snapshots = snapshots::all(t)?;
    let explain_one = |r: &ResourceStatus| {
        explain::explain(r)
            .into_iter()
            .chain(Vec::from_iter(r.integrity_problems()))
            .chain(snapshots::explain(&divergence_snapshots, &r.name))
    };

    let sentences: Vec<String> = all.iter().flat_map(explain_one).collect();
    if json {
        t.json(&sentences)?;
    } else if sentences.is_empty() {
        t.print("This node has no replicated devices. Run `drbdadm up all` to create those in drbd.conf.\n");
    } else {
        for sentence in sentences.iter() {
            t.print(&format!("{sentence}\n"));
        }
    }

    Ok(0)
}
