//! The scheduling that an administrator chooses while a daemon of release 0.2 is still running. It needs its own file, because that
//! daemon would drop it from the settings.

use std::io;

use base::Root;
use lvs_model::Scheduling;
pub use lvs_trap::upgrade::obstacles;
use serde::{Deserialize, Serialize};
use state::{StateError, Stored};

use crate::state_files::{PersistedSettings, SETTINGS_PATH, STATE_FILE_MODE};

const CHOICE_PATH: &str = "/var/lib/plinth/lvs-upgrade.json";

#[derive(Serialize, Deserialize)]
struct SchedulingChoice {
    scheduling: Scheduling,
}

impl Stored for SchedulingChoice {
    const VERSION: u32 = 1;
}

/// Records the scheduling for the next daemon.
pub fn choose(root: &Root, scheduling: Scheduling) -> Result<(), StateError> {
    state::write(&root.join(CHOICE_PATH), &SchedulingChoice { scheduling }, STATE_FILE_MODE)
}

/// The scheduling that was recorded for the next daemon.
pub fn choice(root: &Root) -> Result<Option<Scheduling>, StateError> {
    Ok(state::read::<SchedulingChoice>(&root.join(CHOICE_PATH))?.map(|choice| choice.scheduling))
}

/// Moves a recorded choice into the settings.
pub(crate) fn adopt_choice(root: &Root, settings: &mut PersistedSettings) -> io::Result<()> {
    let Some(scheduling) = choice(root)? else { return Ok(()) };

    settings.path.scheduling = scheduling;
    state::write(&root.join(SETTINGS_PATH), &*settings, STATE_FILE_MODE)?;
    std::fs::remove_file(root.join(CHOICE_PATH))
}
