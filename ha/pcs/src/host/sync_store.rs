//! One host's side of a synchronization: it tracks the versions of its files, and changes a file only if the sender has seen the
//! current version.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use base::Root;
use runtime::state;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::sync_config::{self, FileSelection};
use crate::error::{Result, refuse};
use crate::host::files::{io_error, remove, sync_parent};
use crate::host::host_name;
use crate::host::shell::CopiedFile;

const STATE_DIR: &str = "/var/lib/plinth/csync2";

/// A file's content and history. The default is a file that has never existed.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// `None` if the file does not exist.
    pub digest: Option<Vec<u8>>,
    /// A version vector: each host's entry grows with every change that the host makes.
    changes: BTreeMap<String, u64>,
}

impl FileVersion {
    /// Whether this version has all changes of `other`, and at least one more.
    pub fn supersedes(&self, other: &FileVersion) -> bool {
        self.changes != other.changes && self.merged(other) == *self
    }

    /// This version's content, with the history of both versions.
    pub fn merged(&self, other: &FileVersion) -> FileVersion {
        let mut merged = self.clone();
        for (host, &count) in &other.changes {
            let own = merged.changes.entry(host.clone()).or_default();
            *own = count.max(*own);
        }
        merged
    }

    fn count_change(&mut self, host_id: u64) {
        // The name distinguishes hosts that were cloned from one image.
        let count = self.changes.entry(format!("{}/{host_id:x}", host_name())).or_default();

        // A host that was restored from a snapshot must not reuse a number, so the numbers follow the clock.
        let now = UNIX_EPOCH.elapsed().map_or(0, |time| time.as_micros() as u64);
        *count = count.saturating_add(1).max(now);
    }

    /// Whether the file has neither changed nor been synchronized since this host first saw it.
    pub fn is_first(&self) -> bool {
        self.digest.as_deref().is_some_and(|digest| self.changes == first_version(digest))
    }
}

/// Hosts that start with the same file, such as a package's default, share its first version.
fn first_version(digest: &[u8]) -> BTreeMap<String, u64> {
    BTreeMap::from([(digest.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(), 1)])
}

/// The version of each selected file, or the message that explains why the file cannot be read.
pub type Inventory = BTreeMap<PathBuf, Result<FileVersion, String>>;

/// A file, and the mode, user and group of each directory above it.
#[derive(Clone, Serialize, Deserialize)]
pub struct FileContent {
    file: CopiedFile,
    directories: BTreeMap<PathBuf, [u32; 3]>,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum SyncRequest {
    /// Replies with an optional [`FileSelection`].
    ReadConfig,
    /// Replies with an [`Inventory`].
    Scan(FileSelection),
    /// Replies with a [`FileContent`].
    Read(PathBuf),
    /// Changes a file from the version `old` to `new`. `content` is required if the file has to be written.
    Update { path: PathBuf, old: FileVersion, new: FileVersion, content: Option<FileContent> },
    /// Makes this host's file supersede the version `other`.
    Supersede { path: PathBuf, other: FileVersion },
}

#[derive(Serialize, Deserialize)]
struct VersionTable {
    /// A random number, so that a host that has lost this table does not reuse its change numbers.
    host_id: u64,
    files: BTreeMap<PathBuf, FileVersion>,
}

impl state::Stored for VersionTable {
    const VERSION: u32 = 1;
}

impl VersionTable {
    /// Returns the file's version, after counting any change since the last call.
    fn refresh(&mut self, root: &Root, selection: &FileSelection, path: &Path) -> Result<&mut FileVersion> {
        // A link among the included directories would lead to files that csync2.cfg does not include.
        let is_link = |path: &&Path| selection.includes(path) && root.join(path).is_symlink();
        if let Some(link) = path.ancestors().find(is_link) {
            return refuse(format!(
                "{} is a symbolic link, which is not supported; exclude it in csync2.cfg",
                link.display()
            ));
        }

        let digest = match root.join(path).symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // The file may be on a file system that is not mounted, so it does not count as deleted.
                let is_dangling = |path: &&Path| root.join(path).is_symlink() && !root.join(path).exists();
                if let Some(link) = path.ancestors().find(is_dangling) {
                    return refuse(format!("{} is a dangling symbolic link", link.display()));
                }

                None
            }
            _ => Some(CopiedFile::read(&root.join(path))?.digest()),
        };

        let version = self.files.entry(path.into()).or_default();
        if version.digest != digest {
            match &digest {
                Some(first) if version.changes.is_empty() => version.changes = first_version(first),
                _ => version.count_change(self.host_id),
            }
            version.digest = digest;
        }

