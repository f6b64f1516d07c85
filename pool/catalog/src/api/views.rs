//! Replies. All times are in Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use base::SharedSort;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{EncryptionView, ImportView, LunRelease, MoveView, PAGE_ITEMS_MAX, PageRequest, Revision};
use crate::mirrors::MirrorRole;
use crate::{Limits, PoolError, PoolResult, Retention, Role, Secret, Transport};

/// The result of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Outcome {
    /// False if the change was already in effect.
    pub changed: bool,
}

/// The result of a change to a host or token in all pools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AccessOutcome {
    /// False if the change was already in effect.
    pub changed: bool,
    /// The pools and nodes that did not reply. They apply a change before they admit anyone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<String>,
}

/// Who a caller is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its name in the audit log.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Whether it is limited to neither some pools nor a prefix.
    pub is_unrestricted: bool,
    /// Whether it has presented a superuser token.
    pub is_superuser: bool,
}

/// A part of a list.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "{T}Page")]
pub struct Page<T> {
    /// The items.
    pub items: Vec<T>,
    /// The number of items on all pages.
    pub total: u64,
    /// The `after` parameter for the next page, or null if this is the last page.
    pub next: Option<String>,
}

impl<T> Page<T> {
    /// Selects a page from records with unique keys, and converts only the selected ones.
    pub fn select<R>(
        records: impl Iterator<Item = (String, R)>,
        request: &PageRequest,
        mut view: impl FnMut(&str, R) -> PoolResult<T>,
    ) -> PoolResult<Page<T>> {
        let search = request.search.as_deref().unwrap_or_default();
        let mut records: Vec<_> = records.filter(|(key, _)| key.contains(search)).collect();
        let total = records.len() as u64;
        records.retain(|(key, _)| Some(key) > request.after.as_ref());
        records.shared_sort_by(|(a, _), (b, _)| a.cmp(b));

        let limit = request.limit.unwrap_or(PAGE_ITEMS_MAX).clamp(1, PAGE_ITEMS_MAX) as usize;
        let next = (records.len() > limit).then(|| records[limit - 1].0.clone());
        let items = records.into_iter().take(limit).map(|(key, record)| view(&key, record));
        Ok(Page { items: items.collect::<PoolResult<_>>()?, total, next })
    }
}

impl Page<MirrorView> {
    /// Selects a page of mirrors.
    pub fn of_mirrors(all: Vec<MirrorView>, request: &PageRequest) -> PoolResult<Page<MirrorView>> {
        Page::select(all.into_iter().map(|view| (view.name.clone(), view)), request, |_, view| Ok(view))
    }
}

impl Page<ImportView> {
    /// Selects a page of imports.
    pub fn of_imports(all: Vec<ImportView>, request: &PageRequest) -> PoolResult<Page<ImportView>> {
        Page::select(all.into_iter().map(|view| (view.volume.clone(), view)), request, |_, view| Ok(view))
    }
}

impl Page<MoveView> {
    /// Selects a page of moves.
    pub fn of_moves(all: Vec<MoveView>, request: &PageRequest) -> PoolResult<Page<MoveView>> {
        Page::select(all.into_iter().map(|view| (view.volume.clone(), view)), request, |_, view| Ok(view))
    }
}

/// A pool's condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PoolState {
    /// It has no problems.
    Online,
    /// It is being served, but has problems.
    Degraded,
    /// No node serves it.
    Offline,
}

/// A pool.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PoolView {
    /// Its name.
    pub name: String,
    /// Its condition.
    pub state: PoolState,
    /// Whether it is replicated and fails over.
    pub replicated: bool,
    /// Whether it is on a shared disk and fails over.
    pub shared: bool,
    /// Its disk or replicated device.
    pub device: String,
    /// Its iSCSI target.
    pub target: String,
    /// What needs attention.
    pub problems: Vec<String>,
    /// Null while the pool is offline.
    pub usage: Option<PoolUsage>,
    /// The format of its disks, if it is online.
    #[serde(default)]
    pub format: Option<u32>,
    /// Its disks, if it is online.
    #[serde(default)]
    pub disks: Vec<DiskView>,
    /// Its keys, if it is online and encrypted.
    #[serde(default)]
    pub encryption: Option<EncryptionView>,
    /// The removal of a disk, while that is unfinished.
    #[serde(default)]
    pub disk_removal: Option<DiskRemovalView>,
    /// The node that serves it.
    pub node: Option<String>,
    /// The addresses that hosts connect to.
    pub portals: Vec<String>,
    /// Where NVMe hosts connect. Null while it is offline, or has no host with an NQN.
    #[serde(default)]
    pub nvme: Option<NvmeView>,
}

