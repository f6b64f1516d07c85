//! The errors of the director's operations.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use base::shell_command;
use lvs_api::NamespaceError;
use lvs_core::director::{DrainedServer, ServiceConfigError};
use lvs_core::model::vrrp::VrrpConfigError;
use lvs_core::model::{CONNECTIONS_MAX, PlaneError, ServiceKey};
use runtime::state;

use crate::api::DataPathKind;

/// The minimum capacity of the connection table.
pub const CONNECTIONS_MIN: u32 = 16;

/// An error of another subsystem, passed on by a [`DirectorHost`](crate::DirectorHost).
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// Why the configuration files cannot be listed, linked or read.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// An operation on this path failed.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The directory has too many files.
    #[error("{} has more than {max} files; use one file that includes the others", directory.display())]
    TooManyFiles {
        /// The directory.
        directory: PathBuf,
        /// The limit.
        max: usize,
    },
    /// The directory has no free name for another link.
    #[error("no free link name in {}", .0.display())]
    DirectoryFull(PathBuf),
    /// The path is relative, or has no file name.
    #[error("{0} is not an absolute file path")]
    InvalidPath(String),
    /// The directory entry is a regular file instead of a link, and the director does not delete such files.
    #[error("{} is not a symbolic link; move it elsewhere, then run `plinth lvs reload`", .0.display())]
    NotALink(PathBuf),
    /// The director does not use this file.
    #[error("{0} is not one of the director's configuration files; run `plinth lvs status` to list them")]
    UnknownFile(String),
    /// The file belongs to a `keepalived` process.
    #[error(
        "{path} was loaded by keepalived (pid {pid}); run `systemctl stop keepalived` or `{command}` to unload it", command = shell_command!("kill {}", .pid))]
    LoadedByKeepalived {
        /// The file.
        path: String,
        /// The process.
        pid: i32,
    },
    /// A `keepalived` process wants to load a file that the director loads permanently.
    #[error(
        "{0} was already loaded with `plinth lvs use`; run `{command}` to manage it with keepalived instead", command = shell_command!("plinth lvs forget {}", .0))]
    AlreadyLinked(String),
    /// The file's `net_namespace` is not the daemon's.
    #[error(
        "{path}: net_namespace is {name}, but plinthd runs in another network namespace; start it with `{command}`", command = shell_command!("ip netns exec {}", .name))]
    OtherNamespace {
        /// The file.
        path: String,
        /// The namespace that the file names.
        name: String,
    },
    /// This file's sync settings differ from those of an earlier file.
    #[error("{0}: lvs_sync_daemon differs from the one in another file; a director can have only one")]
    ConflictingSyncDaemon(String),
    /// A file is invalid.
    #[error(transparent)]
    Parse(#[from] lvs_core::conf::Error),
    /// The files' virtual routers conflict.
    #[error(transparent)]
    Vrrp(#[from] VrrpConfigError),
    /// The files' services are invalid or conflict.
    #[error(transparent)]
    Services(#[from] ServiceConfigError),
}

impl From<NamespaceError> for ConfigError {
    fn from(NamespaceError { path, error }: NamespaceError) -> ConfigError {
        ConfigError::Io(path, error)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Services(#[from] ServiceConfigError),
    #[error("the daemon is shutting down")]
    ShuttingDown,
    #[error("cannot start health checks: {0}")]
    StartChecker(io::Error),
    #[error("cannot start VRRP: {0}")]
    StartVrrp(io::Error),
    /// The files were loaded, but the director's status has this problem.
    #[error("the configuration was loaded but not fully applied: {0}")]
    NotApplied(String),
    #[error("the file was removed from the configuration, but its services remain: {0}")]
    AfterRemoval(Box<LoadError>),
    #[error("the VRRP thread has stalled; the addresses are removed when their lifetime expires")]
    VrrpStalled,
}

#[derive(Debug, thiserror::Error)]
pub enum StartKeepalivedError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("plinthd cannot watch the keepalived process: {0}; both must run in the same PID namespace")]
    UnknownProcess(io::Error),
    #[error("plinthd already serves {max} keepalived processes")]
    TooManyProcesses { max: usize },
    #[error("cannot record the keepalived process: {0}")]
    Store(#[from] state::StateError),
}

/// Why an operation on the data path failed.
#[derive(Debug, thiserror::Error)]
pub enum DataPathError {
    /// An operation on the trap or on a state file failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// An operation on the plane failed.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// ip_vs is not available.
    #[error("cannot open the kernel's ip_vs: {0}")]
    OpenIpvs(io::Error),
    /// The BPF programs cannot be loaded.
    #[error("{}: {}", .0.as_str(), .1)]
    OpenAccelerator(DataPathKind, io::Error),
    /// The data path cannot be opened, and the trial trap cannot be removed either.
    #[error("{0}; {1}")]
    CloseTrialTrap(Box<DataPathError>, io::Error),
    /// An earlier daemon's programs cannot be detached.
    #[error("cannot detach the BPF programs of a previous daemon: {0}")]
    DetachStalePrograms(io::Error),
    /// The routes to the virtual addresses cannot be read.
    #[error("cannot look up the virtual addresses: {0}")]
    AddressLookup(io::Error),
    /// The routes to the real servers cannot be read.
    #[error("cannot look up the routes to the real servers: {0}")]
    RouteLookup(io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum SwitchPathError {
    #[error("invalid capacity: expected {CONNECTIONS_MIN} to {CONNECTIONS_MAX} connections")]
    InvalidCapacity,
    #[error("cannot set the capacity to {capacity}: the table currently has {entries} entries")]
    CapacityTooSmall { entries: u64, capacity: u32 },
    #[error("interface {} not found", base::text::escape_unprintable(.0))]
    UnknownInterface(String),
    /// The first problem that the director recorded on the new data path.
    #[error("{0}")]
    NotApplied(String),
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error("{0} is not a real server on this director; run `plinth lvs status` to list them")]
    UnknownServer(DrainedServer),
    #[error(
        "cannot drain {server}: the limit of {max} drained servers is reached; undrain another one first"
    )]
    TooManyDrained { server: DrainedServer, max: usize },
    #[error("all ports of {0} are drained: run `{command}` to undrain them", command = shell_command!("plinth lvs undrain {}", .0))]
    AllPortsDrained(DrainedServer),
    #[error("{0} is not drained")]
    NotDrained(DrainedServer),
    /// The change was stored, but the director recorded this problem.
    #[error("{0}")]
    NotApplied(String),
    #[error(transparent)]
    Store(#[from] io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    #[error("service {0} not found")]
    UnknownService(ServiceKey),
    #[error("{client} is not in the address family of {service}")]
    FamilyMismatch { client: IpAddr, service: ServiceKey },
    #[error(transparent)]
    Plane(#[from] PlaneError),
}

/// Why a stopped daemon's state cannot be removed.
#[derive(Debug, thiserror::Error)]
pub enum WithdrawError {
    /// The state files cannot be read, or stale rules cannot be removed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The settings cannot be read.
    #[error(transparent)]
    Settings(#[from] state::StateError),
    /// The data path cannot be opened or closed.
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    /// This state file cannot be removed.
    #[error("{}: {}", .0.display(), .1)]
    RemoveFile(PathBuf, io::Error),
}
