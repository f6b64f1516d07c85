//! Lists the resources, groups and clones with their instances. Both the text and the XML output are built from this list.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::SharedSort;
use ha_conf::rm::{CloneSettings, OnFail, Operation, Resource, Rm, Role, Service};
use ha_services::manager::api::{InstanceStatus, NodeState, ServiceState, ServiceStatus};

use super::ServiceSnapshot;

/// A resource, or one instance of a cloned resource.
#[derive(Clone, Debug, Default)]
pub struct ResourceLine {
    pub id: String,
    pub agent: String,
    /// The nodes on which it is active. More than one indicates a fault.
    pub nodes: Vec<String>,
    /// The role in Pacemaker's terms, which include transitions such as "Starting".
    pub role: &'static str,
    pub target_role: Option<&'static str>,
    pub failed: bool,
    pub unmanaged: bool,
    /// The resource has failed, and the cluster does not try to recover it.
    pub blocked: bool,
    /// Its node has failed and is not fenced yet.
    pub unclean: bool,
    /// The resource is no longer in the configuration.
    pub orphan: bool,
}

impl ResourceLine {
    pub fn is_active(&self) -> bool {
        !self.nodes.is_empty()
    }

    pub fn is_disabled(&self) -> bool {
        self.target_role == Some("Stopped")
    }
}

/// A primitive or a group.
#[derive(Clone, Debug)]
pub struct PrimitiveOrGroup {
    pub group: Option<String>,
    pub lines: Vec<ResourceLine>,
    /// Whether the group as a whole is disabled.
    pub disabled: bool,
}

#[derive(Clone, Debug)]
pub struct ServiceListing<'a> {
    /// The service's index, or `None` for an orphan.
    pub service: Option<usize>,
    pub set: Option<CloneSet<'a>>,
    /// The service's primitive or group. A clone has one for each instance.
    pub units: Vec<PrimitiveOrGroup>,
    pub disabled: bool,
    pub unmanaged: bool,
}

/// The properties of a clone as a whole.
#[derive(Clone, Debug)]
pub struct CloneSet<'a> {
    pub id: &'a str,
    /// The ID of the cloned resource or group.
    pub of: &'a str,
    pub instances: CloneSettings,
    /// The target role of the clone, or of the cloned resource.
    pub target_role: Option<&'static str>,
    /// The nodes without an instance. Empty if the clone has all of its instances.
    pub stopped: Vec<&'a str>,
}

impl PrimitiveOrGroup {
    pub fn is_active(&self) -> bool {
        self.lines.iter().any(ResourceLine::is_active)
    }
}

impl ServiceListing<'_> {
    pub fn lines(&self) -> impl Iterator<Item = &ResourceLine> {
        self.units.iter().flat_map(|unit| &unit.lines)
    }
}

/// Lists the services by priority and then in file order, with orphans last.
pub fn entries(snapshot: &ServiceSnapshot) -> Vec<ServiceListing<'_>> {
    let mut running: BTreeMap<&str, Vec<&InstanceStatus>> = BTreeMap::new();
    for instance in snapshot.status.instances.iter() {
        running.entry(&instance.resource).or_default().push(instance);
    }

    for all in running.values_mut() {
        all.shared_sort_by_key(|instance| snapshot.node(&instance.node).map(|node| node.id));
    }

    let status: BTreeMap<&str, &ServiceStatus> =
        snapshot.status.services.iter().map(|s| (&*s.name, s)).collect();
    let mut all = Vec::new();

    for (index, service) in snapshot.rm.services.iter().enumerate() {
        let resources = snapshot.rm.resources[service.resources.clone()].iter();
        let members = resources.map(|r| (r, running.remove(&*r.name).unwrap_or_default())).collect();
        let status = status.get(&*service.name).copied();
        let group = group(&snapshot.rm, service);

        all.push(ListingBuilder { snapshot, service, service_status: status, members, group }.entry(index));
    }

    all.shared_sort_by_key(|entry| entry.service.map(|index| Reverse(snapshot.rm.services[index].priority)));

    // Orphans cannot be identified without a readable configuration.
    let orphan = !snapshot.rm.hosts.is_empty();
    for (name, instances) in running {
        let line = ResourceLine {
            id: name.into(),
            agent: "unknown".into(),
            orphan,
            ..build_resource_line(snapshot, &instances, false)
        };

        let units = vec![PrimitiveOrGroup { group: None, lines: vec![line], disabled: false }];
        all.push(ServiceListing { service: None, set: None, units, disabled: false, unmanaged: false });
    }

    all
}

