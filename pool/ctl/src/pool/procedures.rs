//! The subcommands of `plinth pool` that set up, repair or delete a pool.

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};
use ha_admin::ssh::Prompts;
use ha_setup::hosts::SetupHosts;
use ha_setup::runner::{RunOptions, Runner};
use ha_setup::service::ServiceAddress;
use pool_catalog::api::{Edit, Outcome, StaleLuns, typed};
use pool_catalog::names;
use pool_client::operations::LocalDisk;
use pool_client::procedures::{Failover, HelperRequest, PoolProcedure};
use pool_setup::{PoolSetup, Replication};
use tool::WaitOptions;

use super::PoolCommands;
use crate::operands::pool_name;
use crate::session::joined;

#[derive(Debug, Subcommand)]
pub enum Procedure {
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
    /// Use the space that was added to the pool's disks
    Grow(Pool),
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
    /// Set up this node's peer again, after it was reinstalled with the same name and address
    ReplaceNode {
        #[command(flatten)]
        pool: Pool,
        /// The reinstalled node
        node: String,
        /// Its disk, if the path has changed
        #[arg(long, value_name = "DEV")]
        disk: Option<String>,
        /// Destroy existing data on its disk
        #[arg(long)]
        overwrite: bool,
    },
    /// Serve the pool that a disk already holds, after an export or a reinstallation
    Import(NewPool),
    /// Delete a pool that has no volumes
    Delete(Pool),
    /// Add or remove a floating address. Hosts reconnect, as after a move
    #[command(subcommand)]
    Address(AddressChange),
}

#[derive(Debug, Subcommand)]
pub enum AddressChange {
    /// Add an address. If it is on another network, membership, replication and the witness use that network too
    Add {
        #[command(flatten)]
        pool: Pool,
        /// An unused address, or one that the pool has
        #[arg(value_name = "IP[/PREFIX]")]
        address: ServiceAddress,
    },
    /// Remove an address
    Remove {
        #[command(flatten)]
        pool: Pool,
        /// The address
        address: ServiceAddress,
        /// Also stop using its network for membership, replication and the witness
        #[arg(long)]
        network: bool,
    },
}

#[derive(Debug, Args)]
pub struct Pool {
    /// The pool
    #[arg(value_parser = pool_name)]
    name: String,
    #[command(flatten)]
    run: RunOptions,
}

#[derive(Debug, Args)]
pub struct NewPool {
    #[command(flatten)]
    pool: Pool,
    /// The block device or file
    #[arg(long, value_name = "DEV")]
    disk: String,
    /// The name of the pool's iSCSI target, instead of a generated one
    #[arg(long, value_parser = |name: &str| names::check_target(name).map(|()| name.to_owned()))]
    iqn: Option<String>,
}

fn absolute(path: &str) -> Result<String> {
    Ok(std::path::absolute(path)
        .with_context(|| format!("invalid disk {path:?}"))?
        .to_string_lossy()
        .into_owned())
}

fn replication(failover: Option<Failover>) -> Result<Box<Replication>> {
    let Some(Failover { peer, peer_disk, witness, address }) = failover else { return Ok(Box::default()) };
    let parsed =
        address.parse().map_err(|expected| anyhow::anyhow!("invalid address {address:?}: {expected}"))?;

    Ok(Box::new(Replication {
        peer,
        peer_disk,
        witness,
        address: vec![parsed],
        token: Replication::DEFAULT_TOKEN_MS,
        ..Replication::default()
    }))
}

impl Procedure {
    pub(super) fn of(HelperRequest::V1(name, procedure): HelperRequest) -> Result<Procedure> {
        names::check_pool(&name)?;
        let pool = Pool { name, run: RunOptions::default() };

        Ok(match procedure {
            PoolProcedure::Create(disk, failover) => Procedure::Create {
                new: NewPool { pool, disk, iqn: None },
                overwrite: false,
                shared: failover.as_ref().is_some_and(|failover| failover.peer.is_none()),
                adopt: None,
                replication: replication(failover)?,
            },
            PoolProcedure::AddPeer(failover) => {
                Procedure::AddPeer { pool, overwrite: false, replication: replication(Some(failover))? }
            }
            PoolProcedure::Grow => Procedure::Grow(pool),
            PoolProcedure::Move(node) => Procedure::Move { pool, node },
            PoolProcedure::ReplaceDisk { disk, node } => {
                Procedure::ReplaceDisk { pool, disk, node, overwrite: false }
            }
            PoolProcedure::Delete => Procedure::Delete(pool),
        })
    }

