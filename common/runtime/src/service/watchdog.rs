//! A kernel watchdog device (Documentation/watchdog/watchdog-api.rst), which resets the host unless it is fed in time.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::time::Duration;

const WDIOC_KEEPALIVE: libc::Ioctl = libc::_IOR::<libc::c_int>(b'W' as u32, 5);
const WDIOC_SETTIMEOUT: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'W' as u32, 6);
const WDIOC_GETTIMEOUT: libc::Ioctl = libc::_IOR::<libc::c_int>(b'W' as u32, 7);

/// An armed watchdog. It stays armed if it is dropped or the process dies.
#[derive(Debug)]
pub struct Watchdog {
    file: File,
    timeout: Duration,
}

impl Watchdog {
    /// Arms the device with a timeout of `seconds`. The driver may round that to a value that it supports.
    pub fn arm(path: &Path, seconds: u16) -> io::Result<Watchdog> {
        let not_a_watchdog = || io::Error::new(io::ErrorKind::InvalidInput, "not a watchdog device");
        if !path.metadata()?.file_type().is_char_device() {
            return Err(not_a_watchdog());
        }

        let mut watchdog =
            Watchdog { file: OpenOptions::new().write(true).open(path)?, timeout: Duration::ZERO };
        watchdog.ioctl(WDIOC_GETTIMEOUT, 0).map_err(|_| not_a_watchdog())?;

        match watchdog.ioctl(WDIOC_SETTIMEOUT, seconds.into()) {
            Ok(actual) => watchdog.timeout = Duration::from_secs(actual.unsigned_abs().into()),
            Err(error) => {
                watchdog.disarm()?;
                return Err(io::Error::new(
                    error.kind(),
                    format!("cannot set a timeout of {seconds} s: {error}"),
                ));
            }
        }

        Ok(watchdog)
    }

    /// The time from the last [`Watchdog::feed`] to the reset.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Restarts the timer.
    pub fn feed(&self) -> io::Result<()> {
        self.ioctl(WDIOC_KEEPALIVE, 0).map(drop)
    }

    /// Stops the timer, unless the driver was loaded with `nowayout`.
    pub fn disarm(mut self) -> io::Result<()> {
        self.file.write_all(b"V")
    }

    fn ioctl(&self, request: libc::Ioctl, mut value: libc::c_int) -> io::Result<libc::c_int> {
        // SAFETY: the descriptor is open, and each request of this module reads or writes one int, which outlives the call.
        match unsafe { libc::ioctl(self.file.as_raw_fd(), request, &raw mut value) } {
            0 => Ok(value),
            _ => Err(io::Error::last_os_error()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_watchdog_files_are_refused_and_left_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for path in [file.path(), Path::new("/dev/null")] {
            assert_eq!(Watchdog::arm(path, 10).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }

        assert_eq!(file.as_file().metadata().unwrap().len(), 0);
    }
}
