//! Starts this host's daemon, and makes it join or leave its cluster.

use std::time::Duration;

use base::Root;
use ha_cluster::node::api::{ClusterStatus, ConfigureRequest, LeaveRequest};
use ha_engine::cluster::operations::{ConfigureCluster, GetClusterStatus, JOINED, JoinCluster, LeaveCluster};
use ha_engine::services::operations::{Administer, Suspend};
use ha_services::manager::api::AdminRequest;
use runtime::control::{self, CallError};
use serde::{Deserialize, Serialize};
use tool::{LONG_REQUEST_TIMEOUT, SHORT_REQUEST_TIMEOUT};

use crate::error::{Error, Result, is_not_in_cluster, refuse};
pub use crate::program::{output_of, run};
use crate::units;

/// The timeout of `--wait` without a value.
pub const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a daemon may take to start an engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(15);

/// The parts of the daemon's status that setup uses.
#[derive(Debug, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// The process ID.
    pub pid: u32,
    engines: Vec<EngineStatus>,
    #[serde(default)]
    /// The witness service, if it runs.
    pub witness: Option<WitnessStatus>,
}

#[derive(Debug, Serialize, Deserialize)]
struct EngineStatus {
    engine: String,
    running: bool,
    #[serde(rename = "why")]
    down_reason: Option<String>,
}

/// A running witness.
#[derive(Debug, Serialize, Deserialize)]
pub struct WitnessStatus {
    /// Its listen address.
    pub address: String,
    /// The clusters that it serves.
    pub clusters: Vec<WitnessedCluster>,
}

/// A cluster that a witness serves.
#[derive(Debug, Serialize, Deserialize)]
pub struct WitnessedCluster {
    /// Its name.
    pub name: String,
    /// The node that has the vote.
    pub vote: Option<base::NodeId>,
}

impl DaemonStatus {
    /// The names of the engines that are running.
    pub fn running_engines(&self) -> Vec<String> {
        self.engines.iter().filter(|status| status.running).map(|status| status.engine.clone()).collect()
    }

    /// Whether `engine` is running.
    pub fn runs(&self, engine: &str) -> bool {
        self.engines.iter().any(|status| status.engine == engine && status.running)
    }
}

/// Maps "not in a cluster" and "no daemon" to `None`.
fn if_running<T>(result: Result<T, CallError>) -> Result<Option<T>> {
    match result {
        Err(e) if is_not_in_cluster(&e) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// The daemon's status, or `None` if it is not running.
pub fn status(root: &Root) -> Result<Option<DaemonStatus>> {
    if_running(tool::query::<control::GetStatus<DaemonStatus>>(root))
}

/// The cluster's status, or `None` if the node has not joined.
pub fn cluster(root: &Root) -> Result<Option<ClusterStatus>> {
    if_running(tool::query::<GetClusterStatus>(root))
}

/// Starts the daemon unless it is running. Returns whether it was started.
pub fn start(root: &Root) -> Result<bool> {
    if status(root)?.is_some() {
        return Ok(false);
    }
    // On a host without systemd, `systemctl` may be an emulation, or may fail.
    match root.is_system().then(|| units::systemctl(root, &["start", "plinthd"])) {
        Some(Ok(())) => Ok(true),
        Some(Err(error)) if units::has_daemon_unit(root) => Err(error),
        Some(Err(_)) | None => {
            let program = std::env::current_exe().map_err(|e| format!("cannot find this program: {e}"))?;
            run(root, &program, &["plinthd"]).map(|()| true)
        }
    }
}

/// Makes a running daemon reread its files. An error in a file does not fail the call, because it may
/// concern an unrelated subsystem. The daemon logs it.
pub fn reload(root: &Root) -> Result {
    if status(root)?.is_some() {
        tool::request::<control::Reload>(root, &(), tool::LONG_REQUEST_TIMEOUT)
            .map_err(|error| format!("cannot reload plinthd: {error:#}"))?;
    }
    Ok(())
}

/// Makes the daemon run `engine`, whose configuration must exist.
pub fn start_engine(root: &Root, engine: &str) -> Result {
    let check = || match status(root)? {
        Some(status) if status.runs(engine) => Ok(()),
        status => {
            let mut engines = status.into_iter().flat_map(|status| status.engines);
            let reason = engines.find(|status| status.engine == engine).and_then(|status| status.down_reason);
            refuse(format!(
                "plinthd does not run its {engine} engine: {}",
                reason.as_deref().unwrap_or("it has exited")
            ))
        }
    };

    if !start(root)? && check().is_err() {
        reload(root)?;
    }

    tool::retry(Some(ENGINE_TIMEOUT), check)
}

/// Starts the daemon and joins the cluster, without resuming suspended services. Returns false if the node had joined already.
pub fn join_membership(root: &Root) -> Result<bool> {
    let failed =
        |reason: &dyn std::fmt::Display| Error::from(format!("Unable to start the cluster: {reason}"));

    if status(root)?.is_none() {
        ha_engine::cluster::configured(root)
            .and_then(|_| ha_engine::cluster::read_key(root))
            .map_err(|e| failed(&e))?;
    }

    let is_new = start(root)?;
    let has_joined = match tool::request::<JoinCluster>(root, &(), LONG_REQUEST_TIMEOUT) {
        Err(CallError::Refused(failure)) if failure.kind == JOINED => is_new,
        Err(e) => return Err(failed(&e)),
        Ok(_) => true,
    };

    tool::retry(Some(ENGINE_TIMEOUT), || tool::query::<GetClusterStatus>(root).map_err(|e| failed(&e)))?;
    Ok(has_joined)
}

/// Like [`join_membership`], and lets the node run services.
pub fn join(root: &Root) -> Result<bool> {
    let has_joined = join_membership(root)?;

    tool::request::<Suspend>(root, &Some(false), SHORT_REQUEST_TIMEOUT)?;
    Ok(has_joined)
}

/// Whether an administrator has stopped the service manager on this node.
pub fn is_suspended(root: &Root) -> Result<bool> {
    Ok(if_running(tool::request::<Suspend>(root, &None, SHORT_REQUEST_TIMEOUT))? == Some(true))
}

/// Stops the services on all members. A node whose service manager is stopped cannot request that, so each member then stops its own
/// services when it leaves.
pub fn halt(root: &Root) -> Result {
    if is_suspended(root)? {
        return Ok(());
    }
    if_running(tool::request::<Administer>(root, &AdminRequest::Halt, DEFAULT_WAIT_TIMEOUT)).map(drop)
}

/// Moves the services away, and leaves the cluster.
pub fn leave(root: &Root) -> Result {
    if_running(tool::request::<LeaveCluster>(root, &LeaveRequest::default(), DEFAULT_WAIT_TIMEOUT)).map(drop)
}

/// Makes all members adopt the cluster.conf `text`. Returns what has not taken effect yet.
pub fn activate(root: &Root, text: String) -> Result<Vec<String>> {
    Ok(tool::request::<ConfigureCluster>(root, &ConfigureRequest { text }, LONG_REQUEST_TIMEOUT)?.deferred)
}
