//! Requests to a pool. An older release must refuse what it does not understand, so a new option needs either a new variant, or a field
//! that is omitted by default in a type with `deny_unknown_fields`.
//!
//! Rules across fields use `if` and `then`, because `anyOf` would change the types in clients that were generated for release 0.3.

use std::collections::{BTreeMap, BTreeSet};

use checksums::integrity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::encryption::KeyChange;
use super::objects::{Precondition, SnapshotName};
use super::patterns;
use super::protection::{CloneRefresh, Follower, GroupEdit, SnapshotLock, Undeletion};
use crate::imports::Import;
use crate::mirrors::{MirrorEdit, TransferEdit};
use crate::moves::MoveEdit;
use crate::names::NAME_PATTERN;
use crate::{
    Change, Host, INTERVAL_SECONDS_MAX, Limits, Retention, Role, Secret, Token, TokenScope, TokenTerms,
    VOLUME_BYTES_MAX,
};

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
    /// Fails unless the pool's catalog and sessions reflect the cluster's latest hosts and tokens.
    UpdateAccess,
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
    /// Changes the keys of an encrypted pool.
    Key(KeyChange),
    /// Performs a command only if all preconditions hold. Nothing can change between their check and the command.
    If(Vec<Precondition>, Box<Command>),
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
    /// Fails unless the disk with this device can be removed.
    CheckRemoval(String),
    /// Starts to move the data off it. The pool continues by itself, also after a failover.
    Remove(String),
    /// Keeps the disk whose data is being moved, or whose removal has failed.
    CancelRemoval,
    /// Ends a removal whose disk the nodes' configuration no longer lists.
    ForgetRemoved,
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
    /// The command without its preconditions.
    pub fn unconditional(&self) -> &Command {
        if let Command::If(_, command) = self { command.unconditional() } else { self }
    }

    /// Whether the pool can refuse this command because an earlier attempt has taken effect.
    pub fn may_fail_when_repeated(&self) -> bool {
        match self {
            Command::Edit(edit) => edit.may_fail_when_repeated(),
            Command::If(..) => matches!(self.unconditional(), Command::Edit(_)),
            _ => false,
        }
    }

    /// The lowest role that may send the command.
    pub fn required_role(&self) -> Role {
        match self {
            Command::Query(
                Query::Access
                | Query::Audit(_)
                | Query::MirrorRecord(_)
                | Query::Imports(_)
                | Query::Moves(_)
                | Query::MoveStatus(_),
            )
            | Command::Integrity(_)
            | Command::LocateDamage(_)
            | Command::SyncMirror(_)
            | Command::Grow
            | Command::Upgrade(_)
            | Command::Disks(_)
            | Command::Key(_)
            | Command::Disconnect(_) => Role::Admin,
            Command::If(_, command) => command.required_role(),
            Command::Query(_) | Command::Activity | Command::CheckUnreserved | Command::UpdateAccess => {
                Role::Viewer
            }
            Command::Edit(edit) | Command::Check(edit) => match edit {
                Edit::Access(_)
                | Edit::Retire(_)
                | Edit::RunSchedule(_)
                | Edit::LockSnapshot(..)
                | Edit::Group(_, GroupEdit::Follow(Follower::Mirror(_)))
                | Edit::StartImport(..)
                | Edit::ReplaceImportSource(..)
                | Edit::CancelImport(_)
                | Edit::Move(..)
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
    /// A page of the volumes that match `KEY` or `KEY=VALUE`.
    LabeledVolumes(String, PageRequest),
    /// One volume.
    Volume(String),
    /// A page of the snapshots of one volume, or of all.
    Snapshots(Option<String>, PageRequest),
    /// One snapshot.
    Snapshot(SnapshotName),
    /// A page of schedules.
    Schedules(PageRequest),
    /// A page of protection groups.
    Groups(PageRequest),
    /// One protection group.
    Group(String),
    /// A page of the trash.
    Trash(PageRequest),
    /// A page of imports.
    Imports(PageRequest),
    /// A page of moves.
    Moves(PageRequest),
    /// What a move needs to know about a volume.
    MoveStatus(String),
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
    /// The caller's [`Identity`](super::Identity).
    Identity,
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

/// A change to a pool's catalog. The first field of a variant names the object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// Creates or clones a volume.
    CreateVolume(NewVolume),
    /// Changes a volume's settings.
    UpdateVolume(String, VolumeUpdate),
    /// Renames a volume.
    RenameVolume(String, VolumeRename),
    /// Maps a volume to hosts or groups.
    Map(String, Vec<String>, MapOptions),
    /// Removes a volume's mappings to hosts or groups.
    Unmap(String, Vec<String>),
    /// Allows the reuse of stale LUNs.
    ReleaseLuns(LunRelease),
    /// Moves a volume to the trash, or deletes it if the pool keeps none.
    DeleteVolume {
        /// The volume.
        name: String,
        /// Also delete its snapshots.
        snapshots: bool,
    },
    /// The same, unless another one has taken its name.
    DeleteVolumeWithWwn {
        /// The volume.
        name: String,
        /// Also delete its snapshots.
        snapshots: bool,
        /// Its WWN.
        wwn: String,
    },
    /// Deletes a volume without using the trash.
    PurgeVolume {
        /// The volume.
        name: String,
        /// Also delete its snapshots.
        snapshots: bool,
        /// The WWN that it must have.
        wwn: Option<String>,
    },
    /// Replaces a clone's contents with those of a snapshot of its origin.
    RefreshClone(String, CloneRefresh),
    /// Takes snapshots of some volumes at one instant.
    CreateSnapshot(NewSnapshot),
    /// Moves a snapshot to the trash, or deletes it if the pool keeps none.
    DeleteSnapshot(SnapshotName),
    /// Deletes a snapshot without using the trash.
    PurgeSnapshot(SnapshotName),
    /// Locks a snapshot, or extends its lock.
    LockSnapshot(SnapshotName, SnapshotLock),
    /// Restores an item of the trash.
    Undelete(u64, Undeletion),
    /// Destroys an item of the trash.
    PurgeTrash(u64),
    /// Changes a protection group.
    Group(String, GroupEdit),
    /// Starts to import a volume.
    StartImport(String, Box<Import>),
    /// Ends an import, or forgets one that has failed.
    CancelImport(String),
    /// Gives a live import another source, with `true` even if that starts with other data.
    ReplaceImportSource(String, Box<Import>, bool),
    /// A step of the move with this ticket.
    Move(String, u64, MoveEdit),
    /// Replaces a volume's contents with those of a snapshot.
    Rollback(SnapshotName),
    /// The same, and gives the volume the snapshot's size.
    RollbackWithSize(SnapshotName),
    /// Takes a snapshot of a volume and rolls the volume back, in one transaction.
    SnapshotAndRollback {
        /// The snapshot to return to.
        to: SnapshotName,
        /// Also give the volume that snapshot's size.
        restores_size: bool,
        /// The name of the new snapshot, which keeps the current contents.
        keep_as: String,
    },
    /// Maps a snapshot read-only to hosts or groups.
    MapSnapshot(SnapshotName, Vec<String>, SnapshotMapOptions),
    /// Removes a snapshot's mappings to hosts or groups.
    UnmapSnapshot(SnapshotName, Vec<String>),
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

impl Edit {
    /// Rolls a volume back, if possible with a request that release 0.4 understands.
    pub fn rollback(to: SnapshotName, restores_size: bool, keep_as: Option<String>) -> Edit {
        match keep_as {
            Some(keep_as) => Edit::SnapshotAndRollback { to, restores_size, keep_as },
            None if restores_size => Edit::RollbackWithSize(to),
            None => Edit::Rollback(to),
        }
    }

    /// Deletes a volume, with or without using the trash.
    pub fn delete_volume(name: String, snapshots: bool, wwn: Option<String>, purges: bool) -> Edit {
        match (purges, wwn) {
            (true, wwn) => Edit::PurgeVolume { name, snapshots, wwn },
            (false, Some(wwn)) => Edit::DeleteVolumeWithWwn { name, snapshots, wwn },
            (false, None) => Edit::DeleteVolume { name, snapshots },
        }
    }

    /// Deletes a snapshot, with or without using the trash.
    pub fn delete_snapshot(name: SnapshotName, purges: bool) -> Edit {
        if purges { Edit::PurgeSnapshot(name) } else { Edit::DeleteSnapshot(name) }
    }

    /// Whether it gives volumes the contents of snapshots.
    pub fn is_rollback(&self) -> bool {
        matches!(
            self,
            Edit::Rollback(_)
                | Edit::RollbackWithSize(_)
                | Edit::SnapshotAndRollback { .. }
                | Edit::RefreshClone(..)
                | Edit::Group(_, GroupEdit::Rollback(_))
        )
    }

    fn may_fail_when_repeated(&self) -> bool {
        match self {
            _ if self.is_rollback() => true,
            Edit::Undelete(..) => true,
            Edit::CreateVolume(new) => new.fail_if_exists,
            Edit::RenameVolume(_, rename) => rename.wwn.is_none(),
            _ => false,
        }
    }
}

/// A change to hosts or tokens. Only the pool itself can use the last two.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessEdit {
    /// Creates a host.
    CreateHost(String, Host),
    /// Changes a host. If `chap` is true, the update must have a secret.
    UpdateHost(String, HostUpdate),
    /// Deletes a host that has no mappings of its own.
    DeleteHost(String),
    /// Creates a token with the default scope. Only release 0.4 sends this.
    CreateToken(String, Token),
    /// Creates a token with the default terms.
    CreateScopedToken(String, Token, TokenScope),
    /// Creates a token that does not have the default terms.
    CreateTokenWithTerms(String, Token, TokenScope, TokenTerms),
    /// Revokes a token, and those that it has created.
    DeleteToken(String),
    /// Marks the pool as coming from elsewhere, and deletes its tokens, because it may have missed their revocation.
    #[serde(skip)]
    Adopt,
    /// Commits a [`FollowPlan`](crate::directory::FollowPlan).
    #[serde(skip)]
    Follow(Vec<Change>),
}

impl AccessEdit {
    /// The edit for one of several pools. One of format 1 takes a token without limits, but cannot record that it is cluster-wide.
    #[must_use]
    pub fn for_format(&self, has_format_2: bool) -> AccessEdit {
        let mut edit = self.clone();
        if let AccessEdit::CreateScopedToken(.., scope) | AccessEdit::CreateTokenWithTerms(.., scope, _) =
            &mut edit
        {
            scope.is_cluster_wide &= has_format_2 || scope.is_superuser;
        }

        edit
    }

    /// Whether a pool's volumes can be a reason to refuse it.
    pub fn is_about_host(&self) -> bool {
        matches!(self, AccessEdit::CreateHost(..) | AccessEdit::UpdateHost(..) | AccessEdit::DeleteHost(_))
    }

    /// Whether it can end a host or group.
    pub fn may_orphan_mappings(&self) -> bool {
        matches!(self, AccessEdit::DeleteHost(_))
            || matches!(self, AccessEdit::UpdateHost(_, update) if !update.remove_groups.is_empty())
    }

    /// Whether the edit concerns a pool with these hosts.
    pub fn applies_to<T>(&self, hosts: &BTreeMap<String, T>) -> bool {
        !matches!(self, AccessEdit::UpdateHost(name, _) if !hosts.contains_key(name))
    }

    /// Creates a token, if possible with a request that release 0.4 understands.
    pub fn create_token(name: &str, token: Token, scope: TokenScope, terms: TokenTerms) -> AccessEdit {
        if terms != TokenTerms::default() {
            AccessEdit::CreateTokenWithTerms(name.to_owned(), token, scope, terms)
        } else {
            AccessEdit::CreateScopedToken(name.to_owned(), token, scope)
        }
    }
}

/// A pool's hosts and tokens.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct AccessRecords {
    /// The hosts.
    pub hosts: BTreeMap<String, Host>,
    /// The tokens.
    pub tokens: BTreeMap<String, Token>,
    /// The scopes of the tokens that do not have the default one.
    #[serde(default)]
    pub token_scopes: BTreeMap<String, TokenScope>,
    /// The terms of the tokens, by name.
    #[serde(default)]
    pub token_terms: BTreeMap<String, TokenTerms>,
    /// Whether the caller can store cluster-wide tokens in this pool.
    #[serde(default)]
    pub accepts_cluster_tokens: bool,
}

/// A volume to create. It needs a size, a source or both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("if" = { "properties": { "source": { "type": "null" } } }))]
#[schemars(extend("then" = { "required": ["size_bytes"], "properties": { "size_bytes": { "type": "integer" } } }))]
pub struct NewVolume {
    /// Its name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its size, which is rounded up to whole MiB. A clone cannot be smaller than its source.
    #[schemars(range(min = 1, max = VOLUME_BYTES_MAX))]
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
    /// Its labels. A clone does not inherit any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("propertyNames" = { "pattern": patterns::LABEL_KEY }))]
    #[schemars(extend("additionalProperties" = { "type": "string", "pattern": patterns::LABEL_VALUE }))]
    pub labels: BTreeMap<String, String>,
    /// Whether it reports a write cache. By default, it does if the pool's disks have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_cache: Option<bool>,
    /// Fail if a volume has this name, even if it has the same settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_if_exists: bool,
}

/// Changes to a volume. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeUpdate {
    /// The new size. A volume cannot shrink.
    #[schemars(range(min = 1, max = VOLUME_BYTES_MAX))]
    pub size_bytes: Option<u64>,
    /// The limit on reads and writes per second, or 0 for none.
    pub iops: Option<u64>,
    /// The limit on bytes per second, or 0 for none.
    pub bytes_per_second: Option<u64>,
    /// Whether the pool keeps enough free space to write all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved: Option<bool>,
    /// Labels to set. Null removes a label.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("propertyNames" = { "pattern": patterns::LABEL_KEY }))]
    #[schemars(extend("additionalProperties" = { "type": ["string", "null"], "pattern": patterns::LABEL_VALUE }))]
    pub labels: BTreeMap<String, Option<String>>,
    /// Whether it reports a write cache. This can change only while it is not mapped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_cache: Option<bool>,
}

