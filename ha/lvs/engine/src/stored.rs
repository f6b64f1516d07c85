//! What a director keeps in files.

use lvs_director::{Drain, Kept};
use lvs_model::Connection;
use serde::{Deserialize, Serialize};
use state::Stored;

use crate::api::PathSettings;

/// They name clients.
pub const MODE: u32 = 0o600;
pub const SETTINGS: &str = "/var/lib/plinth/lvs.json";
pub const LEFT: &str = "/run/plinth/lvs.json";
pub const JOURNAL: &str = "/run/plinth/lvs.journal";
pub const CONNECTIONS: &str = "/run/plinth/lvs-connections.json";

/// What an admin has said for good.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub path: PathSettings,
    pub drains: Vec<Drain>,
}

impl Stored for Settings {
    const VERSION: u32 = 1;
}

/// What is left to the next daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The kernel may have something of the data path.
    pub is_open: bool,
    pub director: Kept,
    /// Grows with each write, and selects the entries of the journal that are newer. Earlier releases have none, and no journal.
    #[serde(default)]
    pub generation: u64,
}

impl Stored for Left {
    const VERSION: u32 = 1;
}

/// The table at the daemon's clean end, or before a change of the data path.
#[derive(Serialize, Deserialize)]
pub struct Connections {
    /// By the machine's monotonic clock.
    pub at_ns: u64,
    pub connections: Vec<Connection>,
}

impl Stored for Connections {
    const VERSION: u32 = 1;
}
