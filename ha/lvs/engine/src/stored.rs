//! The state that a director stores in files.

use lvs_director::{Drain, Kept};
use lvs_model::Connection;
use serde::{Deserialize, Serialize};
use state::Stored;

use crate::api::PathSettings;

/// The files are private, because they contain client addresses.
pub const MODE: u32 = 0o600;
pub const SETTINGS: &str = "/var/lib/plinth/lvs.json";
pub const LEFT: &str = "/run/plinth/lvs.json";
pub const JOURNAL: &str = "/run/plinth/lvs.journal";
pub const CONNECTIONS: &str = "/run/plinth/lvs-connections.json";

/// The administrator's persistent settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub path: PathSettings,
    pub drains: Vec<Drain>,
}

impl Stored for Settings {
    const VERSION: u32 = 1;
}

/// The state passed to the next daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The kernel may still hold part of the data path.
    pub is_open: bool,
    pub director: Kept,
    /// Incremented on each write. It selects the journal entries that are newer than this file. Earlier releases have neither a
    /// generation nor a journal.
    #[serde(default)]
    pub generation: u64,
}

impl Stored for Left {
    const VERSION: u32 = 1;
}

/// The connection table, saved at a clean shutdown or before a change of the data path.
#[derive(Serialize, Deserialize)]
pub struct Connections {
    /// When the table was saved, by the host's monotonic clock.
    pub at_ns: u64,
    pub connections: Vec<Connection>,
}

impl Stored for Connections {
    const VERSION: u32 = 1;
}
