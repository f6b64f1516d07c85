//! Decides which directors this director syncs connections with, and tracks whether their connections have been received.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lvs_core::model::{SharedPlane, Timeouts, sync};

use crate::DirectorHost;
use crate::sync_daemon::SyncEngine;

/// How long a director waits for the other directors' connections before it may take the virtual addresses without them.
const TAKEOVER_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// An error from the node. It is shared because a lookup's result is cached, and can be reported more than once.
type SharedHostError = Arc<dyn std::error::Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error("{0}")]
    Host(SharedHostError),
    #[error(transparent)]
    Start(#[from] std::io::Error),
    #[error(transparent)]
    Kernel(#[from] lvs_core::model::PlaneError),
}

/// The node's information about other directors.
pub struct SyncPeers {
    key: Result<Option<Vec<u8>>, SharedHostError>,
    peers: Result<Option<sync::SyncSettings>, SharedHostError>,
}

impl SyncPeers {
    pub fn of(node: &dyn DirectorHost) -> SyncPeers {
        SyncPeers { key: node.key().map_err(Arc::from), peers: node.peers().map_err(Arc::from) }
    }

    /// Keeps the previous peers if the lookup failed, so that a brief name service outage does not stop the sync.
    pub fn or(self, old: Option<SyncPeers>) -> SyncPeers {
        match old.map(|old| old.peers) {
            Some(peers @ Ok(_)) if self.peers.is_err() => SyncPeers { peers, ..self },
            _ => self,
        }
    }
}

#[derive(Default)]
pub struct ConnectionSync {
    /// The sync thread, with the settings and the key that it was started with.
    running: Option<(SyncEngine, sync::SyncSettings, Option<Vec<u8>>)>,
    /// When the wait for the other directors' connections began.
    waiting_since: Option<Instant>,
    has_timed_out: bool,
}

impl ConnectionSync {
    /// Syncs with the directors that the administrator has `configured`, or otherwise with the cluster's nodes.
    pub fn set(
        &mut self,
        configured: Option<&sync::SyncSettings>,
        node_peers: &SyncPeers,
        plane: &SharedPlane,
    ) -> Result<(), SyncError> {
        let desired = || -> Result<_, SharedHostError> {
            let settings = configured
                .map_or_else(|| node_peers.peers.clone(), |configured| Ok(Some(configured.clone())))?;
            settings.map(|settings| Ok((settings, node_peers.key.clone()?))).transpose()
        };

        let desired = desired();
        if self.running.as_ref().map(|(_, s, key)| (s.clone(), key.clone()))
            == desired.clone().unwrap_or(None)
        {
            return desired.map(drop).map_err(SyncError::Host);
        }

        let had_key = self.running.take().is_some_and(|(.., key)| key.is_some());
        if had_key && matches!(desired, Ok(Some((_, None)))) {
            tracing::warn!(
                "lvs: the cluster key was removed; any host on the directors' network can now add connections to the table"
            );
        }

        let Some((settings, key)) = desired.map_err(SyncError::Host)? else { return Ok(()) };
        let engine = SyncEngine::start(&settings, key.clone(), Arc::clone(plane))?;
        self.running = Some((engine, settings, key));
        Ok(())
    }

    pub fn view(&self) -> Option<sync::SyncView> {
        self.running.as_ref().map(|(engine, ..)| engine.view())
    }

    pub fn set_timeouts(&self, timeouts: Timeouts) {
        for (engine, ..) in self.running.iter() {
            engine.set_timeouts(timeouts);
        }
    }

    /// Whether the wait for the other directors' connections is over.
    pub fn is_done(&mut self) -> bool {
        let Some(view) = self.view().filter(|view| !view.is_synced) else {
            self.waiting_since = None;
            self.has_timed_out = false;
            return true;
        };

        if !self.has_timed_out
            && self.waiting_since.get_or_insert_with(Instant::now).elapsed() > TAKEOVER_SYNC_TIMEOUT
        {
            let timeout_s = TAKEOVER_SYNC_TIMEOUT.as_secs();
            let received = view.received;
            tracing::warn!(
                timeout_s,
                %received,
                "lvs: initial connection sync timed out; continuing with an incomplete table"
            );

            self.has_timed_out = true;
        }

        self.has_timed_out
    }
}