/// A pool's NVMe subsystem. A volume's LUN is its namespace ID, and its WWN is its NGUID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NvmeView {
    /// Its NQN.
    pub subsystem: String,
    /// The addresses of the nodes that can serve the pool. A host must connect to all of them.
    pub portals: Vec<String>,
}

/// The part of a [`PoolView`] that only the serving node knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PoolDetails {
    /// The format of its disks.
    #[serde(default)]
    pub format: Option<u32>,
    /// The pool's UUID.
    #[serde(default)]
    pub uuid: String,
    /// The sector size of its volumes.
    #[serde(default)]
    pub sector_bytes: u32,
    /// See [`PoolView::disks`].
    #[serde(default)]
    pub disks: Vec<DiskView>,
    /// See [`PoolView::encryption`].
    #[serde(default)]
    pub encryption: Option<EncryptionView>,
    /// See [`PoolView::disk_removal`].
    #[serde(default)]
    pub disk_removal: Option<DiskRemovalView>,
    /// See [`PoolView::usage`].
    pub usage: PoolUsage,
    /// See [`PoolView::problems`].
    pub problems: Vec<String>,
    /// The mirrors.
    #[serde(skip)]
    pub mirrors: Vec<MirrorView>,
    /// The shares, each as a line of `plinth status`.
    #[serde(skip)]
    pub share_summaries: Vec<String>,
    /// The counters of a few seconds ago.
    #[serde(skip)]
    pub activity: Option<std::sync::Arc<PoolActivity>>,
    /// For a single-machine pool with checksums: its bad blocks so far, its damaged bytes, and the time of its last scrub.
    #[serde(skip)]
    pub integrity: Option<[u64; 3]>,
    /// See [`PoolView::node`].
    pub node: String,
    /// See [`PoolView::portals`].
    pub portals: Vec<String>,
    /// See [`PoolView::nvme`].
    #[serde(default)]
    pub nvme: Option<NvmeView>,
}

impl PoolDetails {
    /// Fails while a removal is unfinished, because that renumbers the disks.
    pub fn check_no_removal(&self) -> crate::PoolResult {
        self.disk_removal.as_ref().map_or(Ok(()), |removal| {
            Err(crate::ErrorKind::InUse.error(format!(
                "the removal of {} is unfinished; repeat `plinth pool remove-disk`, or add --cancel to it",
                removal.device
            )))
        })
    }

    /// Fails if a disk has fewer bytes than are needed.
    pub fn check_new_disk(path: &str, bytes: u64, needed_bytes: u64) -> crate::PoolResult {
        if bytes >= needed_bytes {
            return Ok(());
        }

        Err(crate::ErrorKind::Refused
            .error(format!("{path} has {bytes} usable bytes, but the pool needs {needed_bytes}")))
    }
}

/// One of a pool's disks. In a replicated pool, it is a pair with one disk on each node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DiskView {
    /// Its disk or replicated device.
    pub device: String,
    /// The part of it that the pool uses.
    pub size_bytes: u64,
    /// For a pair: the serving node's disk, unless it is detached.
    pub local_disk: Option<String>,
    /// For a pair: the states of the serving node's disk and of its peer, as `drbdadm dstate` prints them.
    pub states: Option<[String; 2]>,
    /// While it is being replaced on a single host: how much of it has been processed.
    pub copied_bytes: Option<u64>,
}

/// A disk that is being removed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DiskRemovalView {
    /// Its disk or replicated device.
    pub device: String,
    /// Its number, or null once the pool no longer uses it. Repeat the request then, so that the disk is released and erased.
    pub index: Option<usize>,
    /// How much of it has been processed, including its free space.
    pub position: u64,
    /// The size of what must be processed.
    pub size_bytes: u64,
    /// Why the removal has failed. The pool keeps using the disk then.
    pub error: Option<String>,
}

/// A pool's capacity and contents.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PoolUsage {
    /// The space for data.
    pub size_bytes: u64,
    /// The space that volumes and snapshots occupy.
    pub used_bytes: u64,
    /// The sum of the volumes' sizes, which may exceed the pool's size.
    pub provisioned_bytes: u64,
    /// The free space that only volumes with a reservation may use.
    #[serde(default)]
    pub reserved_bytes: u64,
    /// The space for block mappings.
    pub metadata_bytes: u64,
    /// The space that block mappings occupy.
    pub metadata_used_bytes: u64,
    /// The number of volumes.
    pub volumes: u64,
    /// The number of snapshots.
    pub snapshots: u64,
    /// The number of hosts.
    pub hosts: u64,
    /// Whether the space of deleted volumes or snapshots is still being freed.
    pub reclaiming: bool,
    /// The number of deleted volumes and snapshots that can be restored.
    #[serde(default)]
    pub trash_items: u64,
    /// Whether a deletion can be undone now. That needs format 3, and a pool that is less than 80% full.
    #[serde(default)]
    pub keeps_trash: bool,
    /// The sustained growth of used and reserved space. Null until the serving node has observed it for 6 hours.
    #[serde(default)]
    pub growth_bytes_per_day: Option<u64>,
    /// The time until it is full at that rate. Null also if it does not grow.
    #[serde(default)]
    pub full_in_seconds: Option<u64>,
}

