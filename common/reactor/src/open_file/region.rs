//! Exclusive use of one region of a disk whose other regions belong to other users, in this process or another one.
//!
//! Each user locks its byte range. One user per process also claims the whole disk, as an exclusive open does, so that nobody mounts
//! or formats it. If another process already holds that claim, the open fails unless another user has locked a region of the disk.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, Weak};

use super::disk::DiskId;
use super::{FileError, FileOptions, lock, open_file};

static CLAIMS: LazyLock<Mutex<HashMap<DiskId, Weak<File>>>> = LazyLock::new(Mutex::default);

/// This process's claim on the whole disk; `None` if another process holds it.
pub(super) type DiskClaim = Option<Arc<File>>;

/// Locks `bytes` of `file`, which was opened as `path`, and claims the disk.
pub(super) fn acquire(
    file: &File,
    path: &Path,
    options: &FileOptions,
    bytes: &Range<u64>,
) -> Result<DiskClaim, FileError> {
    let failed = |source| FileError::Open { path: path.to_owned(), source };
    let kind = if options.read_only { libc::F_RDLCK } else { libc::F_WRLCK };
    match range_lock(file.as_fd(), libc::F_OFD_SETLK, kind, bytes) {
        Ok(_) => {}
        Err(e) if matches!(e.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => {
            return Err(FileError::InUse { path: path.to_owned() });
        }
        Err(e) => return Err(failed(e)),
    }

    let meta = file.metadata().map_err(failed)?;
    let id = DiskId::of(&meta);
    if let Some(claim) = base::lock(&CLAIMS).get(&id).and_then(Weak::upgrade) {
        return Ok(Some(claim));
    }

    let whole = FileOptions { exclusive: true, direct: false, ..options.clone() };
    let is_block_device = !meta.is_file();
    let claimed = open_file(path, &whole, is_block_device)
        .and_then(|claim| lock(&claim, path, &whole, is_block_device).map(|()| Arc::new(claim)));
    match claimed {
        Ok(claim) => {
            let mut claims = base::lock(&CLAIMS);
            claims.retain(|_, claim| claim.strong_count() > 0);
            claims.insert(id, Arc::downgrade(&claim));
            Ok(Some(claim))
        }
        Err(FileError::InUse { .. }) if has_other_users(file).map_err(failed)? => Ok(None),
        Err(error) => Err(error),
    }
}

/// Unlocks the region now, although a ring may keep the file open for a moment.
pub(super) fn release(file: BorrowedFd<'_>) {
    // If this fails, the lock ends with the last close.
    let _ = range_lock(file, libc::F_OFD_SETLK, libc::F_UNLCK, &(0..0));
}

fn has_other_users(file: &File) -> io::Result<bool> {
    Ok(range_lock(file.as_fd(), libc::F_OFD_GETLK, libc::F_WRLCK, &(0..0))? != libc::F_UNLCK)
}

/// Runs a lock command on `bytes`, or on the whole file if the range is empty. Returns the lock type that the kernel reports.
fn range_lock(file: BorrowedFd<'_>, command: i32, kind: i32, bytes: &Range<u64>) -> io::Result<i32> {
    let mut request = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start.cast_signed(),
        l_len: (bytes.end - bytes.start).cast_signed(),
        l_pid: 0,
    };

    // SAFETY: the lock commands read and write one `flock`, which outlives the call.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut request) };
    if result == 0 { Ok(request.l_type.into()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use crate::{FileDevice, FileError, FileOptions};

    #[test]
    fn regions_exclude_each_other_and_users_of_the_whole_disk() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(1 << 20).unwrap();

        let region = |bytes| FileDevice::open_region(file.path(), &FileOptions::default(), &bytes);
        let whole = || FileDevice::open(file.path(), FileOptions::default());
        let is_in_use = |opened| matches!(opened, Err(FileError::InUse { .. }));
        let first = region(0..4096).unwrap();
        let second = region(4096..8192).unwrap();

        assert!(is_in_use(region(0..4096)));
        drop(first);
        assert!(is_in_use(whole()));

        drop((region(0..4096).unwrap(), second));
        let _whole = whole().unwrap();
        assert!(is_in_use(region(0..4096)));
    }
}
