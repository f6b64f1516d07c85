//! The record with which a daemon tells its successor that it has stopped for a restart.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use base::{Mono, Root};
use runtime::service;
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

const DIRECTORY: &str = "/run/plinth/restart";

/// Why no other node can take over what this host keeps between the two daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protection {
    /// The host is not a cluster node.
    NoCluster,
    /// cluster.conf has no other node.
    SoleNode,
    /// This incarnation has announced the restart to the other nodes.
    Announced(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub protection: Protection,
    /// When the successor must have resumed, in nanoseconds since the boot.
    deadline_ns: u64,
}

impl Stored for Handover {
    const VERSION: u32 = 1;
}

#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error("cannot change {DIRECTORY}: {0}")]
    Io(#[from] io::Error),
}

fn path(root: &Root) -> PathBuf {
    root.join(DIRECTORY).join("handover.json")
}

impl Handover {
    pub fn new(protection: Protection, deadline: Mono) -> Handover {
        Handover { protection, deadline_ns: deadline.as_nanos() }
    }

    pub fn deadline(&self) -> Mono {
        Mono::from_nanos(self.deadline_ns)
    }

    pub fn write(&self, root: &Root) -> Result<(), HandoverError> {
        state::make_dir(&root.join(DIRECTORY))?;
        Ok(state::write(&path(root), self, 0o600)?)
    }

    pub fn read(root: &Root) -> Result<Option<Handover>, HandoverError> {
        Ok(state::read(&path(root))?)
    }

    pub fn remove(root: &Root) -> Result<(), HandoverError> {
        state::remove_if_exists(&path(root))?;
        Ok(())
    }

    /// Excludes a new daemon and the [guard](super::guard) from each other, until the result is dropped. Returns `None` if no
    /// restart has ever been prepared.
    pub fn lock(root: &Root) -> Result<Option<File>, HandoverError> {
        let file = match service::lock::open(&root.join(DIRECTORY).join("lock")) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };

        file.lock()?;
        Ok(Some(file))
    }

    /// Reads and removes the record, so that at most one daemon continues from it.
    pub fn take(root: &Root) -> Result<Option<Handover>, HandoverError> {
        let _lock = Handover::lock(root)?;
        let handover = Handover::read(root);
        Handover::remove(root)?;
        handover
    }
}
