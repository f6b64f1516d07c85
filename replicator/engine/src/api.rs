//! What the replicator tells of itself, as data.

use std::fmt;
use std::time::Duration;

use replicator_wire::{ConnectionState, DiskState, Role, State};
use serde::{Deserialize, Serialize};

/// The operation of the control socket that answers with a [`Resource`] for each that there is. It changes nothing and has no secret.
pub const VIEW: &str = "replicator.view";
/// The operation that takes [`Since`] and answers with [`News`], at once or when there are some. It changes nothing either.
pub const EVENTS: &str = "replicator.events";
/// How long an answer of [`EVENTS`] may take where nothing happens.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// The operation that answers with [`crate::Kept`]: what was configured, shared secrets too.
pub const CONFIGURATION: &str = "replicator.configuration";

/// The operation that takes [`Wanted`] and answers with a [`Written`] for each volume. It changes nothing.
pub const DIFF: &str = "replicator.diff";
/// The operation that answers with [`KeptVersions`]. It changes nothing either.
pub const KEPT: &str = "replicator.kept";
/// The operation that takes [`Drop`], and deletes a kept version.
pub const DROP: &str = "replicator.kept.drop";

/// A resource.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Resource {
    /// Its name.
    pub name: String,
    /// Its volumes by their numbers.
    pub volumes: Vec<Volume>,
    /// Whom it is connected to, or is to be.
    pub connection: Option<Connection>,
    /// The handler `fence-peer` keeps the peer from being promoted, and `unfence-peer` has not let it in again.
    #[serde(default)]
    pub has_fenced: bool,
}

/// A resource's connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Where this node listens.
    pub local: String,
    /// Where the peer does.
    pub peer: String,
    /// A, B or C.
    pub protocol: String,
    /// How far it is; up to [`ConnectionState::Connected`].
    pub state: ConnectionState,
    /// Why the last try came to nothing, or the last connection ended.
    pub complaint: Option<String>,
    /// What it is encrypted with, while it is there; none: it is plain DRBD.
    #[serde(default)]
    pub encryption: Option<String>,
    /// The link takes less than users write.
    #[serde(default)]
    pub congested: bool,
    /// Epochs of the peer's writes that are under way.
    #[serde(default)]
    pub epochs: usize,
    /// Two primaries are allowed, and that ends by itself.
    #[serde(default)]
    pub two_primaries_lent: Option<Loan>,
}

/// A volume: a replicated device.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Volume {
    /// Its number in the resource.
    pub number: u16,
    /// Its number on this node.
    pub minor: u32,
    /// Its name in the registry.
    pub device: String,
    /// The disk below it.
    pub disk: Option<String>,
    /// Bytes that its users have.
    pub size_bytes: u64,
    /// Its state.
    pub state: State,
    /// How its writes are kept in order: `flush`, `drain` or `none`.
    pub write_ordering: String,
    /// What its peer was when this node had it last, before the disk was attached.
    pub peer_was: PeerWas,
    /// What may differ from the peer's disk; none until all of it was counted.
    pub out_of_sync_bytes: Option<u64>,
    /// What was done since it was made.
    pub done: Done,
    /// What is under way.
    pub pending: Pending,
    /// A resync or verify that runs or is paused.
    pub progress: Option<Progress>,
    /// It was primary before its daemon restarted, and is that again once its peer has said that it has not taken over. Users wait.
    #[serde(default)]
    pub asks_to_return: bool,
    /// Those for whom requests wait (`suspend-io`).
    #[serde(default)]
    pub suspensions: Vec<Suspension>,
    /// An admin said that both disks have the same data, and nobody has compared them since.
    #[serde(default)]
    pub is_uncompared: bool,
    /// For how long the oldest request to its disk has waited, if the disk is stalled.
    #[serde(default)]
    pub disk_stalled_seconds: Option<u64>,
}

/// Somebody for whom requests wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The command that asked for it.
    pub command: String,
    /// Its process, which may be gone.
    pub pid: i32,
    /// The name and the process of whoever called the command.
    pub caller: Option<(String, i32)>,
    /// Since when, in seconds since 1970.
    pub since: u64,
    /// When it ends by itself, in the same way.
    pub until: u64,
}

/// `drbdadm suspend-io r0` (process 4711, called by backup.sh, process 4700)
impl fmt::Display for Suspension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let command = if self.command.is_empty() { "an unknown command" } else { &self.command };
        write!(f, "`{command}` (process {}", self.pid)?;
        if let Some((name, pid)) = &self.caller {
            write!(f, ", called by {name}, process {pid}")?;
        }
        f.write_str(")")
    }
}

/// Two primaries, allowed for a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loan {
    /// Since when, in seconds since 1970.
    pub since: u64,
    /// When it ends where both are not primary before; none: both were.
    pub until: Option<u64>,
    /// One of both is secondary again: it is ending.
    pub is_over: bool,
}

/// What a peer was last: a start script waits for it accordingly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PeerWas {
    /// Connected, or unknown.
    #[default]
    There,
    /// Away.
    Away,
    /// Known to have old data.
    Outdated,
}

/// Counters of a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// Data sent to the peer.
    pub sent_bytes: u64,
    /// Data that came from it.
    pub received_bytes: u64,
    /// Data written to the disk.
    pub written_bytes: u64,
    /// Data read from it.
    pub read_bytes: u64,
    /// Blocks written to the activity log.
    pub log_writes: u64,
    /// Blocks written to the bitmap.
    pub bitmap_writes: u64,
}

/// Requests of a volume that are under way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Of its users.
    pub upper: u64,
    /// Given to the disk.
    pub lower: u64,
    /// Sent to the peer, and not answered by it.
    pub peer: u64,
    /// Come from the peer, and not answered to it.
    pub unacknowledged: u64,
}

