//! The service configuration, and the data that the manager derives from it once: how each agent is called, and which services
//! affect each other.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{NodeId, SharedSort};
use ha_conf::ClusterConf;
use ha_conf::rm::{Host, Operation, Resource, Rm, Role, Service};
use serde::{Deserialize, Serialize};

use crate::manager::agent::AgentCall;
use crate::manager::fence_tolerance::SelfFencing;
use crate::manager::instance_key::InstanceKey;

/// The minimum grace period without quorum. Quorum is briefly absent during a view change, and while the vote of a witness or quorum
/// disk moves to another partition.
const QUORUM_GRACE_MIN: Duration = Duration::from_secs(3);
/// The grace period with `two_node`. The survivor has no quorum until its fence delay has passed and a power switch has fenced
/// its peer.
const TWO_NODE_GRACE: Duration = Duration::from_secs(30);
/// Pacemaker's default operation timeout.
const TIMEOUT_MS: u64 = 20_000;
/// The default timeout for rgmanager resources. rgmanager itself waits forever, but a hung stop must eventually lead to a fence.
const TREE_TIMEOUT_MS: u64 = 300_000;
/// The default timeout for the monitor of an rgmanager resource.
const STATUS_TIMEOUT_MS: u64 = 60_000;

/// The services of one cluster.conf.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// `config_version`.
    pub(crate) version: u64,
    pub(crate) rm: Rm,
    /// How long quorum may be absent before `no-quorum-policy` applies.
    pub(crate) grace: Duration,
    /// Whether services keep running without quorum, regardless of `no-quorum-policy`. See
    /// [`ClusterConf::is_off_before_takeover`].
    pub(crate) survives_quorum_loss: bool,
    pub(crate) self_fencing: SelfFencing,
    /// The error in the `rm` section, if any. While it is set, no resource is managed.
    pub(crate) config_error: Option<String>,
    resources: BTreeMap<String, usize>,
    services: BTreeMap<String, usize>,
    /// For each service, the ID of its constraint group. A group consists of the services that constraints tie together, directly or
    /// indirectly. Its ID is the lowest service index in it.
    constraint_groups: Vec<usize>,
    /// The resources for which [`Rm::notifies`] is true.
    notifying: Vec<usize>,
}

/// Everything that is needed to run a resource's agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentSpec {
    pub service: String,
    agent: String,
    parameters: Vec<(String, String)>,
    meta: Vec<(String, String)>,
    /// The timeouts for start, stop, monitor, promote and demote.
    timeouts_ms: [u64; 5],
    /// The monitor interval for each role.
    intervals_ms: [Option<u64>; 2],
    /// The digest of the settings whose change requires a restart.
    pub digest: u32,
    /// The name of the rgmanager resource, if several services share it. The resource runs as long as any of those services runs.
    pub shared: Option<String>,
    /// The first resource of the service.
    pub root: String,
}

impl AgentSpec {
    pub fn interval_ms(&self, role: Role) -> Option<u64> {
        self.intervals_ms[role as usize]
    }

    pub fn build_call(
        &self,
        key: &InstanceKey,
        operation: Operation,
        interval_ms: u64,
        catalog: &Catalog,
    ) -> AgentCall {
        let recorded_ms = self.timeouts_ms.get(operation as usize).copied();
        AgentCall {
            operation,
            resource: key.resource.clone(),
            agent: self.agent.clone(),
            parameters: self.parameters.clone(),
            meta: self.meta.clone(),
            timeout_ms: recorded_ms.unwrap_or_else(|| catalog.timeout_ms(&key.resource, operation)),
            interval_ms,
        }
    }

    /// Copies the timeouts and intervals from `newer`, so that an administrator can give a slow stop more time. Keeps the parameters
    /// that the resource was started with.
    pub fn copy_timings_from(&mut self, newer: &AgentSpec) {
        self.timeouts_ms = newer.timeouts_ms;
        self.intervals_ms = newer.intervals_ms;
    }
}

/// The problems in a cluster.conf. Only the first problem is displayed.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.first().map(ToString::to_string).unwrap_or_default())]
pub struct CatalogError(pub Vec<ha_conf::Diagnostic>);

const STORAGE_AGENTS: [&str; 2] = ["ocf:plinth:pool", "ocf:plinth:iSCSITarget"];
pub(crate) const ADDRESS_AGENT: &str = "ocf:plinth:IPaddr2";

