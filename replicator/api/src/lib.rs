//! The replicator's control socket operations, and its status and events as serializable data.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod guard;

use std::fmt;
use std::time::Duration;

use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role};
use runtime::control::FailureKind;
use serde::{Deserialize, Serialize};

/// The replicator's control socket operations.
pub mod op {
    use replicator_formats::conf::request::{ReplicatorReply, ReplicatorRequest};

    use super::{
        DiffRequest, DivergedWrites, DivergenceSnapshots, DropSnapshotRequest, EventBatch, EventsRequest,
        ResourceStatus,
    };

    runtime::control::operations! {
        /// Runs a drbdsetup command.
        Request = "replicator.request": ReplicatorRequest => ReplicatorReply;
        /// Returns all resources. It is read-only and reveals no secrets.
        View = "replicator.view": () => Vec<ResourceStatus>;
        /// Returns events, immediately or as soon as there are any. It is read-only.
        Events = "replicator.events": EventsRequest => EventBatch;
        /// Returns the diverged writes of each volume. It is read-only.
        Diff = "replicator.diff": DiffRequest => Vec<DivergedWrites>;
        /// Lists the divergence snapshots. It is read-only.
        ListSnapshots = "replicator.kept": () => DivergenceSnapshots;
        /// Shows or changes the checksums of the device with this minor number.
        Integrity = "replicator.integrity": (u32, checksums::integrity::IntegrityAction) => checksums::integrity::IntegrityStatus;
        /// Deletes a divergence snapshot. Released commands accept only `null` as the reply.
        DropSnapshot = "replicator.kept.drop": DropSnapshotRequest => ();
    }
}

/// The maximum time that [`op::Events`] waits for an event.
pub const EVENTS_POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// The replicator is not running, does not reply, or cannot perform the request.
pub const REPLICATOR_FAILURE: FailureKind = FailureKind::new("replicator");

/// A resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResourceStatus {
    /// Its name.
    pub name: String,
    /// Its volumes, sorted by number.
    pub volumes: Vec<VolumeStatus>,
    /// The configured connection, whether or not it is established.
    pub connection: Option<ConnectionStatus>,
    /// The `fence-peer` handler has blocked the peer's promotion, and `unfence-peer` has not lifted the block yet.
    #[serde(default)]
    pub has_fenced: bool,
    /// The cluster decides which replica continues, and this node holds no valid lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_quorum: bool,
}

/// A resource's connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionStatus {
    /// The local address.
    pub local: String,
    /// The peer's address.
    pub peer: String,
    /// A, B or C.
    pub protocol: String,
    /// The connection state, at most [`ConnectionState::Connected`].
    pub state: ConnectionState,
    /// Why the last attempt failed or the last connection ended.
    #[serde(rename = "complaint")]
    pub last_error: Option<String>,
    /// The class of `last_error`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "complaint_kind")]
    pub disconnect_kind: Option<DisconnectKind>,
    /// The cipher of the established connection; `None` for plain DRBD.
    #[serde(default)]
    pub encryption: Option<String>,
    /// Writes arrive faster than the link can carry them.
    #[serde(default)]
    pub congested: bool,
    /// The number of the peer's write epochs in flight.
    #[serde(default)]
    pub epochs: usize,
    /// A temporary allowance for two primaries, which expires automatically.
    #[serde(default)]
    #[serde(rename = "two_primaries_lent")]
    pub dual_primary_grant_status: Option<DualPrimaryStatus>,
}

/// Classifies why a connection ended or an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DisconnectKind {
    /// The nodes detected a split brain that no policy resolves.
    SplitBrain,
    /// An administrator requested the disconnect.
    Requested,
    /// The connection closed or timed out, which does not show whether the peer is still running.
    Inconclusive,
    /// Any other reason, including the kinds of later releases.
    #[serde(other)]
    Other,
}

