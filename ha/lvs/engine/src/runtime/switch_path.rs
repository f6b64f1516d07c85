//! Opens, closes and switches the data path, and carries connections over from one path to the next.

use std::sync::Arc;
use std::time::Instant;

use base::{Mono, SharedSort};
use linux::interfaces;
use lvs_core::model::api::{TableChange, TableChangeError};
use lvs_core::model::sync::SyncTransport;
use lvs_core::model::{CONNECTIONS_MAX, Connection, ServiceKey};
use reactor::clock::now;
use runtime::state;

use super::DirectorRuntime;
use crate::api::{DataPathKind, PathSettings};
use crate::connection_sync::ConnectionSync;
use crate::data_path::{self, DataPath};
use crate::error::{CONNECTIONS_MIN, DataPathError, SwitchPathError};
use crate::state_files::{CONNECTIONS_PATH, PersistedSettings, STATE_FILE_MODE, SavedConnections};

/// The maximum number of connections that fit into a `state` file.
const SAVED_CONNECTIONS_MAX: usize = 300_000;

fn require_interface(name: &str) -> Result<(), SwitchPathError> {
    let links = interfaces::RtnetlinkSocket::open().and_then(|kernel| kernel.links())?;
    if links.iter().any(|link| link.name == name) {
        return Ok(());
    }

    Err(SwitchPathError::UnknownInterface(name.into()))
}

/// Validates the interface of a new sync daemon. The sync daemon does not start until there is a service, and by then it is too late
/// to reject the change.
pub fn check_daemon(change: &TableChange) -> Result<(), TableChangeError> {
    match change {
        TableChange::StartDaemon(_, settings) => match &settings.transport {
            SyncTransport::Group { interface, .. } => {
                require_interface(interface).map_err(|error| TableChangeError::Invalid(error.to_string()))
            }
            SyncTransport::Peers { .. } => Ok(()),
        },
        _ => Ok(()),
    }
}

impl DirectorRuntime {
    pub(super) fn open(&mut self) -> Result<(), DataPathError> {
        if self.path.is_some() {
            return Ok(());
        }

        let was_open = self.saved_state.is_open;
        let path = if was_open {
            DataPath::open(&self.settings.path)
        } else {
            DataPath::open_first(&self.settings.path)
        }?;

        // A table that survived the daemon is more current than the connections that the daemon saved.
        let is_table_lost = was_open && path.kernel.is_none() && path.status().view.entries == 0;
        self.initial_sync_since = is_table_lost.then(Instant::now);

        let started =
            self.activate_path(path, &if is_table_lost { self.load_saved_connections() } else { Vec::new() });
        self.remove_saved_connections();
        started
    }

    /// Loads the connections before attaching the program, because their clients would otherwise be rescheduled.
    fn activate_path(&mut self, path: DataPath, connections: &[Connection]) -> Result<(), DataPathError> {
        self.director.update_stats(Vec::new(), now());
        self.path = Some(path);
        self.reconcile_plane()?;

        let Some(path) = &self.path else { return Ok(()) };
        if !connections.is_empty() {
            let lost = if path.kernel.is_some() { connections.len() } else { path.adopt(connections)? };
            tracing::info!(connections = connections.len() - lost, "lvs: took over connections");

            if lost > 0 {
                tracing::warn!(connections = lost, "lvs: lost connections that the new table did not accept");
            }
        }

        path.attach()
    }

    pub(super) fn close(&mut self, keep_trap: bool) -> Result<(), DataPathError> {
        self.conn_sync = ConnectionSync::default();
        self.initial_sync_since = None;

        let owned: Vec<ServiceKey> = self.director.owned().copied().collect();
        self.director.update_stats(Vec::new(), now());
        self.kernel_daemons.clear();

        self.path.take().map_or(Ok(()), |path| path.close(&owned, keep_trap))
    }