impl Catalog {
    /// Whether the service is a pool or a highly available target.
    pub(crate) fn serves_storage(&self, service: &Service) -> bool {
        self.rm.resources[service.resources.clone()]
            .iter()
            .any(|resource| STORAGE_AGENTS.contains(&resource.agent.as_str()))
    }

    /// Builds the catalog from the text of the cluster's current cluster.conf.
    pub fn read(text: &str) -> Result<Catalog, CatalogError> {
        let conf = ha_conf::parse(text).map_err(CatalogError)?;
        let (rm, config_error) = match ha_conf::rm::read(text) {
            Ok(reading) => (reading.rm, None),
            Err(problems) => {
                let mut rm = Rm { hosts: conf.nodes.iter().map(Host::of).collect(), ..Rm::default() };
                rm.policy.maintenance = true;
                (rm, Some(CatalogError(problems).to_string()))
            }
        };

        Ok(Catalog {
            version: conf.version,
            grace: grace(&conf),
            survives_quorum_loss: conf.is_off_before_takeover(),
            self_fencing: SelfFencing::of(&conf),
            resources: rm.resources.iter().enumerate().map(|(at, one)| (one.name.clone(), at)).collect(),
            services: rm.services.iter().enumerate().map(|(at, one)| (one.name.clone(), at)).collect(),
            constraint_groups: compute_constraint_groups(&rm),
            notifying: (0..rm.resources.len()).filter(|&resource| rm.notifies(resource)).collect(),
            rm,
            config_error,
        })
    }

    /// Whether any service is configured.
    pub fn has_services(&self) -> bool {
        !self.rm.services.is_empty()
    }

    /// Returns the error in the `rm` section, if any.
    pub fn config_error(&self) -> Option<&str> {
        self.config_error.as_deref()
    }

    pub(crate) fn resource(&self, name: &str) -> Option<usize> {
        self.resources.get(name).copied()
    }

    pub(crate) fn service(&self, name: &str) -> Option<usize> {
        self.services.get(name).copied()
    }

    pub(crate) fn constraint_group(&self, service: usize) -> usize {
        self.constraint_groups[service]
    }

    /// Returns a resource's constraint group, or `None` if the resource is not configured.
    pub(crate) fn constraint_group_of(&self, resource: &str) -> Option<usize> {
        Some(self.constraint_group(self.rm.resources[self.resource(resource)?].service))
    }

    /// Whether the resource must not run on two nodes with the same instance number.
    pub(crate) fn is_single(&self, resource: &str) -> bool {
        self.resource(resource)
            .is_some_and(|at| self.rm.service_of(at).clone.is_none_or(|clone| clone.unique))
    }

    pub(crate) fn node_name(&self, node: NodeId) -> String {
        let host = self.rm.hosts.iter().find(|host| host.id == node);
        host.map_or_else(|| format!("node {node}"), |host| host.name.clone())
    }

    /// Returns every instance that could run on a node.
    pub(crate) fn keys(&self) -> impl Iterator<Item = InstanceKey> {
        self.rm.resources.iter().flat_map(|resource| {
            let clone = self.rm.services[resource.service].clone.filter(|clone| clone.unique);
            (0..clone.map_or(1, |clone| clone.max))
                .map(|number| InstanceKey { resource: resource.name.clone(), number })
        })
    }

    /// Whether `key` is one of [`Catalog::keys`].
    pub(crate) fn has(&self, key: &InstanceKey) -> bool {
        let clone = |at| self.rm.service_of(at).clone.filter(|clone| clone.unique);
        self.resource(&key.resource).is_some_and(|at| key.number < clone(at).map_or(1, |clone| clone.max))
    }

    /// Whether the resource is left to administrators on `node`, so that it may start or stop unnoticed.
    pub(crate) fn is_unmanaged(&self, resource: &str, node: NodeId) -> bool {
        self.is_in_maintenance(node)
            || self.resource(resource).is_some_and(|at| self.rm.resources[at].meta.unmanaged)
    }

    pub(crate) fn is_in_maintenance(&self, node: NodeId) -> bool {
        self.rm.policy.maintenance || self.rm.hosts.iter().any(|host| host.id == node && host.maintenance)
    }

    /// Returns the resources whose instances are notified about each other.
    pub(crate) fn notifying_resources(&self) -> impl Iterator<Item = &str> {
        self.notifying.iter().map(|&resource| self.rm.resources[resource].name.as_str())
    }