impl PoolUsage {
    /// How much more an import or a move can store without purging the trash.
    pub fn receivable_bytes(&self) -> u64 {
        (self.size_bytes / 100 * crate::stream::RECEIVE_PERCENT_MAX)
            .saturating_sub(self.used_bytes + self.reserved_bytes)
    }
}

impl PoolUsage {
    /// The free space that any volume may use.
    pub fn available_bytes(&self) -> u64 {
        self.size_bytes.saturating_sub(self.used_bytes).saturating_sub(self.reserved_bytes)
    }
}

/// A volume.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct VolumeView {
    /// Its pool.
    pub pool: String,
    /// Its name.
    pub name: String,
    /// Its ID and version.
    #[serde(flatten)]
    pub revision: Revision,
    /// Its size.
    pub size_bytes: u64,
    /// The allocated part, including what it shares with snapshots and clones.
    pub used_bytes: u64,
    /// The part that nothing else shares, so deleting it frees at least that. For a large one, this is up to a minute old, or null until it has been counted.
    #[serde(default)]
    pub exclusive_bytes: Option<u64>,
    /// Whether the pool keeps enough free space to write all of it.
    #[serde(default)]
    pub reserved: bool,
    /// The creation time, in Unix seconds.
    pub created: u64,
    /// What it was cloned from.
    pub source: Option<String>,
    /// Its rate limits.
    pub limits: Limits,
    /// Its NAA identifier in hexadecimal. It is also its serial number, unless an import has kept those of its source.
    pub wwn: String,
    /// Its iSCSI target.
    pub target: String,
    /// The LUN under which its hosts see it, unless their mapping has another one. In the reply to a mapping request, it is that mapping's.
    pub lun: u16,
    /// The addresses that hosts connect to.
    pub portals: Vec<String>,
    /// Set if its hosts use NVMe/TCP. They connect here, and not to `target` and `portals`.
    #[serde(default)]
    pub nvme: Option<NvmeView>,
    /// The hosts and groups that see it.
    pub mappings: Vec<MappingView>,
    /// The hosts that see it and are logged in.
    pub connected: BTreeSet<String>,
    /// The number of its snapshots.
    pub snapshots: u64,
    /// Its labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Whether it holds data, or has held data that was discarded since. If not, it reads as zeroes. A pool of format 1 forgets discarded data.
    #[serde(default)]
    pub written: bool,
    /// Whether it reports a write cache, so that hosts send flushes.
    #[serde(default = "has_write_cache_by_default")]
    pub write_cache: bool,
    /// Its sector sizes. Release 0.4 does not report them.
    #[serde(default)]
    pub sectors: Option<crate::SectorSizes>,
    /// Its live import or its move, if it has one.
    #[serde(default)]
    pub transfer: Option<super::VolumeTransfer>,
}

fn has_write_cache_by_default() -> bool {
    true
}

impl VolumeView {
    /// The LUN of the mapping to a host or group.
    pub fn lun_of(&self, host: &str) -> u16 {
        let mapping = self.mappings.iter().find(|mapping| mapping.host == host);

        mapping.and_then(|mapping| mapping.lun).unwrap_or(self.lun)
    }
}

/// The reply to a request that creates a volume.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatedVolume {
    /// The volume.
    #[serde(flatten)]
    pub volume: VolumeView,
    /// False if the volume already existed, so that nothing was created or copied.
    pub changed: bool,
}

/// A host or group that sees a volume.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MappingView {
    /// The host or group.
    pub host: String,
    /// The LUN under which it sees the volume. If this is missing, as when release 0.3 serves the pool, it is the volume's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lun: Option<u16>,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether `host` is a group.
    pub group: bool,
    /// Whether the host, or a member of the group, uses CHAP.
    pub chap: bool,
}

