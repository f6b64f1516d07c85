//! Works out which fence covers each resource, and how long a node needs to stop those that no fence covers.
//!
//! A power switch stops everything. A storage fence stops only the writes that reach that storage, so the rest must end with the
//! node's lease:
//!
//! ```text
//!   failed node:  lease expires ── tolerance ──▶ its guard stops the resources ── stop time ──▶ or resets the host
//!   other nodes:      Fenced ───── tolerance ─────────────────────────────────── stop time ── margin ──▶ start them
//! ```
//!
//! No fence device runs before the lease has expired, so the second line ends after the first.

use std::collections::BTreeMap;
use std::time::Duration;

use ha_conf::rm::{Operation, Resource};
use serde::{Deserialize, Serialize};

use crate::manager::agent::AgentCall;
use crate::manager::catalog::{ADDRESS_AGENT, Catalog};

/// The stop time of resources without configured timeouts.
const STOP_TIME_MIN: Duration = Duration::from_secs(10);
/// Covers the guard's poll interval, and clock drift.
const TAKEOVER_MARGIN: Duration = Duration::from_secs(1);
/// How long the kernel may keep a leased address after the node's lease has expired.
const ADDRESS_EXPIRY: Duration = Duration::from_secs(5);
/// The agent of a target's LUN, without its provider.
const LUN_AGENT: &str = "iSCSILogicalUnit";

/// The resources whose disks a node's fence devices reach, each with the digest of its parameters.
pub(crate) type ReachedDisks = BTreeMap<String, u32>;

/// What ends a resource on a node that a storage fence has left running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// Nothing has to: the daemon serves it only while it has a lease, or several nodes may run it.
    Safe,
    /// The kernel removes this address when its lifetime is not renewed.
    LeasedAddress,
    /// The storage fence if it reaches the resource's disks, and otherwise the guard.
    Disk,
    /// The guard.
    Guard,
}

/// What a node's guard does if the node's lease is not renewed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardPlan {
    /// How long after the lease's expiry the guard acts.
    pub tolerance_ms: u64,
    /// The sequences, which run concurrently.
    pub sequences: Vec<StopSequence>,
}

impl base::stored::Stored for GuardPlan {
    const VERSION: u32 = 1;
}

/// The calls that stop the guarded resources of one constraint group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopSequence {
    /// How long after the end of the tolerance all calls must have succeeded.
    pub limit_ms: u64,
    /// The calls, in order.
    pub calls: Vec<AgentCall>,
}

fn parameter<'a>(parameters: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let matching = parameters.iter().filter(|(key, _)| key == name);
    matching.map(|(_, value)| value.trim()).rfind(|value| !value.is_empty())
}

/// The agent's name without its provider, if the agent is Plinth's or a stock one. Otherwise the empty string.
fn known_agent(agent: &str) -> &str {
    let providers = ["ocf:plinth:", "ocf:heartbeat:", "ocf:pacemaker:", "ocf:linbit:"];
    let name = providers.iter().find_map(|provider| agent.strip_prefix(provider));

    name.unwrap_or(if agent.contains(':') { "" } else { agent })
}

/// Whether the agent of a target or a LUN manages the daemon's own target.
fn is_built_in(agent: &str, parameters: &[(String, String)]) -> bool {
    agent.starts_with("ocf:plinth:")
        || parameter(parameters, "implementation").is_none_or(|name| name == "tgt")
}

impl AgentCall {
    /// Whether the call is for a LUN that the daemon itself serves, so that no other process can stop it.
    pub fn is_for_built_in_lun(&self) -> bool {
        known_agent(&self.agent) == LUN_AGENT && is_built_in(&self.agent, &self.parameters)
    }
}

/// The coverage of a resource that writes to the disk in its parameter `name`.
fn disk_coverage(resource: &Resource, name: &str) -> Coverage {
    let is_replica = parameter(&resource.parameters, name).is_some_and(|disk| disk.starts_with("/dev/drbd"));

    if is_replica { Coverage::Safe } else { Coverage::Disk }
}

