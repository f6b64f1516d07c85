//! Saves [`PersistedConfig`] at a cost that is proportional to each change, not to the number of resources.
//!
//! A small configuration is rewritten in full on every change. Changes to a large configuration are appended to a journal. The journal
//! is merged into the main file when it grows larger than that file, and when the daemon stops. Each entry holds the checksum of the
//! main file that it extends, so a stale journal is ignored.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use base::Root;
use replicator_formats::conf::request::ReplicatorRequest;
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use crate::dual_primary_grant::DualPrimaryGrant;
use crate::persisted_config::{AutoPromoteState, PersistedConfig};
use crate::suspensions::Suspensions;

const JOURNAL_PATH: &str = "/run/plinth/replicas.journal";
/// A main file below this size has no journal.
const JOURNAL_FROM_BYTES: usize = 16 << 10;
/// The maximum number of requests that a delta replaces in place. A larger change is stored as removals and additions.
const REPLACED_MAX: usize = 4;

/// The difference between two states of [`PersistedConfig`].
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConfigDelta {
    /// The checksum of the main file.
    extends: String,
    replaced: Vec<(usize, ReplicatorRequest)>,
    /// Indexes of requests, in ascending order.
    removed: Vec<usize>,
    appended: Vec<ReplicatorRequest>,
    disk_bytes: Vec<(u32, u64)>,
    suspensions: Option<Vec<(u32, Suspensions)>>,
    #[serde(rename = "loans")]
    dual_primary_grants: Option<BTreeMap<String, DualPrimaryGrant>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    auto_promote: Option<BTreeMap<String, AutoPromoteState>>,
}

impl Stored for ConfigDelta {
    const VERSION: u32 = 1;
}

impl ConfigDelta {
    fn between(old: &PersistedConfig, new: &PersistedConfig) -> ConfigDelta {
        let mut change = ConfigDelta {
            suspensions: (old.suspensions != new.suspensions)
                .then(|| new.suspensions.clone().into_iter().collect()),
            dual_primary_grants: (old.dual_primary_grants != new.dual_primary_grants)
                .then(|| new.dual_primary_grants.clone()),
            auto_promote: (old.auto_promote != new.auto_promote).then(|| new.auto_promote.clone()),
            ..ConfigDelta::default()
        };

        if old.disk_bytes != new.disk_bytes {
            let changed =
                new.disk_bytes.iter().filter(|(minor, bytes)| old.disk_bytes.get(minor) != Some(bytes));
            change.disk_bytes = changed.map(|(minor, bytes)| (*minor, *bytes)).collect();
        }

        let old = &old.requests;
        let new = &new.requests;
        if old.len() == new.len() {
            let differing: Vec<usize> = (0..new.len()).filter(|&index| old[index] != new[index]).collect();
            if differing.len() <= REPLACED_MAX {
                change.replaced = differing.into_iter().map(|index| (index, new[index].clone())).collect();
                return change;
            }
        }

        let mut rest = new.iter().peekable();
        change.removed = (0..old.len()).filter(|&index| rest.next_if_eq(&&old[index]).is_none()).collect();
        change.appended = rest.cloned().collect();
        change
    }

    fn apply(&self, config: &mut PersistedConfig) {
        for (index, request) in &self.replaced {
            if let Some(old) = config.requests.get_mut(*index) {
                old.clone_from(request);
            }
        }

        if !self.removed.is_empty() {
            let mut indexes = 0..;
            config
                .requests
                .retain(|_| indexes.next().is_some_and(|index| self.removed.binary_search(&index).is_err()));
        }

        config.requests.extend_from_slice(&self.appended);
        config.disk_bytes.extend(self.disk_bytes.iter().copied());

        if let Some(suspensions) = &self.suspensions {
            config.suspensions = suspensions.iter().cloned().collect();
        }

        if let Some(grants) = &self.dual_primary_grants {
            config.dual_primary_grants.clone_from(grants);
        }

        if let Some(auto_promote) = &self.auto_promote {
            config.auto_promote.clone_from(auto_promote);
        }
    }
}

impl PersistedConfig {
    /// Loads the previous daemon's configuration.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn load(root: &Root) -> Result<Option<PersistedConfig>, StateError> {
        let Some(mut config) = PersistedConfig::read_main_file(root)? else { return Ok(None) };
        replay(root, &mut config)?;

        Ok(Some(config))
    }
}

/// Applies the journal to `config`, which was read from the main file. An entry that a crash truncated is ignored, because it was
/// never acknowledged.
fn replay(root: &Root, config: &mut PersistedConfig) -> Result<(), StateError> {
    let journal = match std::fs::read(root.join(JOURNAL_PATH)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(io_error(&root.join(JOURNAL_PATH), "read"))?,
    };

    let (main, _) = fingerprint(root)?;

    // An entry is a line of JSON and a line with its checksum.
    let lines: Vec<&[u8]> = journal.split_inclusive(|byte| *byte == b'\n').collect();
    let changes =
        lines.chunks_exact(2).map_while(|entry| state::from_bytes::<ConfigDelta>(&entry.concat()).ok());
    for change in changes.take_while(|change| change.extends == main) {
        change.apply(config);
    }
    Ok(())
}

/// The checksum and the size of the main file.
fn fingerprint(root: &Root) -> Result<(String, usize), StateError> {
    let path = root.join(PersistedConfig::FILE);
    let bytes = std::fs::read(&path).map_err(io_error(&path, "read"))?;
    Ok((state::checksum(&bytes), bytes.len()))
}