/// A volume: a replicated device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VolumeStatus {
    /// Its number in the resource.
    pub number: u16,
    /// Its minor number on this node.
    pub minor: u32,
    /// Its name in the registry.
    pub device: String,
    /// The backing disk.
    pub disk: Option<String>,
    /// The usable size.
    pub size_bytes: u64,
    /// Its state.
    pub state: ReplicaState,
    /// The write ordering method: `flush`, `drain` or `none`.
    pub write_ordering: String,
    /// The peer's last known state, as recorded before this node attached its disk.
    #[serde(rename = "peer_was")]
    pub last_peer_state: LastPeerState,
    /// How much may differ from the peer's disk; `None` until the whole bitmap has been counted.
    pub out_of_sync_bytes: Option<u64>,
    /// Counters since the volume was created.
    pub done: VolumeCounters,
    /// Requests in flight.
    pub pending: PendingCounts,
    /// The progress of a running or paused resync or verify.
    pub progress: Option<SyncProgress>,
    /// The volume was primary before its daemon restarted. It becomes primary again once the peer confirms that it has not taken
    /// over. I/O waits until then.
    #[serde(default)]
    #[serde(rename = "asks_to_return")]
    pub is_resuming_primary: bool,
    /// The callers that have suspended I/O (`suspend-io`).
    #[serde(default)]
    pub suspensions: Vec<SuspensionStatus>,
    /// An administrator declared both disks identical, and they have not been compared since.
    #[serde(default)]
    #[serde(rename = "is_uncompared")]
    pub is_unverified: bool,
    /// Neither node's disk has a volatile write cache.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_disk_caches: bool,
    /// If the backing disk is stalled, the age of its oldest request.
    #[serde(default)]
    pub disk_stalled_seconds: Option<u64>,
    /// The broken invariant because of which the volume has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_by: Option<String>,
    /// Its checksums, if they were ever turned on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integrity: Option<checksums::integrity::IntegrityStatus>,
}

/// One caller's suspension of I/O.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspensionStatus {
    /// The command that requested it.
    pub command: String,
    /// The command's process ID. The process may have exited.
    pub pid: i32,
    /// The name and process ID of the command's caller.
    pub caller: Option<(String, i32)>,
    /// When it started, in Unix time.
    pub since: u64,
    /// When it expires, in Unix time.
    pub until: u64,
}

/// `drbdadm suspend-io r0` (process 4711, called by backup.sh, process 4700)
impl fmt::Display for SuspensionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let command = if self.command.is_empty() { "an unknown command" } else { &self.command };
        write!(f, "`{command}` (process {}", self.pid)?;

        if let Some((name, pid)) = &self.caller {
            write!(f, ", called by {name}, process {pid}")?;
        }

        f.write_str(")")
    }
}

/// A temporary allowance for two primaries, for a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualPrimaryStatus {
    /// When it started, in Unix time.
    pub since: u64,
    /// When it expires if it stays unused, in Unix time; `None` once both nodes have been primary at the same time.
    pub until: Option<u64>,
    /// One node is secondary again, so the allowance is ending.
    #[serde(rename = "is_over")]
    pub is_expiring: bool,
}

/// The peer's last known state, which determines how long an init script waits for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LastPeerState {
    /// Connected, or unknown.
    #[default]
    #[serde(rename = "there")]
    Connected,
    /// Disconnected.
    #[serde(rename = "away")]
    Disconnected,
    /// Known to have outdated data.
    Outdated,
}

/// Counters of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeCounters {
    /// Data sent to the peer.
    pub sent_bytes: u64,
    /// Data received from the peer.
    pub received_bytes: u64,
    /// Data written to the disk.
    pub written_bytes: u64,
    /// Data read from the disk.
    pub read_bytes: u64,
    /// Blocks written to the activity log.
    pub log_writes: u64,
    /// Blocks written to the bitmap.
    pub bitmap_writes: u64,
    /// For the local disk and for the peer: the number of application writes, and their total time in nanoseconds.
    #[serde(default)]
    pub write_timing: [(u64, u64); 2],
}