/// A snapshot.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotView {
    /// Its pool.
    pub pool: String,
    /// Its volume.
    pub volume: String,
    /// Its name.
    pub name: String,
    /// Its ID and version.
    #[serde(flatten)]
    pub revision: Revision,
    /// The volume's size when the snapshot was taken.
    pub size_bytes: u64,
    /// The allocated part, including what it shares with the volume.
    pub used_bytes: u64,
    /// The part that nothing else shares, so deleting it frees at least that. For a large one, this is up to a minute old, or null until it has been counted.
    #[serde(default)]
    pub exclusive_bytes: Option<u64>,
    /// The creation time, in Unix seconds.
    pub created: u64,
    /// The schedule that created it, and will delete it.
    pub schedule: Option<String>,
    /// The Unix time until which it cannot be deleted, if it is locked.
    #[serde(default)]
    pub locked_until: Option<u64>,
    /// The NAA identifier that it has while it is mapped.
    #[serde(default)]
    pub wwn: String,
    /// Its iSCSI target.
    #[serde(default)]
    pub target: String,
    /// The addresses that hosts connect to.
    #[serde(default)]
    pub portals: Vec<String>,
    /// Set if its hosts use NVMe/TCP. They connect here, and not to `target` and `portals`.
    #[serde(default)]
    pub nvme: Option<NvmeView>,
    /// The hosts and groups that see it.
    #[serde(default)]
    pub mappings: Vec<MappingView>,
}

/// A snapshot schedule.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ScheduleView {
    /// Its pool.
    pub pool: String,
    /// Its name.
    pub name: String,
    /// Changes with its settings. Release 0.4 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Its volumes.
    pub volumes: BTreeSet<String>,
    /// The interval.
    pub every_seconds: u64,
    /// How many of the latest snapshots of each volume are retained.
    pub keep: u32,
    /// Which older snapshots are retained as well.
    #[serde(default)]
    pub retention: Retention,
    /// When the next run is due, in Unix seconds.
    pub next_run: u64,
    /// Why its latest run has failed. It is retried until it succeeds.
    #[serde(default)]
    pub error: Option<String>,
}

/// A host.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostView {
    /// Its name, which is also its CHAP user name.
    pub name: String,
    /// Its ID and version.
    #[serde(flatten)]
    pub revision: Revision,
    /// Its iSCSI names or NQNs.
    pub initiators: BTreeSet<String>,
    /// The protocol that those names belong to.
    #[serde(default)]
    pub transport: Transport,
    /// Its groups.
    pub groups: BTreeSet<String>,
    /// Whether all pools require CHAP, or DH-HMAC-CHAP for NVMe.
    pub chap: bool,
    /// Whether a planned rotation is unfinished, so that an old secret is still valid.
    #[serde(default)]
    pub has_old_secret: bool,
    /// The generated CHAP secret. Only the reply to the request that generated it has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
    /// The pools that have the host. Another node's unreplicated pool is named `POOL@NODE`.
    pub pools: Vec<String>,
    /// The volumes that it sees, as `POOL/VOLUME` or `POOL/VOLUME@SNAPSHOT`.
    pub volumes: Vec<String>,
    /// Whether it is logged in to a pool.
    pub connected: bool,
    /// Where it is logged in. A pool that release 0.4 serves does not report this.
    #[serde(default)]
    pub sessions: Vec<HostSession>,
    /// The pools and nodes that did not reply. They apply a change before they admit anyone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<String>,
}

/// An initiator that is logged in to a pool, on one or more paths.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HostSession {
    /// The pool.
    pub pool: String,
    /// The initiator's iSCSI name or NQN.
    pub initiator: String,
}

/// An API token.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TokenView {
    /// Its name. Tokens of different pools can have the same one.
    pub name: String,
    /// Its ID and version.
    #[serde(flatten)]
    pub revision: Revision,
    /// Its role.
    pub role: Role,
    /// The pools that accept it.
    pub pools: Vec<String>,
    /// Whether new pools get it.
    #[serde(default)]
    pub cluster_wide: bool,
    /// Whether it may change pools and disks.
    #[serde(default)]
    pub superuser: bool,
    /// It may use only the objects whose names start with this.
    #[serde(default)]
    pub prefix: Option<String>,
    /// The Unix time from which it is refused.
    #[serde(default)]
    pub expires: Option<u64>,
    /// The pools and nodes that did not reply. They apply a change before they admit anyone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<String>,
    /// The bearer token. Only the reply to the request that created it has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<Secret>,
}

/// The steps that connect one kind of host to a volume.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConnectionSteps {
    /// `linux`, `windows`, `esxi`, `proxmox`, or `plinth` for Linux with Plinth.
    pub system: String,
    /// The commands. Words in capitals, such as `SECRET`, are placeholders.
    pub commands: String,
}