    /// Returns the configured timeout of an operation, or its default.
    pub(crate) fn timeout_ms(&self, resource: &str, operation: Operation) -> u64 {
        let Some(at) = self.resource(resource) else { return TIMEOUT_MS };
        let ops = self.rm.resources[at].ops.iter().filter(|op| op.operation == operation);
        ops.filter_map(|op| op.timeout_ms).max().unwrap_or(match (self.rm.service_of(at).tree, operation) {
            (None, _) => TIMEOUT_MS,
            (Some(_), Operation::Monitor) => STATUS_TIMEOUT_MS,
            (Some(_), _) => TREE_TIMEOUT_MS,
        })
    }

    pub(crate) fn digest(&self, resource: &str) -> Option<u32> {
        Some(digest(&self.rm.resources[self.resource(resource)?]))
    }

    pub(crate) fn agent_spec(&self, key: &InstanceKey, me: NodeId) -> Option<AgentSpec> {
        let resource = &self.rm.resources[self.resource(&key.resource).filter(|_| self.has(key))?];
        let service = &self.rm.services[resource.service];
        let ops = |operation| resource.ops.iter().filter(move |op| op.operation == operation);
        let timeout = |operation| self.timeout_ms(&key.resource, operation);
        // Only a monitor detects that a promoted replica has lost its data, so the replica is monitored even without an `op` for
        // that role.
        let inherits_monitor = ["ocf:plinth:drbd", "ocf:linbit:drbd"].contains(&resource.agent.as_str())
            && ops(Operation::Monitor).all(|op| op.role != Role::Promoted);
        let interval = |role| {
            let role = if inherits_monitor { Role::Started } else { role };
            let given = ops(Operation::Monitor).filter(|op| op.role == role).filter_map(|op| op.interval_ms);

            // An interval of 0 disables the monitor.
            given
                .min_by_key(|&ms| (ms == 0, ms))
                .or_else(|| default_interval_ms(resource))
                .filter(|&ms| ms > 0)
        };
        let definition = resource.definition.map(|at| &self.rm.definitions[at]);

        let mut meta = self.meta(service, key, me);
        if resource.agent == ADDRESS_AGENT && self.serves_storage(service) {
            meta.push((crate::manager::agent::PORTAL_META.into(), "true".into()));
        }

        let mut parameters = resource.parameters.clone();
        if self.is_leased_by_default(resource) {
            parameters.push(("lease".into(), "true".into()));
        }

        Some(AgentSpec {
            service: service.name.clone(),
            agent: resource.agent.clone(),
            parameters,
            meta,
            timeouts_ms: [
                Operation::Start,
                Operation::Stop,
                Operation::Monitor,
                Operation::Promote,
                Operation::Demote,
            ]
            .map(timeout),
            intervals_ms: [Role::Started, Role::Promoted].map(interval),
            digest: digest(resource),
            shared: definition.filter(|one| one.uses > 1).map(|one| format!("{}:{}", one.element, one.name)),
            root: self.rm.resources[service.resources.start].name.clone(),
        })
    }

