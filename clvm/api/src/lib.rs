//! The node daemon's control socket operations for volume groups.
//!
//! To change a VG, a command takes the VG lock, reads the metadata, and sends the complete new metadata to the daemon
//! ([`Commit`]). The daemon writes it and swaps the tables of the active volumes in one step. A command that dies midway
//! therefore cannot leave a volume mapped to another volume's extents.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod helper;
pub mod store;

use std::collections::BTreeMap;

use runtime::control::{self, Done, FailureKind};
use serde::{Deserialize, Serialize};

control::operations! {
    /// Lists the devices in the registry.
    ListDevices = "volumes.devices": () => Vec<CandidateDevice>;
    /// Reads from a device. The request has no data, and the reply contains it.
    ReadDevice = "volumes.read": DeviceRange => DeviceRange;
    /// Writes to a device durably.
    WriteDevice = "volumes.write": DeviceRange => Done;
    /// Writes a changed VG to its devices and applies it to its active volumes. Returns the warnings.
    Commit = "volumes.commit": CommitRequest => Vec<String>;
    /// Like [`Commit`], but also zeroes the start of new metadata volumes once the change has passed its checks.
    CommitZeroing = "volumes.commit-zeroing": ZeroingCommit => Vec<String>;
    /// Returns the names of the devices that active volumes use, by PV UUID.
    ListOpenPvs = "volumes.open-pvs": () => BTreeMap<String, String>;
    /// Activates volumes.
    Activate = "volumes.activate": ActivateRequest => Done;
    /// Deactivates volumes. Returns the devices that are no longer active or awaiting activation.
    Deactivate = "volumes.deactivate": DeactivateRequest => Vec<String>;
    /// Announces all active volumes again, so that their missing device nodes and links are recreated.
    AnnounceDevices = "volumes.announce": () => Done;
    /// Starts comparing the images of an active raid.
    StartScrub = "volumes.scrub": ScrubRequest => Done;
    /// Lists the active volumes and their underlying LVs.
    ListVolumes = "volumes.list": () => Vec<ActiveVolume>;
    /// Returns how long this node has been suspended in its cluster, in milliseconds. Returns null if the node is not suspended
    /// or not in a cluster.
    SuspendedMillis = "volumes.suspended": () => Option<u64>;
    /// Returns whether the volume engine has joined a cluster, or false if the node is not in one. Waits if the node is about to
    /// join, and fails if the cluster has no quorum.
    AwaitCluster = "volumes.meet": () => bool;
    /// Returns the names of the devices that underlie a volume, or null if the volume is not active. The request holds the VG and LV
    /// names.
    ListUnderlyingDevices = "volumes.below": (String, String) => Option<Vec<String>>;
}

/// The volume engine refused the request.
pub const REFUSED: FailureKind = FailureKind::new("volumes");

/// The maximum size of one [`ReadDevice`] or [`WriteDevice`].
pub const DEVICE_IO_BYTES_MAX: u64 = 1 << 20;

/// A device that may be a PV.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CandidateDevice {
    /// The device's name in the registry.
    pub name: String,
    /// The device's size.
    pub size_bytes: u64,
    /// The logical block size, which is the smallest write.
    pub block_bytes: u32,
    /// Why scans currently skip the device, for example because it is a secondary replica or a failed disk.
    #[serde(rename = "passed_over")]
    pub skip_reason: Option<String>,
    /// Another device is stacked on this one, so its contents must not be treated as a PV. Such a device may be a file or a
    /// kernel device that is not in the registry.
    #[serde(default)]
    #[serde(rename = "is_below")]
    pub is_underlying: bool,
}

/// A byte range of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRange {
    /// The device's name.
    pub device: String,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub bytes: u64,
    /// The data, hex-encoded.
    #[serde(default)]
    pub data: String,
}

/// A change that creates raid logs, pool metadata or snapshot stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZeroingCommit {
    /// The change.
    pub commit: CommitRequest,
    /// The names of the new volumes whose start must be zeroed.
    pub zero: Vec<String>,
}

/// A request to write new metadata for a VG.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitRequest {
    /// The VG's UUID.
    pub group: String,
    /// The seqno that the change is based on, or 0 for a new VG. If the VG's seqno differs, another change came first and nothing
    /// is written.
    pub from: u32,
    /// The complete metadata text.
    pub text: String,
    /// The device of each PV, by PV UUID: a name in the registry, or a path.
    pub devices: BTreeMap<String, String>,
    /// If the change starts a merge into an origin that is in use, defer the merge until the origin's next activation. Without this
    /// flag, or if the origin's users could outlive a failover, such a change is refused.
    #[serde(default)]
    pub may_defer_merge: bool,
}

/// A request to scrub a raid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubRequest {
    /// The VG's name.
    pub group: String,
    /// The raid's name.
    pub volume: String,
    /// Repair the differences, instead of only counting them.
    pub repair: bool,
}

/// The status of a raid's running or last scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// The scrub repairs the differences.
    pub repair: bool,
    /// The progress in hundredths of a percent, or `None` if the scrub has ended.
    pub progress: Option<u32>,
    /// The number of sectors that differed between the images, or were unreadable.
    pub mismatches: u64,
}

