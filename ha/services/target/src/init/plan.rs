//! Derives the missing steps from the facts about the hosts. Every check that could reject the command runs here, before the
//! first step.
//!
//! A disk belongs to the resource once it has metadata and the host has the resource's file. The file is written after the disk is
//! wiped and before the metadata is created. Therefore, wherever a run is interrupted, the next run never mistakes foreign data for
//! the resource's data.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context as _, anyhow, bail};
use ha_conf::ClusterConf;
use ha_conf::rm::Resource;
use ha_engine::KEY_PATH;
use ha_engine::witness::KEYS_DIR;

use super::executor::StepAction;
use super::facts::{DiskFacts, EMPTY_CHECK_BYTES, HostFacts};
use super::files::{
    self, CLUSTER_CONF, DRBD_CONF, EMPTY_TARGETS_CONF, FIRST_PORT, INCLUDE, PENDING_CLUSTER_CONF,
    TARGETS_CONF,
};
use super::{InitOptions, network};
use crate::agents::POOL_AGENT;

/// The length of a cluster key.
pub const KEY_BYTES: usize = 32;
/// The number of DRBD minors to search for a free one.
const MINORS: u16 = 1000;
const POOL_DISK_BYTES_MIN: u64 = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostRole {
    Local,
    Peer,
    Witness,
}

#[derive(Clone, Debug)]
pub struct Step {
    pub at: HostRole,
    pub action: StepAction,
}

#[derive(Debug, Default)]
pub struct InitPlan {
    pub steps: Vec<Step>,
    pub iqn: String,
    /// Messages to print at the end.
    pub closing_notes: Vec<String>,
    /// Whether the target has access rules or accounts.
    has_access_control: bool,
    /// Whether the command has the option `--keep-data`.
    can_keep_data: bool,
    /// The hosts whose metadata is created only after a local pool has released its disk.
    deferred_metadata: Vec<HostRole>,
    /// The host names, indexed by [`HostRole`].
    names: [String; 3],
}

/// Validates the options, so that they can be inserted into files and commands without escaping.
pub fn check(options: &InitOptions) -> anyhow::Result<()> {
    let is_safe = |text: &str, extra_chars: &str| {
        !text.is_empty()
            && !text.starts_with('-')
            && text.chars().all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
    };
    let name = &options.name;
    if !is_safe(name, "-")
        || name.len() > ha_conf::NAME_BYTES_MAX
        || !name.starts_with(|c: char| c.is_ascii_alphabetic())
    {
        bail!(
            "invalid --name {name}: expected a letter followed by letters, digits and '-', at most {} characters in total",
            ha_conf::NAME_BYTES_MAX
        );
    }
    if let Some(host) =
        [Some(&options.peer), options.witness.as_ref()].into_iter().flatten().find(|h| !is_safe(h, ".-_:"))
    {
        bail!("invalid host {host}: expected a host name or an address");
    }
    if options.witness.as_ref() == Some(&options.peer) {
        bail!("the witness must be a third host");
    }
    let disks = [Some(&options.disk), options.peer_disk.as_ref(), options.quorum_disk.as_ref()];
    if let Some(disk) = disks.into_iter().flatten().find(|d| !is_safe(d, "/._-:+") || !d.starts_with('/')) {
        bail!("invalid disk {disk}: expected an absolute path that contains only letters, digits and /._-:+");
    }
    if options.quorum_disk.is_some() && disks[..2].contains(&options.quorum_disk.as_ref()) {
        bail!("the quorum disk must be different from the replicated disk");
    }
    let is_rule = |rule: &str| {
        let is_name =
            ["iqn.", "eui.", "naa."].iter().any(|kind| rule.starts_with(kind)) && is_safe(rule, ".-:");
        is_name || target_control::acl::is_address_rule(rule)
    };
    if let Some(rule) = options.initiator.iter().find(|rule| !is_rule(rule)) {
        bail!(
            "invalid --initiator {rule}: expected an iSCSI name, an address or a network such as 10.0.0.0/24"
        );
    }
    if let Some((_, duplicate)) =
        (0..).zip(&options.address).find(|(at, a)| options.address[..*at].iter().any(|b| b.ip == a.ip))
    {
        bail!("--address {} is given twice", duplicate.ip);
    }
    target_control::check_target_name(&files::iqn(options))
        .map_err(|refusal| anyhow!("--iqn: {}", refusal.detail))
}

