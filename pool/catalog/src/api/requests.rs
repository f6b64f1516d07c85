//! Requests to a pool.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::mirrors::{MirrorEdit, TransferEdit};
use crate::names::NAME_PATTERN;
use crate::stream::TransferScope;
use crate::{Host, Limits, Role, Secret, Token};

/// The maximum and default number of items on a page.
pub const PAGE_ITEMS_MAX: u32 = 1000;

/// Who sent a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The user or address, for the audit log.
    pub name: String,
    /// What the caller has presented.
    pub credential: Credential,
}

/// A caller's authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential {
    /// The node that received the request has authenticated the caller.
    Role(Role),
    /// The digest of an API token. The pool checks it for each request, so a revocation takes effect immediately.
    Token([u8; 32]),
}

/// A request to one pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Reads the pool's state.
    Query(Query),
    /// Changes the catalog. The reply is an [`Outcome`](super::Outcome).
    Edit(Edit),
    /// Like `Edit`, but changes nothing.
    Check(Edit),
    /// Extends the pool to the size of its disk.
    Grow,
    /// Drops a host's sessions. The outcome counts as a change if the pool has the host.
    Disconnect(String),
    /// Returns the [`PoolActivity`](super::PoolActivity).
    Activity,
    /// Fails if a volume has SCSI reservations or registrations.
    CheckUnreserved,
    /// Shows or changes the checksums of the pool's disks.
    Integrity(integrity::IntegrityAction),
    /// Returns a [`DamagePage`](super::DamagePage).
    LocateDamage(DamageSearch),
    /// Asks for a new copy, and returns whether it is complete. The caller repeats the request until it is.
    SyncMirror(SyncRequest),
    /// Converts the pool to the latest format, or with `true`, only checks that this is possible.
    Upgrade(bool),
    /// Changes the pool's disks. The outcome counts as a change once the step is complete.
    Disks(DiskChange),
}

/// A step of changing a pool's disks. Disks are numbered from 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskChange {
    /// Formats the disk that the serving node has under this number, and allocates space on it.
    Add(usize),
    /// Copies a disk of a single-host pool to a claimed disk at this path. The caller repeats the request until both are identical.
    Copy(usize, String),
    /// Stops using the disk that was copied, and erases it.
    Switch(usize),
}

/// A search for the users of damaged blocks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamageSearch {
    /// Sorted byte ranges of the pool's disk.
    pub ranges: Vec<std::ops::Range<u64>>,
    /// The `next` value of the previous page, or zeroes.
    pub from: (u32, u64),
}

/// See [`Command::SyncMirror`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The mirror.
    pub mirror: String,
    /// A random number that identifies repetitions.
    pub ticket: u64,
    /// What else to do.
    pub mode: SyncMode,
}

/// What a transfer does besides copying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncMode {
    /// It finishes an interrupted copy first.
    Resume,
    /// It also compares the whole copy with its source, and resends what differs.
    Verify,
    /// It also finishes a failback, if the other site allows that.
    HandOver,
    /// It abandons an interrupted copy.
    Restart,
}

impl Command {
    /// The lowest role that may send the command.
    pub fn required_role(&self) -> Role {
        match self {
            Command::Query(Query::Access | Query::Audit(_) | Query::MirrorRecord(_))
            | Command::Integrity(_)
            | Command::LocateDamage(_)
            | Command::SyncMirror(_)
            | Command::Grow
            | Command::Upgrade(_)
            | Command::Disks(_)
            | Command::Disconnect(_) => Role::Admin,
            Command::Query(_) | Command::Activity | Command::CheckUnreserved => Role::Viewer,
            Command::Edit(edit) | Command::Check(edit) => match edit {
                Edit::Access(_)
                | Edit::Retire(_)
                | Edit::RunSchedule(_)
                | Edit::Mirror(..)
                | Edit::Transfer(_) => Role::Admin,
                Edit::ReleaseLuns(_) => Role::Node,
                _ => Role::Operator,
            },
        }
    }
}

