//! `plinth pool`.

mod creation;
mod integrity;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use ha_target::init::DaemonQueries;
use ha_target::init::pools::{PoolSetup, Replication};
use pool_catalog::api::{
    Command as PoolCommand, Edit, Outcome, PoolDetails, PoolState, PoolView, Query, StaleLuns,
};
use pool_catalog::{AuditEntry, ErrorKind, PoolResult, names};
use pool_client::PoolClient;
use pool_client::operations::{DiskAction, DiskRequest, LocalDisk, PoolDefinition, PoolKind};
use replicator_ctl::integrity::{IntegrityCommand, ScrubArguments};
use tool::{Terminal, WaitOptions, size, time};

use crate::operands::pool_name;
use crate::session::{self, PROBLEM_EXIT_CODE, Session, fields, joined};

/// After a resync, a node becomes eligible for the pool only at its next monitor operation.
const PROMOTION_SCORE_DELAY: Duration = Duration::from_secs(5);

/// Create and maintain storage pools, which hold thin volumes and their snapshots
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a pool on this host, or with --peer or --shared, a pool that fails over
    Create {
        #[command(flatten)]
        new: NewPool,
        /// Destroy existing data on the disks
        #[arg(long)]
        overwrite: bool,
        /// All nodes of this cluster reach the disk under this name: it is a shared LUN, or rbd:POOL/IMAGE
        #[arg(long, group = "failover", requires = "address", conflicts_with_all = ["witness", "quorum_disk", "peer_disk", "token"])]
        shared: bool,
        /// With --shared: serve the pool with this UUID, which the disk already holds and nothing else uses
        #[arg(long, value_name = "UUID", requires = "shared", conflicts_with_all = ["overwrite", "peer"])]
        adopt: Option<String>,
        #[command(flatten)]
        replication: Box<Replication>,
    },
    /// Replicate a pool of this host to a second one. Its I/O pauses for a few seconds
    AddPeer {
        #[command(flatten)]
        pool: Pool,
        /// Destroy existing data on the peer's disk
        #[arg(long)]
        overwrite: bool,
        #[command(flatten)]
        replication: Box<Replication>,
    },
    /// List the pools. Exit code 3: a pool has a problem
    List(WaitOptions),
    /// Show a pool. Exit code 3: --wait has timed out
    Show {
        #[command(flatten)]
        pool: Pool,
        #[command(flatten)]
        wait: WaitOptions,
    },
    /// Use the space that was added to the pool's disks
    Grow(Pool),
    #[command(subcommand)]
    Integrity(IntegrityCommand),
    Scrub(ScrubArguments),
    /// Move a pool to another node
    Move {
        #[command(flatten)]
        pool: Pool,
        /// The node
        node: String,
    },
    /// Replace one of a replicated pool's disks, and copy the data to it in the background
    ReplaceDisk {
        #[command(flatten)]
        pool: Pool,
        /// The new disk
        #[arg(long, value_name = "DEV")]
        disk: String,
        /// The node that has it; the default is this one
        #[arg(long)]
        node: Option<String>,
        /// Destroy existing data on the new disk
        #[arg(long)]
        overwrite: bool,
    },
    /// Set up this node's peer again, after it was reinstalled with the same name, address and disk path
    ReplaceNode {
        #[command(flatten)]
        pool: Pool,
        /// The reinstalled node
        node: String,
        /// Destroy existing data on its disk
        #[arg(long)]
        overwrite: bool,
    },
    /// Show who made the latest changes to a pool
    Audit(Pool),
    /// Stop serving a pool that does not fail over, and leave its disk intact
    Export(Pool),
    /// Serve the pool that a disk already holds, after an export or a reinstallation
    Import(NewPool),
    /// Delete a pool that has no volumes
    Delete(Pool),
    /// Format a replica, as a step of `plinth pool create`
    #[command(hide = true)]
    Format {
        name: String,
        device: String,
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

#[derive(Debug, Args)]
struct NewPool {
    #[command(flatten)]
    pool: Pool,
    /// The block device or file
    #[arg(long, value_name = "DEV")]
    disk: String,
    /// The name of the pool's iSCSI target, instead of a generated one
    #[arg(long, value_parser = |name: &str| names::check_target(name).map(|()| name.to_owned()))]
    iqn: Option<String>,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>, daemon: &dyn DaemonQueries) -> i32 {
    session::run(args, t, |command, session| {
        if session.client.is_remote()
            && !matches!(command, Command::List(_) | Command::Show { .. } | Command::Audit(_))
        {
            return Err(pool_client::requires_storage_node().into());
        }
        PoolCommands { session, daemon }.execute(command)
    })
}

struct PoolCommands<'s, 'a, 't> {
    session: &'s mut Session<'a, 't>,
    daemon: &'s dyn DaemonQueries,
}