    /// The pool, and whether data may be overwritten.
    fn subject(&self) -> (&Pool, bool) {
        match self {
            Procedure::Create { new: NewPool { pool, .. }, overwrite, .. }
            | Procedure::AddPeer { pool, overwrite, .. }
            | Procedure::ReplaceDisk { pool, overwrite, .. }
            | Procedure::ReplaceNode { pool, overwrite, .. } => (pool, *overwrite),
            Procedure::Grow(pool)
            | Procedure::Delete(pool)
            | Procedure::Import(NewPool { pool, .. })
            | Procedure::Move { pool, .. }
            | Procedure::Address(AddressChange::Add { pool, .. } | AddressChange::Remove { pool, .. }) => {
                (pool, false)
            }
        }
    }
}

impl PoolCommands<'_, '_, '_> {
    pub(super) fn run_procedure(&mut self, procedure: Procedure) -> Result<()> {
        let (Pool { name, run }, overwrite) = procedure.subject();
        let runner = Runner::new(SetupHosts::new(self.session.t, None, Prompts::Allowed), *run);
        let mut setup =
            PoolSetup { name: name.clone(), overwrite, client: self.session.client.clone(), runner };

        let questions = self.questions(name, &procedure)?;
        for question in questions.iter().filter(|_| !run.dry_run) {
            self.session.confirm(question)?;
        }

        let is_import = matches!(procedure, Procedure::Import(_));
        let result = self.call(&mut setup, procedure);
        let PoolSetup { name, runner, .. } = setup;
        for warning in &runner.warnings {
            self.session.warn(warning);
        }

        match result? {
            _ if runner.options.dry_run => {
                let lines =
                    runner.steps.iter().map(ToString::to_string).chain(["Nothing was changed.".to_owned()]);
                self.session.show(&serde_json::json!({ "done": false, "steps": runner.steps }), |_| {
                    Vec::from_iter(lines).join("\n")
                })
            }
            Some(deletion) => self.session.deleted(&deletion, &format!("pool {name}")),
            None => {
                if is_import {
                    self.session.warn_of_host_conflicts(None);
                }

                // Wait for a pool that is moving.
                self.session.client.send(&name, typed::Pool)?;
                self.show(&name, WaitOptions::default())
            }
        }
    }

    /// What the operator must confirm.
    fn questions(&self, name: &str, procedure: &Procedure) -> Result<Vec<String>> {
        let client = &self.session.client;

        Ok(match procedure {
            Procedure::Import(NewPool { disk, .. }) => vec![format!(
                "Two hosts that serve the same disk destroy its data. Is {disk} unused on all other hosts?"
            )],
            Procedure::Address(AddressChange::Remove { address, network, .. }) => {
                let scope = if *network { ", and take its network out of the cluster" } else { "" };
                vec![format!("Hosts that use only {} will lose their volumes. Remove it{scope}?", address.ip)]
            }
            Procedure::Delete(_) if client.definition(name)?.is_some() => {
                client.send(name, typed::Check(Edit::Retire(true)))?;

                let stale: Vec<StaleLuns> = client.list(Some(name), typed::StaleLuns)?;
                let initiators = joined(stale.iter().map(|stale| &stale.initiator));
                let logout = (!stale.is_empty()).then(|| format!("Old devices can overwrite the volumes of a later pool with this target name. Have these initiators logged out: {initiators}?"));
                logout
                    .into_iter()
                    .chain([format!("Delete pool {name}, with its hosts and tokens?")])
                    .collect()
            }
            _ => Vec::new(),
        })
    }

    /// Returns the outcome of a deletion.
    fn call(&self, setup: &mut PoolSetup, procedure: Procedure) -> Result<Option<Outcome>> {
        let local_disk = |new: NewPool| absolute(&new.disk).map(|path| LocalDisk { path, target: new.iqn });

        match procedure {
            Procedure::Create { new, shared: true, adopt, replication, .. } => {
                setup.create_shared(LocalDisk { path: new.disk, target: new.iqn }, adopt, &replication)?;
            }
            Procedure::Create { new, replication, .. } => setup.create(local_disk(new)?, *replication)?,
            Procedure::Import(new) => setup.import(local_disk(new)?)?,
            Procedure::AddPeer { pool, replication, .. } => {
                setup.add_peer(*replication, &|| self.check_by_scrub(&pool.name))?;
            }
            Procedure::Grow(_) => setup.grow()?,
            Procedure::Move { node, .. } => setup.relocate(&node)?,
            Procedure::ReplaceDisk { pool, disk, node, .. } => {
                let skip = "the old disk may have the only good copy of a block; to skip the scrub, run `drbdadm detach` on its node";
                setup.replace_disk(
                    node.as_deref(),
                    &absolute(&disk)?,
                    Some(&|| self.check_by_scrub(&pool.name).context(skip)),
                )?;
            }
            Procedure::ReplaceNode { node, disk, .. } => setup.replace_node(&node, disk)?,
            Procedure::Address(AddressChange::Add { address, .. }) => setup.add_address(address)?,
            Procedure::Address(AddressChange::Remove { address, network, .. }) => {
                setup.remove_address(address.ip, network)?;
            }
            Procedure::Delete(_) => return setup.delete().map(Some),
        }
        Ok(None)
    }
}