        Ok(version)
    }

    fn scan(&mut self, root: &Root, selection: &FileSelection) -> Result<Inventory> {
        let mut paths: BTreeSet<PathBuf> =
            self.files.keys().filter(|path| selection.includes(path)).cloned().collect();
        let mut directories = vec![PathBuf::from("/")];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(root.join(&directory)).map_err(io_error(&directory))? {
                let entry = entry.map_err(io_error(&directory))?;
                let path = directory.join(entry.file_name());
                if !selection.includes(&path) {
                    directories.extend(
                        (selection.includes_descendant(&path) && entry.path().is_dir()).then_some(path),
                    );
                } else if entry.file_type().map_err(io_error(&path))?.is_dir() {
                    directories.push(path);
                } else if path.to_str().is_none() {
                    return refuse(format!(
                        "the name of {} is not valid UTF-8; rename or exclude it",
                        path.display()
                    ));
                } else {
                    paths.insert(path);
                }
            }
        }

        let mut version =
            |path: &Path| self.refresh(root, selection, path).cloned().map_err(|error| error.to_string());
        Ok(paths.iter().map(|path| (path.clone(), version(path))).collect())
    }
}

impl FileContent {
    fn read(root: &Root, path: &Path) -> Result<FileContent> {
        let mut directories = BTreeMap::new();
        for directory in path.ancestors().skip(1) {
            let metadata = root.join(directory).metadata().map_err(io_error(directory))?;
            directories.insert(directory.into(), [metadata.mode(), metadata.uid(), metadata.gid()]);
        }

        Ok(FileContent { file: CopiedFile::read(&root.join(path))?, directories })
    }

    fn write(self, root: &Root, path: &Path) -> Result {
        for (directory, [mode, uid, gid]) in self.directories {
            let directory = root.join(directory);
            if !directory.exists() {
                fs::DirBuilder::new()
                    .mode(0o700)
                    .create(&directory)
                    .and_then(|()| chown(&directory, Some(uid), Some(gid)))
                    .and_then(|()| fs::set_permissions(&directory, Permissions::from_mode(mode)))
                    .and_then(|()| sync_parent(&directory))
                    .map_err(io_error(&directory))?;
            }
        }
        self.file.with_path(root.join(path)).write()
    }
}

/// Runs `work` with the locked version table, and saves the table before the reply is sent.
fn with_table<T: Serialize>(root: &Root, work: impl FnOnce(&mut VersionTable) -> Result<T>) -> Result<Value> {
    let directory = root.join(STATE_DIR);
    let path = directory.join("versions");
    state::make_dir(&directory).map_err(io_error(&directory))?;

    let _lock = ha_admin::conf_file::lock(&path)?;
    let mut table = match state::read(&path).map_err(|error| error.to_string())? {
        Some(table) => table,
        None => VersionTable {
            host_id: getrandom::u64().map_err(|error| format!("cannot generate a host ID: {error}"))?,
            files: BTreeMap::new(),
        },
    };

    let reply = work(&mut table)?;
    state::write(&path, &table, 0o600).map_err(|error| error.to_string())?;
    Ok(json!(reply))
}

impl SyncRequest {
    pub fn perform(self, root: &Root) -> Result<Value> {
        // This refuses every request on a host that uses the original csync2.
        let own_selection = sync_config::read(root)?;
        let accepted = own_selection.clone().unwrap_or_else(FileSelection::config_only);

        match self {
            SyncRequest::ReadConfig => Ok(json!(own_selection)),
            SyncRequest::Scan(selection) => with_table(root, |table| table.scan(root, &selection)),
            SyncRequest::Read(path) => Ok(json!(FileContent::read(root, &path)?)),
            SyncRequest::Update { path, old, new, content } => with_table(root, |table| {
                let version = table.refresh(root, &accepted, &path)?;
                let is_rewritten = old.digest != new.digest;
                if is_rewritten && !accepted.includes(&path) {
                    return refuse(format!("the csync2.cfg of {} does not include this file", host_name()));
                }

                if *version != old
                    || is_rewritten && content.as_ref().map(|content| content.file.digest()) != new.digest
                {
                    return refuse("the file changed during the synchronization; run the command again");
                }

                match content {
                    _ if !is_rewritten => {}
                    Some(content) => content.write(root, &path)?,
                    None => remove(&root.join(&path))?,
                }

                *version = new;
                Ok(())
            }),
            SyncRequest::Supersede { path, other } => with_table(root, |table| {
                let host_id = table.host_id;
                let version = table.refresh(root, &accepted, &path)?;
                *version = version.merged(&other);
                version.count_change(host_id);
                Ok(())
            }),
        }
    }
}
