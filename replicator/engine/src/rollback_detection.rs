//! Detection of a disk that was rolled back to a snapshot.
//!
//! Generation UUIDs do not change while both nodes are connected, so a disk that was rolled back together with its metadata would
//! look as current as its peer. Therefore each write of a superblock carries an increasing revision. The newest revision that is
//! known to be on the disk is also recorded in a file outside the disk. A disk with an older revision than its record is not
//! attached.
//!
//! The upper half of a revision is random and identifies one instance of the metadata. The lower half is a counter.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use base::{Entropy, lock};
use reactor::SystemEntropy;
use replicator_ondisk::{Superblock, SuperblockFlags};
use serde::{Deserialize, Serialize};
use state::Stored;

use crate::requests::RequestRefusal;

/// How long the background thread collects revisions before it records them.
const BATCH_DELAY: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct RevisionRecord {
    revision: u64,
}

impl Stored for RevisionRecord {
    const VERSION: u32 = 1;
}

/// A node's revision records, one per minor.
#[derive(Default)]
pub(crate) struct RevisionStore {
    /// The records' directory, and the channel that wakes the writer thread.
    store: OnceLock<(PathBuf, SyncSender<()>)>,
    unsaved_revisions: Mutex<BTreeMap<u32, u64>>,
    /// Held while records are written, so that an older one cannot replace a newer one.
    writing: Mutex<()>,
}

fn record_path(directory: &Path, minor: u32) -> PathBuf {
    directory.join(format!("minor-{minor}.json"))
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
            if let Err(error) =
                state::write(&record_path(directory, minor), &RevisionRecord { revision }, 0o644)
            {
                tracing::warn!(minor, %error, "cannot record the disk's revision; a rollback may not be detected");
            }
        }
    }

    /// Refuses a disk that was rolled back. If there is no record for this instance of the metadata, starts a new series of revisions
    /// in `superblock`.
    pub fn check(&self, minor: u32, disk: &str, superblock: &mut Superblock) -> Result<(), RequestRefusal> {
        let Some((directory, _)) = self.store.get() else { return Ok(()) };
        let path = record_path(directory, minor);
        let unsaved_revisions = {
            let _writing = lock(&self.writing);
            lock(&self.unsaved_revisions).get(&minor).copied()
        };
        let recorded = unsaved_revisions.or_else(|| match state::read::<RevisionRecord>(&path) {
            Ok(record) => record.map(|record| record.revision),
            Err(error) => {
                tracing::warn!(minor, %disk, %error, "cannot check whether the disk was rolled back");
                None
            }
        });
        let is_invalidated = superblock.flags.has(SuperblockFlags::FULL_SYNC)
            && !superblock.flags.has(SuperblockFlags::CONSISTENT);
        match recorded.filter(|recorded| recorded >> 32 == superblock.revision >> 32 && !is_invalidated) {
            None => superblock.revision = (SystemEntropy.next_u64() | 1) << 32,
            Some(recorded) if superblock.revision >= recorded => {}
            Some(_) => {
                let message = format!(
                    "{disk} was rolled back: its metadata is older than what this node last wrote, so its data differs from the peer's \
                     at unknown offsets. To copy the peer's data onto it, run `drbdadm create-md` and `drbdadm adjust` for the \
                     resource. To keep the rolled-back data, run `drbdadm down`, `create-md` and `up` on both nodes, then `drbdadm \
                     primary --force` on this node. To attach it without this check, remove {}",
                    path.display()
                );
                tracing::error!(minor, reason = %message, "refusing to attach the disk");
                return Err(RequestRefusal::new(119, message));
            }
        }
        Ok(())
    }
}
