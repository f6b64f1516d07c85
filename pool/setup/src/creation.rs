//! Creates and imports pools, and gives them peers.
use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use pool_api::operations::{DiskAction, LocalDisk, PoolDefinition, PoolKind};
use pool_catalog::ErrorKind;
use pool_catalog::api::{Edit, typed};

use crate::cluster::doctor::{self, Role, Topology};
use crate::cluster::facts::FactsRequest;
use crate::cluster::replicated::{LocalData, ReplicatedSpec};
use crate::cluster::service::{ServiceAddress, ServiceSpec};
use crate::cluster::steps::{Host, Plan, Step};
use crate::disks::pair_disks;
use crate::replicated::check_size;
use crate::setup::PoolSetup;

/// The options of a pool that fails over.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Options for a highly available pool")]
pub struct Replication {
    /// The host that holds the second copy; join it first with `plinth cluster invite`
    #[arg(long, value_name = "HOST", requires = "address", group = "failover")]
    pub peer: Option<String>,
    /// A floating address for initiators, not yet assigned to any host; can be repeated
    #[arg(long, value_name = "IP[/PREFIX]", requires = "failover")]
    pub address: Vec<ServiceAddress>,
    /// A third host that breaks ties and fences nodes; the default is the cluster's witness
    #[arg(long, value_name = "HOST", requires = "peer", conflicts_with = "quorum_disk")]
    pub witness: Option<String>,
    /// A small shared disk to use instead of a witness
    #[arg(long, value_name = "DEV", requires = "peer")]
    pub quorum_disk: Option<String>,
    /// The peer's disk, if its path differs from --disk; repeat it for each disk
    #[arg(long, value_name = "DEV", requires = "peer")]
    pub peer_disk: Vec<String>,
    /// The node on which a new pool starts if both are available
    #[arg(long, value_name = "NODE", requires = "failover")]
    pub prefer: Option<String>,
    /// Milliseconds of silence after which a node of a new cluster is declared dead
    #[arg(long, value_name = "MS", default_value_t = Replication::DEFAULT_TOKEN_MS, requires = "peer")]
    pub token: u32,
}

impl Replication {
    /// The default of `token`.
    pub const DEFAULT_TOKEN_MS: u32 = 500;
}

impl PoolSetup {
    pub(crate) fn service(&self, iqn: Option<String>, options: &Replication) -> ServiceSpec {
        ServiceSpec {
            name: self.name.clone(),
            iqn,
            addresses: options.address.clone(),
            preferred_node: options.prefer.clone(),
        }
    }

    fn spec(
        &self,
        target: Option<String>,
        mut pairs: Vec<[String; 2]>,
        options: Replication,
    ) -> Result<ReplicatedSpec> {
        let [disk, peer_disk] = pairs.remove(0);

        Ok(ReplicatedSpec {
            service: self.service(target, &options),
            peer: options.peer.context("a replicated pool needs --peer")?,
            disk,
            peer_disk: Some(peer_disk),
            more_disks: pairs,
            witness: options.witness,
            quorum_disk: options.quorum_disk,
            token_ms: options.token,
            overwrite: self.overwrite,
            ..ReplicatedSpec::default()
        })
    }

    /// Checks this host and a disk, and makes the daemon run, also after a reboot.
    fn prepare_host(&mut self, path: &str, may_have_data: bool) -> Result<()> {
        self.runner.require(doctor::check(&self.runner.hosts, &Topology::local(Role::Target)).findings)?;

        // In a real run, the daemon checks the name and the disk.
        let existing = if self.is_dry_run() { self.existing()? } else { None };
        if let Some(pool) = existing.as_ref().filter(|pool| !is_served_from(pool, path)) {
            bail!(ErrorKind::Exists.error(format!("pool {} already exists, on {}", pool.name, pool.device)));
        }

        let disk = (self.is_dry_run() && existing.is_none()).then(|| path.to_owned());
        let facts = self
            .runner
            .hosts
            .facts(&Host::local(), FactsRequest { disk: disk.clone(), ..FactsRequest::default() })?;
        if let Some(path) = disk {
            ensure!(
                may_have_data || !facts.disk.has_data,
                "{path} contains data; use --overwrite to destroy it"
            );
            check_size(facts.disk.bytes).context(path)?;
        }

        let mut plan = Plan::default();
        facts.plan_daemon(&mut plan, &Host::local(), &[], false);
        self.runner.apply(&plan)
    }

