//! `plinth pool`.

mod check;
mod encryption;
mod helper;
mod import;
mod integrity;
mod invitation;
mod key;
mod listed_disks;
mod procedures;
mod remote;

use anyhow::{Result, ensure};
use base::shell_command;
use clap::{Args, Subcommand};
use pool_api::PoolClient;
use pool_api::operations::{DiskAction, DiskRequest, INITIAL_FORMAT, PoolDefinition};
use pool_catalog::api::{DiskView, Outcome, PoolState, PoolView, typed};
use pool_catalog::{AuditEntry, ErrorKind, PoolResult};
use replicator_cli::integrity::{IntegrityCommand, ScrubArguments};
use tool::{Terminal, WaitOptions, size, time};

use self::procedures::Procedure;
use crate::operands::pool_name;
use crate::session::{self, PROBLEM_EXIT_CODE, Session, fields, joined};

/// Create and maintain storage pools, which hold thin volumes and their snapshots
#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Procedure(Procedure),
    /// Serve the pool that a disk holds, after an export or a reinstallation. Without a name, list the pools on unused disks
    Import(import::ImportArguments),
    /// Verify a pool that is not running, and optionally save what is intact. Exit code 3: it is damaged
    Check(check::CheckArguments),
    /// List the pools. Exit code 3: a pool has a problem
    List(WaitOptions),
    /// Show a pool. Exit code 3: --wait has timed out
    Show {
        #[command(flatten)]
        pool: Pool,
        #[command(flatten)]
        wait: WaitOptions,
    },
    #[command(subcommand)]
    Integrity(IntegrityCommand),
    Scrub(ScrubArguments),
    #[command(subcommand)]
    Key(key::KeyCommand),
    /// Show who made the latest changes to a pool
    Audit(Pool),
    /// Stop serving a pool that does not fail over, and leave its disk intact
    Export(Pool),
    /// Run the procedure on standard input, for the web UI and the REST API
    #[command(hide = true)]
    Helper,
    /// Format a replica, as a step of `plinth pool create`
    #[command(hide = true)]
    Format {
        name: String,
        device: String,
        #[command(flatten)]
        encryption: encryption::EncryptionOptions,
    },
    /// Close a pool's disk, as a step of `plinth pool add-peer`
    #[command(hide = true)]
    Release(Pool),
    /// Erase a replica's disk, as a step of `plinth pool delete`
    #[command(hide = true)]
    Erase {
        name: String,
        disk: String,
    },
}

#[derive(Debug, Args)]
struct Pool {
    /// The pool
    #[arg(value_parser = pool_name)]
    name: String,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[std::ffi::OsString]) -> i32 {
    Terminal::run("plinth pool", args, run)
}

fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    session::run(args, t, |command, session| {
        if session.client.is_remote()
            && !matches!(
                command,
                Command::List(_)
                    | Command::Show { .. }
                    | Command::Audit(_)
                    | Command::Procedure(_)
                    | Command::Key(_)
            )
        {
            return Err(pool_api::requires_storage_node().into());
        }
        PoolCommands { session }.execute(command)
    })
}

struct PoolCommands<'s, 'a, 't> {
    session: &'s mut Session<'a, 't>,
}