/// A volume's requests in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCounts {
    /// Application requests.
    pub upper: u64,
    /// Requests submitted to the disk.
    pub lower: u64,
    /// Requests sent to the peer that it has not acknowledged yet.
    pub peer: u64,
    /// Requests from the peer that this node has not acknowledged yet.
    pub unacknowledged: u64,
}

/// The progress of a resync or verify.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SyncProgress {
    /// The total amount to process.
    pub total_bytes: u64,
    /// The amount remaining.
    #[serde(rename = "left_bytes")]
    pub remaining_bytes: u64,
    /// Seconds since it began.
    pub seconds: f64,
    /// The recent speed.
    pub bytes_per_second: f64,
    /// The average speed since the start.
    pub mean_bytes_per_second: f64,
}

impl SyncProgress {
    /// The completed fraction, from 0 to 1.
    pub fn ratio(&self) -> f64 {
        if self.total_bytes == 0 {
            return 1.0;
        }
        self.total_bytes.saturating_sub(self.remaining_bytes) as f64 / self.total_bytes as f64
    }

    /// The remaining time at the current speed; `None` if there is no progress.
    pub fn seconds_left(&self) -> Option<f64> {
        (self.bytes_per_second > 0.0).then(|| self.remaining_bytes as f64 / self.bytes_per_second)
    }
}

/// The position from which a client wants events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventsRequest {
    /// [`EventBatch::next`] from the previous reply, or `None` for the full current state.
    pub next: Option<u64>,
    /// How long to wait if there are no events; at most [`EVENTS_POLL_TIMEOUT`].
    pub wait_ms: u64,
}

/// A batch of events, and the position of the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBatch {
    /// The position to request next.
    pub next: u64,
    /// The client read too slowly and missed events, so the full state is reported again.
    #[serde(rename = "anew")]
    pub is_reset: bool,
    /// The events, in order.
    pub events: Vec<EventLine>,
}

/// A line of `drbdsetup events2`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLine {
    /// Microseconds since 1970.
    pub at_us: u64,
    /// The resource's name.
    pub resource: String,
    /// `change device name:r0 volume:0 minor:0 disk:UpToDate`
    pub text: String,
    /// The text that `--statistics` appends, with a leading space.
    pub statistics: String,
}

impl ResourceStatus {
    /// Whether the last connection ended because each node has data that the other lacks.
    pub fn has_split_brain(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| {
            connection.state == ConnectionState::StandAlone
                && connection.disconnect_kind == Some(DisconnectKind::SplitBrain)
        })
    }

    /// Whether both nodes are connected and have the same data, and no I/O is waiting.
    pub fn is_healthy(&self) -> bool {
        let is_volume_healthy = |v: &VolumeStatus| {
            let ReplicaState { connection, disk, peer_disk, .. } = v.state;
            connection == ConnectionState::Connected
                && (disk, peer_disk) == (DiskState::UpToDate, DiskState::UpToDate)
                && v.out_of_sync_bytes == Some(0)
                && !v.is_io_suspended()
                && v.disk_stalled_seconds.is_none()
        };
        !self.volumes.is_empty() && self.volumes.iter().all(is_volume_healthy)
    }

    /// What the checksums have found. Unlike [`Self::is_healthy`], this says nothing about the ability to fail over.
    pub fn integrity_problems(&self) -> impl Iterator<Item = String> {
        let problems = self
            .volumes
            .iter()
            .flat_map(|volume| &volume.integrity)
            .flat_map(|status| status.problems("replica", &self.name));
        problems.map(|problem| format!("{}: {problem}", self.name))
    }

    /// Primary if any of its volumes is primary.
    pub fn role(&self) -> Role {
        let is_primary = self.volumes.iter().any(|v| v.state.role == Role::Primary);
        if is_primary { Role::Primary } else { Role::Secondary }
    }

    /// The peer's role: Primary if any of its volumes is primary.
    pub fn peer_role(&self) -> Role {
        let mut roles = self.volumes.iter().map(|v| v.state.peer);
        let first = roles.next().unwrap_or(Role::Unknown);
        if first == Role::Primary || roles.any(|role| role == Role::Primary) { Role::Primary } else { first }
    }

    /// The connection state; [`ConnectionState::StandAlone`] if no connection is configured.
    pub fn connection_state(&self) -> ConnectionState {
        self.connection.as_ref().map_or(ConnectionState::StandAlone, |c| c.state)
    }
}