fn absolute(path: &str) -> Result<String> {
    Ok(std::path::absolute(path)
        .with_context(|| format!("invalid disk {path:?}"))?
        .to_string_lossy()
        .into_owned())
}

impl<'t> PoolCommands<'_, '_, 't> {
    fn setup<'a>(&'a self, name: &'a str, overwrite: bool) -> PoolSetup<'a, 't> {
        PoolSetup { name, overwrite, t: self.session.t, daemon: self.daemon }
    }

    fn manage(&self, name: &str, action: DiskAction) -> Result<Outcome> {
        Ok(self.session.client.manage_disk(&DiskRequest { pool: name.to_owned(), action })?)
    }

    fn definition(&self, name: &str) -> Result<PoolDefinition> {
        Ok(self.session.client.definition(name)?.ok_or_else(|| pool_client::unknown_pool(name))?)
    }

    fn replicated(&self, name: &str) -> Result<PoolDefinition> {
        Some(self.definition(name)?)
            .filter(|pool| pool.kind == PoolKind::Replicated)
            .with_context(|| format!("pool {name} is not replicated"))
    }

    fn execute(&mut self, command: Command) -> Result<()> {
        let name = match command {
            Command::Create { new, overwrite, shared: true, adopt, replication } => {
                self.create_shared(new, overwrite, adopt, *replication)?
            }
            Command::Create { new, overwrite, replication, .. } => {
                self.create(new, overwrite, *replication)?
            }
            Command::AddPeer { pool: Pool { name }, overwrite, replication } => {
                self.add_peer(&name, overwrite, *replication).map(|()| name)?
            }
            Command::Release(Pool { name }) => return self.manage(&name, DiskAction::Release).map(drop),
            Command::Import(NewPool { pool: Pool { name }, disk, iqn }) => {
                self.session.confirm(&format!("Two hosts that serve the same disk destroy its data. Is {disk} unused on all other hosts?"))?;
                self.setup(&name, false).start_daemon()?;
                if self
                    .manage(&name, DiskAction::Import(LocalDisk { path: absolute(&disk)?, target: iqn }))?
                    .changed
                {
                    self.session
                        .warn("an imported pool accepts no API token until you repeat `plinth token create`");
                }
                self.session.warn_of_host_conflicts(None);
                name
            }
            Command::Grow(Pool { name }) => self.grow(&name).map(|()| name)?,
            Command::Move { pool: Pool { name }, node } => self.relocate(&name, &node).map(|()| name)?,
            Command::ReplaceDisk { pool: Pool { name }, disk, node, overwrite } => {
                self.replicated(&name)?;
                let skip = "the old disk may have the only good copy of a block; to skip the scrub, run `drbdadm detach` on its node";
                let scrub = || self.check_by_scrub(&name).context(skip);
                if !self.setup(&name, overwrite).replace_disk(
                    node.as_deref(),
                    &absolute(&disk)?,
                    Some(&scrub),
                )? {
                    self.session.warn(&format!("the pool already uses {disk}, so nothing was changed"));
                }
                name
            }
            Command::ReplaceNode { pool: Pool { name }, node, overwrite } => {
                let warnings =
                    self.setup(&name, overwrite).replace_node(&node, self.replicated(&name)?.target)?;
                warnings.iter().for_each(|warning| self.session.warn(warning));
                name
            }
            Command::Show { pool: Pool { name }, wait } => return self.show(&name, wait),
            Command::Integrity(command) => return self.integrity(&command.into()),
            Command::Scrub(arguments) => return self.integrity(&arguments.into()),
            Command::List(wait) => return self.list(wait),
            Command::Audit(Pool { name }) => {
                let entries: Vec<AuditEntry> = self.session.client.list(Some(&name), Query::Audit)?;
                let row =
                    |entry: &AuditEntry| [time::iso(entry.time), entry.caller.clone(), entry.action.clone()];
                return self.session.list(&entries, ["TIME", "CALLER", "ACTION"], row);
            }
            Command::Export(Pool { name }) => return self.export(&name),
            Command::Delete(Pool { name }) => return self.delete(&name),
            Command::Erase { name, disk } => {
                return self.manage(&name, DiskAction::EraseReplica(disk)).map(drop);
            }
            Command::Format { name, device } => {
                return self.manage(&name, DiskAction::FormatReplica(device)).map(drop);
            }
        };
        // Wait for a pool that is moving.
        self.session.client.query::<PoolDetails>(&name, Query::Pool)?;
        self.show(&name, WaitOptions::default())
    }

    fn grow(&mut self, name: &str) -> Result<()> {
        if self.definition(name)?.kind == PoolKind::Replicated {
            self.setup(name, false).resize_replica()?;
        }
        if !self.session.client.send::<Outcome>(name, PoolCommand::Grow)?.changed {
            self.session.warn("the pool already uses all of its space; enlarge each of its disks first");
        }
        Ok(())
    }

    fn relocate(&self, name: &str, node: &str) -> Result<()> {
        let clone = format!("{name}-disk-clone");
        let command: &[&str] = match self.definition(name)?.kind {
            PoolKind::Replicated => &["pcs", "resource", "move", &clone, node, "--promoted"],
            PoolKind::Shared => &["pcs", "resource", "move", name, node],
            _ => bail!("pool {name} is not replicated; see `plinth pool add-peer`"),
        };
        ensure!(!node.starts_with('-'), "invalid node {node:?}");
        let setup = self.setup(name, false);
        if !setup.is_running_on(node)? {
            let deadline = Instant::now() + PROMOTION_SCORE_DELAY;
            while let Err(error) = setup.run(command) {
                if Instant::now() >= deadline {
                    bail!("{error:#}; see `plinth pool show {name}`");
                }
                std::thread::sleep(tool::POLL_INTERVAL);
            }
            ensure!(
                setup.is_running_on(node)?,
                "the pool did not move to {node}; see `plinth service explain {name}`"
            );
        }
        Ok(())
    }

    fn export(&mut self, name: &str) -> Result<()> {
        let definition = self.session.client.definition(name)?;
        if let Some(pool) = &definition {
            ensure!(
                !pool.kind.is_clustered(),
                "pool {name} is a cluster service; stop it with `pcs resource disable {name}`"
            );
            self.session.confirm(&format!("Stop serving pool {name}, and disconnect its hosts?"))?;
        }
        let outcome = self.manage(name, DiskAction::Forget)?;
        self.session.show(&outcome, |_| match definition {
            Some(_) => format!("This host does not serve pool {name} any more. Its checksums stay here; another host computes new ones."),
            None => format!("This host has no pool named {name}; see `plinth pool list`."),
        })
    }

    fn delete(&mut self, name: &str) -> Result<()> {
        let client = self.session.client.clone();
        let pool = client.definition(name)?;
        if pool.is_some() {
            client.send::<Outcome>(name, PoolCommand::Check(Edit::Retire(true)))?;
            let stale: Vec<StaleLuns> = client.list(Some(name), Query::StaleLuns)?;
            if !stale.is_empty() {
                self.session.confirm(&format!(
                    "Old devices can overwrite the volumes of a later pool with this target name. Have these initiators logged out: {}?",
                    joined(stale.iter().map(|stale| &stale.initiator))
                ))?;
            }
            self.session.confirm(&format!("Delete pool {name}, with its hosts and tokens?"))?;
        }
        let setup = self.setup(name, false);
        if pool.is_none() {
            setup.check_no_leftover_replica()?;
        }
        let outcome = if let Some(PoolDefinition { device, kind: PoolKind::Shared, .. }) = pool {
            client.edit(name, Edit::Retire(true))?;
            setup.delete_shared()?;
            self.manage(name, DiskAction::EraseShared(device))?
        } else if pool.map_or_else(|| setup.is_being_deleted(), |pool| pool.kind.is_clustered()) {
            let warnings = setup.delete(|| Ok(client.edit(name, Edit::Retire(true)).map(drop)?))?;
            warnings.iter().for_each(|warning| self.session.warn(warning));
            Outcome { changed: true }
        } else {
            self.manage(name, DiskAction::Delete)?
        };
        self.session.deleted(&outcome, &format!("pool {name}"))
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

fn describe(pool: &PoolView) -> String {
    let share = |used, total| format!("{} of {} used", size::text(used), size::text(total));
    let usage = pool.usage.as_ref().map(|usage| {
        [
            share(usage.used_bytes, usage.size_bytes) + if usage.reclaiming { ", freeing space" } else { "" },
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
        (
            "Disk",
            format!(
                "{}, {}",
                pool.device,
                if pool.replicated {
                    "replicated"
                } else if pool.shared {
                    "shared"
                } else {
                    "not replicated"
                }
            ),
        ),
        ("Data", data),
        ("Metadata", metadata),
        ("Volumes", volumes),
        ("Snapshots", snapshots),
        ("Target", pool.target.clone()),
        ("Portals", joined(&pool.portals)),
    ]);
    text.extend(pool.problems.iter().map(|problem| format!("\nProblem: {problem}")));
    text
}