/// Builds the parts of a line that depend only on the instances' status.
fn build_resource_line(
    snapshot: &ServiceSnapshot,
    instances: &[&InstanceStatus],
    promotable: bool,
) -> ResourceLine {
    let highest_role = instances.iter().max_by_key(|instance| instance.role);
    let role = highest_role.map_or("Stopped", |instance| match (instance.in_flight, instance.role) {
        (Some(Operation::Stop), _) => "Stopping",
        (Some(Operation::Start), _) => "Starting",
        (Some(Operation::Promote), _) => "Promoting",
        (Some(Operation::Demote), _) => "Demoting",
        (_, Some(Role::Promoted)) => "Promoted",
        (_, None) if instance.failed.is_none() => "Starting",
        _ if promotable => "Unpromoted",
        _ => "Started",
    });

    let is_unclean = |name: &str| snapshot.node(name).is_some_and(|node| node.state == NodeState::Unclean);
    ResourceLine {
        nodes: instances.iter().map(|instance| instance.node.clone()).collect(),
        role,
        failed: instances.iter().any(|instance| instance.failed.is_some()),
        unclean: matches!(instances, [instance] if is_unclean(&instance.node)),
        ..ResourceLine::default()
    }
}

/// The group's ID, if the service is a group or a clone of a group.
fn group<'a>(rm: &'a Rm, service: &'a Service) -> Option<&'a str> {
    let first = &rm.resources[service.resources.start].name;
    if service.clone.is_none() {
        return (service.name != *first || service.resources.len() > 1).then_some(&service.name);
    }

    let mut aliases = rm.names.iter().filter(|(_, resources)| **resources == service.resources);
    aliases.find(|(name, _)| **name != service.name && *name != first).map(|(name, _)| name.as_str())
}

struct ListingBuilder<'a> {
    snapshot: &'a ServiceSnapshot,
    service: &'a Service,
    service_status: Option<&'a ServiceStatus>,
    members: Vec<(&'a Resource, Vec<&'a InstanceStatus>)>,
    group: Option<&'a str>,
}

impl<'a> ListingBuilder<'a> {
    fn entry(mut self, index: usize) -> ServiceListing<'a> {
        let group = self.group;
        if self.service.tree.is_some() && group.is_some() && self.members[0].0.agent == "service" {
            // The root resource represents the group itself.
            self.members.remove(0);
        }

        let disabled = self.is_resource_disabled(&self.service.name);
        let unmanaged = self.members.iter().all(|(resource, _)| self.is_unmanaged(resource));
        let (set, units) = match self.service.clone {
            None => (None, vec![self.build_unit(group.map(str::to_owned), None, |_| true)]),
            Some(instances) => {
                let (units, stopped) = self.instances(instances, group);
                let of = group.unwrap_or(&self.members[0].0.name);
                let target_role =
                    match (self.is_resource_disabled(of) || disabled, self.members[0].0.meta.unpromoted) {
                        (true, _) => Some("Stopped"),
                        (false, unpromoted) => unpromoted.then_some("Unpromoted"),
                    };

                (Some(CloneSet { id: &self.service.name, of, instances, target_role, stopped }), units)
            }
        };

