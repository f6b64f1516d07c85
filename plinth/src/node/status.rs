//! What `plinth status` shows.

use std::collections::BTreeMap;

use attach::Attachment;
use initiator_engine::api::{DiskView, Sid};
use serde::{Deserialize, Serialize};
use target_control::summary::Summary;

/// A node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The daemon's version.
    pub version: String,
    /// Its process.
    pub pid: u32,
    /// Its configuration root.
    pub root: String,
    /// Seconds since its start.
    pub uptime_s: u64,
    /// The engines, running or not.
    pub engines: Vec<EngineView>,
    /// The target; none where it does not run.
    pub target: Option<Summary>,
    /// What it does for clusters, as their witness and storage.
    #[serde(default)]
    pub witness: Option<WitnessView>,
    /// Sessions of the initiator.
    pub sessions: Vec<SessionLine>,
    /// Disks of the initiator.
    pub disks: Vec<DiskView>,
    /// NBD exports and images of Ceph that are open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remotes: Vec<remote::View>,
    /// Block devices of the machine.
    pub attachments: Vec<Attachment>,
    /// When and why this node lost what it had from its cluster.
    #[serde(default)]
    pub evicted: Option<Evicted>,
    /// What is not as it should be, and why.
    pub degraded: Vec<String>,
    /// What other parts do, in lines below their names: their own commands tell the rest.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub more: BTreeMap<String, Vec<String>>,
}

/// What is not as it should be: causes stand before what follows from them.
#[derive(Debug, Default)]
pub struct Problems {
    /// What was there is lost.
    pub lost: Vec<String>,
    /// What the configuration wants did not come yet.
    pub missing: Vec<String>,
    /// What has no device to stand on.
    pub without_device: Vec<String>,
}

impl Problems {
    /// All of them.
    pub fn into_lines(self) -> impl Iterator<Item = String> {
        self.lost.into_iter().chain(self.missing).chain(self.without_device)
    }
}

/// The end of a node's life in its cluster, since it was fenced, or the others went on without it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evicted {
    /// The life that ended: `CLUSTER/NODE/INCARNATION/EPOCH`.
    pub life: String,
    /// Seconds since 1970.
    pub unix: u64,
    /// In words.
    pub why: String,
    /// The node is in its cluster again.
    pub back: bool,
}

/// The witness and fence service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessView {
    /// Where it listens.
    pub address: String,
    /// Whose keys it has.
    pub clusters: Vec<ServedCluster>,
    /// Requests that were answered.
    pub requests: u64,
    /// Connections that were refused.
    pub refused: u64,
}

/// A cluster that is served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServedCluster {
    /// Its name.
    pub name: String,
    /// Which of its nodes has the witness's vote.
    pub vote: Option<base::NodeId>,
}

/// An engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EngineView {
    /// Its name.
    pub engine: String,
    /// It runs.
    pub running: bool,
    /// Why it does not, and what would make it run.
    pub why: Option<String>,
}

/// A session, in a line.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionLine {
    /// Its number.
    pub sid: Sid,
    /// The target.
    pub target: String,
    /// The portal.
    pub portal: String,
    /// The kernel's word for its state.
    pub state: String,
    /// The life of this node that it belongs to; none: it was in no cluster.
    #[serde(default)]
    pub life: Option<String>,
    /// Why it is not logged in.
    pub why: Option<String>,
    /// Its disks.
    pub disks: usize,
}

/// A device of the registry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeviceView {
    /// Its name.
    pub name: String,
    /// Other names of it.
    pub aliases: Vec<String>,
    /// Bytes.
    pub size_bytes: u64,
    /// Logical block, bytes.
    pub block_bytes: u32,
    /// Writes are refused.
    pub read_only: bool,
    /// Space can be given back.
    pub discard: bool,
    /// The block device that it is attached as.
    pub attached: Option<std::path::PathBuf>,
    /// Names below /dev/disk that lead there.
    #[serde(default)]
    pub links: Vec<std::path::PathBuf>,
    /// Others that stand on it.
    pub users: Vec<String>,
}