/// A volume's new name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeRename {
    /// The name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Rename only the volume with this WWN. With it, repeating the request succeeds.
    pub wwn: Option<String>,
}

/// How a snapshot is mapped. It is always read-only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotMapOptions {
    /// The LUN, instead of an automatic one.
    #[schemars(range(min = 1, max = 16383))]
    pub lun: Option<u16>,
}

/// How a volume is mapped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MapOptions {
    /// Refuse writes. Without this field, the mapping is writable unless the host or group already sees the volume read-only.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub read_only: Option<bool>,
    /// The LUN of this mapping, instead of an automatic one. That of an existing mapping cannot change.
    #[schemars(range(min = 1, max = 16383))]
    pub lun: Option<u16>,
    /// Refuse the request if the volume is mapped to any other host or group. An unmapped volume also gets a new LUN.
    pub exclusive: bool,
}

/// Confirms that an initiator has no devices for some of its stale LUNs, so that other volumes can get those numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LunRelease {
    /// The initiator's iSCSI name or NQN.
    #[schemars(pattern(patterns::INITIATOR))]
    pub initiator: String,
    /// The LUNs. Those that are not stale are unaffected.
    #[schemars(with = "Vec<u16>")]
    pub luns: BTreeSet<u16>,
    /// The `sequence` from the list of stale LUNs. A LUN that was mapped again after that is unaffected.
    pub sequence: u64,
    /// The CHAP secret of the initiator's host. A token with the role `node` needs it, if the host has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
}

