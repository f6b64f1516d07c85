//! What `targetcli` stores between its commands.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;

use base::Root;
use import::saveconfig::{Map, SaveConfig};
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};
use target_cli::owned::Ownership;

use crate::error::{Error, Result};

const STATE_FILE: &str = "/var/lib/plinth/targetcli.json";
const LOCK_FILE: &str = "/run/plinth/targetcli.lock";
/// The mode of every file with passwords.
pub const PRIVATE_MODE: u32 = 0o600;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The current configuration, whether or not it has been saved.
    pub config: SaveConfig,
    pub ownership: Ownership,
    /// The group `global`.
    pub preferences: Map,
    /// The checksum of saveconfig.json when it was last saved or restored.
    pub saved_checksum: Option<String>,
}

impl Stored for State {
    const VERSION: u32 = 1;
}

impl State {
    pub fn load(root: &Root) -> Result<State> {
        let path = root.join(STATE_FILE);
        let loaded: State = state::read(&path)?.unwrap_or_default();

        match loaded.config.targets.iter().find(|target| target.tpgs.len() != 1) {
            Some(target) => {
                Err(Error::InvalidFile { path, reason: format!("{} must have one TPG", target.wwn) })
            }
            None => Ok(loaded),
        }
    }

    pub fn store(&self, root: &Root) -> Result {
        Ok(state::write(&root.join(STATE_FILE), self, PRIVATE_MODE)?)
    }
}

/// Keeps other commands from changing the state until the file is dropped.
pub fn lock(root: &Root) -> Result<File> {
    let path = root.join(LOCK_FILE);
    let open = || -> std::io::Result<File> {
        path.parent().map_or(Ok(()), state::make_dir)?;
        let file = File::options().append(true).create(true).mode(PRIVATE_MODE).open(&path)?;

        file.lock().map(|()| file)
    };

    open().map_err(|error| Error::io("lock", &path, error))
}
