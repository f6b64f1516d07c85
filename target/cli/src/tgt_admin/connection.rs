//! The connection to a daemon's control plane: the management socket, or direct calls into a daemon in this process.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use target_config::mgmt::{ClientReply, MgmtRequest};
use target_engine::mgmt_socket::{ClientError, call};
use target_engine::tgtd;

use crate::tgtadm::EINVAL;

/// A failure to get a reply: the message to print, and the exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConnectionFailure {
    pub text: String,
    pub code: i32,
}

/// Accepts requests in the form that tgtadm sends.
pub(super) trait ControlPlane {
    /// Sends a request and returns the daemon's reply.
    fn send_request(&self, request: &MgmtRequest) -> Result<ClientReply, ConnectionFailure>;

    /// The daemon's management socket.
    fn socket(&self) -> &Path;
}

impl dyn ControlPlane {
    /// Takes a lock that blocks other tgt-admin invocations until the file is dropped.
    pub fn lock_exclusive(&self) -> Result<File, ConnectionFailure> {
        let mut path = self.socket().to_owned().into_os_string();
        path.push(".admin");

        let open = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let lock = open.and_then(|lock| {
            rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
            Ok(lock)
        });

        lock.map_err(|e| {
            let text = format!("tgt-admin: cannot lock {}: {e}", PathBuf::from(path).display());
            ConnectionFailure { text, code: EINVAL }
        })
    }
}

/// The management socket of a Plinth daemon or a stock tgtd.
#[derive(Clone, Debug)]
pub(super) struct SocketClient {
    pub socket: PathBuf,
}

impl ControlPlane for SocketClient {
    fn send_request(&self, request: &MgmtRequest) -> Result<ClientReply, ConnectionFailure> {
        call(&self.socket, request).map_err(|e| match e {
            ClientError::Send(_) => {
                let reason = "Transport endpoint is not connected";
                let text = format!("tgtadm: failed to send request hdr to tgt daemon, {reason}");
                ConnectionFailure { text, code: rustix::io::Errno::NOTCONN.raw_os_error() }
            }
            ClientError::Closed => {
                ConnectionFailure { text: "tgtadm: tgtd closed the socket".to_owned(), code: EINVAL }
            }
            ClientError::Receive(e) => {
                ConnectionFailure { text: format!("tgtadm: can't get the response, {e}"), code: EINVAL }
            }
        })
    }

    fn socket(&self) -> &Path {
        &self.socket
    }
}

impl ControlPlane for tgtd::TargetHandle {
    fn send_request(&self, request: &MgmtRequest) -> Result<ClientReply, ConnectionFailure> {
        Ok(self.apply(request).into())
    }

    fn socket(&self) -> &Path {
        self.socket_path()
    }
}
