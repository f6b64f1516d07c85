//! `plinth disk`.
use std::ffi::OsString;

use anyhow::Result;
use base::text::escape_unprintable;
use clap::{Parser, Subcommand};
use ha_admin::ssh::Prompts;
use tool::{Table, Terminal};

use crate::cluster::disk_list::{self, DiskView};
use crate::cluster::hosts::{SetupHosts, SetupRequest};
use crate::cluster::steps::Host;

const EXIT_INCOMPLETE: i32 = 3;

/// Show disks and what uses them
#[derive(Debug, Parser)]
#[command(name = "plinth disk", version)]
struct Arguments {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the disks of this host, and those of the other nodes. Exit code 3: a node or a disk is missing
    List {
        /// List only this host's disks
        #[arg(long)]
        local: bool,
    },
    /// Forget which disk a configured path stands for, and return that disk to the host. The next use takes whichever disk has the path
    Forget {
        /// The path in the configuration
        path: String,
        /// Forget a disk that is present. Delete its pool, replica or LUN first
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth disk", args, |args, t| {
        let result = match tool::arguments(args, t) {
            Ok(Arguments { json, command: Command::List { local } }) => list(local, json, t),
            Ok(Arguments { json, command: Command::Forget { path, force } }) => forget(&path, force, json, t),
            Err(code) => return code,
        };

        t.finish("plinth disk", result.map_err(|error| format!("{error:#}").into()))
    })
}

fn forget(path: &str, is_forced: bool, json: bool, t: &mut Terminal<'_>) -> Result<i32> {
    let users = disk_list::forget(&t.root, path, is_forced)?;

    if json {
        t.json(&serde_json::json!({ "path": path, "users": users }))?;
    } else {
        t.print(&format!("Forgot the disk of {}.\n", users.join(", ")));
    }
    Ok(0)
}

fn list(is_local: bool, json: bool, t: &mut Terminal<'_>) -> Result<i32> {
    let hosts = SetupHosts::new(t, None, Prompts::Forbidden);
    let nodes: Vec<Host> = match !is_local && ha_engine::cluster::is_configured(&t.root) {
        true => {
            ha_engine::cluster::configured(&t.root)?.nodes.iter().map(|node| hosts.host(&node.name)).collect()
        }
        false => vec![Host::local()],
    };
    let replies = hosts.map(&nodes, |node| hosts.call::<Vec<DiskView>>(node, &SetupRequest::ListDisks));

    let mut all = Vec::new();
    let mut is_complete = true;
    for (node, reply) in nodes.iter().zip(replies) {
        match reply {
            Ok(disks) => {
                all.extend(disks.into_iter().map(|disk| DiskView { node: node.name.clone(), ..disk }));
            }
            Err(error) => {
                t.print_stderr(&format!("Warning: cannot list the disks of {}: {error:#}\n", node.name));
                is_complete = false;
            }
        }
    }

    if json {
        t.json(&all)?;
    } else {
        let mut table = Table::new(["NODE", "DISK", "SIZE", "MODEL", "SERIAL", "USE"]);
        table.extend(all.iter().cloned().map(row));
        t.print(&table.to_string());
    }
    Ok(if is_complete && all.iter().all(|disk| disk.path.is_some()) { 0 } else { EXIT_INCOMPLETE })
}

fn row(DiskView { node, path, model, size_bytes, mut identity, uses }: DiskView) -> [String; 6] {
    let serial = identity.serial.or(identity.ids.pop_first());
    let cells = [
        Some(node),
        path.or(Some("(missing)".to_owned())),
        size_bytes.map(tool::size::text),
        model,
        serial,
        Some(uses.join(", ")),
    ];

    cells.map(|cell| escape_unprintable(cell.as_deref().unwrap_or("-")).to_string())
}
