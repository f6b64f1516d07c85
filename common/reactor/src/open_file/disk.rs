//! The state that all open files of one disk share. Two LUNs on one file are the same disk, so a data loss affects both.
//!
//! A disk's state is kept while the disk is open. If the disk has lost data, its state is also kept after it is closed, because the
//! kernel neither restores the data nor reports the loss when the disk is reopened. The final close flushes any unflushed writes
//! ([`DiskRef::flush_on_close`]), because no caller would see a later writeback error. If the process exits, that flush is skipped and
//! all of this state is discarded.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Weak};
use std::time::{Duration, SystemTime};

use block::WriteLossTracker;

use super::writeback::WritebackMonitor;

/// The maximum number of closed disks that are remembered because they have lost data.
const LOST_DISKS_MAX: usize = 64;

/// Identifies a disk uniquely, even if another disk later reuses its number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum DiskId {
    File {
        device: u64,
        inode: u64,
        created_at: Option<SystemTime>,
    },
    /// A block device. `diskseq` is the kernel's disk sequence number.
    Device {
        number: u64,
        diskseq: Option<String>,
    },
}

impl DiskId {
    pub(super) fn of(meta: &Metadata) -> DiskId {
        if !meta.file_type().is_block_device() {
            return DiskId::File { device: meta.dev(), inode: meta.ino(), created_at: meta.created().ok() };
        }

        let major = rustix::fs::major(meta.rdev());
        let minor = rustix::fs::minor(meta.rdev());

        // A partition uses its disk's sequence number, one level up.
        let diskseq = ["", "../"].iter().find_map(|up| {
            std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{up}diskseq")).ok()
        });
        DiskId::Device { number: meta.rdev(), diskseq }
    }
}

struct DiskState {
    loss_tracker: Arc<WriteLossTracker>,
    writeback_monitor: Weak<WritebackMonitor>,
}

static DISK_STATES: LazyLock<Mutex<HashMap<DiskId, DiskState>>> = LazyLock::new(Mutex::default);

fn disk_states() -> MutexGuard<'static, HashMap<DiskId, DiskState>> {
    base::lock(&DISK_STATES)
}

/// One open file's reference to the shared loss and writeback state of its disk.
#[derive(Clone)]
pub(crate) struct DiskRef {
    /// `None` for a read-only file.
    id: Option<DiskId>,
    pub loss_tracker: Arc<WriteLossTracker>,
    pub writeback_monitor: Arc<WritebackMonitor>,
}

impl DiskRef {
    /// Returns the shared state for `file`, which was opened for writing as `path`.
    pub fn of(file: &File, path: &Path) -> io::Result<DiskRef> {
        let id = DiskId::of(&file.metadata()?);

        // Do this before taking the lock, so that a hung disk does not block other disks.
        let new_monitor = WritebackMonitor::of(file, path)?;
        let mut all = disk_states();
        if let Some(state) = all.get(&id)
            && let Some(writeback_monitor) = state.writeback_monitor.upgrade()
        {
            return Ok(DiskRef {
                id: Some(id),
                loss_tracker: Arc::clone(&state.loss_tracker),
                writeback_monitor,
            });
        }

        let writeback_monitor = Arc::new(new_monitor);
        let loss_tracker = all.get(&id).map(|state| Arc::clone(&state.loss_tracker)).unwrap_or_default();
        let state = DiskState {
            loss_tracker: Arc::clone(&loss_tracker),
            writeback_monitor: Arc::downgrade(&writeback_monitor),
        };

        all.insert(id.clone(), state);
        Ok(DiskRef { id: Some(id), loss_tracker, writeback_monitor })
    }

    /// Flushes any unflushed writes, waiting at most `limit`. The flush runs on its own thread, which does not keep the file
    /// locked.
    pub fn flush_on_close(&self, path: &Path, limit: Duration) {
        if self.loss_tracker.is_flushed() {
            return;
        }

        let (sender, receiver) = sync_channel(1);
        let disk = self.clone();
        let path = path.to_owned();

        let body = move || {
            if let Err(e) = disk
                .loss_tracker
                .flush(|| disk.writeback_monitor.sync(), || disk.writeback_monitor.writeback_error())
            {
                tracing::error!(path = %path.display(), error = %e, "the final flush failed; writes made before the close may be lost, and flushes fail until the data is rewritten");
            }

            drop(disk);

            // The waiter may have timed out.
            let _ = sender.send(());
        };

        match std::thread::Builder::new().name("final-flush".into()).spawn(body) {
            Ok(_) => drop(receiver.recv_timeout(limit)),
            Err(e) => tracing::error!(error = %e, "cannot start a flush thread"),
        }
    }