/// A request that changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Query {
    /// The pool's [`PoolDetails`](super::PoolDetails).
    Pool,
    /// A page of volumes.
    Volumes(PageRequest),
    /// One volume.
    Volume(String),
    /// A page of the snapshots of one volume, or of all.
    Snapshots(Option<String>, PageRequest),
    /// One snapshot.
    Snapshot(SnapshotName),
    /// A page of schedules.
    Schedules(PageRequest),
    /// A page of mirrors.
    Mirrors(PageRequest),
    /// A mirror's record with its key, or null.
    MirrorRecord(String),
    /// All hosts.
    Hosts,
    /// A page of the initiators that have stale LUNs.
    StaleLuns(PageRequest),
    /// The [`AccessRecords`], with their secrets.
    Access,
    /// A page of the audit log.
    Audit(PageRequest),
}

/// Selects a page of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageRequest {
    /// The `next` value of the previous page.
    pub after: Option<String>,
    /// The maximum number of items.
    pub limit: Option<u32>,
    /// Text that an item's name must contain.
    pub search: Option<String>,
}

/// A snapshot within a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The volume.
    pub volume: String,
    /// The snapshot's own name.
    pub name: String,
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// A change to a pool's catalog. The first field of a variant names the object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// Creates or clones a volume.
    CreateVolume(NewVolume),
    /// Changes a volume's size or limits.
    UpdateVolume(String, VolumeUpdate),
    /// Maps a volume to hosts or groups.
    Map(String, Vec<String>, MapOptions),
    /// Removes a volume's mappings to hosts or groups.
    Unmap(String, Vec<String>),
    /// Allows the reuse of stale LUNs.
    ReleaseLuns(LunRelease),
    /// Deletes a volume.
    DeleteVolume {
        /// The volume.
        name: String,
        /// Also delete its snapshots.
        snapshots: bool,
    },
    /// Takes snapshots of some volumes at one instant.
    CreateSnapshot(NewSnapshot),
    /// Deletes a snapshot.
    DeleteSnapshot(SnapshotName),
    /// Replaces a volume's contents with those of a snapshot.
    Rollback(SnapshotName),
    /// Creates or replaces a schedule.
    SetSchedule(String, ScheduleSettings),
    /// Deletes a schedule, and keeps its snapshots.
    DeleteSchedule(String),
    /// Takes a schedule's snapshots if they are due, and deletes the expired ones.
    RunSchedule(String),
    /// Changes hosts or tokens.
    Access(AccessEdit),
    /// Marks an empty pool as being deleted, or removes the mark.
    Retire(bool),
    /// Changes a mirror.
    Mirror(String, MirrorEdit),
    /// A step of a transfer, which no client can send.
    #[serde(skip)]
    Transfer(TransferEdit),
}

/// A change to hosts or tokens, which clients make in every pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessEdit {
    /// Creates a host.
    CreateHost(String, Host),
    /// Changes a host. If `chap` is true, the update must have a secret.
    UpdateHost(String, HostUpdate),
    /// Deletes a host that has no mappings of its own.
    DeleteHost(String),
    /// Creates a token.
    CreateToken(String, Token),
    /// Revokes a token.
    DeleteToken(String),
}

/// A pool's hosts and tokens.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AccessRecords {
    /// The hosts.
    pub hosts: BTreeMap<String, Host>,
    /// The tokens.
    pub tokens: BTreeMap<String, Token>,
}

/// A volume to create. It needs a size, a source or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewVolume {
    /// Its name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its size, which is rounded up to whole MiB.
    pub size_bytes: Option<u64>,
    /// What to clone, as `VOLUME` or `VOLUME@SNAPSHOT`.
    pub source: Option<String>,
    /// The hosts and groups to map it to.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Its rate limits.
    #[serde(default)]
    pub limits: Limits,
    /// Keep enough free space to write all of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserved: bool,
}

