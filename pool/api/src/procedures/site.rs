//! The requests and replies of the procedures that concern all hosts of a site.

use pool_catalog::{ErrorKind, PoolResult};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The default of [`NewUpgrade::timeout_seconds`].
pub const UPGRADE_TIMEOUT_SECONDS: u32 = 1800;
const COMMAND_BYTES_MAX: usize = 64 << 10;

/// What a task does with the site.
#[derive(Debug, Serialize, Deserialize)]
pub enum SiteTask {
    /// Moves the work of this node, or of the local one, away.
    BeginMaintenance(Option<String>, MaintenanceOptions),
    /// Lets it work again.
    EndMaintenance(Option<String>),
    /// Runs a command on each host in turn.
    Upgrade(NewUpgrade),
    /// Continues the unfinished upgrade.
    ResumeUpgrade,
    /// Forgets the unfinished upgrade.
    CancelUpgrade,
    /// Returns the [`LatestUpgrade`].
    ShowUpgrade,
    /// Stops all pools and services.
    Shutdown(ShutdownOptions),
}

/// How a node's maintenance begins.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MaintenanceOptions {
    /// Continue even if a pool would stop, or the cluster would lose quorum without the node.
    #[serde(default)]
    pub force: bool,
}

/// A node's maintenance.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct MaintenanceState {
    /// The node.
    pub node: String,
    /// Whether it is in maintenance.
    pub maintenance: bool,
}

/// A new upgrade.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewUpgrade {
    /// The program and its arguments. It runs as root, without a terminal, and may reboot the host.
    #[schemars(length(min = 1))]
    pub command: Vec<String>,
    /// How long the command, the host's return and the cluster's recovery may each take.
    #[serde(default = "default_timeout")]
    #[schemars(range(min = 1))]
    pub timeout_seconds: u32,
}

fn default_timeout() -> u32 {
    UPGRADE_TIMEOUT_SECONDS
}

impl NewUpgrade {
    /// Fails if the request is invalid.
    pub fn check(&self) -> PoolResult {
        let problem = if self.command.first().is_none_or(String::is_empty) {
            "the command is empty".to_owned()
        } else if self.command.iter().map(|word| word.len() + 1).sum::<usize>() > COMMAND_BYTES_MAX {
            format!("the command is longer than {COMMAND_BYTES_MAX} bytes")
        } else if self.command.iter().any(|word| word.contains('\0')) {
            "the command contains a NUL character".to_owned()
        } else if self.timeout_seconds == 0 {
            "the timeout must be at least 1 s".to_owned()
        } else {
            return Ok(());
        };

        Err(ErrorKind::Invalid.error(problem))
    }
}

/// How far an upgrade has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UpgradeState {
    /// A node is working on it.
    Running,
    /// It has met a problem or was interrupted, and can be resumed.
    Stopped,
    /// Every host has had its turn.
    Done,
    /// An administrator has ended it early.
    Canceled,
}

/// An upgrade.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UpgradeStatus {
    /// How far it has come.
    pub state: UpgradeState,
    /// The node that runs it.
    pub node: String,
    /// Its start, in Unix seconds.
    pub started: u64,
    /// The hosts that have run the command, and are healthy again.
    pub done: Vec<String>,
    /// The current host, and those after it.
    pub remaining: Vec<String>,
    /// The witness, if you have to run the command there yourself.
    pub skipped: Vec<String>,
    /// The problem that has stopped it.
    pub error: Option<String>,
}

/// The unfinished upgrade, or else the latest one.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct LatestUpgrade {
    /// Null if there is none.
    pub upgrade: Option<UpgradeStatus>,
}

/// How a site shuts down.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShutdownOptions {
    /// Also power the nodes and the witness off.
    #[serde(default)]
    pub power_off: bool,
    /// Continue even if a pool has a copy that is not up to date.
    #[serde(default)]
    pub force: bool,
}