/// A request to activate volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivateRequest {
    /// The VG's name.
    pub group: String,
    /// The names of the volumes.
    pub volumes: Vec<String>,
    /// The device of each PV, as in [`CommitRequest`].
    pub devices: BTreeMap<String, String>,
    /// Activate even if PVs are missing. Reads of the missing parts fail.
    pub partial: bool,
    /// Activate a raid with missing images, as long as enough remain.
    pub degraded: bool,
    /// The nodes on which to activate the volumes, if the VG is clustered.
    #[serde(default)]
    #[serde(rename = "share")]
    pub cluster_activation: ClusterActivation,
    /// The volumes to activate read-only. If `None`, `activation/read_only_volume_list` in the daemon's lvm.conf selects them.
    #[serde(default)]
    pub read_only: Option<Vec<String>>,
}

/// The activation mode of a volume in a clustered VG.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClusterActivation {
    /// `-ay`: on all nodes, or exclusively on this node if the volume's type cannot be shared.
    #[default]
    #[serde(rename = "usual")]
    Automatic,
    /// `-aey`: exclusively on this node.
    Exclusive,
    /// `-asy`: on all nodes.
    Shared,
    /// `-aly`: on this node, without excluding others.
    Local,
    /// `--refresh`: on the nodes where the volume is already active.
    Same,
}

/// A request to deactivate volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeactivateRequest {
    /// The VG's name.
    pub group: String,
    /// The names of the volumes. Empty means all volumes.
    pub volumes: Vec<String>,
    /// `-aln`: only on this node, even if the VG is clustered.
    #[serde(default)]
    pub is_local: bool,
    /// The requester cannot find the VG or may not access it. If this host no longer owns the VG, all of its volumes are
    /// deactivated, and nothing is written for them.
    #[serde(default)]
    #[serde(rename = "is_lost")]
    pub is_vg_inaccessible: bool,
}

/// The status of an active volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveVolume {
    /// The VG's name.
    pub group: String,
    /// The VG's UUID.
    pub group_uuid: String,
    /// The volume's name. Its device is `/dev/GROUP/NAME`.
    pub name: String,
    /// The volume's UUID.
    pub uuid: String,
    /// The volume may also be active on other nodes.
    #[serde(default)]
    pub is_shared: bool,
    /// A description of each user that has the volume open.
    pub users: Vec<String>,
    /// The LVs that are built on this LV. Empty if this LV has a device of its own.
    #[serde(default)]
    pub upper_volumes: Vec<String>,
    /// The sync progress of a raid, a mirror or a move, in hundredths of a percent.
    pub sync: Option<u32>,
    /// The positions of the images that hold all data.
    #[serde(default)]
    pub current_images: Option<Vec<usize>>,
    /// How full a snapshot store or a pool is, or how much of a thin volume is allocated, in hundredths of a percent.
    pub data: Option<u32>,
    /// The number of bytes used in a snapshot store.
    #[serde(default)]
    #[serde(rename = "held_bytes")]
    pub used_bytes: Option<u64>,
    /// How full a pool's metadata is, in hundredths of a percent.
    pub metadata: Option<u32>,
    /// A health problem, such as `snapshot is invalid` or `image 1 is missing`.
    #[serde(rename = "trouble")]
    pub problem: Option<String>,
    /// The kind of `problem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble_kind")]
    pub health_problem_kind: Option<ProblemKind>,
    /// A description of the autoextend policy that applies to a pool.
    #[serde(default)]
    #[serde(rename = "outlook")]
    pub autoextend_summary: Option<String>,
    /// The running or last scrub of a raid since its activation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<ScrubStatus>,
    /// A snapshot will be merged into this volume at its next activation.
    #[serde(default)]
    pub is_merge_deferred: bool,
    /// The size and the logical block size of the volume's device in bytes, if the volume has a device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device_bytes: Option<(u64, u32)>,
    /// The state of a thin pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<ActivePoolStatus>,
}

/// The state of an active thin pool, which can differ from the VG metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivePoolStatus {
    /// The transaction ID in the pool's own metadata.
    pub transaction_id: u64,
    /// The IDs of the pool's thin devices.
    pub device_ids: Vec<u32>,
    /// The discards mode in effect. `passdown` becomes `nopassdown` if the data volume does not support discards.
    pub discards: String,
}

/// The kind of an active volume's health problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// A PV or a raid image is missing.
    Missing,
    /// The snapshot is invalid.
    InvalidSnapshot,
    /// The thin pool has run out of data or metadata space.
    PoolFull,
    /// The volume is active on this node, but its cluster reservation could not be taken.
    #[serde(rename = "contested")]
    ReservationConflict,
    /// Any other problem, including a kind that a later release has added.
    #[serde(other)]
    Other,
}

#[cfg(test)]
mod tests {
    use serde::de::IntoDeserializer;
    use serde::de::value::Error;

    use super::*;

    #[test]
    fn unknown_kind_is_accepted() {
        let parsed: Result<_, Error> = ProblemKind::deserialize("added_later".into_deserializer());
        assert_eq!(parsed, Ok(ProblemKind::Other));
    }
}
