//! The file that holds a cluster key, and its states during a rotation.
//!
//! Every host completes one [`RotationStage`] before any host starts the next. Each host therefore accepts the key that any other
//! host presents, even if the rotation is interrupted or a daemon restarts.

use std::io;
use std::path::{Path, PathBuf};

use base::Root;
use ha_cluster::link::ClusterKey;
use runtime::state;
use serde::{Deserialize, Serialize};

use crate::local::node_files::KEYS_DIR;
use crate::local::{KEY_PATH, SetupError};

/// Starts a file with two keys. It is followed by 0 or 1 for the key in use, the old key and the new key.
const ROTATION_HEADER: &[u8] = b"PLINTH KEY ROTATION 1\n";

/// The contents of a key file.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyFile {
    /// One key, stored as its 32 bytes.
    Single([u8; 32]),
    /// The old key is presented, and both are accepted.
    Prepared(KeyRotation),
    /// The new key is presented, and both are accepted.
    Switched(KeyRotation),
}

/// The two keys of a rotation.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    /// The key that is being replaced.
    pub old: [u8; 32],
    /// Its replacement.
    pub new: [u8; 32],
}

/// The stages of a rotation, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationStage {
    /// Also accept the new key.
    Prepare = 1,
    /// Present the new key.
    Switch,
    /// Stop accepting the old key.
    Retire,
}

/// Reads a host's key for a cluster, or advances its rotation.
#[derive(Clone, Serialize, Deserialize)]
pub struct KeyRequest {
    /// The cluster's name.
    pub cluster: String,
    /// `None` changes nothing.
    pub step: Option<(KeyRotation, RotationStage)>,
}

/// Why a [`KeyRequest`] failed.
#[derive(Debug, thiserror::Error)]
pub enum RotationError {
    /// A file is unreadable or invalid.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The host is neither a node nor a server of the cluster.
    #[error("this host has no key for cluster {0:?}")]
    UnknownCluster(String),
    /// The file is in neither the requested stage nor the one before it.
    #[error("{0} was changed by another rotation or by hand")]
    Conflict(PathBuf),
    /// The file was not replaced.
    #[error("cannot write {0}: {1}")]
    Write(PathBuf, io::Error),
}

impl KeyRotation {
    /// A host's file before the rotation, and after each stage.
    pub fn states(self) -> [KeyFile; 4] {
        [
            KeyFile::Single(self.old),
            KeyFile::Prepared(self),
            KeyFile::Switched(self),
            KeyFile::Single(self.new),
        ]
    }
}

impl KeyFile {
    /// Parses a key file.
    pub fn parse(bytes: &[u8]) -> Option<KeyFile> {
        if let Ok(key) = bytes.try_into() {
            return Some(KeyFile::Single(key));
        }

        let (in_use, keys) = bytes.strip_prefix(ROTATION_HEADER)?.split_first()?;
        match (in_use, keys.as_chunks()) {
            (0, (&[old, new], [])) => Some(KeyFile::Prepared(KeyRotation { old, new })),
            (1, (&[old, new], [])) => Some(KeyFile::Switched(KeyRotation { old, new })),
            _ => None,
        }
    }

    fn encode(self) -> Vec<u8> {
        match self {
            KeyFile::Single(key) => key.to_vec(),
            KeyFile::Prepared(keys) => [ROTATION_HEADER, &[0], &keys.old, &keys.new].concat(),
            KeyFile::Switched(keys) => [ROTATION_HEADER, &[1], &keys.old, &keys.new].concat(),
        }
    }

    pub(crate) fn read(path: &Path) -> Result<KeyFile, SetupError> {
        let bytes = std::fs::read(path).map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => SetupError::NoKey(path.into()),
            _ => SetupError::File(path.into(), e),
        })?;
        KeyFile::parse(&bytes).ok_or_else(|| SetupError::Key(path.into()))
    }

    /// The keys to present and to accept.
    pub fn key(self) -> ClusterKey {
        match self {
            KeyFile::Single(key) => ClusterKey::new(key),
            KeyFile::Prepared(keys) => ClusterKey { current: keys.old, alternate: Some(keys.new) },
            KeyFile::Switched(keys) => ClusterKey { current: keys.new, alternate: Some(keys.old) },
        }
    }
}

impl KeyRequest {
    /// Updates the key's files. Returns their contents, and whether this host is a node of the cluster. Calls must not overlap.
    pub fn apply(&self, root: &Root) -> Result<(KeyFile, bool), RotationError> {
        let is_node =
            crate::local::is_configured(root) && crate::local::configured(root)?.name == self.cluster;
        let served = Some(root.join(KEYS_DIR).join(&self.cluster));
        let served = served.filter(|path| !self.cluster.contains('/') && path.is_file());

        // A node may also have a copy among the keys that it serves.
        let paths: Vec<PathBuf> = is_node.then(|| root.join(KEY_PATH)).into_iter().chain(served).collect();
        let path = paths.first().ok_or_else(|| RotationError::UnknownCluster(self.cluster.clone()))?;
        let file = KeyFile::read(path)?;
        let Some((rotation, stage)) = self.step else { return Ok((file, is_node)) };
        let states = rotation.states();
        let stage = stage as usize;
        let done = states.iter().position(|state| *state == file).filter(|done| done + 1 >= stage);
        let next = states[done.ok_or_else(|| RotationError::Conflict(path.clone()))?.max(stage)];

        for path in paths {
            state::write_durably(&path, &next.encode(), 0o600).map_err(|e| RotationError::Write(path, e))?;
        }

        Ok((next, is_node))
    }
}

/// Reads the cluster key.
pub fn read_key(root: &Root) -> Result<ClusterKey, SetupError> {
    KeyFile::read(&root.join(KEY_PATH)).map(KeyFile::key)
}

#[cfg(test)]
mod tests {
    use super::RotationStage::{Prepare, Retire, Switch};
    use super::*;

    const ROTATION: KeyRotation = KeyRotation { old: [1; 32], new: [2; 32] };

    #[test]
    fn hosts_in_adjacent_stages_accept_each_other() {
        let keys = ROTATION.states().map(|file| KeyFile::parse(&file.encode()).unwrap().key());
        assert!(keys.windows(2).all(|pair| pair[0].accepts(&pair[1]) && pair[1].accepts(&pair[0])));
        assert!(!keys[3].accepts(&keys[0]));

        let bytes = KeyFile::Prepared(ROTATION).encode();
        assert!(KeyFile::parse(&bytes[..bytes.len() - 1]).is_none());
    }

    #[test]
    fn stages_can_be_repeated_but_not_skipped_reverted_or_mixed() {
        let dir = world::TestDir::new();
        let path = dir.write_file("/etc/cluster/keys/san", ROTATION.old);
        let apply = |rotation, stage| {
            KeyRequest { cluster: "san".into(), step: Some((rotation, stage)) }.apply(dir.root()).map(drop)
        };

        assert!(matches!(apply(ROTATION, Switch), Err(RotationError::Conflict(_))));
        apply(ROTATION, Prepare).unwrap();
        assert!(matches!(
            apply(KeyRotation { new: [3; 32], ..ROTATION }, Prepare),
            Err(RotationError::Conflict(_))
        ));

        for stage in [Prepare, Switch, Prepare, Retire, Switch] {
            apply(ROTATION, stage).unwrap();
        }

        assert_eq!(std::fs::read(path).unwrap(), ROTATION.new);
    }
}
