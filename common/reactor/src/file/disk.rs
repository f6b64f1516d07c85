//! What all open files of one disk share: two units on one file are two ways to one disk, and what was lost of it is lost on both.
//!
//! A disk is remembered while something of it is open, and afterwards for as long as data are lost: to close it and open it again
//! brings nothing back, and tells nobody. What was not flushed when it is closed for good is flushed then ([`Disk::put_away`]),
//! since nobody would hear how its write-back ends. The end of the process closes it without: what it knew ends too.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use block::Losses;

use super::write_back::WriteBack;

/// Closed disks that are remembered because data of theirs are lost.
const LOST_DISKS_MAX: usize = 64;

/// What tells a disk from all others, also from one that has its number later.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Id {
    File {
        device: u64,
        inode: u64,
        born: Option<SystemTime>,
    },
    /// The kernel counts disks.
    Device {
        number: u64,
        count: Option<String>,
    },
}

impl Id {
    pub(super) fn of(meta: &Metadata) -> Id {
        if !meta.file_type().is_block_device() {
            return Id::File { device: meta.dev(), inode: meta.ino(), born: meta.created().ok() };
        }
        let (major, minor) = (rustix::fs::major(meta.rdev()), rustix::fs::minor(meta.rdev()));
        // A partition has that of its disk, one level up.
        let count = ["", "../"].iter().find_map(|up| {
            std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{up}diskseq")).ok()
        });
        Id::Device { number: meta.rdev(), count }
    }
}

struct Known {
    losses: Arc<Losses>,
    write_back: Weak<WriteBack>,
}

static KNOWN: LazyLock<Mutex<HashMap<Id, Known>>> = LazyLock::new(Mutex::default);

fn known() -> MutexGuard<'static, HashMap<Id, Known>> {
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// See the module: one open file's part in it.
#[derive(Clone)]
pub(crate) struct Disk {
    /// None of a file that is not written.
    id: Option<Id>,
    pub losses: Arc<Losses>,
    pub write_back: Arc<WriteBack>,
}

impl Disk {
    /// The disk that `file` is, which was opened as `path` to be written.
    pub fn of(file: &File, path: &Path) -> io::Result<Disk> {
        let id = Id::of(&file.metadata()?);
        // Before the lock: a disk that hangs holds up no other one.
        let own = WriteBack::of(file, path)?;
        let mut all = known();
        if let Some(known) = all.get(&id)
            && let Some(write_back) = known.write_back.upgrade()
        {
            return Ok(Disk { id: Some(id), losses: Arc::clone(&known.losses), write_back });
        }
        let write_back = Arc::new(own);
        let losses = all.get(&id).map(|known| Arc::clone(&known.losses)).unwrap_or_default();
        let known = Known { losses: Arc::clone(&losses), write_back: Arc::downgrade(&write_back) };
        all.insert(id.clone(), known);
        Ok(Disk { id: Some(id), losses, write_back })
    }

    /// Flushes what is not, on a thread of its own that does not keep the file locked, and waits for that at most `limit`.
    pub fn put_away(&self, path: &Path, limit: Duration) {
        if self.losses.is_flushed() {
            return;
        }
        let (tell, told) = sync_channel(1);
        let (own, path) = (self.clone(), path.to_owned());
        let body = move || {
            if let Err(e) = own.losses.flush(|| own.write_back.sync(), || own.write_back.news()) {
                tracing::error!(
                    "{}: what was written before it was closed may be lost: {e}. Flushes fail until it is written again",
                    path.display()
                );
            }
            drop(own);
            // Whoever waited may have given up.
            let _ = tell.send(());
        };
        match std::thread::Builder::new().name("put-away".into()).spawn(body) {
            Ok(_) => drop(told.recv_timeout(limit)),
            Err(e) => tracing::error!("no thread for a flush: {e}"),
        }
    }