    /// Switches the data path. If the new path does not work, the old path is restored.
    pub fn set_path(&mut self, path: PathSettings) -> Result<(), SwitchPathError> {
        if !(CONNECTIONS_MIN..=CONNECTIONS_MAX).contains(&path.connections) {
            return Err(SwitchPathError::InvalidCapacity);
        }

        path.interfaces.iter().try_for_each(|name| require_interface(name))?;
        if path == self.settings.path
            && self.path.as_ref().is_none_or(|open| open.status().fallback_reason.is_none())
        {
            return Ok(());
        }

        let old = self.settings.path.clone();
        let new = PersistedSettings { path, ..self.settings.clone() };
        let Some(open) = &self.path else {
            // Test the path now, so that the administrator does not learn of a failure only when the first service is added.
            if !matches!(new.path.kind, DataPathKind::Auto | DataPathKind::Packet) {
                DataPath::open(&new.path)?.close(&[], true)?;
            }

            self.store_settings(new)?;
            self.round();
            return Ok(());
        };

        let entries = open.status().view.entries;
        if entries > new.path.connections.into() {
            return Err(SwitchPathError::CapacityTooSmall { entries, capacity: new.path.connections });
        }

        // The old path keeps forwarding during this test.
        if new.path.kind == DataPathKind::Kernel {
            DataPath::open(&new.path)?.close(&[], true)?;
        }

        // Refresh the trap's rules and save the connections. During the switch, only those rules keep the kernel from resetting
        // connections, and only the saved connections survive a crash.
        self.path.iter_mut().for_each(DataPath::maintain_trap);
        if let Err(error) = self.save_connections() {
            tracing::warn!(
                %error,
                "lvs: cannot save the connections; a crash during this data path switch would lose all of them"
            );
        }

        let mut connections = Vec::new();
        let result =
            self.replace_path(&new.path, &mut connections).and_then(|()| Ok(self.store_settings(new)?));
        if result.is_err()
            && let Err(error) = self.replace_path(&old, &mut connections)
        {
            tracing::error!(%error, "lvs: cannot restore the previous data path");
        }

        self.remove_saved_connections();
        self.round();
        result.inspect(|()| {
            tracing::info!(
                path = %self.settings.path.kind.as_str(),
                "lvs: switched the data path"
            );
        })
    }

    /// Replaces the data path, and loads `connections` into the new one. If `connections` is empty, it is first filled from the old
    /// path.
    fn replace_path(
        &mut self,
        to: &PathSettings,
        connections: &mut Vec<Connection>,
    ) -> Result<(), SwitchPathError> {
        let ipvs = self.path.take_if(|path| path.kernel.is_some() && to.kind != DataPathKind::Kernel);

        // Read the old path's connections only after closing it, so that no packet can change them. ip_vs is the exception: it must
        // keep running until the trap intercepts its packets.
        let old = ipvs.as_ref().or(self.path.as_ref()).map(|path| Arc::clone(&path.plane));
        self.close(to.kind != DataPathKind::Kernel)?;

        if let Some(old) = old.filter(|_| connections.is_empty()) {
            *connections = data_path::connections(&old)?;
        }

        self.activate_path(DataPath::open(to)?, connections)?;
        self.director
            .faults()
            .next()
            .map_or(Ok(()), |fault| Err(SwitchPathError::NotApplied(fault.clone())))?;

        self.update_capture()?;
        let (Some(ipvs), Some(new)) = (ipvs, &self.path) else { return Ok(()) };
        let mut late = data_path::connections(&ipvs.plane)?;
        for connection in late.iter_mut() {
            connection.is_adopted = true;
        }

        new.adopt(&late)?;
        Ok(ipvs.close(&self.director.owned().copied().collect::<Vec<_>>(), false)?)
    }

    /// Saves the connections for the next daemon. This includes those in BPF maps, because the maps disappear with their last
    /// interface, and the next release may use a different layout.
    pub(super) fn save_connections(&self) -> Result<(), DataPathError> {
        let Some(path) = self.path.as_ref().filter(|path| path.kernel.is_none()) else { return Ok(()) };
        let mut connections = data_path::connections(&path.plane)?;
        connections.shared_sort_by_key(|connection| std::cmp::Reverse(connection.expires_ms));

        if connections.len() > SAVED_CONNECTIONS_MAX {
            tracing::warn!(
                connections = connections.len(),
                limit = SAVED_CONNECTIONS_MAX,
                "lvs: too many connections; saving only those within the limit for the next daemon"
            );
            connections.truncate(SAVED_CONNECTIONS_MAX);
        }

        let saved = SavedConnections { at_ns: now().as_nanos(), connections };
        state::write(&self.root.join(CONNECTIONS_PATH), &saved, STATE_FILE_MODE)
            .map_err(|error| DataPathError::Io(error.into()))
    }

    fn remove_saved_connections(&self) {
        let path = self.root.join(CONNECTIONS_PATH);
        if let Err(e) = state::remove_if_exists(&path) {
            tracing::warn!(path = %path.display(), error = %e, "lvs: cannot remove the saved connections");
        }
    }

    fn load_saved_connections(&self) -> Vec<Connection> {
        let saved = state::read::<SavedConnections>(&self.root.join(CONNECTIONS_PATH))
            .inspect_err(|e| tracing::warn!(error = %e, "lvs: cannot load the saved connections"));
        let Ok(Some(SavedConnections { at_ns, mut connections })) = saved else { return Vec::new() };
        let elapsed_ms = u32::try_from(now().since(Mono::from_nanos(at_ns)).as_millis()).unwrap_or(u32::MAX);

        connections.retain_mut(|connection| {
            connection.expires_ms = connection.expires_ms.saturating_sub(elapsed_ms);
            connection.expires_ms > 0
        });
        connections
    }
}
