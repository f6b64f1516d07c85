//! Detection of a disk that was rolled back to a snapshot, or that is not the device's disk.
//!
//! Generation UUIDs do not change while both nodes are connected, so a disk that was rolled back together with its metadata would
//! look as current as its peer. Therefore each write of a superblock carries an increasing revision. The newest revision that is
//! known to be on the disk is also recorded in a file outside the disk. A disk with an older revision than its record is not
//! attached.
//!
//! The upper half of a revision is random and identifies one instance of the metadata. The lower half is a counter. If the kernel
//! renames disks, a path can lead to a retired disk or to that of another resource. The upper half then differs from the record.
//! `create-md` resets the revision to 0, so a replacement disk is accepted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base::{Entropy, lock};
use reactor::SystemEntropy;
use replicator_formats::ondisk::{Superblock, SuperblockFlags};
use runtime::state::{self, Stored};
use runtime::task;
use serde::{Deserialize, Serialize};

use crate::error_code;
use crate::reply::RequestRefusal;

/// How long the background thread collects revisions before it records them.
const BATCH_DELAY: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct RevisionRecord {
    revision: u64,
    /// The resource that had this minor. Release 0.3 did not record it.
    #[serde(default)]
    resource: Option<String>,
}

impl Stored for RevisionRecord {
    const VERSION: u32 = 1;
}

/// How a disk relates to the record of its minor.
enum DiskMatch {
    Current,
    RolledBack,
    OtherDisk,
    /// The record does not apply.
    New,
}

const ROLLED_BACK: &str = "was rolled back: its metadata is older than what this node last wrote, so its data differs from the peer's \
    at unknown offsets. To copy the peer's data onto it, run `drbdadm create-md` and `drbdadm adjust` for the resource. To keep the \
    rolled-back data, run `drbdadm down`, `create-md` and `up` on both nodes, then `drbdadm primary --force` on this node";
const OTHER_DISK: &str = "is not the disk that this device last used: it was replaced earlier, or belongs to another resource. If the \
    kernel has renamed the disks, put the right disk's name from /dev/disk/by-id into drbd.conf";

impl RevisionRecord {
    fn compare(&self, resource: &str, superblock: &Superblock) -> DiskMatch {
        let is_same_metadata = superblock.revision >> 32 == self.revision >> 32;
        let is_minor_reused = self.resource.as_ref().is_some_and(|recorded| recorded != resource);
        let is_invalidated = superblock.flags.has(SuperblockFlags::FULL_SYNC)
            && !superblock.flags.has(SuperblockFlags::CONSISTENT);

        match is_same_metadata {
            true if is_invalidated => DiskMatch::New,
            true if superblock.revision < self.revision => DiskMatch::RolledBack,
            true => DiskMatch::Current,
            false if superblock.revision == 0 || is_minor_reused => DiskMatch::New,
            false => DiskMatch::OtherDisk,
        }
    }
}

/// A node's revision records, one per minor.
#[derive(Default)]
pub(crate) struct RevisionStore {
    /// The records' directory, and the channel that wakes the writer thread.
    store: OnceLock<(PathBuf, SyncSender<()>)>,
    unsaved_revisions: Mutex<BTreeMap<u32, u64>>,
    /// The resource of each minor, as of its last attach.
    resources: Mutex<BTreeMap<u32, String>>,
    /// Held while records are written, so that an older one cannot replace a newer one.
    writing: Mutex<()>,
}

fn record_path(directory: &Path, minor: u32) -> PathBuf {
    directory.join(format!("minor-{minor}.json"))
}

/// The directory in which the daemon keeps the records.
pub const REVISIONS_DIRECTORY: &str = "/var/lib/plinth/replica-revisions";

