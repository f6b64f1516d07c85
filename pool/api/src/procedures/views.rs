//! The helper's replies about nodes, disks and alerts.

use std::net::IpAddr;

use pool_catalog::Secret;
use pool_catalog::api::MirrorView;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something cannot work. It stops a setup.
    Error,
    /// Something fails later, for example after a reboot.
    Warning,
    /// A limit that matters only to some users.
    Note,
}

/// A problem that `plinth doctor` reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// The host on which to fix it.
    pub node: String,
    /// The name of the check, such as `ports`.
    pub check: String,
    /// What is wrong.
    pub problem: String,
    /// What to do.
    pub fix: String,
}

/// The result of `plinth doctor`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DoctorReport {
    /// The hosts that were checked.
    pub nodes: Vec<String>,
    /// The problems, worst first.
    pub findings: Vec<Finding>,
}

/// The nodes that a pool can use.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeList {
    /// The node that has received the request, and then the other nodes of its cluster.
    pub items: Vec<Node>,
    /// Other names in /etc/hosts. They were not contacted.
    pub suggestions: Vec<String>,
}

/// A host, with what it offers to a pool.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Whether it has received the request.
    pub local: bool,
    /// Whether it is a node of that node's cluster.
    pub member: bool,
    /// Its release of Plinth.
    pub version: Option<String>,
    /// Why it could not be examined. Its lists are then empty, and `findings` has the fix.
    pub error: Option<String>,
    /// Its disks and partitions, and the files and links in /var/lib/plinth/disks.
    pub disks: Vec<NodeDisk>,
    /// Its addresses, except loopback, link-local and floating ones.
    pub networks: Vec<NodeNetwork>,
    /// Its own problems.
    pub findings: Vec<Finding>,
}

/// A disk of a node.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeDisk {
    /// What requests call it. If the hardware has an identifier, this stays the same after a reboot.
    pub id: String,
    /// Its current name, unless it is missing.
    pub path: Option<String>,
    /// Its size, unless it is missing.
    pub size_bytes: Option<u64>,
    /// Its model.
    pub model: Option<String>,
    /// Its serial number.
    pub serial: Option<String>,
    /// Whether a pool can use it.
    pub state: NodeDiskState,
    /// The pool or replica that it belongs to.
    pub pool: Option<String>,
    /// What uses it, what it contains, or why it is unreadable.
    pub uses: Vec<String>,
}

/// Whether a pool can use a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeDiskState {
    /// It is unused, and its start and end are empty.
    Free,
    /// It is unused, but needs `overwrite`.
    HasData,
    /// Plinth or the host uses it.
    InUse,
    /// It is too small for a pool.
    TooSmall,
    /// Reading it has failed.
    Unreadable,
    /// The node has recorded it, but it is not present.
    Missing,
}

/// An address of a node.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeNetwork {
    /// The interface.
    pub interface: String,
    /// The address.
    pub address: IpAddr,
    /// The length of its subnet's prefix.
    pub prefix: u8,
    /// The interface's MTU.
    pub mtu: u32,
}

/// One node's copy of one of a pool's disks.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PoolDisk {
    /// The pool.
    pub pool: String,
    /// The node. For a shared disk, it is the one that serves the pool.
    pub node: String,
    /// The disk's number in the pool.
    pub index: usize,
    /// Its path in the configuration.
    pub path: String,
    /// The part of it that the pool uses.
    pub size_bytes: Option<u64>,
    /// Its condition.
    pub state: PoolDiskState,
    /// The progress of a resync or replacement, from 0 to 1.
    pub ratio: Option<f64>,
}

/// The condition of a pool's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolDiskState {
    /// It has the current data.
    Ok,
    /// Data is being copied to it, or on a single node, from it to its replacement.
    Syncing,
    /// It lacks data, and is not receiving any.
    Outdated,
    /// It has failed or is detached.
    Failed,
    /// Its node is disconnected, or the pool is offline.
    Unknown,
}

/// An unused disk that holds a part of a pool.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ImportablePool {
    /// The pool's name.
    pub name: String,
    /// The pool's UUID.
    pub uuid: String,
    /// The disk.
    pub disk: String,
    /// The pool's format.
    pub format: u32,
    /// The disk's number in the pool.
    pub index: usize,
    /// The number of disks that the pool has.
    pub disk_count: usize,
    /// How current the disk is: `only`, `shared`, `newest`, `maybe_stale`, `stale` or `incomplete`.
    #[schemars(with = "String")]
    pub copy: crate::operations::CopyState,
    /// The node that has served the pool last, as far as this disk knows.
    pub node: Option<String>,
    /// Of two copies, the one with the higher number was served later.
    pub generation: Option<u64>,
}

/// A mirror's destination.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AcceptedMirror {
    /// The key that the source needs.
    pub key: Secret,
    /// The mirror.
    pub mirror: MirrorView,
}

/// Where the nodes send their alerts.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertDestinations {
    /// The destinations.
    pub items: Vec<AlertDestination>,
    /// Invalid lines, and the nodes that could not be reached.
    pub problems: Vec<String>,
}

/// A webhook or script.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AlertDestination {
    /// Its ID.
    pub id: String,
    /// How alerts reach it.
    pub kind: AlertDestinationKind,
    /// The host of its URL, the recipients and their mail server, or the script's path.
    pub name: String,
    /// The nodes that send to it.
    pub nodes: Vec<String>,
}

/// How alerts reach a destination.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AlertDestinationKind {
    /// In a POST request.
    Webhook,
    /// By e-mail.
    Email,
    /// On a program's standard input.
    Script,
}

/// The result of sending a test alert from every node.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertTest {
    /// The alerts that were accepted, as `NODE: DESTINATION`.
    pub sent: Vec<String>,
    /// The errors.
    pub failures: Vec<String>,
}
