//! Detects writeback errors.
//!
//! The kernel remembers each file's last writeback error. It reports the error once per open file, to the next call that waits for
//! writeback. This module opens the file a second time and uses that descriptor for nothing else. It therefore sees every error, even
//! if another caller has already received the error through the main descriptor. The check waits on a range that cannot contain pages,
//! so it costs one system call and never blocks.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Mutex;

use block::IoError;

use super::job::io_error;

/// An offset beyond any page that a file can have.
const OFFSET_PAST_END: i64 = i64::MAX - 0x1fff;

#[derive(Debug, Default)]
pub(crate) struct WritebackMonitor {
    /// The second open file. `None` for a read-only file.
    second_fd: Option<OwnedFd>,
    errors: Mutex<WritebackErrors>,
}

#[derive(Debug, Default)]
struct WritebackErrors {
    errors: u64,
    /// The last error, until it is taken.
    writeback_error: Option<IoError>,
}

impl WritebackMonitor {
    /// Starts monitoring `file`, which was opened as `path`.
    pub fn of(file: &File, path: &Path) -> io::Result<Self> {
        let proc_path = format!("/proc/self/fd/{}", file.as_raw_fd());
        // Without /proc, reopen the file by its path.
        let second = File::open(proc_path).or_else(|_| File::open(path))?;
        Ok(WritebackMonitor { second_fd: Some(second.into()), errors: Mutex::default() })
    }

    /// Writes back all data synchronously.
    pub fn sync(&self) -> Result<(), IoError> {
        let Some(second) = &self.second_fd else { return Ok(()) };
        let errors = self.error_count();
        let done = rustix::fs::fdatasync(second).map_err(|e| io_error(e.raw_os_error(), None));
        done.inspect_err(|error| self.record_failure(errors, *error))
    }

    /// Returns the number of errors so far.
    pub fn error_count(&self) -> u64 {
        self.poll_errors(|state| state.errors)
    }

    /// Returns the last error since the previous call, if any.
    pub fn writeback_error(&self) -> Option<IoError> {
        self.poll_errors(|state| state.writeback_error.take())
    }

    /// Records the failure of a flush or FUA write. `error_count` is the error count from when the operation started. If the kernel
    /// has recorded no error since then, the failure did not come from writeback, and only the caller knows about it. Examples are a
    /// failed disk cache flush and an aborted journal.
    pub fn record_failure(&self, error_count: u64, error: IoError) {
        self.poll_errors(|state| {
            if state.errors == error_count {
                state.errors += 1;
                state.writeback_error = Some(error);
            }
        });
    }

    fn poll_errors<T>(&self, access: impl FnOnce(&mut WritebackErrors) -> T) -> T {
        let mut state = base::lock(&self.errors);
        if let Some(error) = self.second_fd.as_ref().and_then(take_writeback_error) {
            state.errors += 1;
            state.writeback_error = Some(error);
        }

        access(&mut state)
    }
}

fn take_writeback_error(file: &OwnedFd) -> Option<IoError> {
    // SAFETY: no memory is passed.
    let done = unsafe {
        libc::sync_file_range(file.as_raw_fd(), OFFSET_PAST_END, 4096, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
    };
    if done == 0 {
        return None;
    }

    let errno = io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO);

    // These errors mean that this type of file does not support the check.
    (!matches!(errno, libc::ESPIPE | libc::EINVAL | libc::ENOSYS)).then(|| io_error(errno, None))
}

#[cfg(test)]
mod tests {
    use block::IoErrorKind;

    use super::*;

    #[test]
    fn writeback_error_not_retained_by_kernel_is_reported_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let monitor = WritebackMonitor::of(file.as_file(), file.path()).unwrap();
        assert_eq!((monitor.error_count(), monitor.writeback_error()), (0, None));

        // Two calls that ran at the same time, and failed together.
        monitor.record_failure(0, IoErrorKind::Medium.into());
        monitor.record_failure(0, IoErrorKind::Medium.into());
        assert_eq!(
            (monitor.error_count(), monitor.writeback_error(), monitor.writeback_error()),
            (1, Some(IoErrorKind::Medium.into()), None)
        );

        monitor.record_failure(1, IoErrorKind::NoSpace.into());
        assert_eq!(monitor.writeback_error(), Some(IoErrorKind::NoSpace.into()));
    }
}