/// The last recorded revision of a device's metadata. The daemon logs an unreadable record when it attaches the disk.
pub fn recorded_revision(root: &base::Root, resource: &str, minor: u32) -> Option<u64> {
    let record: RevisionRecord = state::read(&record_path(&root.join(REVISIONS_DIRECTORY), minor)).ok()??;
    record.resource.is_none_or(|recorded| recorded == resource).then_some(record.revision)
}

impl RevisionStore {
    /// Keeps the records in `directory` from now on.
    pub fn start(self: &Arc<Self>, directory: PathBuf) -> std::io::Result<()> {
        let (wake, woken) = sync_channel(1);
        self.store.get_or_init(|| (directory, wake));

        let me = Arc::downgrade(self);
        let body = move || {
            for () in woken {
                std::thread::sleep(BATCH_DELAY);
                me.upgrade().inspect(|me| me.flush());
            }
        };

        task::detach("replica-revision", body)
    }

    /// Queues a record for a revision whose superblock is on stable storage. Does not block.
    pub fn record_persisted(&self, minor: u32, revision: u64) {
        let Some((_, wake)) = self.store.get() else { return };
        lock(&self.unsaved_revisions).insert(minor, revision);
        // If the channel is full, the thread has been woken already.
        let _ = wake.try_send(());
    }

    /// Writes all queued records.
    pub fn flush(&self) {
        let Some((directory, _)) = self.store.get() else { return };
        let _writing = lock(&self.writing);
        let unsaved_revisions = std::mem::take(&mut *lock(&self.unsaved_revisions));
        for (minor, revision) in unsaved_revisions {
            let record = self.record(minor, revision);

            if let Err(error) = state::write(&record_path(directory, minor), &record, 0o644) {
                tracing::warn!(minor, %error, "cannot record the disk's revision; a rollback may not be detected");
            }
        }
    }

    fn record(&self, minor: u32, revision: u64) -> RevisionRecord {
        RevisionRecord { revision, resource: lock(&self.resources).get(&minor).cloned() }
    }

    /// Refuses a disk that was rolled back, or that is not the one that the device last used. If there is no record for this instance
    /// of the metadata, starts a new series of revisions in `superblock`.
    pub fn check(
        &self,
        resource: &str,
        minor: u32,
        disk: &str,
        superblock: &mut Superblock,
    ) -> Result<(), RequestRefusal> {
        let Some((directory, _)) = self.store.get() else { return Ok(()) };
        let path = record_path(directory, minor);
        let _writing = lock(&self.writing);

        let unsaved = lock(&self.unsaved_revisions).get(&minor).copied();
        let record = unsaved.map(|revision| self.record(minor, revision)).or_else(|| {
            state::read(&path).unwrap_or_else(|error| {
                tracing::warn!(minor, %disk, %error, "cannot check whether the disk was rolled back or exchanged");
                None
            })
        });

        let refuse = |reason: &str| {
            let message =
                format!("{disk} {reason}. To attach it without this check, remove {}", path.display());
            tracing::error!(minor, reason = %message, "refusing to attach the disk");
            Err(RequestRefusal::new(error_code::MD_INVALID, message))
        };
        match record.map_or(DiskMatch::New, |record| record.compare(resource, superblock)) {
            DiskMatch::Current => {}
            DiskMatch::RolledBack => return refuse(ROLLED_BACK),
            DiskMatch::OtherDisk => return refuse(OTHER_DISK),
            DiskMatch::New => {
                superblock.revision = (SystemEntropy.next_u64() | 1) << 32;

                // After a crash before the next record, the old one would refuse this disk.
                lock(&self.unsaved_revisions).remove(&minor);
                let removed = std::fs::remove_file(&path).and_then(|()| File::open(directory)?.sync_all());
                if let Some(error) = removed.err().filter(|error| error.kind() != ErrorKind::NotFound) {
                    tracing::warn!(minor, %error, "cannot remove the previous disk's revision");
                }
            }
        }

        lock(&self.resources).insert(minor, resource.to_owned());
        Ok(())
    }
}
