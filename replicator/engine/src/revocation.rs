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
use replicator_conf::request::{DeviceAction, ReplicatorRequest};
use replicator_peer::{PeerStaleness, RoleRecovery};
use serde::{Deserialize, Serialize};
use state::Stored;

use crate::cluster::{ClusterError, ReplicaEvent};
use crate::engine::ReplicationEngine;
use crate::replicator::{ENGINE_CALL_TIMEOUT, Replicator};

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
    pub fn is_pending(&self, minor: u32) -> bool {
        self.by_minor.contains_key(&minor)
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

    fn remove_record(&self, minor: u32) {
        if let Some(Err(e)) = self.record_path(minor).map(std::fs::remove_file) {
            tracing::warn!(minor, error = %e, "cannot remove the record of the stale mounts");
        }
    }

    fn record_path(&self, minor: u32) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join(format!("/run/plinth/replica-{minor}.revocation")))
    }
}

impl ReplicationEngine {
    /// Closes a former primary's device, and asks the daemon to remove its users.
    pub fn begin_revocation(&mut self, minor: u32, recovery: RoleRecovery) {
        self.revoke(minor, recovery, "cannot restore the primary role", "the peer may have written");
    }

    pub fn revoke_after_lost_writes(&mut self, minor: u32) {
        self.revoke(
            minor,
            RoleRecovery::Manual,
            "cannot keep the primary role",
            "completed writes may have been lost with the only up-to-date disk",
        );
    }

    pub fn save_staleness(
        &mut self,
        minor: u32,
        PeerStaleness { data, applications, only_copy }: PeerStaleness,
    ) {
        self.stale_peers.set(minor, data);
        let Some(path) = self.revocations.staleness_path(minor) else { return };
        let result = if data || applications {
            // An empty file needs no free space, but cannot identify a disk.
            state::write(&path, &StalenessRecord { data, applications, only_copy }, 0o600).or_else(|_| {
                let revocation = self.revocations.record_path(minor).filter(|_| only_copy.is_some());
                revocation.iter().chain([&path]).try_for_each(|path| std::fs::write(path, ""))
            })
        } else {
            // After a reboot, only the marker exists.
            std::fs::remove_file(&path)
                .or_else(|e| if e.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(e) })
        };

        if let Err(error) = result {
            tracing::error!(minor, %error, file = %path.display(), "cannot record whether the peer is stale; unmount the device before restarting the daemon");
        }
    }

    fn write_revocation_record(&mut self, minor: u32) {
        if let Some(path) = self.revocations.record_path(minor)
            && let Err(e) = state::write(&path, &RevocationRecord { minor }, 0o600)
            && let Ok((key, _)) = self.find_minor(minor)
        {
            // Without a resync, the next daemon reaches the same decision.
            self.close_peer_link(
                key,
                format!("cannot record that the mounts of /dev/drbd{minor} are stale: {e}"),
                true,
            );
        }
    }

    fn revoke(&mut self, minor: u32, recovery: RoleRecovery, summary: &str, reason: &'static str) {
        let Ok((key, number)) = self.find_minor(minor) else { return };
        if self.revocations.by_minor.insert(minor, recovery).is_none() {
            tracing::error!(minor, "{summary}: {reason}; this node is secondary");
        }

        self.write_revocation_record(minor);

        // Otherwise, the next restart would promote this node.
        self.persisted_config()
            .record_request(&ReplicatorRequest::Device { minor, action: DeviceAction::Secondary });
        self.fence_promoting_device(key, number, reason);
        self.update_io_gates(key);
        self.update_device(key, number);
        self.request_pending_revocation(minor);
    }

    /// If a revocation is pending, asks the daemon to attempt it, and returns true.
    pub fn request_pending_revocation(&self, minor: u32) -> bool {
        let is_pending = self.revocations.is_pending(minor);
        if is_pending {
            self.cluster.report_event(ReplicaEvent::StaleUsers { minor });
        }
        is_pending
    }

    fn finish_revocation(&mut self, minor: u32) -> Option<RoleRecovery> {
        self.refresh_now();
        self.revocations.remove_record(minor);

        let recovery = self.revocations.by_minor.remove(&minor);
        if let Ok((key, _)) = self.find_minor(minor) {
            self.update_io_gates(key);
        }
        recovery
    }
}

impl Replicator {
    /// Records unfinished revocations below `root`. Call this before [`Replicator::restore`].
    pub fn set_revocation_root(&self, root: Root) {
        self.engines.configure(move |engine| engine.revocations.root = Some(root));
    }

    /// Whether the previous daemon may have left a revocation unfinished.
    pub(crate) fn has_revocation_record(&self, minor: u32) -> bool {
        let path = self
            .engines
            .of_minor(minor)
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.revocations.record_path(minor));
        path.map_or(true, |path| path.is_some_and(|path| path.try_exists().unwrap_or(true)))
    }

    /// Handles [`ReplicaEvent::StaleUsers`]. `remove_users` must remove every user that could reopen the device. Returns `None` if no
    /// revocation was pending.
    ///
    /// # Errors
    /// The device stays closed, and the next promotion reports the event again.
    pub fn revoke_stale_users(
        &self,
        minor: u32,
        remove_users: impl FnOnce() -> Result<(), ClusterError>,
    ) -> Result<Option<RoleRecovery>, RevocationError> {
        if !self
            .engines
            .of_minor(minor)
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.revocations.is_pending(minor))?
        {
            return Ok(None);
        }

        remove_users().map_err(RevocationError::Users)?;
        Ok(self
            .engines
            .of_minor(minor)
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.finish_revocation(minor))?)
    }
}
