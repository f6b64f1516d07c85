//! Divergence snapshots. When a node discards its data after a split brain, the contents of its disk are preserved before
//! anything is overwritten.
//!
//! ```text
//!   VolumeEvent::HandshakeDecided: this node discards its data ─▶ disk writes wait ─▶ a store is created ─▶ writes resume with copy-on-write
//!   VolumeEvent::BeforeResync ─▶ waits for the store ─▶ before-resync-target ─▶ the resync
//! ```

mod catalog;
mod error;
mod queries;

use std::sync::Arc;
use std::time::Instant;

use base::shell_command;
use block::{IoError, IoErrorKind};
use reactor::HandlerRef;
use replicator_peer::sync_decision::{ConnectRefusal, SplitBrainResolution, SyncDecision};
use replicator_snapshot::{Snapshot, SnapshotEvent, SnapshotOrigin};

use crate::engine::ReplicationEngine;
use crate::error_code;
use crate::event_log::unix_us;
use crate::replicator::{CONFLICT_RETRY_DELAY, ENGINE_CALL_TIMEOUT};
use crate::requests::RequestRefusal;
use crate::resource::DiskChannels;
pub(crate) use catalog::SnapshotCatalog;
use error::CreateError;
pub use error::DivergenceError;

/// The amount of data that one bitmap bit covers.
const BLOCK_BYTES: u64 = 4096;

/// Whether a snapshot store is being created for a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StoreCreation {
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