        ServiceListing { service: Some(index), set, units, disabled, unmanaged }
    }

    fn instances(&self, clone: CloneSettings, group: Option<&str>) -> (Vec<PrimitiveOrGroup>, Vec<&'a str>) {
        let numbered = |n: usize| group.map(|id| format!("{id}:{n}"));
        let all = || self.members.iter().flat_map(|(_, instances)| instances);
        if clone.unique {
            let count = all().map(|instance| instance.number.saturating_add(1)).fold(clone.max, usize::max);
            let unit = |n| self.build_unit(numbered(n), Some(n), |instance| instance.number == n);
            return ((0..count.min(ha_conf::rm::INSTANCES_MAX)).map(unit).collect(), Vec::new());
        }

        let mut nodes: Vec<&str> = all().map(|instance| instance.node.as_str()).collect();
        nodes.shared_sort_by_key(|name| (self.snapshot.node(name).map(|node| node.id), *name));
        nodes.dedup();

        let unit =
            |n| self.build_unit(numbered(n), None, |instance| nodes.get(n) == Some(&instance.node.as_str()));
        let units = (0..clone.max.max(nodes.len())).map(unit).collect();
        let nodes_without_instance =
            self.snapshot.rm.hosts.iter().map(|host| host.name.as_str()).filter(|name| !nodes.contains(name));

        (units, nodes_without_instance.filter(|_| nodes.len() < clone.max).collect())
    }

    fn build_unit(
        &self,
        group: Option<String>,
        number: Option<usize>,
        is_in_unit: impl Fn(&InstanceStatus) -> bool,
    ) -> PrimitiveOrGroup {
        let promotable = self.service.clone.is_some_and(|clone| clone.promoted_max.is_some());
        let rm = &self.snapshot.rm;
        let member = |(resource, all): &(&Resource, Vec<&InstanceStatus>)| {
            let selected: Vec<&InstanceStatus> =
                all.iter().copied().filter(|instance| is_in_unit(instance)).collect();
            let is_in_maintenance = |instance: &&InstanceStatus| {
                rm.host(&instance.node).is_some_and(|host| rm.hosts[host].maintenance)
            };

            let is_blocked = |instance: &&InstanceStatus| {
                instance.failed.is_some_and(|op| {
                    resource.on_fail(op, instance.role.unwrap_or(Role::Started)) == OnFail::Block
                })
            };

            let unpromoted = resource.meta.unpromoted.then_some("Unpromoted");
            ResourceLine {
                id: number.map_or_else(|| resource.name.clone(), |n| format!("{}:{n}", resource.name)),
                agent: resource.agent.clone(),
                target_role: self.is_disabled(resource).then_some("Stopped").or(unpromoted),
                unmanaged: self.is_unmanaged(resource) || selected.iter().any(is_in_maintenance),
                blocked: selected.iter().any(is_blocked),
                ..build_resource_line(self.snapshot, &selected, promotable)
            }
        };

        let disabled = self.is_resource_disabled(&self.service.name)
            || self.group.is_some_and(|id| self.is_resource_disabled(id));
        PrimitiveOrGroup { group, lines: self.members.iter().map(member).collect(), disabled }
    }

    /// Whether the service was disabled by an administrator's request, by `autostart` or by its `recovery` policy. Returns false if
    /// the first member is configured as stopped, because that setting alone makes the daemon report the whole service as disabled.
    fn is_service_disabled(&self) -> bool {
        self.service_status.is_some_and(|status| status.state == ServiceState::Disabled)
            && !self.members[0].0.meta.stopped
    }

    fn is_resource_disabled(&self, id: &str) -> bool {
        self.is_service_disabled() || self.snapshot.stopped_ids.contains(id)
    }

    fn is_disabled(&self, resource: &Resource) -> bool {
        resource.meta.stopped || self.is_service_disabled()
    }

    fn is_unmanaged(&self, resource: &Resource) -> bool {
        resource.meta.unmanaged
            || self.snapshot.rm.policy.maintenance
            || self.service_status.is_some_and(|status| status.frozen)
    }
}

/// Counts the configured, disabled and blocked instances.
pub fn counts(entries: &[ServiceListing]) -> (usize, usize, usize) {
    let count = |predicate: fn(&ResourceLine) -> bool| {
        entries.iter().flat_map(ServiceListing::lines).filter(|line| predicate(line)).count()
    };
    (count(|_| true), count(ResourceLine::is_disabled), count(|line| line.blocked))
}

/// Returns the resources that run on `node`. In each returned line, `nodes` contains only `node`.
pub fn resources_on(entries: &[ServiceListing], node: &str) -> Vec<ResourceLine> {
    let on_node = entries
        .iter()
        .flat_map(ServiceListing::lines)
        .filter(|line| line.nodes.iter().any(|name| name == node));
    on_node.map(|line| ResourceLine { nodes: vec![node.to_owned()], ..line.clone() }).collect()
}

/// Whether the entry has inactive resources, which a listing by node omits.
pub fn has_inactive_resources(entry: &ServiceListing) -> bool {
    !entry.lines().all(ResourceLine::is_active)
}

/// A resource's `migration-threshold`.
pub fn threshold(snapshot: &ServiceSnapshot, resource: &str) -> usize {
    let found = snapshot.rm.resources.iter().find(|other| other.name == resource);
    found.and_then(|resource| resource.meta.threshold).unwrap_or(super::INFINITY)
}