/// How far a resync or verify is.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// What it began with.
    pub total_bytes: u64,
    /// What is left of it.
    pub left_bytes: u64,
    /// Seconds since it began.
    pub seconds: f64,
    /// How fast it was lately.
    pub bytes_per_second: f64,
    /// How fast it was from its beginning on.
    pub mean_bytes_per_second: f64,
}

impl Progress {
    /// From 0 to 1.
    pub fn ratio(&self) -> f64 {
        if self.total_bytes == 0 {
            return 1.0;
        }
        self.total_bytes.saturating_sub(self.left_bytes) as f64 / self.total_bytes as f64
    }

    /// Seconds that are left at this speed; none while nothing moves.
    pub fn seconds_left(&self) -> Option<f64> {
        (self.bytes_per_second > 0.0).then(|| self.left_bytes as f64 / self.bytes_per_second)
    }
}

/// From where on somebody wants to hear of changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Since {
    /// [`News::next`] of the last answer; none: everything that there is.
    pub next: Option<u64>,
    /// How long to wait where nothing happened, milliseconds; at most [`PATIENCE`].
    pub wait_ms: u64,
}

/// Changes, and where the next ones begin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// To be asked for next.
    pub next: u64,
    /// The first ones are gone: whoever asks reads so slowly that everything is told anew.
    pub anew: bool,
    /// In their order.
    pub events: Vec<Event>,
}

/// A line of `drbdsetup events2`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Microseconds since 1970.
    pub at_us: u64,
    /// Of which resource.
    pub resource: String,
    /// `change device name:r0 volume:0 minor:0 disk:UpToDate`
    pub text: String,
    /// What `--statistics` adds, with a blank before it.
    pub statistics: String,
}

impl Resource {
    /// Both nodes are connected and have the same data, and no request waits.
    pub fn is_well(&self) -> bool {
        let is_well = |v: &Volume| {
            let State { connection, disk, peer_disk, .. } = v.state;
            connection == ConnectionState::Connected
                && (disk, peer_disk) == (DiskState::UpToDate, DiskState::UpToDate)
                && v.out_of_sync_bytes == Some(0)
                && !v.waits()
                && v.disk_stalled_seconds.is_none()
        };
        !self.volumes.is_empty() && self.volumes.iter().all(is_well)
    }

    /// Primary where one of its volumes is.
    pub fn role(&self) -> Role {
        let is_primary = self.volumes.iter().any(|v| v.state.role == Role::Primary);
        if is_primary { Role::Primary } else { Role::Secondary }
    }

    /// The peer's role, by the same rule.
    pub fn peer_role(&self) -> Role {
        let mut roles = self.volumes.iter().map(|v| v.state.peer);
        let first = roles.next().unwrap_or(Role::Unknown);
        if first == Role::Primary || roles.any(|role| role == Role::Primary) { Role::Primary } else { first }
    }

    /// How far its connection is; [`ConnectionState::StandAlone`] where there is none.
    pub fn connection_state(&self) -> ConnectionState {
        self.connection.as_ref().map_or(ConnectionState::StandAlone, |c| c.state)
    }
}

impl Volume {
    /// Whether requests of its users wait.
    pub fn waits(&self) -> bool {
        self.state.suspended || self.state.suspended_no_data || self.state.suspended_fencing
    }
}

/// What [`DIFF`] is asked about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The resource.
    pub resource: String,
    /// One volume; all where none is named.
    pub volume: Option<u16>,
}

/// What was written on this node since its data and the peer's parted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// The resource.
    pub resource: String,
    /// Its volume.
    pub volume: u16,
    /// The replicated device.
    pub device: String,
    /// The generation that the data have here, in hexadecimal digits.
    pub generation: String,
    /// The one that both had last. Zeroes: the peer has missed nothing.
    pub parted_from: String,
    /// All of it, in blocks of 4 KiB.
    pub bytes: u64,
    /// Where, in order, as far as `listed_to`.
    pub ranges: Vec<Bytes>,
    /// The byte up to which ranges are listed: the end of the device, unless there are too many.
    pub listed_to: u64,
    /// The end of the device.
    pub size_bytes: u64,
}

/// A part of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bytes {
    /// Its first byte.
    pub offset: u64,
    /// How many.
    pub bytes: u64,
}

/// Data that were given up after a split brain, and are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptVersions {
    /// The oldest one first.
    pub versions: Vec<KeptVersion>,
    /// What could not be kept since the daemon started, and why.
    pub problems: Vec<String>,
}

/// The state of a disk at the moment when its data were given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptVersion {
    /// Its number on this node.
    pub id: u32,
    /// The resource.
    pub resource: String,
    /// Its volume.
    pub volume: u16,
    /// The name by which `plinth attach` and targets take it. It can only be read.
    pub device: String,
    /// The generation of the data, in hexadecimal digits.
    pub generation: String,
    /// When it was, in seconds since 1970.
    pub taken_at: u64,
    /// What of it the peer never had: what was written here since both had the same.
    pub own_bytes: u64,
    /// The device's size.
    pub size_bytes: u64,
    /// What was overwritten since, and is kept.
    pub copied_bytes: u64,
    /// What was overwritten, and could not be kept.
    pub missing_bytes: u64,
    /// At some point copying ended: all that was not copied before is missing.
    pub is_cut_off: bool,
    /// Nothing is missing.
    pub is_whole: bool,
    /// The disk that has what was not overwritten; none: nobody attached it since the daemon started.
    pub disk: Option<String>,
    /// Another disk that the device has now, or the same one with metadata that do not know the version.
    pub other_disk: Option<String>,
    /// The file that has what was copied.
    pub file: String,
}

/// What [`DROP`] is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drop {
    /// The version's number.
    pub id: u32,
}