impl ReplicationEngine {
    /// Handles a handshake decision, which may show that both nodes have data that the other lacks.
    pub fn handle_divergence(&mut self, key: u32, number: u16, decision: &SyncDecision) {
        if decision.discards_local_data() {
            return self.snapshot_before_discard(key, number, decision.split_brain_resolution);
        }

        let Some(resource) = self.resources.get(key as usize) else { return };
        let name = &resource.name;
        let minor = resource.volumes.get(&number).map_or(0, |v| v.minor);

        if decision.verdict == Err(ConnectRefusal::SplitBrain) {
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
        key: u32,
        number: u16,
        split_brain_resolution: Option<SplitBrainResolution>,
    ) {
        let mut uuids = None;
        self.with_state_machine(key, |m, cx| uuids = m.ensure_snapshot_ids(cx, number));

        let Some([device_uuid, snapshot_uuid]) = uuids else { return };
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let generation = resource.state_machine.uuids(number).map_or(0, |uuids| uuids.current.0);
        let diverged_bytes = resource.state_machine.out_of_sync(number).unwrap_or_default() * BLOCK_BYTES;
        let Some(volume) = resource.volumes.get_mut(&number) else { return };
        let (minor, Some(disk)) = (volume.minor, &volume.disk) else { return };

        tracing::warn!(
            minor, diverged_kib = diverged_bytes / 1024, reason = %describe_resolution(split_brain_resolution),
            "split brain: the peer's data replaces this node's"
        );

        let Some(catalog) = self.snapshot_catalog.clone() else {
            return tracing::error!(
                minor,
                "this node's data is NOT retained: there is no directory for divergence snapshots"
            );
        };

        if volume.store_creation != StoreCreation::No {
            return;
        }

        if let Some(existing) = catalog.unmodified_snapshot(snapshot_uuid) {
            return tracing::warn!(
                minor,
                snapshot = existing.header.origin.id,
                "this node's data is already retained in a divergence snapshot"
            );
        }

        disk.cow.suspend_writes();
        volume.store_creation = StoreCreation::InProgress;

        let origin = SnapshotOrigin {
            id: 0,
            resource: resource.name.clone(),
            volume: number,
            minor,
            disk: disk.path.clone(),
            device_uuid,
            snapshot_uuid,
            generation,
            taken_at: unix_us() / 1_000_000,
            diverged_bytes,
        };

        let me = self.me.clone();
        let size = disk.data_sectors * 512;
        let block = disk.block_bytes;

        let body = move || {
            let created = wait_for_snapshot_id(&me, key, number)
                .and_then(|()| catalog.create_store(origin, size, block));
            let clears_id = created.is_err() && catalog.has_no_snapshot(snapshot_uuid);

            // Writes stay suspended until the engine receives this result.
            me.post_unbounded(move |engine: &mut ReplicationEngine| {
                engine.refresh_now();
                engine.handle_store_created(key, number, created);

                if clears_id {
                    engine.clear_snapshot_id(snapshot_uuid);
                }
            });
        };

        if let Err(e) = task::detach("replica-snap", body) {
            self.handle_store_created(key, number, Err(CreateError::Spawn(e)));
        }
    }

    /// Resumes writes. The resync proceeds even without a store, because an administrator or a policy chose to discard this data.
    fn handle_store_created(&mut self, key: u32, number: u16, created: Result<Arc<Snapshot>, CreateError>) {
        let (Some(catalog), me) = (self.snapshot_catalog.clone(), self.me.clone()) else { return };
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let name = resource.name.clone();
        let Some(volume) = resource.volumes.get_mut(&number) else { return };
        let minor = volume.minor;
        let creation = std::mem::take(&mut volume.store_creation);

        let mut failed_uuid = None;
        if let Some(disk) = &volume.disk {
            let retained = created.and_then(|snapshot| {
                if snapshot.header.origin.disk != disk.path {
                    return Err(CreateError::DiskReplaced);
                }

                let retained = disk.start_copy_on_write(minor, &snapshot, &catalog, me);
                retained.map(|()| snapshot.header.origin.id).map_err(|e| {
                    snapshot.invalidate();
                    failed_uuid = Some(snapshot.header.origin.snapshot_uuid);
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

                    catalog.report(Some(name), message);
                }
            }
        }

        if let Some(uuid) = failed_uuid {
            self.clear_snapshot_id(uuid);
        }

        if creation == StoreCreation::Awaited {
            self.before_resync(key, number, minor);
        }
    }
}

/// Waits until the snapshot ID is in the disk's metadata. Without that ID, a later attach would assume that the snapshot has missed
/// writes.
fn wait_for_snapshot_id(
    engine: &HandlerRef<ReplicationEngine>,
    key: u32,
    number: u16,
) -> Result<(), CreateError> {
    let deadline = Instant::now() + ENGINE_CALL_TIMEOUT;
    while Instant::now() < deadline {
        let is_saved = move |engine: &mut ReplicationEngine| {
            engine.resources.get(key as usize).is_some_and(|resource| resource.state_machine.is_saved(number))
        };
        if engine.call(ENGINE_CALL_TIMEOUT, is_saved)? {
            return Ok(());
        }

        std::thread::sleep(CONFLICT_RETRY_DELAY);
    }

    Err(CreateError::MetadataTimeout)
}

impl DiskChannels {
    /// Resumes copy-on-write after an attach, for the existing snapshots with the ID `uuid`.
    pub fn resume_copy_on_write(
        &self,
        minor: u32,
        uuid: u64,
        catalog: &SnapshotCatalog,
        engine: HandlerRef<ReplicationEngine>,
    ) -> Result<(), RequestRefusal> {
        let Some(snapshot) = catalog.attached(minor, &self.path, uuid) else { return Ok(()) };
        self.start_copy_on_write(minor, &snapshot, catalog, engine).map_err(|e| {
            let id = snapshot.header.origin.id;
            let remedy =
                format!("to discard it, run `{}`", shell_command!("plinth replica snapshots drop {}", id));
            RequestRefusal::new(
                error_code::OPEN_DISK,
                format!("{}: cannot open its divergence snapshot {id}: {e}; {remedy}", self.path),
            )
        })
    }

    /// Starts copying data to `snapshot` before it is overwritten.
    fn start_copy_on_write(
        &self,
        minor: u32,
        snapshot: &Arc<Snapshot>,
        catalog: &SnapshotCatalog,
        engine: HandlerRef<ReplicationEngine>,
    ) -> Result<(), IoError> {
        let id = snapshot.header.origin.id;
        let uuid = snapshot.header.origin.snapshot_uuid;
        let directory = catalog.directory.clone();
        self.cow.start_snapshot(snapshot, move |event| match event {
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
                if !is_recorded && !engine.post(move |engine: &mut ReplicationEngine| engine.clear_snapshot_id(uuid)) {
                    tracing::error!(
                        minor, snapshot = id,
                        "cannot record that copying has stopped; after a restart, the divergence snapshot will contain newer data"
                    );
                }
            }
        })
    }
}