impl VolumeStatus {
    /// Whether application I/O is suspended.
    pub fn is_io_suspended(&self) -> bool {
        self.state.suspended || self.state.suspended_no_data || self.state.suspended_fencing
    }
}

/// The argument of [`op::Diff`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiffRequest {
    /// The resource.
    pub resource: String,
    /// One volume, or `None` for all.
    pub volume: Option<u16>,
}

/// What this node has written since its data diverged from the peer's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergedWrites {
    /// The resource.
    pub resource: String,
    /// Its volume.
    pub volume: u16,
    /// The replicated device.
    pub device: String,
    /// The local data generation, in hexadecimal.
    pub generation: String,
    /// The last common generation. All zeroes if the peer has missed nothing.
    #[serde(rename = "parted_from")]
    pub common_generation: String,
    /// The total amount written, rounded to 4 KiB blocks.
    pub bytes: u64,
    /// The written ranges up to `listed_to`, in order.
    pub ranges: Vec<DeviceRange>,
    /// The offset up to which ranges are listed: the end of the device, or an earlier offset if there are too many ranges.
    pub listed_to: u64,
    /// The size of the device.
    pub size_bytes: u64,
}

/// A byte range of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRange {
    /// Its start.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
}

/// The divergence snapshots, which retain data that was discarded after a split brain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceSnapshots {
    /// The snapshots, oldest first.
    #[serde(rename = "versions")]
    pub snapshots: Vec<DivergenceSnapshot>,
    /// What could not be retained since the daemon started, and why.
    pub problems: Vec<String>,
    /// The entries of `problems` that concern a specific resource. `None` if there are no problems.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource_problems: Option<Vec<ResourceProblem>>,
}

/// Why a resource's data could not be retained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceProblem {
    /// The resource.
    pub resource: String,
    /// The message.
    pub message: String,
}

/// A divergence snapshot: the contents of a disk at the moment when its data was discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceSnapshot {
    /// Its number on this node.
    pub id: u32,
    /// The resource.
    pub resource: String,
    /// Its volume.
    pub volume: u16,
    /// The name of its read-only device, for `plinth attach` and targets.
    pub device: String,
    /// The data generation, in hexadecimal.
    pub generation: String,
    /// When it was taken, in Unix time.
    pub taken_at: u64,
    /// The amount of data that this node wrote after the nodes diverged, and that the peer never received.
    #[serde(rename = "own_bytes")]
    pub diverged_bytes: u64,
    /// The device's size.
    pub size_bytes: u64,
    /// The amount of data that was copied to the snapshot before it was overwritten on the disk.
    pub copied_bytes: u64,
    /// How much was overwritten and could not be copied.
    pub missing_bytes: u64,
    /// Copying has stopped, so everything that was not copied by then is missing.
    #[serde(rename = "is_cut_off")]
    pub is_copy_stopped: bool,
    /// Nothing is missing.
    #[serde(rename = "is_whole")]
    pub is_complete: bool,
    /// The disk that holds the unchanged data; `None` if it has not been attached since the daemon started.
    pub disk: Option<String>,
    /// The device's current disk. Set only if it is not the snapshot's disk, or if its metadata does not refer to this snapshot.
    pub other_disk: Option<String>,
    /// The file that holds the copied data.
    pub file: String,
}

/// The argument of [`op::DropSnapshot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropSnapshotRequest {
    /// The snapshot's number.
    pub id: u32,
}
