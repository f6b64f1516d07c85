//! The calls about users and peers whose data may be stale. See [`crate::revocation`] and [`crate::stale_peer_markers`].

use std::io;
use std::path::PathBuf;

use base::Root;
use replicator_core::peer::RoleRecovery;

use super::Replicator;
use crate::cluster::ClusterError;
use crate::engine::ReplicationEngine;
use crate::revocation::RevocationError;
use crate::stale_peer_markers::StalePeerMarkers;
use crate::timeouts::ENGINE_CALL_TIMEOUT;

fn finish_revocation(engine: &mut ReplicationEngine, minor: u32) -> Option<RoleRecovery> {
    engine.env.refresh_now();
    let recovery = engine.env.revocations.finish(minor);

    // A revocation outlives its device.
    if let Ok((mut router, _)) = engine.find_minor(minor) {
        router.cx.update_io_gates();
    }

    recovery
}

impl Replicator {
    /// Records unfinished revocations below `root`. Call this before [`Replicator::restore`].
    pub fn set_revocation_root(&self, root: Root) {
        self.engines.configure(move |engine| engine.env.revocations.set_root(root));
    }

    /// Whether the previous daemon may have left a revocation unfinished.
    pub(super) fn has_revocation_record(&self, minor: u32) -> bool {
        let path = self
            .engines
            .of_minor(minor)
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.env.revocations.record_path(minor));
        path.map_or(true, |path| path.is_some_and(|path| path.try_exists().unwrap_or(true)))
    }

    /// Handles [`crate::cluster::ReplicaEvent::StaleUsers`]. `remove_users` must remove every user that could reopen the device. Returns `None` if no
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
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.env.revocations.is_pending(minor))?
        {
            return Ok(None);
        }

        remove_users().map_err(RevocationError::Users)?;
        Ok(self
            .engines
            .of_minor(minor)
            .call(ENGINE_CALL_TIMEOUT, move |engine| finish_revocation(engine, minor))?)
    }

    pub(super) fn start_stale_peer_markers(&self, directory: PathBuf) -> io::Result<()> {
        self.engines.set_up(move |engine| {
            let notified = engine.clone();
            let markers = StalePeerMarkers::start(directory.clone(), move |written, error| {
                notified.post_unbounded(move |engine| engine.on_markers_written(&written, error));
            })?;

            engine.post_unbounded(move |engine| engine.env.stale_peers = markers);
            Ok(())
        })
    }

    /// The problems with peers that have older data, each with its remedy.
    pub fn stale_peer_problems(&self) -> Vec<String> {
        let engines = self.engines.all();
        engines
            .iter()
            .flat_map(|engine| engine.call(ENGINE_CALL_TIMEOUT, |engine| engine.stale_peer_problems()))
            .flatten()
            .collect()
    }
}