    /// Returns the state for a read-only file.
    pub fn read_only() -> DiskRef {
        DiskRef { id: None, loss_tracker: Arc::default(), writeback_monitor: Arc::default() }
    }
}

impl Drop for DiskRef {
    fn drop(&mut self) {
        let Some(id) = &self.id else { return };
        let monitor = std::mem::take(&mut self.writeback_monitor);
        let mut all = disk_states();

        // New references are created only under this lock. If several drops run concurrently, exactly one of them gets the monitor.
        let Some(last) = Arc::into_inner(monitor) else { return };
        let closed = |state: &&DiskState| state.writeback_monitor.strong_count() == 0;

        if self.loss_tracker.pending().is_none() {
            all.remove(id);
        } else if all.values().filter(closed).count() > LOST_DISKS_MAX {
            tracing::error!(disk = ?id, limit = LOST_DISKS_MAX, "too many closed disks have lost data; forgetting this disk's loss");
            all.remove(id);
        }

        drop(all);

        // This closes a file, which may block on the disk.
        drop(last);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use block::{BlockDevice, IoErrorKind};

    use super::LOST_DISKS_MAX;
    use crate::{BlockingDevice, FileDevice, FileOptions};

    #[test]
    fn write_loss_at_close_is_reported_after_reopen() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();

        let open = || std::sync::Arc::new(FileDevice::open(file.path(), FileOptions::default()).unwrap());
        for lost in [false, true] {
            let device = open();
            let writer = BlockingDevice::open(device.clone() as _).unwrap();
            writer.write(4096, &[1; 4096], false).unwrap();
            assert!(!device.0.disk.loss_tracker.is_flushed());

            if lost {
                device.0.disk.writeback_monitor.record_failure(0, IoErrorKind::Medium.into());
            }

            drop(writer);
            device.flush_and_release(Duration::from_secs(60));
            assert!(device.0.disk.loss_tracker.is_flushed());

            drop(device);
            let reopened = open();
            assert_eq!(reopened.write_loss().is_some(), lost);
            assert_eq!(BlockingDevice::open(reopened).unwrap().flush().is_err(), lost);
        }
    }

    #[test]
    fn loss_tracking_for_closed_disks_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let open = |n: usize| FileDevice::open(&dir.path().join(n.to_string()), FileOptions::default());
        let all = 0..LOST_DISKS_MAX + 20;
        for n in all.clone() {
            std::fs::write(dir.path().join(n.to_string()), [0; 4096]).unwrap();
            let device = std::sync::Arc::new(open(n).unwrap());
            BlockingDevice::open(device.clone() as _).unwrap().write(0, &[1; 512], false).unwrap();
            device.0.disk.writeback_monitor.record_failure(0, IoErrorKind::Medium.into());
            device.flush_and_release(Duration::from_secs(60));
        }

        let lost = all.filter(|&n| open(n).unwrap().write_loss().is_some()).count();

        // Other tests also add closed disks with losses.
        assert!(lost <= LOST_DISKS_MAX && lost > LOST_DISKS_MAX / 2, "{lost}");
    }

    #[test]
    fn write_loss_persists_per_disk_until_accepted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();

        let open = || {
            let options = FileOptions { exclusive: false, ..FileOptions::default() };
            std::sync::Arc::new(FileDevice::open(file.path(), options).unwrap())
        };

        let one = open();
        let other = open();
        let first_user = BlockingDevice::open(one.clone() as _).unwrap();
        let second_user = BlockingDevice::open(other.clone() as _).unwrap();

        first_user.write(4096, &[1; 4096], false).unwrap();
        one.0.disk.writeback_monitor.record_failure(0, IoErrorKind::Medium.into());
        assert!(
            second_user.flush().is_err() && second_user.flush().is_err(),
            "a loss must affect every open file of the disk"
        );

        drop((first_user, second_user, one, other));
        let reopened = open();
        let reopened_user = BlockingDevice::open(reopened.clone() as _).unwrap();
        assert!(
            reopened.write_loss().is_some() && reopened_user.flush().is_err(),
            "reopening must not clear the loss"
        );

        reopened_user.write(4096, &[1; 4096], false).unwrap();
        reopened_user.flush().unwrap();
        reopened_user.write(0, &[1; 4096], false).unwrap();

        reopened
            .0
            .disk
            .writeback_monitor
            .record_failure(reopened.0.disk.writeback_monitor.error_count(), IoErrorKind::Medium.into());
        assert!(reopened_user.flush().is_err());

        reopened.accept_loss();
        reopened_user.flush().unwrap();
    }
}