impl PoolCommands<'_, '_, '_> {
    fn manage(&self, name: &str, action: DiskAction) -> Result<Outcome> {
        Ok(self.session.client.manage_disk(&DiskRequest::new(name, action))?)
    }

    fn definition(&self, name: &str) -> Result<PoolDefinition> {
        Ok(self.session.client.own_definition(name)?)
    }

    fn execute(&mut self, command: Command) -> Result<()> {
        match command {
            Command::Procedure(procedure) if self.session.client.is_remote() => self.run_remotely(procedure),
            Command::Procedure(procedure) => self.run_procedure(procedure),
            Command::Helper => self.run_helper(),
            Command::Show { pool: Pool { name }, wait } => self.show(&name, wait),
            Command::Integrity(command) => self.integrity(&command.into()),
            Command::Scrub(arguments) => self.integrity(&arguments.into()),
            Command::Key(command) => self.change_key(command),
            Command::List(wait) => self.list(wait),
            Command::Audit(Pool { name }) => {
                let entries: Vec<AuditEntry> = self.session.client.list(Some(&name), typed::Audit)?;
                let row =
                    |entry: &AuditEntry| [time::iso(entry.time), entry.caller.clone(), entry.action.clone()];
                self.session.list(&entries, ["TIME", "CALLER", "ACTION"], row)
            }
            Command::Export(Pool { name }) => self.export(&name),
            Command::Release(Pool { name }) => self.manage(&name, DiskAction::Release).map(drop),
            Command::Erase { name, disk } => self.manage(&name, DiskAction::EraseReplica(disk)).map(drop),
            Command::Format { name, device, encryption } => Ok(self
                .session
                .client
                .manage_disk(&DiskRequest {
                    format: Some(INITIAL_FORMAT),
                    encryption: encryption.source(),
                    ..DiskRequest::new(&name, DiskAction::FormatReplica(device))
                })
                .map(drop)?),
            Command::Import(arguments) => self.import(arguments),
            Command::Check(arguments) => self.check(arguments),
        }
    }

    fn export(&mut self, name: &str) -> Result<()> {
        self.session.client.refuse_foreign(name)?;
        let definition = self.session.client.definition(name)?;
        if let Some(pool) = &definition {
            ensure!(
                !pool.kind.is_clustered(),
                "pool {name} is a cluster service; stop it with `{}`",
                shell_command!("pcs resource disable {}", name)
            );
            self.session.confirm(&format!("Stop serving pool {name}, and disconnect its hosts?"))?;
            self.check_before_leaving_checksums(name)?;
        }

        let outcome = self.manage(name, DiskAction::Forget)?;
        self.session.show(&outcome, |_| match definition {
            Some(_) => format!("This host does not serve pool {name} any more. If it has format 1, its checksums stay here, and another host computes new ones."),
            None => format!("This host has no pool named {name}; see `plinth pool list`."),
        })
    }

    /// Runs `query`. With `--wait`, repeats it while the result has an obstacle or the server is unavailable.
    fn observe<T>(
        &mut self,
        wait: WaitOptions,
        query: impl Fn(&PoolClient) -> PoolResult<T>,
        obstacle: impl Fn(&T) -> Option<String>,
    ) -> Result<T> {
        let (result, timeout) = wait.poll(
            || query(&self.session.client),
            |result| match result {
                Ok(state) => obstacle(state),
                Err(error) => (error.kind == ErrorKind::Unavailable).then(|| error.to_string()),
            },
        );
        let state = result?;

        if let Some(timeout) = timeout {
            self.session.warn(&timeout.to_string());
            self.session.exit_code = PROBLEM_EXIT_CODE;
        }
        Ok(state)
    }

    fn list(&mut self, wait: WaitOptions) -> Result<()> {
        let pools = self.observe(wait, PoolClient::pools, |pools| pools.iter().find_map(obstacle))?;

        self.session.list(
            &pools,
            ["POOL", "STATE", "SIZE", "USED", "VOLUMES", "NODE", "PORTALS"],
            |pool| {
                let usage = pool.usage.as_ref().map(|usage| {
                    [size::text(usage.size_bytes), size::text(usage.used_bytes), usage.volumes.to_string()]
                });
                let [size, used, volumes] = usage.unwrap_or_default();

                [
                    pool.name.clone(),
                    state_name(pool),
                    size,
                    used,
                    volumes,
                    joined(&pool.node),
                    joined(&pool.portals),
                ]
            },
        )?;
        for (pool, problem) in
            pools.iter().flat_map(|pool| pool.problems.iter().map(move |problem| (pool, problem)))
        {
            self.session.warn(&format!("{}: {problem}", pool.name));
            self.session.exit_code = PROBLEM_EXIT_CODE;
        }
        Ok(())
    }

    fn show(&mut self, name: &str, wait: WaitOptions) -> Result<()> {
        let pool = self.observe(wait, |client| client.pool(name), obstacle)?;
        self.session.show(&pool, describe)
    }
}

/// What `--wait` must still wait for.
fn obstacle(pool: &PoolView) -> Option<String> {
    let is_reclaiming = pool.usage.as_ref().is_some_and(|usage| usage.reclaiming);
    let problem = pool.problems.first().map(String::as_str);

    problem
        .or(is_reclaiming.then_some("it is freeing space"))
        .map(|reason| format!("{}: {reason}", pool.name))
}

