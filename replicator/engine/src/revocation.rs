//! Takes a device from the users of a former primary, whose caches are stale if the peer has written or their writes were lost.
//!
//! Mounts outlive the daemon, and a resync removes the evidence of the peer's writes. The steps therefore have this order:
//!
//! 1. The engine writes a record and closes the I/O gate, before the local disk changes.
//! 2. The daemon removes the block devices on top of the device, and saves the secondary role.
//! 3. The engine deletes the record. The gate can then open, and promotions proceed.
//!
//! A daemon that finds a record repeats these steps. The reactor writes the record itself, because /run is in memory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base::Root;
use reactor::ReactorCallError;
use replicator_core::peer::{PeerStaleness, RoleRecovery};
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterError;

/// The record of an unfinished revocation. It counts even if it is unreadable.
#[derive(Serialize, Deserialize)]
struct RevocationRecord {
    minor: u32,
}

impl Stored for RevocationRecord {
    const VERSION: u32 = 1;
}

/// See [`PeerStaleness`]. If the record is unreadable, both are assumed.
#[derive(Serialize, Deserialize)]
struct StalenessRecord {
    data: bool,
    applications: bool,
    only_copy: Option<[u64; 3]>,
}

impl Stored for StalenessRecord {
    const VERSION: u32 = 1;
}

/// Why a revocation is still pending.
#[derive(Debug, thiserror::Error)]
pub enum RevocationError {
    /// The engine did not reply.
    #[error(transparent)]
    Engine(#[from] ReactorCallError),
    /// A user still has the device.
    #[error(transparent)]
    Users(ClusterError),
}

/// The unfinished revocations.
#[derive(Default)]
pub(crate) struct Revocations {
    /// `None` if no user outlives this process, so that no record is needed.
    root: Option<Root>,
    by_minor: BTreeMap<u32, RoleRecovery>,
}

impl Revocations {
    pub fn set_root(&mut self, root: Root) {
        self.root = Some(root);
    }

    pub fn is_pending(&self, minor: u32) -> bool {
        self.by_minor.contains_key(&minor)
    }

    /// Returns whether no revocation was pending yet.
    pub fn begin(&mut self, minor: u32, recovery: RoleRecovery) -> bool {
        self.by_minor.insert(minor, recovery).is_none()
    }

    pub fn write_record(&self, minor: u32) -> Result<(), state::StateError> {
        self.record_path(minor).map_or(Ok(()), |path| state::write(&path, &RevocationRecord { minor }, 0o600))
    }

    pub fn finish(&mut self, minor: u32) -> Option<RoleRecovery> {
        if let Some(Err(e)) = self.record_path(minor).map(std::fs::remove_file) {
            tracing::warn!(minor, error = %e, "cannot remove the record of the stale mounts");
        }

        self.by_minor.remove(&minor)
    }

    pub fn record_path(&self, minor: u32) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join(format!("/run/plinth/replica-{minor}.revocation")))
    }

    fn staleness_path(&self, minor: u32) -> Option<PathBuf> {
        self.record_path(minor).map(|path| path.with_extension("stale-peer"))
    }

    pub fn saved_staleness(&self, minor: u32) -> PeerStaleness {
        match self.staleness_path(minor).map_or(Ok(None), |path| state::read(&path)) {
            Ok(Some(StalenessRecord { data, applications, only_copy })) => {
                PeerStaleness { data, applications, only_copy }
            }
            Ok(None) => PeerStaleness::default(),
            Err(error) => {
                tracing::warn!(minor, %error, "assuming that the peer is stale");
                PeerStaleness { data: true, applications: true, only_copy: None }
            }
        }
    }

    pub fn save_staleness(&self, minor: u32, PeerStaleness { data, applications, only_copy }: PeerStaleness) {
        let Some(path) = self.staleness_path(minor) else { return };
        let result = if data || applications {
            // An empty file needs no free space, but cannot identify a disk.
            state::write(&path, &StalenessRecord { data, applications, only_copy }, 0o600).or_else(|_| {
                let revocation = self.record_path(minor).filter(|_| only_copy.is_some());
                revocation.iter().chain([&path]).try_for_each(|path| std::fs::write(path, ""))
            })
        } else {
            // After a reboot, only the marker exists.
            state::remove_if_exists(&path)
        };

        if let Err(error) = result {
            tracing::error!(minor, %error, file = %path.display(), "cannot record whether the peer is stale; unmount the device before restarting the daemon");
        }
    }
}
