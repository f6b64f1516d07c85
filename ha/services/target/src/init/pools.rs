//! Sets up, repairs and removes the replica and the cluster service of a storage pool, with the steps of `plinth ha init`.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::Root;
use ha_agents::AddressLocality;
use ha_conf::draft::Draft;
use replicator_wire::DiskState;
use tool::{Progress, Terminal};

use super::executor::{StepAction, StepHost};
use super::facts::{self, FactsRequest, HostFacts};
use super::files::{self, CLUSTER_CONF};
use super::plan::{self, HostRole, InitPlan};
use super::{DaemonQueries, HostAccess, InitOptions, ServiceAddress};

/// How long a replica may take to stop or to grow.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);
const GROWTH_BYTES_MIN: u64 = 1 << 20;
const NODES: [HostRole; 2] = [HostRole::Local, HostRole::Peer];

/// The options of a pool that fails over.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options for a highly available pool")]
pub struct Replication {
    /// The host that holds the second copy; root must be able to reach it over ssh
    #[arg(long, value_name = "HOST", requires = "address", group = "failover")]
    pub peer: Option<String>,
    /// A floating address for initiators, not yet assigned to any host; can be repeated
    #[arg(long, value_name = "IP[/PREFIX]", requires = "failover")]
    pub(super) address: Vec<ServiceAddress>,
    /// A third host that breaks ties and fences nodes
    #[arg(long, value_name = "HOST", requires = "peer", conflicts_with = "quorum_disk")]
    witness: Option<String>,
    /// A small shared disk to use instead of a witness
    #[arg(long, value_name = "DEV", requires = "peer")]
    quorum_disk: Option<String>,
    /// The peer's disk, if its path differs from --disk
    #[arg(long, value_name = "DEV", requires = "peer")]
    peer_disk: Option<String>,
    /// The node on which a new pool starts if both are available
    #[arg(long, value_name = "NODE", requires = "failover")]
    pub(super) prefer: Option<String>,
    /// Milliseconds of silence after which a node of a new cluster is declared dead
    #[arg(long, value_name = "MS", default_value_t = 500, requires = "peer")]
    token: u32,
}

/// Runs procedures on one pool. Each can be repeated after an interruption.
pub struct PoolSetup<'a, 't> {
    /// The pool.
    pub name: &'a str,
    /// Whether data on new disks may be destroyed.
    pub overwrite: bool,
    /// The command's environment.
    pub t: &'a Terminal<'t>,
    /// The local daemon.
    pub daemon: &'a dyn DaemonQueries,
}

/// One side of a pool's replica.
struct ReplicaNode {
    name: String,
    ip: IpAddr,
    disk: String,
    /// Its line in the resource's file.
    line: String,
}

fn read(root: &Root, path: &str) -> Result<String> {
    std::fs::read_to_string(root.join(path)).with_context(|| format!("cannot read {path}"))
}

fn resolves_to(name: &str, ip: IpAddr) -> bool {
    (name, 0).to_socket_addrs().into_iter().flatten().any(|address| address.ip() == ip)
}

impl HostAccess<'_> {
    fn run_plan(&self, plan: &InitPlan) -> Result<()> {
        let progress = Progress::steps("steps done", false);
        progress.of(plan.steps.len() as u64);
        let result = plan
            .steps
            .iter()
            .zip(1..)
            .try_for_each(|(step, done)| self.execute(plan, step).map(|()| progress.at(done)));
        progress.done();
        result
    }

    /// The facts about a host and its side of the replica.
    fn replica_facts(&self, role: HostRole) -> Result<HostFacts> {
        self.host(role)
            .gather_facts(FactsRequest { name: self.options.name.clone(), ..FactsRequest::default() })
    }

    /// The facts about a disk that must not be in use.
    fn disk_facts(&self, role: HostRole, disk: &str) -> Result<HostFacts> {
        self.host(role).gather_facts(FactsRequest { disk: Some(disk.to_owned()), ..FactsRequest::default() })
    }
}

impl PoolSetup<'_, '_> {
    pub(super) fn options(&self) -> InitOptions {
        InitOptions {
            name: self.name.to_owned(),
            overwrite: self.overwrite,
            is_pool: true,
            ..InitOptions::default()
        }
    }

