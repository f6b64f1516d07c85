//! Why a command is refused. A message that begins with a capital is targetcli's own, which scripts match on.

use std::io;
use std::path::{Path, PathBuf};

use replicator_api::guard::ReplicaDiskError;
use runtime::control::CallError;
use runtime::state::StateError;
use target_cli::owned::OwnedError;

pub(crate) type Result<T = (), E = Error> = std::result::Result<T, E>;

/// Why a command is refused.
// Spelling a field `r#source` keeps thiserror from exposing a cause that the message includes.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum Error {
    #[error("No such path {0}")]
    NoSuchPath(String),
    #[error("Command not found {0}")]
    NoSuchCommand(String),
    #[error("Cannot find help topic {0}.")]
    NoSuchTopic(String),
    #[error("Missing required parameter {0}")]
    MissingParameter(&'static str),
    #[error("Unexpected keyword parameter '{0}'.")]
    UnexpectedKeyword(String),
    #[error("Duplicate parameter {0}.")]
    DuplicateParameter(String),
    #[error("Got {given} positional parameters, expected at most {max}.")]
    TooManyParameters { given: usize, max: usize },
    #[error("Unknown configuration group: {0}")]
    NoSuchGroup(String),
    #[error("Unknown parameter {name} in group '{group}'.")]
    NoSuchSetting { name: String, group: String },
    #[error("invalid {name}: expected {expected}")]
    InvalidValue { name: String, expected: String },
    #[error("{0} is not supported by Plinth's targetcli")]
    Unsupported(String),
    #[error("WWN not valid as: iqn, naa, eui")]
    InvalidWwn,
    #[error("This {0} already exists in configFS")]
    Exists(&'static str),
    #[error("No such {0} in configfs: {1}")]
    NotFound(&'static str, String),
    #[error("Storage object {0} exists")]
    ObjectExists(String),
    #[error("No storage object named {0}.")]
    NoSuchObject(String),
    #[error("storage object or path not valid")]
    InvalidObject,
    #[error("storage object for {path} already exists: {name}")]
    DiskHasObject { path: String, name: String },
    #[error("storage object {0} already has this wwn")]
    DuplicateSerial(String),
    #[error("lun for storage object {0} already exists")]
    ObjectHasLun(String),
    #[error("cannot change {0} while the storage object has a LUN")]
    ObjectExported(String),
    #[error("Attempting to create file for new fileio backstore, need a size")]
    MissingSize,
    #[error("Device {0} is not a TYPE_DISK block device")]
    NotBlockDevice(String),
    #[error("Path {0} exists but is not a file")]
    NotFile(String),
    #[error("{path} has {actual} bytes instead of {expected}; extend it with truncate first")]
    FileTooSmall { path: String, actual: u64, expected: u64 },
    #[error("Cannot configure StorageObject because device {path} is already in use by {user}")]
    DiskInUse { path: String, user: String },
    #[error("{path}: {source}")]
    ReplicaDisk { path: String, r#source: ReplicaDiskError },
    #[error("Could not create NetworkPortal in configFS: it overlaps {0}; delete that portal first")]
    PortalOverlaps(String),
    #[error("no session found with sid {0}")]
    NoSuchSession(u64),
    #[error("As a precaution, confirm=True needs to be set")]
    NotConfirmed,
    #[error("{0} exists, not restoring; add clear_existing=true to replace the configuration")]
    RestoreConflict(String),
    #[error("{}: {reason}", path.display())]
    InvalidFile { path: PathBuf, reason: String },
    #[error("{0} is defined twice")]
    DefinedTwice(String),
    /// The target cannot express the configuration, for this reason.
    #[error("{0}")]
    Inexpressible(String),
    #[error("initiators still connected")]
    InUse,
    #[error("cannot {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, r#source: io::Error },
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Target(#[from] OwnedError),
    #[error("cannot list the daemon's devices: {0}")]
    Devices(CallError),
    #[error("cannot start the target: {0}")]
    Start(ha_admin::error::Error),
    #[error("cannot encode the configuration: {0}")]
    Encoding(#[from] serde_json::Error),
}

impl Error {
    /// The value is left out, because it may be a password.
    pub(crate) fn invalid(name: &str, expected: impl Into<String>) -> Error {
        Error::InvalidValue { name: name.to_owned(), expected: expected.into() }
    }

    pub(crate) fn io(operation: &'static str, path: impl AsRef<Path>, source: io::Error) -> Error {
        Error::Io { operation, path: path.as_ref().to_owned(), source }
    }
}
