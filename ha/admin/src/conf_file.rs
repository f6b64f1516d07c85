//! Access to this host's cluster.conf, for the commands that edit it.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use base::Root;
use runtime::state;
use rustix::fs::{FlockOperation, flock};
use tool::ExitError;

/// The path of the cluster configuration, relative to the configuration root.
pub const CONFIG_PATH: &str = "/etc/cluster/cluster.conf";
/// Not world-readable, because the file contains fence device passwords.
pub const CONFIG_FILE_MODE: u32 = 0o640;
/// The package's corosync.conf, which users copy to /etc as a template.
const DEFAULT_COROSYNC_CONF: &str = "/usr/share/plinth/etc/corosync/corosync.conf";

/// Why a configuration file cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum ConfFileError {
    /// A system call on this path failed.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The content of this file cannot be decoded as text.
    #[error("{}: {}", .0.display(), .1)]
    Encoding(PathBuf, ha_conf::Diagnostic),
    /// This file or its backup could not be written.
    #[error("Error writing new config file {}: {}", .0.display(), .1)]
    Replace(PathBuf, io::Error),
    /// This file already exists.
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
}

impl From<ConfFileError> for ExitError {
    fn from(error: ConfFileError) -> ExitError {
        ExitError::new(1, error.to_string())
    }
}

/// Reads the text of a configuration file.
pub fn read(path: &Path) -> Result<String, ConfFileError> {
    let failed = |error| ConfFileError::Io(path.into(), error);
    let mut bytes = Vec::new();
    let limit = ha_conf::BYTES_MAX as u64 + 1;
    File::open(path).map_err(failed)?.take(limit).read_to_end(&mut bytes).map_err(failed)?;

    ha_conf::text(&bytes).map_err(|problem| ConfFileError::Encoding(path.into(), problem))
}

/// Locks the directory of `path`. Other configuration commands cannot change files in that directory until the returned file is
/// dropped.
pub fn lock(path: &Path) -> Result<File, ConfFileError> {
    let dir = path.parent().filter(|d| !d.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let locked = File::open(dir)
        .and_then(|f| flock(&f, FlockOperation::LockExclusive).map(|()| f).map_err(Into::into));
    locked.map_err(|error| ConfFileError::Io(dir.into(), error))
}

/// Replaces the file at `path` with `text`, and saves the previous version as `<path>.old`.
pub fn replace_with_backup(path: &Path, text: &str) -> Result<(), ConfFileError> {
    let mut old = path.as_os_str().to_owned();
    old.push(".old");

    let backup = match std::fs::read(path) {
        Ok(before) => state::write_durably(Path::new(&old), &before, CONFIG_FILE_MODE),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    };

    backup
        .and_then(|()| state::write_durably(path, text.as_bytes(), CONFIG_FILE_MODE))
        .map_err(|error| ConfFileError::Replace(path.into(), error))
}

/// Creates the parent directory of `path`.
pub fn create_directory(path: &Path) -> Result<(), ConfFileError> {
    let Some(dir) = path.parent().filter(|d| !d.as_os_str().is_empty()) else { return Ok(()) };
    let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(dir);
    created.map_err(|error| ConfFileError::Io(path.into(), error))
}

/// Writes an initial configuration to `path`. Fails if the file exists.
pub fn install(path: &Path, text: &str) -> Result<(), ConfFileError> {
    create_directory(path)?;
    let _lock = lock(path)?;
    if std::fs::symlink_metadata(path).is_ok() {
        return Err(ConfFileError::Exists(path.into()));
    }

    state::write_durably(path, text.as_bytes(), CONFIG_FILE_MODE)
        .map_err(|error| ConfFileError::Io(path.into(), error))
}

/// Whether a corosync.conf has settings other than the package's defaults. An unreadable file counts, so that its error is reported.
pub fn has_settings(root: &Root, path: &Path) -> bool {
    let settings = |text: String| -> Vec<String> {
        let lines = text.split(['\r', '\n']).map(str::trim);

        lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(Into::into).collect()
    };

    match read(path).map(settings) {
        Ok(own) => !own.is_empty() && read(&root.join(DEFAULT_COROSYNC_CONF)).map(settings).ok() != Some(own),
        Err(_) => path.exists(),
    }
}
