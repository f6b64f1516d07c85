//! What the parts of this node have said last, in their own types.

use std::collections::BTreeMap;

use base::NodeId;
use ha_node::api::{Cluster, FenceDomain};
use initiator_engine::api::DiskView;
use serde::{Deserialize, Serialize};

use crate::api;

/// None: nothing was heard yet, or the node has no such part.
#[derive(Default)]
pub struct Facts {
    /// What cluster.conf calls this machine.
    pub name: Option<String>,
    pub status: Option<Status>,
    pub view: Option<View>,
    /// When each node came that was seen as a member, the last time; seconds since 1970.
    pub came: BTreeMap<NodeId, u64>,
    pub services: Option<ha_manager::api::Status>,
    /// Nodes in standby, by that `config_version`.
    pub drained: (u64, Vec<String>),
    /// The service of each resource.
    pub owners: BTreeMap<String, String>,
    pub places: BTreeMap<String, ha_manager::api::Explained>,
    pub locks: Vec<ha_locks::api::Explained>,
    pub replicas: Vec<replicator_engine::api::Resource>,
    pub active: Vec<clvm_engine::api::Active>,
    pub groups: Vec<Group>,
    pub mounts: Option<Vec<gfs2_fs::api::Mount>>,
    pub targets: Option<Vec<ServedTarget>>,
    pub disks: Option<Vec<DiskView>>,
    pub balancers: Option<Vec<lvs_engine::api::ServiceReport>>,
}

impl Facts {
    /// Why reading this node's disks could take for ever. The daemon would wait on, and for one more question each time.
    pub fn why_disks_wait(&self) -> Option<String> {
        let lost = self.disks.iter().flatten().find(|disk| !disk.paths.iter().any(|path| path.is_usable()));
        let suspended = self.replicas.iter().flat_map(|r| &r.volumes).find(|volume| volume.waits());
        let device = lost.map(|disk| &disk.device).or(suspended.map(|volume| &volume.device))?;
        Some(format!("requests to {device} wait"))
    }
}

/// The cluster, as this node sees it.
#[derive(Clone)]
pub struct View {
    pub cluster: Cluster,
    pub fencing: FenceDomain,
}

impl View {
    pub fn name_of(&self, id: NodeId) -> String {
        let known = self.cluster.nodes.iter().find(|node| node.id == id);
        known.map_or_else(|| format!("node {id}"), |node| node.name.clone())
    }
}

/// Of what `plinth status` shows.
#[derive(Deserialize)]
pub struct Status {
    pub uptime_s: u64,
    pub engines: Vec<Engine>,
    pub sessions: Vec<Session>,
    pub degraded: Vec<String>,
}

#[derive(Deserialize)]
pub struct Engine {
    pub engine: String,
    pub running: bool,
}

#[derive(Deserialize)]
pub struct Session {
    pub sid: initiator_engine::api::Sid,
    pub target: String,
}

/// A volume group. Two machines may each have one of the same name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub uuid: String,
    pub group: api::VolumeGroup,
}

/// A target of this machine, and what its units have done.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServedTarget {
    /// Name, portals, units and sessions.
    pub target: api::Target,
    /// Read, and written.
    pub bytes: [u64; 2],
    /// The commands that did it.
    pub commands: [u64; 2],
    /// What these took together.
    pub nanoseconds: [u64; 2],
}