/// Snapshots to take at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSnapshot {
    /// The name of each snapshot.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// The volumes.
    #[schemars(length(min = 1))]
    pub volumes: Vec<String>,
}

/// The settings of a snapshot schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSettings {
    /// The volumes, whose snapshots are taken at one instant.
    #[schemars(length(min = 1))]
    pub volumes: Vec<String>,
    /// The interval.
    #[schemars(range(min = 1, max = INTERVAL_SECONDS_MAX))]
    pub every_seconds: u64,
    /// How many of the latest snapshots of each volume are retained.
    #[schemars(range(min = 1))]
    pub keep: u32,
    /// Which older snapshots are retained as well.
    #[serde(default, skip_serializing_if = "Retention::is_empty")]
    pub retention: Retention,
}

/// A host to create.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewHost {
    /// Its name, which is also its CHAP user name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its iSCSI names, or else its NQNs, with which it uses NVMe/TCP.
    #[schemars(length(min = 1), inner(pattern(patterns::INITIATOR)))]
    pub initiators: Vec<String>,
    /// Its groups.
    #[serde(default)]
    #[schemars(inner(pattern(NAME_PATTERN)))]
    pub groups: Vec<String>,
    /// Require CHAP with a generated secret. That is the default for a new host, and a host that exists keeps its setting. With false,
    /// any machine that claims one of its names can log in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub chap: Option<bool>,
    /// Require CHAP with this secret, whatever `chap` says. A host with NQNs needs a DH-HMAC-CHAP secret, `DHHC-1:...`.
    #[schemars(with = "Option<String>", pattern(patterns::CHAP_SECRET))]
    pub secret: Option<Secret>,
}