/// A number of requests, and the total time that they took.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Timing {
    /// The number of requests.
    pub count: u64,
    /// Their total time.
    pub nanoseconds: u64,
}

/// The counters of a mapped volume.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VolumeActivity {
    /// Its NAA identifier, which a rename does not change. Empty if an earlier release serves the pool.
    #[serde(default)]
    pub wwn: String,
    /// Its read commands.
    pub reads: Timing,
    /// Its write commands.
    pub writes: Timing,
    /// The data that was read and written.
    pub bytes: u64,
    /// The part of `bytes` that was read, or 0 if an earlier release serves the pool.
    #[serde(default)]
    pub read_bytes: u64,
}

/// The counters of a host, over all of its volumes in a pool.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct HostActivity {
    /// Its read commands.
    pub reads: Timing,
    /// Its write commands.
    pub writes: Timing,
    /// The data that was read and written.
    pub bytes: u64,
    /// The part of `bytes` that was read.
    pub read_bytes: u64,
    /// The number of its paths, which are connections that differ in an address.
    pub paths: u32,
}

/// A pool's counters. Only the differences between two readings from the same node are meaningful.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PoolActivity {
    /// The node that serves the pool.
    pub node: String,
    /// Writes to that node's disk.
    pub disk: Timing,
    /// Writes to its peer.
    pub peer: Timing,
    /// The mapped volumes, by name.
    pub volumes: BTreeMap<String, VolumeActivity>,
    /// The hosts, by name. Empty if an earlier release serves the pool.
    #[serde(default)]
    pub hosts: BTreeMap<String, HostActivity>,
}

/// The LUNs that an initiator no longer sees, but for which it may still have devices. No other volume gets them until they are released.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct StaleLuns {
    /// The pool.
    pub pool: String,
    /// The initiator's iSCSI name or NQN.
    pub initiator: String,
    /// The initiator's host, or null if it no longer has one.
    pub host: Option<String>,
    /// The LUNs.
    pub luns: BTreeSet<u16>,
    /// The pool's latest transaction when it made this list.
    pub sequence: u64,
}

impl StaleLuns {
    /// The requests that release these LUNs, each within the API's size limit.
    pub fn releases(&self) -> Vec<LunRelease> {
        let release = |luns: &[u16]| LunRelease {
            initiator: self.initiator.clone(),
            luns: luns.iter().copied().collect(),
            sequence: self.sequence,
            secret: None,
        };
        Vec::from_iter(self.luns.clone()).chunks(PAGE_ITEMS_MAX as usize).map(release).collect()
    }
}

/// One site's side of a mirror.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MirrorView {
    /// Its pool.
    pub pool: String,
    /// Its name.
    pub name: String,
    /// Its ID and version.
    #[serde(flatten)]
    pub revision: Revision,
    /// What this site does.
    pub role: MirrorRole,
    /// Its volumes in this pool.
    pub volumes: BTreeSet<String>,
    /// The other site's URL, or the address on which this site listens.
    pub address: String,
    /// The interval between copies. At the destination, it is that of the retained copies.
    pub every_seconds: u64,
    /// The number of copies that a destination retains.
    pub keep: Option<u32>,
    /// The limit on network traffic, or 0 for none.
    pub bytes_per_second: u64,
    /// The name of the snapshots of the last complete copy.
    pub last_copy: Option<String>,
    /// The age of that copy, or of the mirror if it has none.
    pub age_seconds: u64,
    /// The age from which that is a problem.
    pub max_age_seconds: u64,
    /// The transfer in progress.
    pub transfer: Option<TransferView>,
    /// The last complete transfer, if this node has made it.
    pub last_transfer: Option<TransferView>,
    /// Why the last attempt has failed.
    pub error: Option<PoolError>,
    /// What needs attention.
    pub problem: Option<String>,
}

/// The progress of a transfer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TransferView {
    /// How much of the volumes has been processed, including the unchanged parts.
    pub position: u64,
    /// The size of the volumes.
    pub size_bytes: u64,
    /// The network traffic of all attempts. A destination reports 0.
    pub network_bytes: u64,
    /// The duration of all attempts. A destination reports 0.
    pub seconds: f64,
}

/// Damaged data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// `VOLUME` or `VOLUME@SNAPSHOT`, or `None` for the pool's metadata.
    pub volume: Option<String>,
    /// The offset in the volume, or for metadata, on the disk.
    pub offset: u64,
    /// The length.
    pub bytes: u64,
}

/// A part of the results of a [`DamageSearch`](super::DamageSearch).
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DamagePage {
    /// What was found.
    pub items: Vec<Damage>,
    /// Where the search continues.
    pub next: Option<(u32, u64)>,
}
