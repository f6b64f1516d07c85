//! Plans whatever is missing of a service on a replicated disk. Every check that could reject the command runs before the first step.
mod cluster;
mod names;
mod planner;
mod replica;
pub(crate) mod spec;

use anyhow::{Context as _, Result, ensure};
use ha_conf::rm::Resource;
use replicator_cli::admin::ReplicaChange;

use self::cluster::PlannedCluster;
use self::planner::{Node, Planner};
pub use self::spec::{Advice, LocalData, ReplicatedSpec, Workload};
use crate::cluster::doctor::{self, Topology};
use crate::cluster::facts::{DiskUsage, FactsRequest, HostFacts};
pub use crate::cluster::quoting::check_disk_path;
use crate::cluster::resource_file::{self, ResourceFile};
use crate::cluster::runner::Runner;
use crate::cluster::service::{first_diagnostic, open_draft, replica_clone, update_step};
use crate::cluster::steps::{Host, Plan, Step};

/// The facts about this host, its peer and the witness.
#[derive(Clone)]
pub(crate) struct AllFacts {
    pub nodes: [HostFacts; 2],
    /// The same for each further volume.
    pub more_volumes: Vec<[HostFacts; 2]>,
    pub witness: Option<HostFacts>,
}

/// The result of planning.
pub struct ServicePlan {
    /// The steps.
    pub plan: Plan,
    /// The service's resources, if it exists.
    pub existing: Option<Vec<Resource>>,
    /// The warnings about new pairs whose disks differ in size.
    pub waste_warnings: Vec<String>,
    cluster: PlannedCluster,
    resource: ResourceFile,
}

impl ServicePlan {
    /// A warning if failovers will need an operator.
    pub fn fencing_warning(&self) -> Option<String> {
        let text = "These nodes have no fence device: if one fails, the other waits until you run `fence_ack_manual NODE`. To avoid this, \
                    add a power switch to cluster.conf, or a witness with `plinth cluster invite HOST --witness`.";
        self.cluster.conf.nodes.iter().any(|node| node.methods.is_empty()).then(|| text.to_owned())
    }

    /// The hosts that the plan involves, and the connections that they will need.
    fn topology(&self, spec: &ReplicatedSpec) -> Topology {
        let [local, peer] = &self.cluster.names;
        let host = |name: &str| match name {
            _ if name == local => Some(Host { name: name.to_owned(), is_local: true }),
            _ if name == peer => Some(Host::remote(&spec.peer)),
            _ => (spec.witness.as_deref() == Some(name)).then(|| Host::remote(name)),
        };

        Topology {
            replicas: vec![self.resource.sides.each_ref().map(|side| side.address)],
            floating: if self.existing.is_none() { spec.service.ips() } else { Vec::new() },
            ..Topology::of_cluster(&self.cluster.conf, &host)
        }
    }
}

fn gather_facts(runner: &Runner, spec: &ReplicatedSpec) -> Result<AllFacts> {
    let local = Host::local();
    let common = FactsRequest {
        name: spec.service.name.clone(),
        addresses: spec.service.ips(),
        ..FactsRequest::default()
    };
    let is_served = matches!(spec.data, LocalData::Served(_));

    let mut volumes = Vec::new();
    for (volume, disks) in (0..).zip(spec.disks()) {
        let [local_request, peer_request] = disks.map(|disk| FactsRequest {
            disk: Some(disk.to_owned()),
            volume,
            quorum_disk: spec.quorum_disk.clone(),
            names: [&spec.peer, &local.name].into_iter().chain(&spec.witness).cloned().collect(),
            ..common.clone()
        });
        volumes.push([
            runner.hosts.facts(
                &local,
                FactsRequest { route_to: Some(spec.peer.clone()), is_served, ..local_request },
            )?,
            runner.hosts.facts(
                &Host::remote(&spec.peer),
                FactsRequest { is_replacement: spec.replaces_peer_disk, ..peer_request },
            )?,
        ]);
    }

    let witness =
        spec.witness.as_ref().map(|name| runner.hosts.facts(&Host::remote(name), common)).transpose()?;
    Ok(AllFacts { nodes: volumes.remove(0), more_volumes: volumes, witness })
}

/// Inspects the hosts, plans the missing steps, and checks that the hosts and networks can carry the result.
pub fn prepare(runner: &mut Runner, spec: &ReplicatedSpec, workload: &dyn Workload) -> Result<ServicePlan> {
    spec.check()?;
    let facts = gather_facts(runner, spec)?;
    let key = ha_admin::files::new_key()?;

    let planned = plan(spec, workload, &facts, &key, true)?;
    if planned.plan.steps.iter().all(|(_, step)| matches!(step, Step::WaitForService(_))) {
        return Ok(planned);
    }

    let report = doctor::check(&runner.hosts, &planned.topology(spec));
    runner.require(report.findings)?;
    if report.has_blocked_alternative && planned.cluster.is_new {
        runner.warnings.push("the cluster uses only one network; see `plinth pool address add`".to_owned());
        return plan(spec, workload, &facts, &key, false);
    }
    Ok(planned)
}

