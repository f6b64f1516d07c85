//! What `plinth ha init` needs to know about the daemon of the host on which a step runs.

use std::path::PathBuf;

use base::Root;
use control::CallError;
use target_cluster::LedgerReport;

/// Queries to the local daemon. The `plinth` binary implements them, because it defines their reply formats.
pub trait DaemonQueries {
    /// The status of the daemon of `root`.
    fn status(&self, root: &Root) -> Result<DaemonFacts, CallError>;
    /// The daemon's block devices.
    fn devices(&self, root: &Root) -> Result<Vec<DeviceFacts>, CallError>;
    /// The cluster-wide state of the daemon's LUNs.
    fn lun_state(&self, root: &Root) -> Result<LedgerReport, CallError>;
}

/// A running daemon.
pub struct DaemonFacts {
    /// Its process ID.
    pub pid: u32,
    /// All of its engines.
    pub engines: Vec<EngineFacts>,
    /// The clusters for which it is the witness.
    pub witnessed_clusters: Vec<String>,
}

/// An engine of the daemon.
pub struct EngineFacts {
    /// Its name in `--engines`.
    pub name: String,
    /// Whether it is running.
    pub is_running: bool,
    /// Why it is not running.
    pub reason: Option<String>,
}

/// A block device of the daemon.
pub struct DeviceFacts {
    /// Its name and its aliases.
    pub names: Vec<String>,
    /// Its kernel block device, if it is attached.
    pub attached: Option<PathBuf>,
}