    /// Creates a pool on this host, or with a peer, a replicated one. It gets its further disks once it runs.
    pub fn create(&mut self, mut disk: LocalDisk, options: Replication) -> Result<()> {
        let paths = [vec![disk.path.clone()], std::mem::take(&mut disk.more_paths)].concat();
        let pairs = pair_disks(&paths, &options.peer_disk)?;
        self.further_disks = pairs.len() as u32 - 1;

        let is_replicated = options.peer.is_some();
        let is_new = self.existing()?.is_none();
        if is_new {
            self.check_further_disks(&pairs, options.peer.as_deref(), disk.target.as_deref())?;
        }

        if options.peer.is_none() {
            let action = if self.overwrite { DiskAction::Overwrite } else { DiskAction::Create };
            self.prepare_host(&disk.path, self.overwrite)?;
            self.manage_disk(&format!("format {}, unless the pool exists", disk.path), action(disk))?;
        } else if self.existing()?.is_some_and(|pool| !pool.kind.is_clustered()) {
            bail!(ErrorKind::Exists.error(format!(
                "pool {} already exists on this host alone; use `plinth pool add-peer`",
                self.name
            )));
        } else {
            let spec = self.spec(disk.target, pairs[..1].to_vec(), options)?;
            self.complete(&spec)?;
            if is_new {
                self.use_storage_networks(&spec)?;
            }
        }

        for (index, pair) in pairs.iter().enumerate().skip(1) {
            if is_new && self.is_dry_run() {
                self.runner.perform(&format!("add {} to the pool", pair[0]), || Ok(()))?;
            } else {
                self.add_disk(pair, Some(index))?;
            }
        }
        if pairs.len() > 1 && !is_replicated {
            self.warn_of_no_redundancy();
        }

        self.finish_creation()
    }

    /// Serves the pool that a disk already holds.
    /// With `accepts_copy`, that may be one disk of a replicated pool.
    pub fn import(&mut self, disk: LocalDisk, accepts_copy: bool) -> Result<()> {
        self.prepare_host(&disk.path, true)?;

        let action = if accepts_copy { DiskAction::ImportCopy } else { DiskAction::Import };
        if self
            .manage_disk(
                &format!(
                    "serve the pool on {}",
                    [std::slice::from_ref(&disk.path), &disk.more_paths].concat().join(", ")
                ),
                action(disk),
            )?
            .changed
        {
            self.warn("an imported pool accepts no API token until you repeat `plinth token create`");
        }
        Ok(())
    }

    /// Turns the disk of a local pool into a replica. `scrub` verifies the data first.
    pub fn add_peer(&mut self, mut options: Replication, scrub: &dyn Fn() -> Result<()>) -> Result<()> {
        let definition = self.definition()?;
        let mut paths = Vec::from_iter(definition.devices().cloned());
        let PoolDefinition { name, target, kind, .. } = definition;

        let release = Box::new(Step::PoolDisk(self.disk_request(DiskAction::Release)));
        let data = match kind {
            PoolKind::Shared => bail!("pool {name} is on a shared disk, so it needs no peer"),
            PoolKind::Replicated => {
                let (_, [local, peer]) = self.replica()?;
                paths = local.disks;

                if options.peer_disk.is_empty() {
                    options.peer_disk = peer.disks;
                }

                LocalData::Discard
            }
            PoolKind::Released => LocalData::Released(release),
            PoolKind::Local => {
                self.client.send(&name, typed::Pool)?.check_no_removal()?;

                let is_complete =
                    paths.len() == 1 || self.client.send(&name, typed::Pool)?.disks.len() == paths.len();
                ensure!(is_complete, "a disk has not been added completely; repeat `plinth pool add-disk`");
                LocalData::Served(release)
            }
        };

        let mut pairs = pair_disks(&paths, &options.peer_disk)?;
        // A name in /dev/disk/by-id normally exists only on this host.
        for [path, peer_path] in pairs.iter_mut().filter(|_| options.peer_disk.is_empty()) {
            if path.starts_with("/dev/disk/by-id/") && !self.peer_has(&options, path) {
                *peer_path = std::fs::canonicalize(&*path)
                    .with_context(|| path.clone())?
                    .to_string_lossy()
                    .into_owned();
                ensure!(
                    !self.overwrite,
                    "with --overwrite, name the peer's disk, as in --peer-disk {peer_path}"
                );
            }
        }
        let spec = ReplicatedSpec { data, ..self.spec(Some(target), pairs, options)? };

        if kind == PoolKind::Local {
            self.client.send(&name, typed::CheckUnreserved)?;
            // A scrub can take hours, so check the hosts before it too.
            self.rehearse(&spec)?;
            self.runner.perform("scrub the pool", scrub)?;
        }

        self.complete(&spec)?;
        self.manage_disk("remove the pool from this host's own list", DiskAction::Forget)?;
        self.use_storage_networks(&spec)
    }

