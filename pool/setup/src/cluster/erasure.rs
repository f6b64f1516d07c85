//! Erases a whole disk. That can take hours, so each request erases for a few seconds, and reports its progress.
use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use linux::disks::{self, Disk, DiskIdentity, DiskUser, ERASE_INTERVAL, RawDisk, Scan};
use pool_api::operations::{ContinueErasure, DiskAction, DiskRequest, EraseProgress, ManageDisk};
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
    /// A disk that another one has replaced in a replicated pool.
    Retired {
        /// The disk.
        path: String,
        /// The pool.
        pool: String,
    },
    /// A disk whose data must not be lost. It is only read, from an offset on, and must be blank already.
    Verify {
        /// The disk.
        path: String,
        /// The offset.
        from: u64,
    },
}

impl Erasure {
    /// The disk.
    pub fn path(&self) -> &str {
        let (Erasure::Unused { path, .. }
        | Erasure::OfPool { path, .. }
        | Erasure::Retired { path, .. }
        | Erasure::Verify { path, .. }) = self;
        path
    }

    /// Leaves out everything before `position`.
    pub(crate) fn skip_to(&mut self, position: u64) {
        if let Erasure::Unused { from, .. } | Erasure::Verify { from, .. } = self {
            *from = position;
        }
    }

    /// Erases the next part on this host.
    pub(crate) fn advance(&self, root: &Root) -> Result<EraseProgress> {
        let progress = match self {
            Erasure::Unused { path, identity, from } => erase_unused(path, identity.as_ref(), *from),
            Erasure::OfPool { path, replica } => erase_in_daemon(root, path, replica.clone()),
            Erasure::Retired { path, pool } => erase_retired(root, path, pool),
            Erasure::Verify { path, from } => return verify_blank(path, *from),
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

fn verify_blank(path: &str, from: u64) -> Result<EraseProgress> {
    let disk = RawDisk::inspect(path).with_context(|| path.to_owned())?;
    let end = disk.size_bytes();

    match disk.scan(from..end, ERASE_INTERVAL).with_context(|| format!("cannot read {path}"))? {
        Scan::BlankUpTo(position) => Ok(EraseProgress { position, end }),
        Scan::Data(offset) => bail!("{path} contains data at offset {offset}; use --overwrite to discard it"),
    }
}

/// The first request destroys the pool and its secrets. In the later ones, the disk no longer holds the pool.
fn erase_retired(root: &Root, path: &str, pool: &str) -> Result<EraseProgress> {
    let request = DiskRequest::new(pool, DiskAction::EraseRetired(path.to_owned()));
    tool::request::<ManageDisk>(root, &request, tool::LONG_REQUEST_TIMEOUT)??;

    erase_in_daemon(root, path, None)
}

fn erase_in_daemon(root: &Root, path: &str, replica: Option<(String, u16)>) -> Result<EraseProgress> {
    let current = match replica {
        Some((name, volume)) => disks::resolve(root, &DiskUser::Replica(name, volume), path, None)?,
        None => path.to_owned(),
    };

    Ok(tool::request::<ContinueErasure>(root, &current, tool::LONG_REQUEST_TIMEOUT)??)
}