fn state_name(pool: &PoolView) -> String {
    match pool.state {
        PoolState::Online => "online",
        PoolState::Degraded => "degraded",
        PoolState::Offline => "offline",
    }
    .to_owned()
}

fn describe_storage(pool: &PoolView) -> String {
    match (pool.disks.len(), pool.replicated) {
        (count @ 2.., true) => format!("{count} on each node, replicated in pairs"),
        (count @ 2.., false) => format!("{count}, not replicated, so the failure of any one loses the pool"),
        (_, true) => format!("{}, replicated", pool.device),
        _ if pool.shared => format!("{}, shared", pool.device),
        _ => format!("{}, not replicated", pool.device),
    }
}

fn describe_disks(disks: &[DiskView]) -> String {
    let mut table = tool::Table::new(["DISK", "DEVICE", "SIZE", "SERVING NODE", "STANDBY"]);

    table.extend(disks.iter().enumerate().map(|(index, disk)| {
        let [serving, standby] = disk.states.clone().unwrap_or_default();
        let serving = joined(disk.local_disk.iter().chain(disk.states.is_some().then_some(&serving)));
        [index.to_string(), disk.device.clone(), size::text(disk.size_bytes), serving, standby]
    }));
    format!("\n{table}")
}

fn describe_growth(usage: &pool_catalog::api::PoolUsage) -> String {
    let (Some(growth), Some(seconds)) = (usage.growth_bytes_per_day, usage.full_in_seconds) else {
        return if usage.growth_bytes_per_day.is_some() { "none" } else { "not known yet" }.to_owned();
    };

    let left = match seconds.div_ceil(3600) {
        hours @ ..72 => format!("about {hours} h"),
        hours @ ..8760 => format!("about {} days", hours / 24),
        _ => "more than a year".to_owned(),
    };
    format!("{} per day, full in {left}", size::text(growth))
}

fn describe(pool: &PoolView) -> String {
    let share = |used, total| format!("{} of {} used", size::text(used), size::text(total));
    let usage = pool.usage.as_ref().map(|usage| {
        [
            share(usage.used_bytes, usage.size_bytes)
                + &if usage.reserved_bytes > 0 {
                    format!(", {} reserved", size::text(usage.reserved_bytes))
                } else {
                    String::new()
                }
                + if usage.reclaiming { ", freeing space" } else { "" },
            share(usage.metadata_used_bytes, usage.metadata_bytes),
            format!("{}, with {} provisioned", usage.volumes, size::text(usage.provisioned_bytes)),
            usage.snapshots.to_string(),
        ]
    });

    let [data, metadata, volumes, snapshots] = usage.unwrap_or_default();
    let mut text = fields([
        ("Pool", pool.name.clone()),
        ("State", state_name(pool)),
        ("Node", joined(&pool.node)),
        ("Disk", describe_storage(pool)),
        ("Format", joined(pool.format.map(|format| format.to_string()))),
        ("Encryption", joined(pool.encryption.as_ref().map(key::describe))),
        (
            "Removing",
            joined(pool.disk_removal.as_ref().filter(|removal| removal.size_bytes > 0).map(|removal| {
                format!("{}, {}% done", removal.device, removal.position * 100 / removal.size_bytes)
            })),
        ),
        ("Data", data),
        ("Growth", pool.usage.as_ref().map(describe_growth).unwrap_or_default()),
        ("Metadata", metadata),
        ("Volumes", volumes),
        ("Snapshots", snapshots),
        (
            "In the trash",
            joined(pool.usage.as_ref().map(|usage| usage.trash_items).filter(|items| *items > 0)),
        ),
        ("Target", pool.target.clone()),
        ("Portals", joined(&pool.portals)),
        ("NVMe subsystem", joined(pool.nvme.as_ref().map(|nvme| &nvme.subsystem))),
        ("NVMe portals", joined(pool.nvme.iter().flat_map(|nvme| &nvme.portals))),
    ]);

    if pool.disks.len() > 1 {
        text += &describe_disks(&pool.disks);
    }

    text.extend(pool.problems.iter().map(|problem| format!("\nProblem: {problem}")));
    text
}
