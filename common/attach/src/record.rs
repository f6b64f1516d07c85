//! Attachment records for the next daemon, stored as one file each below /run.

use std::io;
use std::path::{Path, PathBuf};

use base::SharedSort;
use runtime::state::{self, Stored, UpgradeError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::Backend;

/// The directory with the attachment records and the helper's socket.
pub const DIR: &str = "/run/plinth/attach";

/// The end of the ID of a guard record. See [`AttachmentRecord::save_guard`].
const GUARD_SUFFIX: &str = ".guard";

/// Why an attachment exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A command, an agent or the initiator requested it.
    #[default]
    Explicit,
    /// The daemon created it for an active volume or a primary replica.
    Automatic,
    /// Like `Automatic`, but the kernel does not read its partition table.
    AutomaticUnpartitioned,
}

impl Origin {
    /// Whether the daemon may remove the attachment whenever it is idle.
    pub fn is_automatic(self) -> bool {
        self != Origin::Explicit
    }

    /// Whether the kernel creates devices for the partitions.
    pub fn scans_partitions(self) -> bool {
        self != Origin::AutomaticUnpartitioned
    }
}

/// The persisted state of one attachment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentRecord {
    /// The ID that identifies the attachment in file names and in the kernel.
    pub id: String,
    /// The device's name in the registry.
    pub name: String,
    /// The backend that presents the device.
    pub backend: Backend,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// The block size in bytes. A device with a different block size counts as a different device.
    pub block: u32,
    /// The kernel's block device. `None` while it is being created.
    pub path: Option<PathBuf>,
    /// Whether the kernel resends requests after a daemon restart.
    pub resends: bool,
    /// Why the attachment exists. Earlier releases ignore this field, and treat every attachment as explicit.
    #[serde(default)]
    pub origin: Origin,
}

/// A record that cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("invalid attachment record {}: {cause}", path.display())]
struct InvalidRecord {
    path: PathBuf,
    cause: io::Error,
}

impl Stored for AttachmentRecord {
    const VERSION: u32 = 1;

    /// Release 0.1 wrote the same fields, without a version.
    fn next(_: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
        Ok(fields)
    }
}

impl AttachmentRecord {
    fn file(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.json", self.id))
    }