    /// Runs a Plinth command on this host.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        super::executor::run(&self.t.root, args, "")
    }

    /// Starts the local daemon, unless it is running.
    pub fn start_daemon(&self) -> Result<()> {
        let (options, mut plan) = (self.options(), InitPlan::for_nodes([facts::host(), String::new()]));
        let hosts = HostAccess::new(&options, self.t, self.daemon);
        plan.plan_daemon(HostRole::Local, &hosts.replica_facts(HostRole::Local)?, &[], false);
        hosts.run_plan(&plan)
    }

    /// Creates whatever is missing of a replicated pool. Returns warnings.
    pub fn create(&self, disk: String, iqn: Option<String>, replication: Replication) -> Result<Vec<String>> {
        self.complete(&self.replica_options(disk, iqn, replication)?)
    }

    /// Turns the disk of a local pool into a replica. If the pool `is_served`, it releases the disk as late as possible.
    pub fn add_peer(
        &self,
        disk: String,
        iqn: String,
        is_served: bool,
        replication: Replication,
    ) -> Result<Vec<String>> {
        self.complete(&InitOptions {
            keep_data: true,
            is_served,
            ..self.replica_options(disk, Some(iqn), replication)?
        })
    }

    /// This node's disk of a replicated pool.
    pub fn local_disk(&self) -> Result<String> {
        Ok(self.nodes()?.1.disk)
    }

    fn replica_options(
        &self,
        disk: String,
        iqn: Option<String>,
        replication: Replication,
    ) -> Result<InitOptions> {
        let Replication { peer, address, witness, quorum_disk, peer_disk, prefer: preferred_node, token } =
            replication;
        let peer = peer.context("a replicated pool needs --peer")?;
        Ok(InitOptions {
            peer,
            disk,
            address,
            witness,
            quorum_disk,
            peer_disk,
            iqn,
            token,
            preferred_node,
            ..self.options()
        })
    }

    fn complete(&self, options: &InitOptions) -> Result<Vec<String>> {
        plan::check(options)?;
        ensure!(
            !self.is_being_deleted(),
            "pool {0} is partly deleted; run `plinth pool delete {0}` again first",
            self.name
        );
        let hosts = HostAccess::new(options, self.t, self.daemon);
        let plan = hosts.plan()?;
        hosts.run_plan(&plan).map(|()| plan.closing_notes)
    }

    /// Reads this node and its peer from the resource's file, and returns them with the options that reach them.
    fn nodes(&self) -> Result<([ReplicaNode; 2], InitOptions)> {
        let (root, path) = (&self.t.root, files::resource_path(self.name));
        let text =
            read(root, &path).context("run this command on a node that has one of the pool's disks")?;
        let cluster = ha_engine::configured(root).map_err(|e| anyhow!("{e}"))?;
        let node = |line: &str| {
            let (address, disk) =
                line.trim().strip_prefix("floating ")?.strip_suffix("; }")?.split_once(" { disk ")?;
            let ip = address.trim_start_matches("ipv6 ").parse::<SocketAddr>().ok()?.ip();
            let name = cluster.nodes.iter().map(|node| node.name.clone()).find(|name| resolves_to(name, ip));
            Some(ReplicaNode {
                name: name.unwrap_or_else(|| ip.to_string()),
                ip,
                disk: disk.to_owned(),
                line: line.to_owned(),
            })
        };
        let mut nodes: [ReplicaNode; 2] =
            Vec::from_iter(text.lines().filter_map(node)).try_into().map_err(|_| {
                anyhow!("{path}: expected two lines of the form `floating ADDRESS {{ disk PATH; }}`")
            })?;
        if AddressLocality::of(nodes[0].ip)? != AddressLocality::Local {
            nodes.reverse();
        }
        let [local, peer] = &nodes;
        ensure!(
            AddressLocality::of(local.ip)? == AddressLocality::Local,
            "run this command on {} or {}",
            local.name,
            peer.name
        );
        let options = InitOptions {
            peer: peer.name.clone(),
            disk: local.disk.clone(),
            peer_disk: Some(peer.disk.clone()),
            ..self.options()
        };
        Ok((nodes, options))
    }

    /// Sets up the peer again after it was reinstalled with the same name, address and disk path. `iqn` is the pool's target.
    pub fn replace_node(&self, node: &str, iqn: String) -> Result<Vec<String>> {
        let ([_, peer], options) = self.nodes()?;
        ensure!(
            resolves_to(node, peer.ip),
            "this node's peer is {}, not {node}; run this command on the surviving node",
            peer.name
        );
        let state = HostAccess::new(&options, self.t, self.daemon).replica_facts(HostRole::Local)?.replica;
        ensure!(
            state == Some(DiskState::UpToDate),
            "this node's copy is not up to date; see `plinth replica explain {}`",
            self.name
        );
        self.complete(&InitOptions { iqn: Some(iqn), ..options })
    }

    /// Makes `disk` the pool's disk on `node`, and starts the resync. Returns false if that disk is already attached.
    /// `scrub` runs first if the old disk is up to date.
    pub fn replace_disk(
        &self,
        node: Option<&str>,
        disk: &str,
        scrub: Option<&dyn Fn() -> Result<()>>,
    ) -> Result<bool> {
        let ((nodes, options), name) = (self.nodes()?, self.name);
        plan::check(&InitOptions { disk: disk.to_owned(), ..options.clone() })?;
        let names = nodes.each_ref().map(|node| node.name.clone());
        let node = node.filter(|node| *node != facts::host());
        let at = nodes.iter().position(|side| node.is_none_or(|node| resolves_to(node, side.ip)));
        let at = at.with_context(|| format!("invalid --node: expected {}", names.join(" or ")))?;
        let (hosts, role, old) = (HostAccess::new(&options, self.t, self.daemon), NODES[at], &nodes[at]);
        let (own, other) = (hosts.replica_facts(role)?, hosts.replica_facts(NODES[1 - at])?);
        if own.replica.is_some() && old.disk == disk {
            return Ok(false);
        }
        ensure!(
            own.engines.is_some(),
            "plinthd is not running on {}; start it, or see `plinth pool replace-node`",
            old.name
        );
        if other.replica != Some(DiskState::UpToDate) {
            bail!(
                "the copy on {} is not up to date, so the data would be lost; see `plinth replica explain {name}`",
                names[1 - at]
            );
        }
        let new = hosts.disk_facts(role, disk)?;
        let path = files::resource_path(name);
        // A section of the dump that has the other node's address describes that node's disk.
        let other_address = SocketAddr::new(nodes[1 - at].ip, 1).to_string();
        let other_address = format!(" {}", other_address.trim_end_matches('1'));
        let is_used = new
            .resources
            .split('}')
            .any(|section| section.contains(&format!(" {disk};")) && !section.contains(&other_address));
        ensure!(!is_used || old.disk == disk, "another resource in drbd.conf uses {disk}");
        ensure!(
            new.disk.capacity() >= other.replica_bytes,
            "{disk} is too small for the pool's {} bytes",
            other.replica_bytes
        );
        let mut plan = InitPlan::for_nodes(names);
        // An interrupted run leaves metadata, but no data.
        let is_resumed =
            old.disk == disk && new.disk.has_metadata && !new.disk.is_consistent && !new.disk.start_is_used;
        plan.plan_wipe(role, (disk, new.disk), false, self.overwrite || is_resumed)?;
        if let Some(scrub) = scrub.filter(|_| own.replica == Some(DiskState::UpToDate)) {
            // A scrub can take hours, so the checks are repeated.
            return scrub().and_then(|()| self.replace_disk(node, disk, None));
        }
        if own.replica.is_some() {
            plan.run(role, &format!("drbdadm detach {name}"));
        }
        let line = old.line.replace(&format!(" {};", old.disk), &format!(" {disk};"));
        let text = read(&self.t.root, &path)?.replace(&old.line, &line);
        for role in [HostRole::Peer, HostRole::Local] {
            plan.add(role, StepAction::Write { path: path.clone(), text: text.clone(), mode: 0o644 });
        }
        plan.run(role, &format!("drbdadm -- --force create-md {name}"));
        if own.replica.is_some() || own.is_diskless {
            plan.run(role, &format!("drbdadm attach {name}"));
        }
        plan.run(role, &format!("pcs resource cleanup {name}-disk-clone"));
        hosts.run_plan(&plan).map(|()| true)
    }

    /// Extends the replica over the space that both disks have gained. The pool writes each new block before it reads it.
    pub fn resize_replica(&self) -> Result<()> {
        let ((nodes, options), name) = (self.nodes()?, self.name);
        let hosts = HostAccess::new(&options, self.t, self.daemon);
        let mut capacity = u64::MAX;
        for (role, node) in NODES.into_iter().zip(nodes) {
            let request =
                FactsRequest { name: name.to_owned(), disk: Some(node.disk), ..FactsRequest::default() };
            let facts = hosts.host(role).gather_facts(request)?;
            ensure!(
                facts.replica == Some(DiskState::UpToDate),
                "the copy on {} is not up to date; see `plinth replica explain {name}`",
                node.name
            );
            capacity = capacity.min(facts.disk.capacity());
        }
        let is_complete =
            |role| hosts.replica_facts(role).map(|facts| facts.replica_bytes + GROWTH_BYTES_MIN > capacity);
        if !is_complete(HostRole::Local)? {
            self.run(&["drbdadm", "--", "--assume-clean", "resize", name])?;
        }
        let deadline = Instant::now() + REPLICA_TIMEOUT;
        while !(is_complete(HostRole::Local)? && is_complete(HostRole::Peer)?) {
            ensure!(
                Instant::now() < deadline,
                "the replica has not grown; see `plinth replica explain {name}`"
            );
            std::thread::sleep(tool::POLL_INTERVAL);
        }
        Ok(())
    }

    /// Waits until the pool runs, and returns whether it runs on `node`.
    pub fn is_running_on(&self, node: &str) -> Result<bool> {
        StepHost::Local(&self.t.root, self.daemon)
            .execute(StepAction::WaitForService(self.name.to_owned()))?;
        let status = tool::query::<ha_runner::operations::GetStatus>(&self.t.root)?;
        Ok(status.services.iter().any(|service| service.name == self.name && service.owners == [node]))
    }

    /// The file that records that the pool was empty, and that its disks may be erased.
    fn deletion_marker(&self) -> String {
        format!("/etc/drbd.d/{}.deleting", self.name)
    }

    /// Whether a deletion from this host was interrupted.
    pub fn is_being_deleted(&self) -> bool {
        self.t.root.join(self.deletion_marker()).exists()
    }

    /// Checks that a pool that the cluster does not know has left no replica, other than one that is being deleted.
    pub fn check_no_leftover_replica(&self) -> Result<()> {
        let (name, path) = (self.name, files::resource_path(self.name));
        ensure!(
            self.is_being_deleted() || !self.t.root.join(&path).exists(),
            "the cluster has no pool {name}, but {path} exists and its disks may hold data; if they belonged to a pool, repeat its \
             `plinth pool create` command, and then delete it"
        );
        Ok(())
    }

    /// Removes the service and erases both disks, if `retire` succeeds. It must ensure that the pool is empty and stays empty.
    /// Returns warnings.
    pub fn delete(&self, retire: impl FnOnce() -> Result<()>) -> Result<Vec<String>> {
        let (name, marker, path) = (self.name, self.deletion_marker(), files::resource_path(self.name));
        if self.is_being_deleted() && !self.t.root.join(&path).exists() {
            return self.run(&["rm", &marker]).map(|_| Vec::new());
        }
        let (nodes, options) = self.nodes()?;
        let hosts = HostAccess::new(&options, self.t, self.daemon);
        let new_plan = || InitPlan::for_nodes(nodes.each_ref().map(|node| node.name.clone()));
        // Change nothing if the peer is unreachable.
        hosts.replica_facts(HostRole::Peer)?;
        let mut draft = Draft::open(&read(&self.t.root, CLUSTER_CONF)?).map_err(|e| anyhow!("{e}"))?;
        if draft.resource(name).is_some() {
            retire()?;
            let mut plan = new_plan();
            plan.add(
                HostRole::Local,
                StepAction::Write { path: marker.clone(), text: "1\n".into(), mode: 0o644 },
            );
            draft.delete(name).and_then(|_| draft.delete(&format!("{name}-disk-clone")))?;
            draft.set_version(draft.version() + 1);
            plan.update_cluster_conf(draft.text()?)?;
            hosts.run_plan(&plan)?;
        }
        ensure!(self.is_being_deleted(), "cluster.conf has no service {name}");
        let (mut plan, mut warnings, deadline) = (new_plan(), Vec::new(), Instant::now() + REPLICA_TIMEOUT);
        for (role, ReplicaNode { disk, name: node, .. }) in NODES.into_iter().zip(&nodes).rev() {
            while hosts.replica_facts(role).map(|facts| facts.replica.is_some() || facts.is_diskless)? {
                ensure!(
                    Instant::now() < deadline,
                    "the replica is still up on {node}; run `drbdadm down {name}` there, and try again"
                );
                std::thread::sleep(tool::POLL_INTERVAL);
            }
            if !hosts.replica_facts(role)?.files.contains_key(&path) {
                continue;
            }
            if let Err(error) =
                hosts.host(role).execute(StepAction::run(&format!("pool erase {name} {disk}")))
            {
                warnings.push(format!("{disk} on {node} was not erased: {error:#}"));
            }
            plan.run(role, &format!("rm {path}"));
        }
        plan.run(HostRole::Local, &format!("rm {marker}"));
        hosts.run_plan(&plan).map(|()| warnings)
    }
}
