//! A pool's records. They are stored with postcard, so a new field needs a new [`Change`](crate::Change) variant and a new
//! journal version, or an [`Extension`](crate::Extension).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Retention;

/// A volume's rate limits, over all of its hosts. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    /// Reads and writes per second.
    pub iops: u64,
    /// Bytes read and written per second.
    pub bytes_per_second: u64,
}

/// A thin volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The random part of its SCSI identity, which never changes.
    pub id: u64,
    /// Its device in the thin pool. A rollback replaces the device.
    pub device: u32,
    /// Its size.
    pub size_bytes: u64,
    /// The creation time, in Unix seconds.
    pub created: u64,
    /// What it was cloned from, as `VOLUME` or `VOLUME@SNAPSHOT`.
    pub source: Option<String>,
    /// Its rate limits.
    pub limits: Limits,
    /// The LUN of the mappings that [`VolumeExtras::luns`] does not list.
    pub lun: u16,
    /// The hosts and groups that see it, each with whether its access is read-only.
    pub mappings: BTreeMap<String, bool>,
    /// These are stored as a [`Change::VolumeExtras`](crate::Change::VolumeExtras) after the record, unless they have their defaults.
    #[serde(skip)]
    pub extras: VolumeExtras,
    /// What hosts see instead of the identity that its ID gives it. This is stored as a further record.
    #[serde(skip)]
    pub identity: Option<ScsiIdentity>,
}

/// How hosts recognize a disk that a volume has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScsiIdentity {
    /// Its NAA designator, in lowercase hexadecimal.
    pub wwn: String,
    /// Its serial number, which is empty if it had none.
    pub serial: String,
}

/// The properties of a volume that need format 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeExtras {
    /// The LUNs of the mappings that do not have [`Volume::lun`].
    pub luns: BTreeMap<String, u16>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// It has held data at some time. This can lag behind the first write, so also check its allocation.
    pub was_written: bool,
    /// It reports no write cache, so hosts send no flushes.
    pub is_write_through: bool,
}

/// What an initiator's device for a LUN refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunBinding {
    /// The volume's ID, or `None` if a rollback has replaced the contents that the initiator knows.
    pub volume: Option<u64>,
    /// The transaction that last gave the initiator access.
    pub sequence: u64,
}

/// A point-in-time copy of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Its device in the thin pool.
    pub device: u32,
    /// The volume's size at the time.
    pub size_bytes: u64,
    /// The creation time, in Unix seconds.
    pub created: u64,
    /// The transaction that created it. Unlike the time, this never decreases.
    pub sequence: u64,
    /// The schedule that created it, and may delete it.
    pub schedule: Option<String>,
    /// The Unix time before which it cannot be deleted. This is stored as a further record, unless it is 0.
    #[serde(skip)]
    pub locked_until: u64,
}

/// A secret that is hidden in logs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A client of the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// Its iSCSI names or NQNs, in lowercase.
    pub initiators: BTreeSet<String>,
    /// Its groups. A group exists while it has a member.
    pub groups: BTreeSet<String>,
    /// Its CHAP secret. The CHAP user is the host's name.
    pub secret: Option<Secret>,
}

/// Periodic atomic snapshots of some volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// The volumes.
    pub volumes: BTreeSet<String>,
    /// The interval. Runs are due at its multiples in Unix time.
    pub every_seconds: u64,
    /// How many of the latest snapshots of each volume are retained.
    pub keep: u32,
    /// The time of the last run, or of the schedule's creation.
    pub last_run: u64,
    /// Which older snapshots are retained. This is stored as a further record, unless it is empty.
    #[serde(skip)]
    pub retention: Retention,
}

/// A protection group: volumes that belong together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// Its volumes. It ends with the last one.
    pub volumes: BTreeSet<String>,
    /// The schedules that follow it.
    pub schedules: BTreeSet<String>,
    /// The mirrors that follow it.
    pub mirrors: BTreeSet<String>,
}

/// What an API token may do. Each role includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Lists pools, volumes, snapshots, schedules and hosts.
    Viewer,
    /// Releases stale LUNs. This is for the CSI driver on a Kubernetes node.
    Node,
    /// Changes volumes, mappings, snapshots and schedules.
    Operator,
    /// Changes hosts and tokens, and reads the audit log.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Viewer => "viewer",
            Role::Node => "node",
            Role::Operator => "operator",
            Role::Admin => "admin",
        })
    }
}

/// An API token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The token's SHA-256 digest.
    pub digest: [u8; 32],
    /// Its role.
    pub role: Role,
}

/// Where, for what and how long a token is valid. By default, it is valid without limits, but only in the pools that store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenScope {
    /// New pools get the token.
    pub is_cluster_wide: bool,
    /// It may do what a superuser of the web UI may do.
    pub is_superuser: bool,
    /// It may use only the objects whose names start with this.
    pub prefix: Option<String>,
    /// The Unix time from which it is refused.
    pub expires: Option<u64>,
}

impl TokenScope {
    /// Whether the token is valid for everything in the cluster that its role permits.
    pub fn is_unrestricted(&self) -> bool {
        self.is_cluster_wide && self.prefix.is_none()
    }
}

/// A change that someone made to the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditEntry {
    /// The number of the transaction.
    pub sequence: u64,
    /// The time, in Unix seconds.
    pub time: u64,
    /// Who made the change.
    pub caller: String,
    /// What was changed.
    pub action: String,
}

/// The sector sizes that hosts see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SectorSizes {
    /// The unit in which hosts address the volume.
    pub logical_bytes: u32,
    /// The unit to which hosts align their writes.
    pub physical_bytes: u32,
}

impl SectorSizes {
    /// The sizes of a new volume, which every kind of host accepts.
    pub const DEFAULT: SectorSizes = SectorSizes { logical_bytes: 512, physical_bytes: 4096 };

    /// The default physical size with another logical one.
    pub fn with_logical(logical_bytes: u32) -> SectorSizes {
        SectorSizes { logical_bytes, ..SectorSizes::DEFAULT }
    }
}

/// The removal of a disk. It lasts until the nodes' configuration no longer lists the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRemoval {
    /// The UUID of the disk's physical volume. The labels list it until its data has been moved.
    pub member: String,
    /// The disk or replicated device, as the nodes' configuration names it.
    pub device: String,
    /// Why it has failed.
    pub error: Option<String>,
}
