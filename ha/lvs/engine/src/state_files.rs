//! The state that a director stores in files.

use base::Root;
use lvs_core::director::{DrainedServer, RetainedState};
use lvs_core::model::{Connection, Scheduling};
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};

use crate::api::PathSettings;

/// The files are private, because they contain client addresses.
pub const STATE_FILE_MODE: u32 = 0o600;
pub const SETTINGS_PATH: &str = "/var/lib/plinth/lvs.json";
pub const RESTART_STATE_PATH: &str = "/run/plinth/lvs.json";
pub const JOURNAL_PATH: &str = "/run/plinth/lvs.journal";
pub const KEEPALIVED_PATH: &str = "/run/plinth/lvs-keepalived.json";
pub const CONNECTIONS_PATH: &str = "/run/plinth/lvs-connections.json";

/// The administrator's persistent settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedSettings {
    pub path: PathSettings,
    pub drains: Vec<DrainedServer>,
}

impl Stored for PersistedSettings {
    const VERSION: u32 = 1;
}

/// The state passed to the next daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartState {
    /// The kernel may still hold part of the data path.
    pub is_open: bool,
    pub director: RetainedState,
    /// Incremented on each write. Only journal entries with the same generation are newer than this file. Earlier releases write
    /// neither a generation nor a journal.
    #[serde(default)]
    pub generation: u64,
}

impl Stored for RestartState {
    const VERSION: u32 = 1;
}

/// The connection table, saved at a clean shutdown or before a change of the data path.
#[derive(Serialize, Deserialize)]
pub struct SavedConnections {
    /// When the table was saved, by the host's monotonic clock.
    pub at_ns: u64,
    pub connections: Vec<Connection>,
}

impl Stored for SavedConnections {
    const VERSION: u32 = 1;
}

/// The scheduling that an administrator chose while a daemon of release 0.2 was running.
#[derive(Serialize, Deserialize)]
struct SchedulingChoice {
    scheduling: Scheduling,
}

impl Stored for SchedulingChoice {
    const VERSION: u32 = 1;
}

/// Moves a [`SchedulingChoice`] into the settings.
pub(crate) fn migrate_scheduling_choice(
    root: &Root,
    settings: &mut PersistedSettings,
) -> std::io::Result<()> {
    let path = root.join("/var/lib/plinth/lvs-upgrade.json");
    let Some(choice) = state::read::<SchedulingChoice>(&path)? else { return Ok(()) };

    // Save the settings first, so that a crash cannot lose the choice.
    settings.path.scheduling = choice.scheduling;
    state::write(&root.join(SETTINGS_PATH), &*settings, STATE_FILE_MODE)?;
    std::fs::remove_file(path)
}