    /// For a file that is only read.
    pub fn unwritten() -> Disk {
        Disk { id: None, losses: Arc::default(), write_back: Arc::default() }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let Some(id) = &self.id else { return };
        let own = std::mem::take(&mut self.write_back);
        let mut all = known();
        // Others get theirs under this lock, and of several that go at a time one is the last.
        let Some(last) = Arc::into_inner(own) else { return };
        let closed = |known: &&Known| known.write_back.strong_count() == 0;
        if self.losses.pending().is_none() {
            all.remove(id);
        } else if all.values().filter(closed).count() > LOST_DISKS_MAX {
            tracing::error!(
                "data were lost on more than {LOST_DISKS_MAX} closed disks: that of {id:?} is forgotten"
            );
            all.remove(id);
        }
        drop(all);
        // It closes a file, which may wait for the disk.
        drop(last);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use block::{BlockDevice, IoErrorKind};

    use super::LOST_DISKS_MAX;
    use crate::{Blocking, FileDevice, FileOptions};

    #[test]
    fn what_was_not_flushed_before_the_last_close_is_missed_by_who_opens_it_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let open = || std::sync::Arc::new(FileDevice::open(file.path(), FileOptions::default()).unwrap());
        for lost in [false, true] {
            let device = open();
            let writer = Blocking::open(device.clone() as _).unwrap();
            writer.write(4096, &[1; 4096], false).unwrap();
            assert!(!device.0.disk.losses.is_flushed());
            if lost {
                device.0.disk.write_back.failed(0, IoErrorKind::Medium.into());
            }
            drop(writer);
            device.put_away(Duration::from_secs(60));
            assert!(device.0.disk.losses.is_flushed());
            drop(device);
            let again = open();
            assert_eq!(again.lost().is_some(), lost);
            assert_eq!(Blocking::open(again).unwrap().flush().is_err(), lost);
        }
    }

    #[test]
    fn of_closed_disks_with_losses_some_are_remembered() {
        let folder = tempfile::tempdir().unwrap();
        let open = |n: usize| FileDevice::open(&folder.path().join(n.to_string()), FileOptions::default());
        let all = 0..LOST_DISKS_MAX + 20;
        for n in all.clone() {
            std::fs::write(folder.path().join(n.to_string()), [0; 4096]).unwrap();
            let device = std::sync::Arc::new(open(n).unwrap());
            Blocking::open(device.clone() as _).unwrap().write(0, &[1; 512], false).unwrap();
            device.0.disk.write_back.failed(0, IoErrorKind::Medium.into());
            device.put_away(Duration::from_secs(60));
        }
        let lost = all.filter(|&n| open(n).unwrap().lost().is_some()).count();
        // Other tests have some, too.
        assert!(lost <= LOST_DISKS_MAX && lost > LOST_DISKS_MAX / 2, "{lost}");
    }

    #[test]
    fn a_loss_is_the_disks_until_somebody_accepts_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();
        let open = || {
            let options = FileOptions { exclusive: false, ..FileOptions::default() };
            std::sync::Arc::new(FileDevice::open(file.path(), options).unwrap())
        };
        let (one, other) = (open(), open());
        let (by_one, by_other) =
            (Blocking::open(one.clone() as _).unwrap(), Blocking::open(other.clone() as _).unwrap());
        by_one.write(4096, &[1; 4096], false).unwrap();
        one.0.disk.write_back.failed(0, IoErrorKind::Medium.into());
        assert!(by_other.flush().is_err() && by_other.flush().is_err(), "lost by the other way");
        drop((by_one, by_other, one, other));
        let again = open();
        let by_again = Blocking::open(again.clone() as _).unwrap();
        assert!(again.lost().is_some() && by_again.flush().is_err(), "opening it brought nothing back");
        by_again.write(4096, &[1; 4096], false).unwrap();
        by_again.flush().unwrap();
        by_again.write(0, &[1; 4096], false).unwrap();
        again.0.disk.write_back.failed(again.0.disk.write_back.count(), IoErrorKind::Medium.into());
        assert!(by_again.flush().is_err());
        again.accept_loss();
        by_again.flush().unwrap();
    }
}