    /// A cluster that hosts have joined has only one network. Like one that is created with its pool, it also gets those of the
    /// pool's addresses.
    fn use_storage_networks(&mut self, spec: &ReplicatedSpec) -> Result<()> {
        if self.is_dry_run() || ha_admin::files::read_admin_key(&self.root())?.is_none() {
            return Ok(());
        }

        for address in &spec.service.addresses {
            if let Err(error) = self.add_address(*address) {
                let fix = shell_command!("plinth pool address add {} {}", self.name, address.ip);
                self.warn(format!(
                    "the cluster may not use the network of {} yet: {error:#}; run `{fix}`",
                    address.ip
                ));
            }
        }

        // The same hosts have been checked several times.
        let mut seen = std::collections::BTreeSet::new();
        self.runner.warnings.retain(|warning| seen.insert(warning.clone()));
        Ok(())
    }

    fn peer_has(&self, options: &Replication, disk: &str) -> bool {
        let request =
            FactsRequest { name: self.name.clone(), disk: Some(disk.to_owned()), ..FactsRequest::default() };
        options
            .peer
            .as_ref()
            .is_some_and(|peer| self.runner.hosts.facts(&Host::remote(peer), request).is_ok())
    }

    /// A repeated command must not pass an unencrypted pool off as an encrypted one.
    fn check_encryption(&self) -> Result<()> {
        let Some(wanted) = &self.encryption else { return Ok(()) };
        let name = &self.name;

        match self.client.send(name, typed::Pool)?.encryption {
            Some(found) if found.credential == wanted.credential => Ok(()),
            Some(_) => bail!(ErrorKind::Exists
                .error(format!("pool {name} already exists with another key; see `plinth pool key rewrap`"))),
            None => bail!(ErrorKind::Exists.error(format!(
                "pool {name} exists, but is not encrypted; create another pool with --encrypt, and use `plinth volume move`"
            ))),
        }
    }

    /// Starts a pool that the cluster has failed to unlock.
    pub fn start_again(&mut self) -> Result<()> {
        self.apply_here(Step::CleanUp(self.name.clone()))?;
        self.wait_for_service()
    }

    pub(crate) fn finish_creation(&mut self) -> Result<()> {
        let name = self.name.clone();
        if self.is_dry_run() {
            return Ok(());
        }

        self.check_encryption()?;
        self.client.edit(&name, Edit::Retire(false))?;
        if !self.client.list(Some(&name), typed::Audit)?.is_empty() {
            if self.overwrite {
                self.warn(format!(
                    "pool {name} already existed, so its data was kept; see `plinth pool delete`"
                ));
            }
            return Ok(());
        }

        let cause = if self.client.has_directory()? {
            self.client.send(&name, typed::UpdateAccess)?;
            "the other pools differ"
        } else {
            "not all nodes are upgraded"
        };

        let problem = match self.client.without_retries().hosts(None) {
            Ok(mut hosts) => {
                hosts.retain(|host| !host.pools.contains(&name));
                if hosts.is_empty() {
                    return Ok(());
                }

                let names = Vec::from_iter(hosts.into_iter().map(|host| host.name));
                format!("the pool lacks these hosts, because {cause}: {}", names.join(", "))
            }
            Err(error) => format!("cannot check that the pool has all hosts: {error}"),
        };
        self.warn(format!(
            "{problem}; add hosts with `{}`",
            shell_command!("plinth host create --pool {}", name)
        ));
        Ok(())
    }
}

/// Whether `pool` is a local pool on the disk at `path`.
fn is_served_from(pool: &PoolDefinition, path: &str) -> bool {
    let resolve = |path: &str| std::fs::canonicalize(path).ok();

    pool.kind == PoolKind::Local
        && resolve(path)
            .is_some_and(|path| pool.devices().any(|device| resolve(device).as_ref() == Some(&path)))
}
