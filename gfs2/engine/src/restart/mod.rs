//! Keeps mounts across a planned restart of the daemon.
//!
//! ```text
//!   old daemon:  pause ─▶ hand over ──▶ helper process (keeper): FUSE connection, state, guards ──▶ new daemon: inherit ─▶ resume
//!                  └─▶ unpause                 └─▶ nobody resumes in time: aborts the connection
//! ```
//!
//! A paused mount keeps reading requests, because emptying the kernel's caches needs some of them. It [parks](crate::dispatch::parking) the others,
//! and the next daemon answers those. No request is therefore lost, and the kernel need not be able to resend any.

mod hand_over;
mod resume;
mod saved_mount;

use std::io;

use base::text::escape_unprintable;
use gfs2_core::node::NodeError;
pub use resume::InheritedMounts;

use crate::mount_error::{MountSetupError, NodeCallError};

/// Why a mount cannot be kept across a restart.
#[derive(Debug, thiserror::Error)]
#[error("the GFS2 file system at {} {cause}", escape_unprintable(.path))]
pub struct MountRestartError {
    path: String,
    cause: RestartFailure,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RestartFailure {
    #[error("is frozen: thaw it first")]
    Frozen,
    #[error("is being mounted or unmounted: wait for that to finish")]
    Changing,
    #[error(
        "holds a file that plinthd itself has open, such as a LUN or an attached image: remove that first"
    )]
    UsedByDaemon,
    #[error("has requests that do not finish: see `plinth status`")]
    Busy,
    #[error("is waiting for its device {0}")]
    NoDevice(String),
    #[error("is no longer on the device {0}")]
    Replaced(String),
    #[error("is no longer awaited by the other nodes")]
    NotAwaited,
    #[error("was handed over in format {0}, which this release cannot read")]
    Version(u64),
    #[error("has a state that cannot be read or written: {0}")]
    Header(#[from] serde_json::Error),
    #[error("has a state that cannot be read or written: {0}")]
    Body(#[from] postcard::Error),
    #[error("cannot be mounted: {0}")]
    Setup(#[from] MountSetupError),
    #[error("has failed: {0}")]
    Node(#[from] NodeCallError),
    #[error("cannot be passed on: {0}")]
    Io(#[from] io::Error),
}

impl From<NodeError> for RestartFailure {
    fn from(error: NodeError) -> RestartFailure {
        RestartFailure::Node(error.into())
    }
}

impl RestartFailure {
    fn at(self, path: &str) -> MountRestartError {
        MountRestartError { path: path.to_owned(), cause: self }
    }
}