fn io_error(path: &Path, operation: &'static str) -> impl FnOnce(io::Error) -> StateError + use<> {
    let path = path.to_owned();
    move |source| StateError::Io { path, operation, source }
}

/// Writes the main file and the journal.
#[derive(Debug, Default)]
pub struct ConfigJournal {
    saved: PersistedConfig,
    /// The checksum and the size of the main file; `None` if the files do not match `saved`.
    main: Option<(String, usize)>,
    journal_bytes: usize,
}

impl ConfigJournal {
    /// The changes in `current` since the last [`ConfigJournal::save`]. Does no I/O.
    pub fn changes_since_save(&self, current: &PersistedConfig) -> ConfigDelta {
        ConfigDelta::between(&self.saved, current)
    }

    /// The minor, path and size of each disk that `change` attached or resized. `change` must already be saved.
    pub fn disks_of(&self, change: &ConfigDelta) -> Vec<(u32, &str, u64)> {
        let requests = change.appended.iter().chain(change.replaced.iter().map(|(_, request)| request));
        let attached = requests.filter_map(|request| match request {
            ReplicatorRequest::Attach { minor, .. } => Some(*minor),
            _ => None,
        });

        let minors = attached.chain(change.disk_bytes.iter().map(|(minor, _)| *minor));
        minors
            .filter_map(|minor| Some((minor, self.saved.disk(minor)?.0, *self.saved.disk_bytes.get(&minor)?)))
            .collect()
    }

    /// Saves `change`, which must be the result of the latest call to [`ConfigJournal::changes_since_save`].
    ///
    /// # Errors
    /// A file cannot be written. The next call then writes everything.
    pub fn save(&mut self, root: &Root, change: &mut ConfigDelta) -> Result<(), StateError> {
        if self.main.is_some() && *change == ConfigDelta::default() {
            return Ok(());
        }

        change.apply(&mut self.saved);
        let can_append =
            |(_, bytes): &(String, usize)| *bytes >= JOURNAL_FROM_BYTES && self.journal_bytes < *bytes;
        let Some(main) = self.main.take().filter(can_append) else { return self.merge(root) };

        change.extends.clone_from(&main.0);
        let path = root.join(JOURNAL_PATH);
        let entry = state::to_bytes(change).map_err(io::Error::from).map_err(io_error(&path, "write"))?;

        // The entry may contain a shared secret. It needs no flush, because the file does not outlive a reboot.
        let file = std::fs::File::options().append(true).create(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(&entry)).map_err(io_error(&path, "write"))?;
        self.journal_bytes += entry.len();
        self.main = Some(main);
        Ok(())
    }

    /// Merges the journal into the main file, because an older release reads only the main file.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn close(&mut self, root: &Root) -> Result<(), StateError> {
        if self.journal_bytes > 0 { self.merge(root) } else { Ok(()) }
    }

    fn merge(&mut self, root: &Root) -> Result<(), StateError> {
        self.main = None;
        self.saved.clone().save(root)?;

        let path = root.join(JOURNAL_PATH);
        state::remove_if_exists(&path).map_err(io_error(&path, "remove"))?;
        self.journal_bytes = 0;

        self.main = Some(fingerprint(root)?);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use replicator_formats::conf::MetaDisk;
    use replicator_formats::conf::options::{DiskOptions, ResourceOptions};
    use replicator_formats::conf::request::OptionChanges;

    use super::*;

    #[test]
    fn every_change_survives_a_crash_and_the_main_file_is_rarely_rewritten() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let name = |minor: u32| format!("r{minor}");

        let up = (0..80).flat_map(|minor| {
            let disk = format!("/dev/disk{minor}");
            let options = DiskOptions::default();
            [
                ReplicatorRequest::NewResource { resource: name(minor), options: ResourceOptions::default() },
                ReplicatorRequest::NewMinor { resource: name(minor), minor, volume: 0 },
                ReplicatorRequest::Attach { minor, disk, meta_disk: MetaDisk::Internal, options },
            ]
        });

        let changes =
            OptionChanges { set_defaults: false, settings: vec![("al-extents".into(), "99".into())] };
        let later = [
            ReplicatorRequest::DiskOptions { minor: 7, changes },
            ReplicatorRequest::Down { resource: name(3) },
        ];

        let mut config = PersistedConfig::default();
        let mut journal = ConfigJournal::default();
        let mut rewrites = 0;

        for (step, request) in up.chain(later).enumerate() {
            config.record_request(&request);
            config.disk_bytes.insert(step as u32 / 3, step as u64);
            journal.save(&root, &mut journal.changes_since_save(&config)).unwrap();
            rewrites += usize::from(step >= 120 && journal.journal_bytes == 0);

            if step % 20 == 0 || step >= 240 {
                assert_eq!(PersistedConfig::load(&root).unwrap().as_ref(), Some(&config), "step {step}");
            }
        }

        assert!(rewrites <= 2, "{rewrites} rewrites");
        let stale = std::fs::read(root.join(JOURNAL_PATH)).unwrap();
        journal.close(&root).unwrap();
        assert!(!root.join(JOURNAL_PATH).exists());

        std::fs::write(root.join(JOURNAL_PATH), stale).unwrap();
        assert_eq!(PersistedConfig::load(&root).unwrap(), Some(config));
    }
}