    fn meta(&self, service: &Service, key: &InstanceKey, me: NodeId) -> Vec<(String, String)> {
        let mut meta = vec![("on_node", self.node_name(me)), ("on_node_uuid", me.to_string())];
        if let Some(clone) = service.clone {
            meta.extend([
                ("clone", key.number.to_string()),
                ("clone_max", clone.max.to_string()),
                ("clone_node_max", clone.node_max.to_string()),
                ("globally_unique", clone.unique.to_string()),
            ]);

            meta.extend(clone.notify.then(|| ("notify", true.to_string())));
            if let Some(max) = clone.promoted_max {
                meta.push(("promotable", true.to_string()));
                meta.extend(["promoted_max", "master_max"].map(|name| (name, max.to_string())));
                meta.extend(["promoted_node_max", "master_node_max"].map(|name| (name, 1.to_string())));
            }
        }

        meta.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

/// Returns the default monitor interval. Only rgmanager resources have a default, because Pacemaker does not monitor a resource that
/// has no `op`.
fn default_interval_ms(resource: &Resource) -> Option<u64> {
    resource.definition?;
    match resource.agent.as_str() {
        "service" => None,
        "ip" => Some(20_000),
        "fs" | "clusterfs" | "netfs" | "lvm" => Some(60_000),
        _ => Some(30_000),
    }
}

fn digest(resource: &Resource) -> u32 {
    /// Attributes of a `service` or `vm` that affect only its placement.
    const PLACEMENT_ATTRIBUTES: &[&str] = &[
        "domain",
        "autostart",
        "exclusive",
        "recovery",
        "depend",
        "depend_mode",
        "max_restarts",
        "restart_expire_time",
        "priority",
    ];

    let is_root = resource.definition.is_some() && resource.needs.is_none();
    let mut parameters: Vec<_> = resource
        .parameters
        .iter()
        .filter(|(name, _)| !(is_root && PLACEMENT_ATTRIBUTES.contains(&name.as_str())))
        .collect();

    parameters.shared_sort();
    let strings = parameters.into_iter().flat_map(|(name, value)| [name, value]);
    let add = |sum, word: &String| crc32c::crc32c_append(crc32c::crc32c_append(sum, word.as_bytes()), &[0]);
    strings.fold(add(0, &resource.agent), add)
}

fn compute_constraint_groups(rm: &Rm) -> Vec<usize> {
    fn find_root(parents: &mut [usize], mut at: usize) -> usize {
        while parents[at] != at {
            parents[at] = parents[parents[at]];
            at = parents[at];
        }
        at
    }

    // An exclusive service affects the placement of all others.
    if rm.services.iter().any(|service| service.tree.is_some_and(|tree| tree.exclusive)) {
        return vec![0; rm.services.len()];
    }

    let mut parents: Vec<usize> = (0..rm.services.len()).collect();
    let colocations = rm.colocations.iter().map(|c| (c.resource, c.with));
    let orders = rm.orders.iter().map(|order| (order.needed, order.then.start));
    let stop_orders = rm.stop_orders.iter().map(|order| (order.first.start, order.then.start));
    for (one, other) in colocations.chain(orders).chain(stop_orders) {
        let [one, other] =
            [one, other].map(|resource| find_root(&mut parents, rm.resources[resource].service));
        parents[one.max(other)] = one.min(other);
    }

    (0..parents.len()).map(|service| find_root(&mut parents, service)).collect()
}

/// Returns the grace period without quorum. It covers the time that surviving nodes usually need to regain quorum, so that they
/// keep their services.
fn grace(conf: &ClusterConf) -> Duration {
    let view_changes = Duration::from_millis(conf.timers.dead_after().into()) * 4;
    let disk = conf.quorumd.iter().filter(|quorumd| quorumd.witness.is_none());
    let disk_recovery = disk.map(|quorumd| Duration::from_millis(quorumd.recovery_ms()) + QUORUM_GRACE_MIN);
    disk_recovery
        .chain(conf.cman.two_node.then_some(TWO_NODE_GRACE))
        .fold(QUORUM_GRACE_MIN.max(view_changes), Duration::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_node_clusters_with_power_or_manual_fencing_keep_services_without_quorum() {
        let keeps = |cman: &str, device: &str| {
            let fence = r#"<fence><method name="1"><device name="d"/></method></fence>"#;
            let node = |id| format!(r#"<clusternode name="n{id}" nodeid="{id}">{fence}</clusternode>"#);
            let nodes = node(1) + &node(2);
            let head = r#"<cluster name="c" config_version="1">"#;
            let devices = format!(
                r#"<fencedevices><fencedevice name="d" ipaddr="x" agent="{device}"/></fencedevices>"#
            );

            Catalog::read(&format!("{head}{cman}<clusternodes>{nodes}</clusternodes>{devices}</cluster>"))
                .unwrap()
                .survives_quorum_loss
        };

        let two_node = r#"<cman two_node="1" expected_votes="1"/>"#;
        assert!(keeps(two_node, "fence_apc") && !keeps(two_node, "fence_plinth") && !keeps("", "fence_apc"));
        assert!(keeps(two_node, "fence_manual") && !keeps("", "fence_manual"));
    }

    #[test]
    fn quorum_loss_grace_period_depends_on_cluster_config() {
        let seconds = |more: &str| {
            let nodes = r#"<clusternode name="a" nodeid="1"/><clusternode name="b" nodeid="2"/>"#;
            let head = r#"<cluster name="c" config_version="1"><totem token="500"/>"#;
            let text = format!("{head}{more}<clusternodes>{nodes}</clusternodes></cluster>");
            Catalog::read(&text).unwrap().grace.as_secs()
        };

        assert_eq!([seconds(""), seconds(r#"<quorumd witness="w"/>"#)], [3, 3]);
        assert_eq!(seconds(r#"<cman two_node="1" expected_votes="1"/>"#), 30);
        assert!(seconds(r#"<quorumd label="q" votes="1" interval="2" tko="10"/>"#) > 2 * (10 + 2));
    }
}
