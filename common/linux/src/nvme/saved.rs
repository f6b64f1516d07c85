//! A file with the subsystems that a host connects to. The kernel forgets them at a reboot.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;

use nvme::Key;
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use super::connector::Subsystem;

#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct StoredKey(Key);

impl TryFrom<String> for StoredKey {
    type Error = nvme::SecretError;

    fn try_from(text: String) -> Result<StoredKey, Self::Error> {
        Key::parse(&text).map(StoredKey)
    }
}

impl From<StoredKey> for String {
    fn from(StoredKey(key): StoredKey) -> String {
        key.reveal()
    }
}

#[derive(Serialize, Deserialize)]
struct StoredSubsystem {
    nqn: String,
    portals: BTreeSet<SocketAddr>,
    host: String,
    secret: Option<StoredKey>,
}

#[derive(Default, Serialize, Deserialize)]
struct SubsystemFile {
    subsystems: Vec<StoredSubsystem>,
}

impl Stored for SubsystemFile {
    const VERSION: u32 = 1;
}

/// The contents of such a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedSubsystems(pub Vec<Subsystem>);

impl SavedSubsystems {
    /// Reads the file, which may be missing.
    pub fn read(path: &Path) -> Result<SavedSubsystems, StateError> {
        let file: SubsystemFile = state::read(path)?.unwrap_or_default();
        let subsystem = |StoredSubsystem { nqn, portals, host, secret }| Subsystem {
            nqn,
            portals,
            host,
            key: secret.map(|StoredKey(key)| key),
        };

        Ok(SavedSubsystems(file.subsystems.into_iter().map(subsystem).collect()))
    }

    /// Replaces the file. Only its owner can read it.
    pub fn write(&self, path: &Path) -> Result<(), StateError> {
        let stored = |Subsystem { nqn, portals, host, key }| StoredSubsystem {
            nqn,
            portals,
            host,
            secret: key.map(StoredKey),
        };

        state::write(path, &SubsystemFile { subsystems: self.0.iter().cloned().map(stored).collect() }, 0o600)
    }

    /// The subsystem with this NQN.
    pub fn get(&self, nqn: &str) -> Option<&Subsystem> {
        self.0.iter().find(|subsystem| subsystem.nqn == nqn)
    }

    /// Adds a subsystem, or replaces the one with its NQN.
    pub fn insert(&mut self, subsystem: Subsystem) {
        match self.0.iter_mut().find(|old| old.nqn == subsystem.nqn) {
            Some(old) => *old = subsystem,
            None => self.0.push(subsystem),
        }
    }
}
