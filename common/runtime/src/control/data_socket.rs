//! A socket for one connection that carries bulk data, which would be slow as JSON. A request's handler reports its path.

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use base::Root;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::state;

/// How long the daemon waits for the command to connect.
const CONNECT_TIMEOUT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };

/// A data socket that waits for its command. Dropping it removes the file.
#[derive(Debug)]
pub struct DataSocket {
    listener: UnixListener,
    path: PathBuf,
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl DataSocket {
    /// Listens at a new path below `root`.
    pub fn bind(root: &Root) -> io::Result<DataSocket> {
        static COUNT: AtomicU64 = AtomicU64::new(0);

        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = std::path::absolute(root.join(format!("/run/plinth/io.{number}")))?;

        // A daemon that was killed may have left a socket there.
        let listener = state::remove_if_exists(&path).and_then(|_| UnixListener::bind(&path));
        Ok(DataSocket { listener: listener.map_err(|error| with_path(&path, &error))?, path })
    }

    /// Where the command connects.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Waits for the connection, which must come from root or the daemon's own user.
    pub fn accept(self) -> io::Result<UnixStream> {
        let accept = || -> io::Result<UnixStream> {
            let wait = || poll(&mut [PollFd::new(&self.listener, PollFlags::IN)], Some(&CONNECT_TIMEOUT));
            if rustix::io::retry_on_intr(wait)? == 0 {
                return Err(io::ErrorKind::TimedOut.into());
            }

            let (stream, _) = self.listener.accept()?;
            let user = rustix::net::sockopt::socket_peercred(&stream)?.uid;
            let is_allowed = user.is_root() || user == rustix::process::geteuid();
            if is_allowed { Ok(stream) } else { Err(io::ErrorKind::PermissionDenied.into()) }
        };

        accept().map_err(|error| with_path(&self.path, &error))
    }
}

impl Drop for DataSocket {
    fn drop(&mut self) {
        if let Err(error) = state::remove_if_exists(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove a data socket");
        }
    }
}