/// Plans the remaining steps. `new_key` is used if the cluster has no key yet.
pub fn plan(
    options: &InitOptions,
    local_facts: &HostFacts,
    peer: &HostFacts,
    witness: Option<&HostFacts>,
    new_key: [u8; KEY_BYTES],
) -> anyhow::Result<InitPlan> {
    let route_addresses = local_facts
        .route_addresses
        .filter(|(local, remote)| local != remote)
        .ok_or_else(|| anyhow!("the peer {} is this host", options.peer))?;
    let local = network::local_node_name(local_facts, peer, route_addresses.0);
    network::check_names(options, [(&local, local_facts), (&options.peer, peer)])?;
    let names = [local, options.peer.clone(), options.witness.clone().unwrap_or_default()];
    let mut plan = InitPlan {
        iqn: files::iqn(options),
        names,
        can_keep_data: !options.is_pool,
        has_access_control: !options.initiator.is_empty(),
        ..InitPlan::default()
    };
    let nodes = [(HostRole::Local, local_facts), (HostRole::Peer, peer)];
    let (text, conf) = plan.configuration(options, &nodes, route_addresses)?;
    let key = match (local_facts.keys.get(KEY_PATH), peer.keys.get(KEY_PATH)) {
        (Some(local), Some(remote)) if local != remote => {
            bail!("the hosts have different cluster keys in {KEY_PATH}");
        }
        (local, remote) => local.or(remote).cloned().unwrap_or_else(|| new_key.to_vec()),
    };
    if options.is_pool && options.keep_data && !options.is_served && local_facts.replica.is_none() {
        // Repeating this step checks that the disk still holds the pool.
        plan.run(HostRole::Local, &format!("pool release {}", options.name));
    }
    let minor = plan.plan_disks(options, &nodes, route_addresses)?;
    if !nodes.iter().any(|(_, facts)| facts.files.contains_key(CLUSTER_CONF)) {
        plan.plan_quorum_disk(options, local_facts)?;
    }
    for (at, _) in nodes.iter().filter(|(_, facts)| !facts.keys.contains_key(KEY_PATH)) {
        plan.add(*at, StepAction::Key { path: KEY_PATH.into(), key: key.clone() });
    }
    if let Some(witness) = witness {
        plan.plan_witness(witness, &conf.name, &key)?;
    }
    for (at, facts) in nodes {
        plan.write(at, facts, CLUSTER_CONF, &text, 0o600);
        plan.write(at, facts, TARGETS_CONF, EMPTY_TARGETS_CONF, 0o600);
    }
    nodes
        .iter()
        .for_each(|(at, facts)| plan.plan_daemon(*at, facts, &["cluster", "target", "replicator"], false));
    plan.plan_service(options, (&nodes, witness), (&text, &conf), minor, route_addresses)?;
    plan.add_closing_notes(options, &conf);
    Ok(plan)
}

fn read(text: &str) -> anyhow::Result<ClusterConf> {
    ha_conf::parse(text).map_err(first_diagnostic)
}

fn first_diagnostic(all: Vec<ha_conf::Diagnostic>) -> anyhow::Error {
    anyhow!("{CLUSTER_CONF}: {}", all.into_iter().next().map(|first| first.to_string()).unwrap_or_default())
}

/// Whether a host's disk already belongs to the resource.
fn belongs_to_resource(name: &str, facts: &HostFacts) -> bool {
    facts.files.contains_key(&files::resource_path(name)) && facts.disk.has_metadata
}