/// Changes to a volume. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeUpdate {
    /// The new size. A volume cannot shrink.
    pub size_bytes: Option<u64>,
    /// The limit on reads and writes per second, or 0 for none.
    pub iops: Option<u64>,
    /// The limit on bytes per second, or 0 for none.
    pub bytes_per_second: Option<u64>,
    /// Whether the pool keeps enough free space to write all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved: Option<bool>,
}

/// How a volume is mapped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MapOptions {
    /// Refuse writes.
    pub read_only: bool,
    /// The LUN. It can change only while the volume is not mapped.
    #[schemars(range(min = 1, max = 16383))]
    pub lun: Option<u16>,
    /// Refuse the request if the volume is mapped to any other host or group. An unmapped volume also gets a new LUN.
    pub exclusive: bool,
}

/// Confirms that an initiator has no devices for some of its stale LUNs, so that other volumes can get those numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LunRelease {
    /// The initiator's iSCSI name.
    pub initiator: String,
    /// The LUNs. Those that are not stale are unaffected.
    #[schemars(with = "Vec<u16>")]
    pub luns: BTreeSet<u16>,
    /// The `sequence` from the list of stale LUNs. A LUN that was mapped again after that is unaffected.
    pub sequence: u64,
}

/// Snapshots to take at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// The name of each snapshot.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// The volumes.
    pub volumes: Vec<String>,
}

/// The settings of a snapshot schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSettings {
    /// The volumes, whose snapshots are taken at one instant.
    pub volumes: Vec<String>,
    /// The interval.
    #[schemars(range(min = 1))]
    pub every_seconds: u64,
    /// How many snapshots of each volume are retained.
    #[schemars(range(min = 1))]
    pub keep: u32,
}

/// A host to create.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewHost {
    /// Its name, which is also its CHAP user name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its iSCSI names.
    pub initiators: Vec<String>,
    /// Its groups.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Require CHAP with a generated secret.
    #[serde(default)]
    pub chap: bool,
    /// Require CHAP with this secret.
    pub secret: Option<Secret>,
}

/// Changes to a host. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HostUpdate {
    /// iSCSI names to add.
    pub add_initiators: Vec<String>,
    /// iSCSI names to remove. Their sessions end.
    pub remove_initiators: Vec<String>,
    /// Groups to join.
    pub add_groups: Vec<String>,
    /// Groups to leave.
    pub remove_groups: Vec<String>,
    /// True generates a new secret, and false turns CHAP off. Existing sessions continue.
    pub chap: Option<bool>,
    /// The new secret, instead of a generated one.
    pub secret: Option<Secret>,
}

/// An API token to create.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewToken {
    /// Its name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its role.
    pub role: Role,
}

/// Lists `names` after `label`, unless there are none.
fn clause<'a>(label: &str, names: impl IntoIterator<Item = &'a String>) -> String {
    let names: BTreeSet<&str> = names.into_iter().map(String::as_str).collect();
    if names.is_empty() { String::new() } else { format!(" {label}={}", Vec::from_iter(names).join(",")) }
}

fn setting(label: &str, value: Option<impl fmt::Display>) -> String {
    value.map(|value| format!(" {label}={value}")).unwrap_or_default()
}