pub(crate) fn plan(
    spec: &ReplicatedSpec,
    workload: &dyn Workload,
    facts: &AllFacts,
    new_key: &[u8],
    uses_storage_networks: bool,
) -> Result<ServicePlan> {
    let [local, peer] = &facts.nodes;
    let route = local.route_addresses.filter(|(local, remote)| local != remote);
    let (local_ip, peer_ip) = route.with_context(|| format!("the peer {} is this host", spec.peer))?;
    let local_name = names::local_node_name(local, peer, local_ip);
    names::check_names(spec, [(&local_name, local), (&spec.peer, peer)])?;

    let node = |volume: usize, index: usize, host, ip| {
        let facts = &volume.checked_sub(1).map_or(&facts.nodes, |more| &facts.more_volumes[more])[index];
        let disk = spec.disks()[volume][index];
        let has_file = facts.files.contains_key(&resource_file::path(&spec.service.name));
        let has_replica = has_file && facts.disk.has_metadata && facts.disk.usage == Some(DiskUsage::Own);

        Node { host, facts, ip, volume, disk, has_replica }
    };

    let mut volumes = Vec::new();
    for volume in 0..=spec.more_disks.len() {
        volumes.push([
            node(volume, 0, Host { name: local_name.clone(), is_local: true }, local_ip),
            node(volume, 1, Host::remote(&spec.peer), peer_ip),
        ]);
    }

    let nodes = &volumes[0];
    let witness = spec.witness.as_deref().map(Host::remote).zip(facts.witness.as_ref());
    let mut planner = Planner { spec, workload, nodes, volumes: &volumes, witness, plan: Plan::default() };

    let cluster = planner.choose_cluster(uses_storage_networks)?;
    let resource = planner.plan_disks()?;
    planner.plan_cluster(&cluster, new_key)?;

    let rm = ha_conf::rm::read(&cluster.text).map_err(first_diagnostic)?.rm;
    let existing = rm.resources_by_name(&spec.service.name).map(|range| rm.resources[range].to_vec());
    match &existing {
        Some(resources) => {
            let clone =
                Some(replica_clone(&spec.service.name)).filter(|clone| rm.resources_by_name(clone).is_some());
            planner.plan_existing_service(resources, &resource, clone.as_ref())?;
        }
        None => planner.plan_new_service(&cluster, &resource)?,
    }

    planner.plan.add(&nodes[0].host, Step::WaitForService(spec.service.name.clone()));
    Ok(ServicePlan {
        waste_warnings: planner.waste_warnings(),
        plan: planner.plan,
        existing,
        cluster,
        resource,
    })
}

impl Planner<'_> {
    fn plan_new_service(&mut self, cluster: &PlannedCluster, resource: &ResourceFile) -> Result<()> {
        let service = &self.spec.service;
        names::check_addresses(
            self.nodes.each_ref().map(|node| (node.host.name.as_str(), node.facts)),
            self.witness.as_ref().map(|(host, facts)| (host.name.as_str(), *facts)),
        )?;

        self.plan.add(&self.nodes[0].host, Step::WaitForQuorum);
        self.plan_initial_sync(resource)?;

        let find_preferred = |wanted: &String| {
            let found = self
                .nodes
                .iter()
                .zip(&cluster.names)
                .find(|(node, name)| node.facts.host == *wanted || *name == wanted);
            found.map(|(_, name)| name.as_str()).with_context(|| {
                format!("invalid --prefer {wanted}: expected {}", cluster.names.join(" or "))
            })
        };
        let preferred = service.preferred_node.as_ref().map(find_preferred).transpose()?;
        let others = cluster
            .conf
            .nodes
            .iter()
            .filter(|node| !cluster.names.contains(&node.name))
            .map(|node| node.name.as_str());

        let mut draft = open_draft(&cluster.text)?;
        let group = service.group(self.workload.resources(service, &resource.replica.device()));
        service.add_with_replica(&mut draft, group, &Vec::from_iter(others), preferred);
        self.plan.add(&self.nodes[0].host, update_step(&mut draft)?);
        Ok(())
    }

    /// An existing service is left unchanged, so it must match the description.
    fn plan_existing_service(
        &mut self,
        resources: &[Resource],
        resource: &ResourceFile,
        clone: Option<&String>,
    ) -> Result<()> {
        let service = &self.spec.service;
        let values = || resources.iter().flat_map(|resource| &resource.parameters).map(|(_, value)| value);
        let has = |wanted: String| values().any(|value| *value == wanted);

        self.workload.check_existing(&service.name, resources)?;
        ensure!(
            values().any(|value| service.matches_iqn(value))
                && service.addresses.iter().all(|address| has(address.ip.to_string())),
            "service {} already exists with a different target or different addresses; {} to create another service",
            service.name,
            self.workload.advice().rename
        );

        for node in self.volumes.iter().flatten() {
            // The agent attaches a disk only when it starts the replica.
            if node.facts.is_diskless {
                self.plan.add(&node.host, resource.volume(node.volume).step(ReplicaChange::Attach));
            }

            // A node that stayed in the cluster still records that the replica failed to start on the previous disk.
            let is_member = node.facts.engines.iter().flatten().any(|engine| engine == "cluster");
            if let Some(clone) = clone.filter(|_| is_member && !node.has_replica) {
                self.plan.add(&node.host, Step::CleanUp(clone.clone()));
            }
        }
        Ok(())
    }
}
