//! Takes a device from the users of a former primary, whose caches are stale if the peer has written.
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
use replicator_peer::RoleRecovery;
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

    fn record_path(&self, minor: u32) -> Option<PathBuf> {
        self.root.as_ref().map(|root| root.join(format!("/run/plinth/replica-{minor}.revocation")))
    }
}

impl ReplicationEngine {
    /// Closes a former primary's device, and asks the daemon to remove its users.
    pub fn begin_revocation(&mut self, minor: u32, recovery: RoleRecovery) {
        let Ok((key, number)) = self.find_minor(minor) else { return };
        if self.revocations.by_minor.insert(minor, recovery).is_none() {
            tracing::error!(
                minor,
                "cannot restore the primary role: the peer may have written in the meantime; this node is secondary"
            );
        }
        if let Some(path) = self.revocations.record_path(minor)
            && let Err(e) = state::write(&path, &RevocationRecord { minor }, 0o600)
        {
            // Without a resync, the next daemon reaches the same decision.
            self.close_peer_link(
                key,
                format!("cannot record that the mounts of /dev/drbd{minor} are stale: {e}"),
                true,
            );
        }
        // Otherwise, the next restart or resize would promote this node.
        self.persisted_config()
            .record_request(&ReplicatorRequest::Device { minor, action: DeviceAction::Secondary });
        self.fence_promoting_device(key, number, "the peer may have written");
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
        if let Some(Err(e)) = self.revocations.record_path(minor).map(std::fs::remove_file) {
            tracing::warn!(minor, error = %e, "cannot remove the record of the stale mounts");
        }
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
        self.engine
            .post_unbounded(move |engine: &mut ReplicationEngine| engine.revocations.root = Some(root));
    }

    /// Whether the previous daemon may have left a revocation unfinished.
    pub(crate) fn has_revocation_record(&self, minor: u32) -> bool {
        let path = self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| engine.revocations.record_path(minor));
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
        if !self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| engine.revocations.is_pending(minor))? {
            return Ok(None);
        }
        remove_users().map_err(RevocationError::Users)?;
        Ok(self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| engine.finish_revocation(minor))?)
    }
}