type Nodes<'a> = [(HostRole, &'a HostFacts); 2];

fn rename_advice(options: &InitOptions) -> &'static str {
    if options.is_pool { "use a different pool name" } else { "use --name" }
}

impl InitPlan {
    /// An empty plan for this host and its peer.
    pub fn for_nodes([local, peer]: [String; 2]) -> InitPlan {
        InitPlan { names: [local, peer, String::new()], ..InitPlan::default() }
    }

    pub fn name_of(&self, role: HostRole) -> &str {
        &self.names[role as usize]
    }

    pub fn add(&mut self, at: HostRole, action: StepAction) {
        self.steps.push(Step { at, action });
    }

    pub fn run(&mut self, at: HostRole, line: &str) {
        self.add(at, StepAction::run(line));
    }

    /// Adds a step that writes a file, unless the file exists.
    fn write(&mut self, at: HostRole, facts: &HostFacts, path: &str, text: &str, mode: u32) {
        if !facts.files.contains_key(path) {
            self.add(at, StepAction::Write { path: path.into(), text: text.into(), mode });
        }
    }

    /// The node names that the two hosts have in `conf`.
    fn node_names<'c>(
        &self,
        conf: &'c ClusterConf,
        local_facts: &HostFacts,
        route_addresses: (IpAddr, IpAddr),
    ) -> Option<[&'c str; 2]> {
        let node = |names: [Option<String>; 2]| {
            names.iter().flatten().find_map(|name| conf.node_of_host(name)).map(|n| n.name.as_str())
        };
        let local = node([Some(local_facts.host.clone()), Some(route_addresses.0.to_string())])?;
        Some([
            local,
            node([Some(self.name_of(HostRole::Peer).to_owned()), Some(route_addresses.1.to_string())])?,
        ])
    }

    /// Returns the newest existing cluster.conf, or generates an initial one.
    fn configuration(
        &mut self,
        options: &InitOptions,
        nodes: &Nodes<'_>,
        route_addresses: (IpAddr, IpAddr),
    ) -> anyhow::Result<(String, ClusterConf)> {
        let texts = nodes.iter().filter_map(|(_, facts)| facts.files.get(CLUSTER_CONF));
        let existing: Vec<_> =
            texts.map(|text| read(text).map(|conf| (text.clone(), conf))).collect::<anyhow::Result<_>>()?;
        if let [(_, local), (_, remote)] = &existing[..]
            && local.name != remote.name
        {
            bail!("the hosts belong to different clusters, {} and {}", local.name, remote.name);
        }
        let Some((text, conf)) = existing.into_iter().max_by_key(|(_, conf)| conf.version) else {
            let text = files::cluster(options, [self.name_of(HostRole::Local), self.name_of(HostRole::Peer)]);
            return read(&text).map(|conf| (text, conf));
        };
        if self.node_names(&conf, nodes[0].1, route_addresses).is_none() {
            let [local, peer, _] = &self.names;
            bail!(
                "{CLUSTER_CONF} already exists, but does not list both {local} and {peer}; add the missing node with `ccs_tool addnode`"
            );
        }
        let vote = conf.quorumd.as_ref().map(|q| (&q.witness, &q.device));
        if options.witness.as_ref().or(options.quorum_disk.as_ref()).is_some()
            && vote != Some((&options.witness, &options.quorum_disk))
        {
            bail!(
                "cluster {} already exists, but does not use this witness or quorum disk; omit that option, or edit {CLUSTER_CONF}",
                conf.name
            );
        }
        Ok((text, conf))
    }

    /// Plans the preparation of both disks, and returns the resource's minor.
    fn plan_disks(
        &mut self,
        options: &InitOptions,
        nodes: &Nodes<'_>,
        route_addresses: (IpAddr, IpAddr),
    ) -> anyhow::Result<u16> {
        let (name, path) = (&options.name, files::resource_path(&options.name));
        let paths = [&options.disk, options.peer_disk.as_ref().unwrap_or(&options.disk)];
        let mut hosts = [(route_addresses.0, paths[0].as_str()), (route_addresses.1, paths[1].as_str())];
        // Sort, so that running the command on either host generates the same file.
        hosts.sort_unstable();
        let is_in_dump = |text: String| nodes.iter().any(|(_, facts)| facts.resources.contains(&text));
        let minor = match nodes.iter().find_map(|(_, facts)| facts.files.get(&path)) {
            Some(text) => {
                let mut minor_text = text.split_once("device minor ").map(|(_, rest)| rest.split(';').next());
                let minor = minor_text.take().flatten().and_then(|minor| minor.trim().parse().ok());
                let has_all = hosts
                    .iter()
                    .all(|(ip, disk)| text.contains(&ip.to_string()) && text.contains(&format!(" {disk};")));
                minor.filter(|minor| has_all && *minor < MINORS).ok_or_else(|| {
                    anyhow!(
                        "{path} already exists for other hosts or disks; {} to create another resource",
                        rename_advice(options)
                    )
                })?
            }
            None if is_in_dump(format!("resource {name} ")) => {
                bail!(
                    "drbd.conf already has a resource {name}; {} to create another resource",
                    rename_advice(options)
                );
            }
            None => {
                let is_free = |minor: &u16| {
                    !is_in_dump(format!("minor {minor};")) && !is_in_dump(format!(":{}", FIRST_PORT + minor))
                };
                (0..MINORS).find(is_free).context("no free DRBD minor number")?
            }
        };
        let text = nodes
            .iter()
            .find_map(|(_, facts)| facts.files.get(&path).cloned())
            .unwrap_or_else(|| files::resource(name, minor, hosts));
        for (&(at, facts), disk) in nodes.iter().zip(paths) {
            if facts.files.get(DRBD_CONF).is_some_and(|conf| !conf.contains("drbd.d/*.res")) {
                bail!("{}: {DRBD_CONF} must contain the line {}", self.name_of(at), INCLUDE.trim());
            }
            if belongs_to_resource(name, facts) {
                continue;
            }
            if options.is_pool && facts.disk.bytes < POOL_DISK_BYTES_MIN {
                bail!(
                    "{}: {disk} has {} bytes, but a pool needs at least 64 MiB",
                    self.name_of(at),
                    facts.disk.bytes
                );
            }
            if facts.resources.contains(&format!(" {disk};")) && !facts.files.contains_key(&path)
                || facts.replica.is_some()
            {
                bail!("{}: {disk} is already used by another resource in drbd.conf", self.name_of(at));
            }
            let keeps_data = at == HostRole::Local && options.keep_data;
            if keeps_data && belongs_to_resource(name, nodes[1].1) {
                bail!(
                    "{} holds the data of {name}, which would overwrite {disk}; {}",
                    options.peer,
                    if options.is_pool {
                        "if that copy is obsolete, run `drbdadm down` and `drbdadm wipe-md` for it there"
                    } else {
                        "omit --keep-data"
                    }
                );
            }
            // A local pool leaves the end of its disk free.
            if !(keeps_data && options.is_pool) {
                self.plan_wipe(at, (disk, facts.disk), keeps_data, options.overwrite)?;
            }
            self.write(at, facts, DRBD_CONF, INCLUDE, 0o644);
            self.write(at, facts, &path, &text, 0o644);
            if options.is_served {
                self.deferred_metadata.push(at);
            } else {
                self.run(at, &format!("drbdadm -- --force create-md {name}"));
            }
        }
        self.check_sizes(options, nodes, paths).map(|()| minor)
    }

    /// Checks that each disk's data fits on the other disk.
    fn check_sizes(
        &self,
        options: &InitOptions,
        nodes: &Nodes<'_>,
        paths: [&String; 2],
    ) -> anyhow::Result<()> {
        for (new, old) in [(0, 1), (1, 0)] {
            let ((at, facts), other) = (nodes[new], nodes[old].1);
            let receives_kept_data = options.keep_data && at == HostRole::Peer;
            if receives_kept_data && facts.disk.bytes < other.disk.bytes
                || facts.disk.capacity() < other.replica_bytes
            {
                bail!(
                    "{} on {} is too small: it has {} bytes, but the data needs {}",
                    paths[new],
                    self.name_of(at),
                    facts.disk.bytes,
                    other.disk.bytes
                );
            }
        }
        Ok(())
    }

    /// Checks that a disk can receive metadata, and plans to wipe it if necessary.
    pub fn plan_wipe(
        &mut self,
        at: HostRole,
        (path, disk): (&str, DiskFacts),
        keeps_data: bool,
        overwrite: bool,
    ) -> anyhow::Result<()> {
        let name = self.name_of(at);
        if keeps_data && disk.is_metadata_area_used {
            bail!(
                "{name}: the end of {path} is in use, but is needed for metadata; grow the disk or shrink its contents by 1 MiB plus \
                 32 MiB per TiB"
            );
        }
        if keeps_data || !disk.has_data {
            return Ok(());
        }
        if !overwrite {
            let keep =
                if at == HostRole::Local && self.can_keep_data { "--keep-data to serve it, or " } else { "" };
            bail!("{name}: {path} contains data; use {keep}--overwrite to discard it");
        }
        if disk.has_metadata {
            self.run(at, &format!("drbdmeta --force - v08 {path} internal wipe-md"));
        }
        self.run(at, &format!("dd if=/dev/zero of={path} bs={EMPTY_CHECK_BYTES} count=1 conv=notrunc,fsync"));
        Ok(())
    }

    fn plan_quorum_disk(&mut self, options: &InitOptions, local_facts: &HostFacts) -> anyhow::Result<()> {
        let Some(path) = &options.quorum_disk else { return Ok(()) };
        if local_facts.quorum_disk_is_used && !options.overwrite {
            bail!("{path} contains data; use --overwrite to discard it");
        }
        let path = local_facts.quorum_disk_device.as_ref().unwrap_or(path);
        let args = ["mkqdisk", "-c", path, "-l", &options.name].map(str::to_owned).to_vec();
        self.add(HostRole::Local, StepAction::Run { args, input: "y\n".into() });
        Ok(())
    }

    fn plan_witness(&mut self, facts: &HostFacts, cluster: &str, key: &[u8]) -> anyhow::Result<()> {
        let path = format!("{KEYS_DIR}/{cluster}");
        match facts.keys.get(&path) {
            Some(known) if *known == files::fingerprint_or_key(key.to_vec(), false) => {}
            Some(_) => {
                let name = self.name_of(HostRole::Witness);
                bail!(
                    "{name} is already the witness for another cluster named {cluster} ({path}); choose a different name"
                );
            }
            None => self.add(HostRole::Witness, StepAction::Key { path, key: key.to_vec() }),
        }
        // The witness needs the target engine, because that engine records which nodes were fenced.
        self.write(HostRole::Witness, facts, TARGETS_CONF, EMPTY_TARGETS_CONF, 0o600);
        self.plan_daemon(
            HostRole::Witness,
            facts,
            &["witness", "target"],
            !facts.serves.iter().any(|name| name == cluster),
        );
        Ok(())
    }

    /// Ensures that the daemon runs `engines`. `must_reload` forces it to reload its files.
    pub fn plan_daemon(&mut self, at: HostRole, facts: &HostFacts, engines: &[&str], must_reload: bool) {
        match &facts.engines {
            Some(running)
                if !must_reload && engines.iter().all(|engine| running.iter().any(|r| r == engine)) =>
            {
                return;
            }
            Some(_) => self.run(at, &format!("kill -HUP {}", facts.pid)),
            None if facts.has_systemd => self.run(at, "systemctl enable --now plinthd"),
            None => self.run(at, "plinthd"),
        }
        self.add(at, StepAction::WaitForEngines(engines.iter().map(|&engine| engine.to_owned()).collect()));
    }

    /// Plans the initial sync, and then the service.
    fn plan_service(
        &mut self,
        options: &InitOptions,
        (nodes, witness): (&Nodes<'_>, Option<&HostFacts>),
        (text, conf): (&str, &ClusterConf),
        minor: u16,
        route_addresses: (IpAddr, IpAddr),
    ) -> anyhow::Result<()> {
        let name = &options.name;
        let rm = ha_conf::rm::read(text).map_err(first_diagnostic)?.rm;
        if let Some(resources) = rm.resources_by_name(name) {
            // The agent attaches a disk only when it starts the replica.
            for (at, _) in nodes.iter().filter(|(_, facts)| facts.is_diskless) {
                self.run(*at, &format!("drbdadm attach {name}"));
            }
            // A node that stayed in the cluster still records that the replica failed to start on the previous disk.
            let is_member =
                |facts: &HostFacts| facts.engines.iter().flatten().any(|engine| engine == "cluster");
            let clone = format!("{name}-disk-clone");
            let replaced =
                nodes.iter().filter(|(_, facts)| !belongs_to_resource(name, facts) && is_member(facts));
            for (at, _) in replaced.filter(|_| rm.resources_by_name(&clone).is_some()) {
                self.run(*at, &format!("pcs resource cleanup {clone}"));
            }
            return self.check_existing_service(options, nodes[0].1, &rm.resources[resources]);
        }
        network::check_addresses(
            nodes.map(|(at, facts)| (self.name_of(at), facts)),
            witness.map(|facts| (self.name_of(HostRole::Witness), facts)),
        )?;
        self.run(HostRole::Local, "cman_tool wait -q -t 120");
        if options.is_served {
            self.run(HostRole::Local, &format!("pool release {name}"));
        }
        for at in std::mem::take(&mut self.deferred_metadata) {
            self.run(at, &format!("drbdadm -- --force create-md {name}"));
        }
        let is_new_pool = options.is_pool && !options.keep_data;
        for (at, _) in nodes.iter().filter(|(_, facts)| facts.replica.is_none()) {
            self.run(*at, &format!("drbdadm adjust {name}"));
        }
        self.run(HostRole::Local, &format!("drbdsetup wait-connect {minor} --wfc-timeout=120 --degr-wfc-timeout=120 --outdated-wfc-timeout=120"));
        if !nodes.iter().any(|(_, facts)| belongs_to_resource(name, facts) && facts.disk.is_consistent) {
            let peer = nodes[1].1;
            if belongs_to_resource(name, peer) && peer.disk.start_is_used && !options.overwrite {
                bail!(
                    "the disk of {} contains data that was never replicated; run this command on that host, or use --overwrite to \
                     discard the data",
                    options.peer
                );
            }
            // A new pool never reads a block that it has not written, so it needs no initial sync.
            // An abandoned `add-peer` leaves data on a disk that already belongs to the resource.
            let has_data = belongs_to_resource(name, nodes[0].1) && nodes[0].1.disk.start_is_used;
            let command =
                if is_new_pool && !has_data { "new-current-uuid --clear-bitmap" } else { "primary --force" };
            self.run(HostRole::Local, &format!("drbdadm {command} {name}"));
        }
        if is_new_pool {
            self.run(HostRole::Local, &format!("drbdadm primary {name}"));
            self.run(HostRole::Local, &format!("pool format {name} /dev/drbd{minor}"));
        }
        self.run(HostRole::Local, &format!("drbdadm secondary {name}"));
        let pair = self.node_names(conf, nodes[0].1, route_addresses).unwrap_or_default();
        let others: Vec<&str> =
            conf.nodes.iter().map(|node| node.name.as_str()).filter(|node| !pair.contains(node)).collect();
        let preferred = |name: &String| {
            let position = [&nodes[0].1.host, &nodes[1].1.host]
                .iter()
                .zip(pair)
                .position(|(host, node)| *host == name || node == name);
            position
                .map(|at| pair[at])
                .with_context(|| format!("invalid --prefer {name}: expected {}", pair.join(" or ")))
        };
        let preferred = options.preferred_node.as_ref().map(preferred).transpose()?;
        self.update_cluster_conf(files::with_service(text, options, minor, &others, preferred)?)?;
        self.add(HostRole::Local, StepAction::WaitForService(name.clone()));
        Ok(())
    }

    /// Plans the distribution of a new cluster.conf.
    pub fn update_cluster_conf(&mut self, next: String) -> anyhow::Result<()> {
        ha_conf::rm::read(&next).map_err(first_diagnostic)?;
        self.add(
            HostRole::Local,
            StepAction::Write { path: PENDING_CLUSTER_CONF.into(), text: next, mode: 0o600 },
        );
        self.run(HostRole::Local, &format!("ccs_tool update {PENDING_CLUSTER_CONF}"));
        self.run(HostRole::Local, &format!("rm {PENDING_CLUSTER_CONF}"));
        Ok(())
    }

    /// Handles an existing service. It is left unchanged, so it must match the options.
    fn check_existing_service(
        &mut self,
        options: &InitOptions,
        local_facts: &HostFacts,
        resources: &[Resource],
    ) -> anyhow::Result<()> {
        let name = &options.name;
        if resources.iter().any(|resource| resource.agent == POOL_AGENT) != options.is_pool {
            bail!("the cluster already has another kind of service called {name}; choose a different name");
        }
        let parameters = || resources.iter().flat_map(|resource| &resource.parameters);
        let has = |value: &str| parameters().any(|(_, v)| v == value);
        if !has(&self.iqn) || !options.address.iter().all(|address| has(&address.ip.to_string())) {
            bail!(
                "service {name} already exists with a different target or different addresses; {}{} to create another service",
                if options.is_pool { "" } else { "change it with pcs, or " },
                rename_advice(options)
            );
        }
        let values = |key: &'static str| {
            parameters().filter(move |(k, _)| k == key).flat_map(|(_, value)| value.split_whitespace())
        };
        let rules: BTreeSet<&str> = values("allowed_initiators").collect();
        if !options.initiator.is_empty() && rules != options.initiator.iter().map(String::as_str).collect() {
            bail!(
                "service {name} already exists with different access rules or none; change them with `pcs resource update \
                 {name}-target allowed_initiators='{}'`",
                options.initiator.join(" ")
            );
        }
        self.has_access_control = !rules.is_empty() && !rules.contains("ALL")
            || values("incoming_username").chain(values("incoming_accounts")).next().is_some();
        if local_facts.files.contains_key(PENDING_CLUSTER_CONF) {
            self.run(HostRole::Local, &format!("rm {PENDING_CLUSTER_CONF}"));
        }
        self.add(HostRole::Local, StepAction::WaitForService(name.clone()));
        Ok(())
    }

    fn add_closing_notes(&mut self, options: &InitOptions, conf: &ClusterConf) {
        let first = options.address.first().map(|address| address.ip.to_string()).unwrap_or_default();
        let access = if self.has_access_control {
            "Allowed initiators can log in"
        } else {
            "Any initiator can log in"
        };
        self.closing_notes.extend((!options.is_pool).then(|| format!(
            "The target is {}. {access}:\n    iscsiadm -m discovery -t st -p {first} && iscsiadm -m node -T {0} --login\nFailover works \
             only after the initial sync has finished; see `plinth replica status`.",
            self.iqn
        )));
        if conf.nodes.iter().any(|node| node.methods.is_empty()) {
            self.closing_notes.push(
                "These nodes have no fence device: if one fails, the other waits until you run `fence_ack_manual NODE`. To avoid this, \
                 add a power switch to cluster.conf, or create the cluster with a third vote (--witness or --quorum-disk)."
                    .into(),
            );
        }
    }
}