fn file_system_coverage(resource: &Resource) -> Coverage {
    const SHARED_TYPES: [&str; 8] = ["gfs2", "fuse.gfs2", "nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs"];

    let is_shared =
        parameter(&resource.parameters, "fstype").is_some_and(|kind| SHARED_TYPES.contains(&kind));

    if is_shared { Coverage::Safe } else { disk_coverage(resource, "device") }
}

impl Catalog {
    /// Whether `resource` is a portal that gets a lease although it has no `lease` parameter. Otherwise its target's failover would
    /// have to wait for the guard.
    pub(crate) fn is_leased_by_default(&self, resource: &Resource) -> bool {
        resource.agent == ADDRESS_AGENT
            && !self.self_fencing.nodes.is_empty()
            && parameter(&resource.parameters, "lease").is_none()
            && self.serves_storage(&self.rm.services[resource.service])
    }

    pub(crate) fn coverage(&self, resource: &Resource) -> Coverage {
        let service = &self.rm.services[resource.service];
        let runs_everywhere = service.clone.is_some_and(|clone| {
            !clone.unique && clone.promoted_max.is_none() && clone.max >= self.rm.hosts.len()
        });
        let is_leased = [ADDRESS_AGENT, "ip"].contains(&resource.agent.as_str())
            && parameter(&resource.parameters, "lease").and_then(base::parse_bool) == Some(true);

        match known_agent(&resource.agent) {
            _ if runs_everywhere || self.is_leased_by_default(resource) => Coverage::Safe,
            _ if is_leased && self.serves_storage(service) => Coverage::Safe,
            _ if is_leased => Coverage::LeasedAddress,
            "service" | "pool" | "drbd" | "LVS" | "controld" | "lvmlockd" | "clvm" | "portblock"
            | "netfs" | "clusterfs" => Coverage::Safe,
            "iSCSITarget" if is_built_in(&resource.agent, &resource.parameters) => Coverage::Safe,
            LUN_AGENT if is_built_in(&resource.agent, &resource.parameters) => {
                disk_coverage(resource, "path")
            }
            "Filesystem" | "fs" => file_system_coverage(resource),
            "LVM-activate" | "LVM" | "lvm" => Coverage::Disk,
            _ => Coverage::Guard,
        }
    }

    /// Whether the guard of a node that has reported `reached` stops the resource.
    pub(crate) fn is_guarded(&self, resource: &Resource, reached: &ReachedDisks) -> bool {
        match self.coverage(resource) {
            Coverage::Safe | Coverage::LeasedAddress => false,
            Coverage::Disk => reached.get(&resource.name).copied() != self.digest(&resource.name),
            Coverage::Guard => true,
        }
    }

    /// Returns how long the guard may take to stop a constraint group: the sum of the configured timeouts. Addresses do not count,
    /// because removing one takes no time.
    pub(crate) fn stop_time(&self, constraint_group: usize, reached: &ReachedDisks) -> Duration {
        let timeout_ms = |resource: &Resource| {
            [Operation::Demote, Operation::Stop].map(|operation| {
                let ops = resource.ops.iter().filter(|op| op.operation == operation);
                ops.filter_map(|op| op.timeout_ms).max().unwrap_or_default()
            })
        };

        let guarded = self.rm.resources.iter().filter(|resource| {
            self.constraint_group(resource.service) == constraint_group
                && !matches!(known_agent(&resource.agent), "IPaddr2" | "ip")
                && self.is_guarded(resource, reached)
        });

        STOP_TIME_MIN.max(Duration::from_millis(guarded.flat_map(timeout_ms).fold(0, u64::saturating_add)))
    }

    /// Returns how long after a storage fence the resource may still be running, or `None` if that does not matter.
    pub(crate) fn takeover_delay(&self, resource: &Resource, reached: &ReachedDisks) -> Option<Duration> {
        if self.coverage(resource) == Coverage::LeasedAddress {
            return Some(ADDRESS_EXPIRY);
        }

        self.is_guarded(resource, reached).then(|| {
            let stop_time = self.stop_time(self.constraint_group(resource.service), reached);
            self.self_fencing.tolerance + stop_time + TAKEOVER_MARGIN
        })
    }
}
