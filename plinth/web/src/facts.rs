//! The latest replies from this node's subsystems, in their own types.

use std::collections::BTreeMap;

use base::NodeId;
use ha_cluster::node::api::{ClusterStatus, FenceDomain};
use initiator_api::DiskView;
use serde::{Deserialize, Serialize};

use crate::api;

/// The latest reply of each subsystem. An optional field is `None` if no reply has arrived yet, or the node has no such subsystem.
#[derive(Default)]
pub struct NodeFacts {
    /// This host's name in cluster.conf.
    pub name: Option<String>,
    pub status: Option<StatusSummary>,
    pub view: Option<ClusterFacts>,
    /// When each node that has been seen as a member last joined, as a Unix timestamp.
    pub last_joined: BTreeMap<NodeId, u64>,
    pub services: Option<ha_services::manager::api::ManagerStatus>,
    /// A `config_version`, and the nodes that it puts in standby.
    pub drained: (u64, Vec<String>),
    /// The service of each resource.
    pub service_by_resource: BTreeMap<String, String>,
    pub placements: BTreeMap<String, ha_services::manager::api::ExplainReply>,
    pub locks: Vec<ha_api::locks::LockspaceWaits>,
    pub replicas: Vec<replicator_api::ResourceStatus>,
    pub active: Vec<clvm_api::ActiveVolume>,
    pub groups: Vec<IdentifiedGroup>,
    pub mounts: Option<Vec<gfs2_api::MountStatus>>,
    pub targets: Option<Vec<ServedTarget>>,
    pub disks: Option<Vec<DiskView>>,
    pub balancers: Option<Vec<lvs_api::ServiceReport>>,
}

impl NodeFacts {
    /// Returns the reason if a read from this node's disks could block indefinitely. Each attempted read would then leave another
    /// request blocked in the daemon.
    pub fn disk_read_block_reason(&self) -> Option<String> {
        let unreachable_disk =
            self.disks.iter().flatten().find(|disk| !disk.paths.iter().any(|path| path.is_usable()));
        let suspended = self.replicas.iter().flat_map(|r| &r.volumes).find(|volume| volume.is_io_suspended());
        let device = unreachable_disk.map(|disk| &disk.device).or(suspended.map(|volume| &volume.device))?;

        Some(format!("I/O to {device} is blocked"))
    }
}

/// A host's relationship to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HostRole {
    Node,
    /// Not in a cluster, but serves this one.
    Storage,
    Standalone,
}

impl HostRole {
    /// The value of [`api::Machine::role`], which is text because later releases may add values.
    pub fn name(self) -> &'static str {
        match self {
            HostRole::Node => "node",
            HostRole::Storage => "storage",
            HostRole::Standalone => "alone",
        }
    }
}

/// The cluster's membership and fencing state, as this node sees it.
#[derive(Clone)]
pub struct ClusterFacts {
    pub cluster: ClusterStatus,
    pub fencing: FenceDomain,
}

impl ClusterFacts {
    pub fn name_of(&self, id: NodeId) -> String {
        let found = self.cluster.nodes.iter().find(|node| node.id == id);
        found.map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }
}

/// The fields that the UI needs from `plinth status`.
#[derive(Serialize, Deserialize)]
pub struct StatusSummary {
    pub uptime_s: u64,
    pub engines: Vec<EngineStatus>,
    pub sessions: Vec<SessionSummary>,
    pub degraded: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct EngineStatus {
    pub engine: String,
    pub running: bool,
}

#[derive(Serialize, Deserialize)]
pub struct SessionSummary {
    pub sid: initiator_api::Sid,
    pub target: String,
}

/// A volume group with its UUID, because two hosts may have different groups with the same name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IdentifiedGroup {
    pub uuid: String,
    pub group: api::VolumeGroup,
}

/// A target on this host, with the I/O counters of its LUNs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServedTarget {
    /// The target's name, portals, LUNs and sessions.
    pub target: api::Target,
    /// The bytes read and written.
    pub bytes: [u64; 2],
    /// The number of read and write commands.
    pub commands: [u64; 2],
    /// The total latency of the read and write commands.
    pub nanoseconds: [u64; 2],
}
