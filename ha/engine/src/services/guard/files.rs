//! The files through which a daemon and its guard communicate. They disappear at reboot.

use std::path::PathBuf;
use std::{fs, io};

use base::{Mono, Root};

/// The suffix is the version of the directory's format.
const DIRECTORY: &str = "/run/plinth/services/guard.1";

/// The node's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// On the clock of [`reactor::clock::now`], which all processes share.
    pub expiry: Mono,
    /// The process that has written the lease.
    pub daemon: u32,
}

pub(super) struct GuardFiles {
    pub plan: PathBuf,
    /// The guard is armed while this file exists.
    pub lease: PathBuf,
    /// The running guard locks this file.
    pub lock: PathBuf,
    /// The guard creates this file after it has stopped resources.
    pub acted: PathBuf,
}

impl GuardFiles {
    pub fn of(root: &Root) -> GuardFiles {
        let [plan, lease, lock, acted] =
            ["plan", "lease", "lock", "acted"].map(|name| root.join(DIRECTORY).join(name));

        GuardFiles { plan, lease, lock, acted }
    }

    /// Replaces the lease atomically. It is not synced, because a slow disk must not delay a renewal.
    pub fn write_lease(&self, Lease { expiry, daemon }: Lease) -> io::Result<()> {
        let new = self.lease.with_extension("new");

        fs::write(&new, format!("{} {daemon}", expiry.as_nanos()))?;
        fs::rename(&new, &self.lease)
    }

    pub fn read_lease(&self) -> io::Result<Lease> {
        let parse = |text: &str| {
            let (expiry, daemon) = text.split_once(' ')?;
            Some(Lease { expiry: Mono::from_nanos(expiry.parse().ok()?), daemon: daemon.parse().ok()? })
        };

        parse(&fs::read_to_string(&self.lease)?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}
