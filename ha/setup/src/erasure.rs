//! Erases a whole disk. That can take hours, so each request erases for a few seconds, and reports its progress.
use anyhow::{Context as _, Result, ensure};
use base::Root;
use disks::{Disk, DiskIdentity, DiskUser, ERASE_INTERVAL, RawDisk};
use pool_client::operations::{ContinueErasure, EraseProgress};
use serde::{Deserialize, Serialize};

/// What remains to be erased.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Erasure {
    /// An unused disk from an offset on, if it is still the one that was checked.
    Unused {
        /// The disk.
        path: String,
        /// Its identity, if it is a kernel disk.
        identity: Option<DiskIdentity>,
        /// The offset.
        from: u64,
    },
    /// A disk that a pool has given up. The disk itself records the offset.
    OfPool {
        /// The disk's configured path.
        path: String,
        /// The replica that knows it by that path.
        replica: Option<(String, u16)>,
    },
}

impl Erasure {
    /// The disk.
    pub fn path(&self) -> &str {
        let (Erasure::Unused { path, .. } | Erasure::OfPool { path, .. }) = self;
        path
    }

    /// Leaves out everything before `position`.
    pub(crate) fn skip_to(&mut self, position: u64) {
        if let Erasure::Unused { from, .. } = self {
            *from = position;
        }
    }

    /// Erases the next part on this host.
    pub(crate) fn advance(&self, root: &Root) -> Result<EraseProgress> {
        let progress = match self {
            Erasure::Unused { path, identity, from } => erase_unused(path, identity.as_ref(), *from),
            Erasure::OfPool { path, replica } => erase_in_daemon(root, path, replica.clone()),
        };

        progress.with_context(|| format!("cannot erase {}", self.path()))
    }
}

pub(crate) fn check_identity(path: &str, checked: Option<&DiskIdentity>) -> Result<()> {
    ensure!(
        Disk::at(path).map(|disk| disk.identity).as_ref() == checked,
        "it is no longer the disk that was checked"
    );
    Ok(())
}

fn erase_unused(path: &str, checked: Option<&DiskIdentity>, from: u64) -> Result<EraseProgress> {
    let disk = RawDisk::open(path)?;
    check_identity(path, checked)?;

    let end = disk.size_bytes();
    Ok(EraseProgress { position: disk.erase(from..end, ERASE_INTERVAL)?, end })
}

fn erase_in_daemon(root: &Root, path: &str, replica: Option<(String, u16)>) -> Result<EraseProgress> {
    let current = match replica {
        Some((name, volume)) => disks::resolve(root, &DiskUser::Replica(name, volume), path, None)?,
        None => path.to_owned(),
    };

    Ok(tool::request::<ContinueErasure>(root, &current, tool::LONG_REQUEST_TIMEOUT)??)
}
