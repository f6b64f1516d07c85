//! Divergence snapshots. When a node discards its data after a split brain, the contents of its disk are preserved before
//! anything is overwritten.
//!
//! ```text
//!   VolumeEvent::HandshakeDecided: this node discards its data ─▶ disk writes wait ─▶ a store is created ─▶ writes resume with copy-on-write
//!   VolumeEvent::BeforeResync ─▶ waits for the store ─▶ before-resync-target ─▶ the resync
//! ```

mod catalog;
mod error;

use std::sync::Arc;
use std::time::Instant;

use base::shell_command;
use block::{IoError, IoErrorKind};
pub(crate) use catalog::SnapshotCatalog;
pub(crate) use error::CreateError;
pub use error::DivergenceError;
use reactor::ReactorCallError;
use replicator_core::peer::ReplicatedResource;
use replicator_core::peer::sync_decision::{ConnectRefusal, SplitBrainResolution, SyncDecision};
use replicator_core::snapshot::{Snapshot, SnapshotEvent, SnapshotOrigin};
use runtime::task;

use crate::disk::AttachedDisk;
use crate::error_code;
use crate::event_log::unix_us;
use crate::reply::RequestRefusal;
use crate::timeouts::{CONFLICT_RETRY_DELAY, ENGINE_CALL_TIMEOUT};
use crate::volume::VolumeContext;

/// The amount of data that one bitmap bit covers.
const BLOCK_BYTES: u64 = 4096;

/// A resource as the threads that work on its snapshots see it.
pub(crate) trait SnapshotOwner: Clone + Send + 'static {
    /// Whether a volume's latest superblock is on stable storage. Blocks.
    fn is_superblock_saved(&self, volume: u16) -> Result<bool, ReactorCallError>;

    /// Queues a call to [`VolumeDivergence::finish_store`]. Afterwards, `unused_id` must be cleared.
    fn finish_store(&self, volume: u16, created: Result<Arc<Snapshot>, CreateError>, unused_id: Option<u64>);

    /// Queues the removal of a snapshot ID from the metadata of the disk that has it. Returns false if the queue is full.
    fn clear_snapshot_id(&self, uuid: u64) -> bool;
}

/// Whether a snapshot store is being created for a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StoreCreation {
    #[default]
    No,
    InProgress,
    /// The store is being created, and a resync is waiting for it.
    Awaited,
}

/// Describes how the surviving data was chosen.
const fn describe_resolution(split_brain_resolution: Option<SplitBrainResolution>) -> &'static str {
    match split_brain_resolution {
        Some(SplitBrainResolution::Automatically) => "resolved by policy (after-sb-0pri, -1pri or -2pri)",
        Some(SplitBrainResolution::Manually) => "resolved by an administrator (--discard-my-data)",
        None => "only one of the two disks was consistent",
    }
}

/// What remains to be done after [`VolumeDivergence::finish_store`], in this order.
pub(crate) struct FinishedStore {
    /// The ID of a snapshot that receives no copies. It must be cleared from the disk's metadata.
    pub failed_id: Option<u64>,
    pub is_resync_waiting: bool,
}

/// The snapshot that a volume is taking.
#[derive(Default)]
pub(crate) struct VolumeDivergence {
    creation: StoreCreation,
}

impl VolumeDivergence {
    /// Handles a handshake decision, which may show that both nodes have data that the other lacks.
    pub fn on_handshake(
        &mut self,
        cx: &mut VolumeContext<'_>,
        decision: &SyncDecision,
        catalog: Option<&Arc<SnapshotCatalog>>,
        owner: &impl SnapshotOwner,
    ) {
        let name = cx.resource_name;
        let minor = cx.volume.minor;

        if decision.discards_local_data() {
            self.snapshot_before_discard(cx, decision.split_brain_resolution, catalog, owner);
        } else if decision.verdict == Err(ConnectRefusal::SplitBrain) {
            let recovery = format!(
                "`{}` lists this node's writes. Run `{}` and `{}` on the node whose data you discard, and `{}` on the other node",
                shell_command!("plinth replica diff {}", name),
                shell_command!("drbdadm secondary {}", name),
                shell_command!("drbdadm connect --discard-my-data {}", name),
                shell_command!("drbdadm connect {}", name)
            );
            tracing::error!(
                resource = %name, minor, recovery = %recovery,
                "split brain: each node has data that the other lacks"
            );
        } else if decision.verdict.is_ok() && decision.split_brain_resolution.is_some() {
            let resolution = describe_resolution(decision.split_brain_resolution);
            tracing::warn!(minor, reason = %resolution, "split brain: this node's data replaces the peer's");
        }
    }