    /// Writes the record, replacing any previous version.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        state::write(&self.file(dir), self, 0o600).map_err(Into::into)
    }

    /// Writes a second record, whose absence shows that a release without ublk has run.
    ///
    /// Such a release leaves a ublk attachment alone, and may attach its device again. The writes that the ublk device still holds must
    /// then never be replayed. The guard looks like an NBD attachment without a block device, which such a release deletes at startup.
    pub fn save_guard(&self, dir: &Path) -> io::Result<()> {
        self.guard().save(dir)
    }

    /// Whether the record of [`AttachmentRecord::save_guard`] still exists.
    pub fn has_guard(&self, dir: &Path) -> io::Result<bool> {
        self.guard().file(dir).try_exists()
    }

    fn guard(&self) -> AttachmentRecord {
        AttachmentRecord {
            id: format!("{}{GUARD_SUFFIX}", self.id),
            backend: Backend::Nbd,
            path: None,
            ..self.clone()
        }
    }

    /// Deletes the record's files.
    pub fn remove(&self, dir: &Path) {
        let guard = (self.backend == Backend::Ublk).then(|| self.guard().file(dir));
        for file in guard.into_iter().chain([self.file(dir)]) {
            if let Err(e) = state::remove_if_exists(&file) {
                tracing::warn!(path = %file.display(), error = %e, "cannot remove the attachment record");
            }
        }
    }

    /// Loads all records in `dir`. Fails if any of them is unreadable or invalid.
    pub fn load_all(dir: &Path) -> io::Result<Vec<AttachmentRecord>> {
        Self::load_with(dir, |path, e| {
            Err(io::Error::other(InvalidRecord { path: path.to_owned(), cause: e }))
        })
    }

    /// Loads the valid records in `dir`. The others are logged and left in place. Do not use this function to conclude that a device
    /// has no attachment of some kind.
    pub fn load_valid(dir: &Path) -> io::Result<Vec<AttachmentRecord>> {
        Self::load_with(dir, |path, e| {
            tracing::error!(path = %path.display(), error = %e, "ignoring an invalid attachment record");
            Ok(())
        })
    }

    fn load_with(
        dir: &Path,
        on_invalid: impl Fn(&Path, io::Error) -> io::Result<()>,
    ) -> io::Result<Vec<AttachmentRecord>> {
        let entries = match std::fs::read_dir(dir) {
            // No daemon has run.
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut records = Vec::new();
        for entry in entries {
            let path = entry?.path();
            if path.extension().is_none_or(|e| e != "json") {
                continue;
            }

            match Self::load(&path) {
                Ok(record) => records.extend(record.filter(|record| !record.id.ends_with(GUARD_SUFFIX))),
                Err(e) => on_invalid(&path, e)?,
            }
        }

        records.shared_sort_by(|a, b| a.name.cmp(&b.name));
        Ok(records)
    }

    /// Returns `None` if the daemon has just removed the record.
    fn load(path: &Path) -> io::Result<Option<AttachmentRecord>> {
        let Some(record) = state::read::<AttachmentRecord>(path)? else { return Ok(None) };
        if path.file_stem().is_none_or(|stem| stem != record.id.as_str()) {
            return Err(io::Error::other("the record's ID does not match its file name"));
        }

        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl AttachmentRecord {
        /// An explicit attachment with `name` as its name and ID. Its block device does not exist.
        pub(crate) fn example(name: &str) -> AttachmentRecord {
            AttachmentRecord {
                id: name.into(),
                name: name.into(),
                backend: Backend::Fuse,
                read_only: false,
                block: 512,
                path: Some("/dev/loop999999".into()),
                resends: true,
                origin: Origin::Explicit,
            }
        }
    }

    #[test]
    fn records_are_replaced_atomically_and_invalid_files_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let mut record = AttachmentRecord {
            id: "a1".into(),
            name: "/dev/disk/by-id/x".into(),
            backend: Backend::Fuse,
            read_only: false,
            block: 512,
            path: None,
            resends: true,
            origin: Origin::Automatic,
        };

        record.save(dir.path()).unwrap();
        record.path = Some("/dev/loop1".into());
        record.save(dir.path()).unwrap();
        std::fs::write(dir.path().join("b.json"), "{").unwrap();
        std::fs::copy(dir.path().join("a1.json"), dir.path().join("c.json")).unwrap();
        assert_eq!(AttachmentRecord::load_valid(dir.path()).unwrap(), [record.clone()]);
        assert!(AttachmentRecord::load_all(dir.path()).is_err());

        record.remove(dir.path());
        assert_eq!(AttachmentRecord::load_valid(dir.path()).unwrap(), []);
    }

    #[test]
    fn guard_is_an_incomplete_nbd_record_that_this_release_skips() {
        let dir = tempfile::tempdir().unwrap();
        let record = AttachmentRecord { backend: Backend::Ublk, ..AttachmentRecord::example("a") };
        record.save(dir.path()).unwrap();
        assert!(!record.has_guard(dir.path()).unwrap());

        record.save_guard(dir.path()).unwrap();
        assert!(record.has_guard(dir.path()).unwrap());

        let guard = AttachmentRecord::load(&dir.path().join("a.guard.json")).unwrap().unwrap();
        assert_eq!((guard.backend, guard.path), (Backend::Nbd, None));
        assert_eq!(AttachmentRecord::load_all(dir.path()).unwrap(), std::slice::from_ref(&record));

        record.remove(dir.path());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn record_from_first_release_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let text = r#"{
  "id": "5f3a",
  "name": "/srv/disk.img",
  "backend": "nbd",
  "read_only": true,
  "block": 4096,
  "path": "/dev/nbd0",
  "resends": false
}"#;

        std::fs::write(dir.path().join("5f3a.json"), text).unwrap();
        let all = AttachmentRecord::load_all(dir.path()).unwrap();
        assert_eq!((all[0].backend, all[0].read_only, all[0].block), (Backend::Nbd, true, 4096));
        assert_eq!(all[0].path.as_deref(), Some(Path::new("/dev/nbd0")));
        assert_eq!(all[0].origin, Origin::Explicit);
    }
}