/// Changes to a host. Omitted fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("if" = { "required": ["chap"], "properties": { "chap": { "const": false } } }))]
#[schemars(extend("then" = { "properties": { "secret": { "type": "null" } } }))]
pub struct HostUpdate {
    /// iSCSI names or NQNs to add. A host cannot have both kinds.
    #[schemars(inner(pattern(patterns::INITIATOR)))]
    pub add_initiators: Vec<String>,
    /// Names to remove. Their sessions end. The host must keep at least one.
    #[schemars(inner(pattern(patterns::INITIATOR)))]
    pub remove_initiators: Vec<String>,
    /// Groups to join.
    #[schemars(inner(pattern(NAME_PATTERN)))]
    pub add_groups: Vec<String>,
    /// Groups to leave.
    pub remove_groups: Vec<String>,
    /// True generates a new secret, and false turns CHAP off. A new secret ends the sessions that have logged in without it.
    pub chap: Option<bool>,
    /// The new secret, instead of a generated one.
    #[schemars(with = "Option<String>", pattern(patterns::CHAP_SECRET))]
    pub secret: Option<Secret>,
    /// Starts a planned rotation: the old secret and its sessions stay valid alongside the new secret.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_old_secret: bool,
    /// Finishes a planned rotation, and ends the sessions that still rely on an old secret.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drop_old_secret: bool,
}

/// An API token to create.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("if" = { "required": ["superuser"], "properties": { "superuser": { "const": true } } }))]
#[schemars(extend("then" = { "properties": { "role": { "const": "admin" }, "prefix": { "type": "null" } } }))]
pub struct NewToken {
    /// Its name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Limit it to the volumes, schedules, hosts and groups that have this name, or that start with it and a separator: `.`, `_` or `-`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(pattern(NAME_PATTERN))]
    pub prefix: Option<String>,
    /// The Unix time from which it is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Also let it change pools and disks, which is equivalent to root. It needs the role `admin`, and no pool or prefix.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub superuser: bool,
    /// Fail if a token has this name. Otherwise, a token with the same settings is extended to the pools that lack it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_if_exists: bool,
}