    /// Takes a snapshot, because the peer's data is about to replace data that only this node has.
    fn snapshot_before_discard(
        &mut self,
        cx: &mut VolumeContext<'_>,
        resolution: Option<SplitBrainResolution>,
        catalog: Option<&Arc<SnapshotCatalog>>,
        owner: &impl SnapshotOwner,
    ) {
        let (number, minor) = (cx.volume.number, cx.volume.minor);
        let uuids = cx.with_state_machine(ReplicatedResource::ensure_snapshot_ids);
        // A disk that has failed since the handshake has nothing to retain.
        let (Some([device_uuid, snapshot_uuid]), Some(disk)) = (uuids, &cx.volume.disk) else { return };

        let diverged_bytes = cx.machine.out_of_sync(number).unwrap_or_default() * BLOCK_BYTES;
        tracing::warn!(
            minor, diverged_kib = diverged_bytes / 1024, reason = %describe_resolution(resolution),
            "split brain: the peer's data replaces this node's"
        );

        let Some(catalog) = catalog else {
            return tracing::error!(
                minor,
                "this node's data is NOT retained: there is no directory for divergence snapshots"
            );
        };
        if self.creation != StoreCreation::No {
            return;
        }
        if let Some(existing) = catalog.unmodified_snapshot(snapshot_uuid) {
            return tracing::warn!(
                minor,
                snapshot = existing.header.origin.id,
                "this node's data is already retained in a divergence snapshot"
            );
        }

        // Writes stay suspended until `finish_store`.
        disk.cow.suspend_writes();
        self.creation = StoreCreation::InProgress;

        let origin = SnapshotOrigin {
            id: 0,
            resource: cx.resource_name.to_owned(),
            volume: number,
            minor,
            disk: disk.path.clone(),
            device_uuid,
            snapshot_uuid,
            generation: cx.machine.uuids(number).map_or(0, |uuids| uuids.current.0),
            taken_at: unix_us() / 1_000_000,
            diverged_bytes,
        };
        let (size, block) = (disk.data_sectors * 512, disk.block_bytes);
        let body = {
            let (catalog, owner) = (Arc::clone(catalog), owner.clone());
            move || {
                let created = wait_for_snapshot_id(&owner, number)
                    .and_then(|()| catalog.create_store(origin, size, block));
                let is_id_unused = created.is_err() && catalog.has_no_snapshot(snapshot_uuid);
                owner.finish_store(number, created, is_id_unused.then_some(snapshot_uuid));
            }
        };

        if let Err(e) = task::detach("replica-snap", body) {
            // Without a store there is no ID to clear, and no resync can be waiting yet.
            self.finish_store(cx, Err(CreateError::Spawn(e)), catalog, owner);
        }
    }

    /// Returns whether a resync has to wait for the store. [`VolumeDivergence::finish_store`] then reports it.
    pub fn delays_resync(&mut self) -> bool {
        if self.creation == StoreCreation::InProgress {
            self.creation = StoreCreation::Awaited;
        }

        self.creation == StoreCreation::Awaited
    }