/// The text for the audit log, without secrets.
impl fmt::Display for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edit::CreateVolume(NewVolume { name, size_bytes, source, hosts, reserved, .. }) => {
                let details = [
                    setting("size", *size_bytes),
                    clause("source", source),
                    clause("hosts", hosts),
                    setting("reserved", reserved.then_some(true)),
                ];
                write!(f, "create volume {name}{}", details.concat())
            }
            Edit::UpdateVolume(name, VolumeUpdate { size_bytes, iops, bytes_per_second, reserved }) => {
                let details = [
                    setting("size", *size_bytes),
                    setting("iops", *iops),
                    setting("bandwidth", *bytes_per_second),
                    setting("reserved", *reserved),
                ];
                write!(f, "update volume {name}{}", details.concat())
            }
            Edit::Map(name, hosts, options) => {
                write!(f, "map volume {name}{} read-only={}", clause("hosts", hosts), options.read_only)
            }
            Edit::Unmap(name, hosts) => write!(f, "unmap volume {name}{}", clause("hosts", hosts)),
            Edit::ReleaseLuns(LunRelease { initiator, luns, .. }) => {
                write!(f, "release LUNs of {initiator} count={}", luns.len())
            }
            Edit::DeleteVolume { name, snapshots } => write!(f, "delete volume {name} snapshots={snapshots}"),
            Edit::CreateSnapshot(new) => {
                write!(f, "create snapshot {}{}", new.name, clause("volumes", &new.volumes))
            }
            Edit::DeleteSnapshot(name) => write!(f, "delete snapshot {name}"),
            Edit::Rollback(name) => write!(f, "roll back to {name}"),
            Edit::SetSchedule(name, ScheduleSettings { volumes, every_seconds, keep }) => {
                write!(
                    f,
                    "set schedule {name} every={every_seconds}s keep={keep}{}",
                    clause("volumes", volumes)
                )
            }
            Edit::DeleteSchedule(name) => write!(f, "delete schedule {name}"),
            Edit::RunSchedule(name) => write!(f, "run schedule {name}"),
            Edit::Mirror(name, edit) => match edit {
                MirrorEdit::Create(_, settings, volumes) => {
                    write!(f, "set mirror {name} to={}{}", settings.url, clause("volumes", volumes))
                }
                MirrorEdit::Accept(_, settings) => write!(
                    f,
                    "accept mirror {name} keep={} every={}s",
                    settings.keep, settings.keep_every_seconds
                ),
                MirrorEdit::ForcePromote => write!(f, "force the promotion of mirror {name}"),
                MirrorEdit::Promote => write!(f, "promote mirror {name}"),
                MirrorEdit::FailBack(_, settings) => {
                    write!(f, "fail back mirror {name} from={}", settings.url)
                }
                MirrorEdit::Delete => write!(f, "delete mirror {name}"),
            },
            Edit::Transfer(TransferEdit::Commit(TransferScope::Restore { volume, .. }, _)) => {
                write!(f, "restore volume {volume}")
            }
            Edit::Transfer(TransferEdit::TakeCopy(name, true)) => write!(f, "fail back mirror {name}"),
            Edit::Transfer(_) => f.write_str("continue a transfer"),
            Edit::Retire(true) => f.write_str("start deleting the pool"),
            Edit::Retire(false) => f.write_str("cancel deleting the pool"),
            Edit::Access(AccessEdit::CreateHost(name, Host { initiators, groups, secret })) => {
                let names = clause("initiators", initiators) + &clause("groups", groups);
                write!(f, "create host {name} chap={}{names}", secret.is_some())
            }
            Edit::Access(AccessEdit::UpdateHost(name, update)) => {
                let details = [
                    setting(
                        "chap",
                        update.secret.as_ref().map(|_| "new-secret").or(update.chap.map(|_| "off")),
                    ),
                    clause("add-initiators", &update.add_initiators),
                    clause("remove-initiators", &update.remove_initiators),
                    clause("add-groups", &update.add_groups),
                    clause("remove-groups", &update.remove_groups),
                ];
                write!(f, "update host {name}{}", details.concat())
            }
            Edit::Access(AccessEdit::DeleteHost(name)) => write!(f, "delete host {name}"),
            Edit::Access(AccessEdit::CreateToken(name, token)) => {
                write!(f, "create token {name} role={}", token.role)
            }
            Edit::Access(AccessEdit::DeleteToken(name)) => write!(f, "delete token {name}"),
        }
    }
}
