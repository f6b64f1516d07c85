//! Records a copy's progress and checksum state in a file, so that an interrupted copy can resume.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use runtime::state::{self, Stored, UpgradeError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::endpoint::OpenEndpoint;
use super::identity::Identity;
use super::sha256::Sha256;

/// The file's content.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckpointState {
    from: String,
    to: String,
    size_bytes: u64,
    /// All data before this offset is on stable storage.
    position: u64,
    /// The hash state for the data before `position`, as encoded by [`Sha256::serialize_hash_state`].
    sha256: String,
    /// The fingerprint of the source; see [`Identity::fingerprint`].
    from_mark: Option<String>,
    /// The fingerprint of the destination.
    to_mark: Option<String>,
}

impl Stored for CheckpointState {
    const VERSION: u32 = 3;

    /// Upgrades an older file. Version 1 stored a library's internal hash state, and version 2 had no fingerprints.
    fn next(version: u32, mut fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
        match version {
            1 => {}
            2 => return Ok(fields),
            _ => return Err(UpgradeError::UnknownVersion(version)),
        }

        let position =
            fields.get("position").and_then(Value::as_u64).ok_or(UpgradeError::MissingField("position"))?;
        let saved_state =
            fields.get("sha256").and_then(Value::as_str).ok_or(UpgradeError::MissingField("checksum"))?;
        let hash = Sha256::migrate_hash_state(saved_state, position)
            .ok_or(UpgradeError::InvalidField("checksum"))?;

        fields.insert("sha256".into(), hash.serialize_hash_state().into());
        Ok(fields)
    }
}

/// The state file of one copy.
#[derive(Debug)]
pub struct Checkpoint {
    path: PathBuf,
    from: (String, Identity),
    to: (String, Identity),
    size_bytes: u64,
}

impl Checkpoint {
    /// A checkpoint at `path` for a copy from `from` to `to`.
    pub fn new(path: &Path, from: &OpenEndpoint, to: &OpenEndpoint) -> Checkpoint {
        let end = |of: &OpenEndpoint| (of.name.clone(), of.identity.clone());
        let size_bytes = from.device.geometry().size_bytes;
        Checkpoint { path: path.to_owned(), from: end(from), to: end(to), size_bytes }
    }

    /// Returns the offset and hash state to resume from. Returns `None` if there is no checkpoint. Also returns `None` if the
    /// destination was newly created (`is_new_destination`), because the data copied earlier is then gone.
    pub fn load(&self, is_new_destination: bool) -> Result<Option<(u64, Sha256)>> {
        let shown = self.path.display();
        let advice = "remove the state file to start over";
        let Some(state) = state::read::<CheckpointState>(&self.path).with_context(|| advice)? else {
            return Ok(None);
        };

        if (&state.from, &state.to, state.size_bytes) != (&self.from.0, &self.to.0, self.size_bytes) {
            bail!(
                "{shown}: the state file belongs to another copy ({} bytes from {} to {}); {advice}",
                state.size_bytes,
                state.from,
                state.to
            );
        }

        if is_new_destination {
            // Remove the stale checkpoint. Otherwise, if this copy were also interrupted, the next one could resume at the old
            // offset.
            self.remove()?;
            return Ok(None);
        }

        for ((name, identity), saved_fingerprint) in
            [(&self.from, &state.from_mark), (&self.to, &state.to_mark)]
        {
            let is_replaced = saved_fingerprint.is_some()
                && identity.fingerprint.is_some()
                && *saved_fingerprint != identity.fingerprint;
            ensure!(
                !is_replaced,
                "{shown}: {name} has been replaced or modified since this copy started; {advice}"
            );
        }

        let hash = Sha256::restore_hash_state(&state.sha256, state.position)
            .filter(|_| state.position <= state.size_bytes);
        let hash = hash
            .with_context(|| format!("{shown}: the saved position or checksum state is invalid; {advice}"))?;

        Ok(Some((state.position, hash)))
    }

    /// Records that all data before `position` is on stable storage and included in `hash`.
    pub fn save(&self, position: u64, hash: &Sha256) -> Result<()> {
        let state = CheckpointState {
            from: self.from.0.clone(),
            to: self.to.0.clone(),
            size_bytes: self.size_bytes,
            position,
            sha256: hash.serialize_hash_state(),
            from_mark: self.from.1.fingerprint.clone(),
            to_mark: self.to.1.fingerprint.clone(),
        };
        Ok(state::write(&self.path, &state, 0o600)?)
    }

    /// Removes the checkpoint, because the copy is complete or starts over.
    pub fn remove(&self) -> Result<()> {
        state::remove_if_exists(&self.path).with_context(|| self.path.display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(path: &Path, from: &str, to: &str, size_bytes: u64) -> Checkpoint {
        let end = |name: &str| (name.to_owned(), Identity::from_lun_wwid(None));
        Checkpoint { path: path.to_owned(), from: end(from), to: end(to), size_bytes }
    }

    fn hash(of: &str) -> Sha256 {
        let mut hash = Sha256::default();
        hash.update(of.as_bytes());
        hash
    }

    #[test]
    fn checkpoint_restores_checksum_and_rejects_a_different_copy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let one = copy(&path, "a", "b", 100);
        assert!(one.load(false).unwrap().is_none());

        one.save(6, &hash("first ")).unwrap();
        let (position, mut hash_then) = one.load(false).unwrap().unwrap();
        assert_eq!(position, 6);

        hash_then.update(b"second");
        assert_eq!(hash_then, hash("first second"));

        for other in [copy(&path, "x", "b", 100), copy(&path, "a", "b", 99)] {
            assert!(other.load(false).unwrap_err().to_string().contains("another copy"));
        }

        let text = std::fs::read_to_string(&path).unwrap();
        let (text, _) = text.split_once('\n').unwrap();
        for broken in [
            text.replace("\"position\":6", "\"position\":600"),
            text.replace("\"sha256\":\"", "\"sha256\":\"é"),
        ] {
            assert_ne!(broken, text);
            std::fs::write(&path, broken).unwrap();
            assert!(
                one.load(false).unwrap_err().to_string().contains("position or checksum state is invalid")
            );
        }

        one.remove().unwrap();
        one.remove().unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn checkpoint_from_the_first_release_is_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");

        // The state as release 0.1 wrote it after 256 MiB of zeroes.
        let state_hex = "92c2e12dc5bd6376507922ce036770ec23f6356d07a63d4d72f6b61dfd123194";
        let text = format!(
            r#"{{"version":1,"from":"a","to":"b","size_bytes":629145600,"position":268435456,"sha256":"{state_hex}0000400000000000{:0128}"}}"#,
            0
        );

        std::fs::write(&path, &text).unwrap();
        let checkpoint = copy(&path, "a", "b", 629_145_600);
        let (position, hash) = checkpoint.load(false).unwrap().unwrap();
        assert_eq!(position, 256 << 20);
        assert!(
            hash.serialize_hash_state().starts_with("2de1c2927663bdc5"),
            "{}",
            hash.serialize_hash_state()
        );

        checkpoint.save(position, &hash).unwrap();
        assert_eq!(checkpoint.load(false).unwrap().unwrap(), (position, hash));

        std::fs::write(&path, text.replace("0000400000000000", "0000300000000000")).unwrap();
        let error = format!("{:#}", checkpoint.load(false).unwrap_err());
        assert!(
            error.contains("the field checksum is invalid") && error.contains("remove the state file"),
            "{error}"
        );
    }
}