    /// Resumes writes. The resync proceeds even without a store, because an administrator or a policy chose to discard this data.
    pub fn finish_store(
        &mut self,
        cx: &VolumeContext<'_>,
        created: Result<Arc<Snapshot>, CreateError>,
        catalog: &SnapshotCatalog,
        owner: &impl SnapshotOwner,
    ) -> FinishedStore {
        let is_resync_waiting = std::mem::take(&mut self.creation) == StoreCreation::Awaited;
        let mut finished = FinishedStore { failed_id: None, is_resync_waiting };
        let (name, number, minor) = (cx.resource_name, cx.volume.number, cx.volume.minor);
        let Some(disk) = &cx.volume.disk else { return finished };

        let retained = created.and_then(|snapshot| {
            if snapshot.header.origin.disk != disk.path {
                return Err(CreateError::DiskReplaced);
            }
            let retained = start_copy_on_write(disk, minor, &snapshot, catalog, owner.clone());
            retained.map(|()| snapshot.header.origin.id).map_err(|e| {
                snapshot.invalidate();
                finished.failed_id = Some(snapshot.header.origin.snapshot_uuid);
                CreateError::CopyOnWrite(e)
            })
        });

        match retained {
            Ok(id) => tracing::warn!(
                minor,
                snapshot = id,
                "retained this node's data in a divergence snapshot; `plinth replica snapshots` lists it"
            ),
            Err(error) => {
                disk.cow.resume_writes();
                let message = format!(
                    "{name}/{number}: cannot create a divergence snapshot: {error}; this node's data is replaced by the peer's and \
                     is NOT retained"
                );
                catalog.report(Some(name.to_owned()), message);
            }
        }

        finished
    }
}

/// Waits until the snapshot ID is in the disk's metadata. Without that ID, a later attach would assume that the snapshot has missed
/// writes.
fn wait_for_snapshot_id(owner: &impl SnapshotOwner, number: u16) -> Result<(), CreateError> {
    let deadline = Instant::now() + ENGINE_CALL_TIMEOUT;
    while Instant::now() < deadline {
        if owner.is_superblock_saved(number)? {
            return Ok(());
        }

        std::thread::sleep(CONFLICT_RETRY_DELAY);
    }

    Err(CreateError::MetadataTimeout)
}

/// Resumes copy-on-write after an attach, for the existing snapshots with the ID `uuid`.
pub(crate) fn resume_copy_on_write(
    disk: &AttachedDisk,
    minor: u32,
    uuid: u64,
    catalog: &SnapshotCatalog,
    owner: impl SnapshotOwner,
) -> Result<(), RequestRefusal> {
    let Some(snapshot) = catalog.attached(minor, &disk.path, uuid) else { return Ok(()) };
    start_copy_on_write(disk, minor, &snapshot, catalog, owner).map_err(|e| {
        let id = snapshot.header.origin.id;
        let remedy =
            format!("to discard it, run `{}`", shell_command!("plinth replica snapshots drop {}", id));
        RequestRefusal::new(
            error_code::OPEN_DISK,
            format!("{}: cannot open its divergence snapshot {id}: {e}; {remedy}", disk.path),
        )
    })
}

/// Starts copying data to `snapshot` before it is overwritten.
fn start_copy_on_write(
    disk: &AttachedDisk,
    minor: u32,
    snapshot: &Arc<Snapshot>,
    catalog: &SnapshotCatalog,
    owner: impl SnapshotOwner,
) -> Result<(), IoError> {
    let id = snapshot.header.origin.id;
    let uuid = snapshot.header.origin.snapshot_uuid;
    let directory = catalog.directory.clone();
    disk.cow.start_snapshot(snapshot, move |event| match event {
        SnapshotEvent::CopyFailed(IoError { kind: IoErrorKind::NoSpace, .. }) => tracing::error!(
            minor, snapshot = id, directory = %directory.display(),
            "divergence snapshot is now incomplete: no free space; reads of the missing data will fail"
        ),
        SnapshotEvent::CopyFailed(error) => tracing::error!(
            minor, snapshot = id, %error,
            "divergence snapshot is now incomplete; reads of the missing data will fail"
        ),
        SnapshotEvent::Invalidated { error, is_recorded } => {
            tracing::error!(
                minor, snapshot = id, %error,
                "copying to the divergence snapshot has stopped; only the data already copied remains"
            );
            // The snapshot's file cannot record the invalidation, so clear the snapshot ID in the disk's metadata instead.
            if !is_recorded && !owner.clear_snapshot_id(uuid) {
                tracing::error!(
                    minor, snapshot = id,
                    "cannot record that copying has stopped; after a restart, the divergence snapshot will contain newer data"
                );
            }
        }
    })
}
