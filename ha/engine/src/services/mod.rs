//! Runs a node's service manager ([`ha_manager`]) with real threads, files and agents.
//!
//! ```text
//!   the group ─▶ "services-recv" ─▶ ┌ Manager, behind a mutex ┐ ◀─ control operations
//!                                   └──────────┬──────────────┘ ◀─ a thread for each running agent
//!                   "services": its actions ───┼─▶ "services-send" ─▶ the group
//!                                              ├─▶ "services-save" ─▶ /var/lib/plinth/services/wishes
//!                                              ├─▶ /run/plinth/services/running
//!                                              ├─▶ the guard, a separate process
//!                                              └─▶ the log; "services-alert" ─▶ /etc/plinth/alerts.d
//! ```
//!
//! The "services" thread never waits for a disk or a program. A node joins the group only once it has services, or has had some.

mod alerts;
mod cluster_snapshot;
mod debug_runs;
mod device_health;
mod fence_log;
pub mod guard;
pub mod operations;
mod power_switches;
mod requests;
mod session;
mod storage_links;
mod suspend;

use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use base::{Mono, Root, lock};
use ha_services::manager::{Catalog, Ledger};
use runtime::{state, task};

use crate::agents::{AgentCall, Agents};
use crate::cluster::Engine;
use crate::services::cluster_snapshot::ClusterSnapshot;
pub use crate::services::device_health::review_outcome;
use crate::services::fence_log::FenceLog;
pub use crate::services::requests::ConfRejection;
use crate::services::session::{LEDGER_PATH, RunnerSessionShared, Session, SessionStartError};

/// The poll interval while the cluster is unavailable or has no services.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The retry delay after the manager has failed to start.
const START_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a stopping daemon keeps trying after a stop has failed. By then, the other nodes have fenced this one if they can.
const FAILED_STOP_GRACE: Duration = Duration::from_secs(30);

/// Returns the cluster engine while this node is in a cluster.
pub type EngineSource = Box<dyn Fn() -> Option<Arc<Engine>> + Send + Sync>;

/// A function with which the built-in agents validate a change from one cluster.conf to another.
pub type ConfChangeCheck =
    Arc<dyn Fn(&str, &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> + Send + Sync>;

/// Returns whether each of this node's fence methods stops its writes to the disks of a running resource. It may block.
pub type DiskReachCheck = Arc<dyn Fn(&AgentCall) -> bool + Send + Sync>;

/// The cell in which a daemon keeps its runner.
pub type RunnerCell = std::sync::OnceLock<Arc<Runner>>;

#[derive(Default)]
struct RunnerState {
    session: Option<Arc<RunnerSessionShared>>,
    /// Why there is no session although there should be one.
    problem: Option<String>,
    /// The last seen version of cluster.conf, and when it was first seen, in seconds since 1970.
    configured: (u64, u64),
    is_shutting_down: bool,
    /// The number of running commands that take the node out of its cluster.
    pending_leaves: usize,
    /// Whether an administrator has stopped the service manager. This counts as one of `pending_leaves`.
    is_suspended: bool,
    is_detach_requested: bool,
    /// Whether a caller is waiting for the cluster to be polled.
    is_poll_requested: bool,
}

/// Runs the service manager whenever this node is in a cluster that has services.
pub struct Runner {
    root: Root,
    cluster: EngineSource,
    agents: Arc<Agents>,
    check: ConfChangeCheck,
    disk_reach: DiskReachCheck,
    started_at: Mono,
    fence_log: Mutex<FenceLog>,
    /// Locked while an administrator starts or stops a resource by hand.
    debug_run: Mutex<()>,
    state: Mutex<RunnerState>,
    changed: Condvar,
}

fn unix_ms() -> u64 {
    reactor::clock::unix_time().as_millis() as u64
}

/// The thread with this name could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot start thread {0}: {1}")]
pub struct SpawnError(String, std::io::Error);

/// The node cannot release these services, because a stop has failed.
#[derive(Debug, thiserror::Error)]
#[error("these services could not be stopped: {}", .0.join(", "))]
pub struct StopFailed(Vec<String>);

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<task::Task, SpawnError> {
    task::spawn(name, body).map_err(|e| SpawnError(name.to_owned(), e))
}

impl Runner {
    /// Starts the thread that waits for a cluster with services.
    pub fn start(
        root: &Root,
        cluster: EngineSource,
        agents: Agents,
        check: ConfChangeCheck,
        disk_reach: DiskReachCheck,
    ) -> Result<Arc<Runner>, SpawnError> {
        let (state, changed) = Default::default();
        let runner = Arc::new(Runner {
            root: root.clone(),
            cluster,
            agents: Arc::new(agents),
            check,
            disk_reach,
            started_at: reactor::clock::now(),
            fence_log: Mutex::default(),
            debug_run: Mutex::default(),
            state,
            changed,
        });
        let thread_runner = Arc::clone(&runner);

        spawn("services", move || thread_runner.run_main_loop())?;
        Ok(runner)
    }

    fn run_main_loop(&self) {
        let mut seen_engine = Weak::new();
        let mut seen_version = 0;

        // Whether `seen_version` defines no services. After a syntax error, other nodes may still run those of an earlier version.
        let mut is_valid_without_services = false;
        while !lock(&self.state).is_shutting_down {
            let accepts_services = lock(&self.state).pending_leaves == 0;
            let engine = (self.cluster)().filter(|_| accepts_services);

            // After a new join, the same version number may belong to another cluster's configuration.
            if let Some(current) = engine.as_ref().map(Arc::downgrade).filter(|new| !new.ptr_eq(&seen_engine))
            {
                seen_engine = current;
                seen_version = 0;
            }

            let snapshot = engine.as_ref().and_then(|engine| ClusterSnapshot::of(engine, seen_version));
            if let Some(snapshot) = &snapshot {
                lock(&self.fence_log).observe(snapshot);
            }

            if let Some((engine, snapshot)) = engine.as_ref().zip(snapshot.as_ref())
                && is_valid_without_services
                && !snapshot.predecessors.is_empty()
            {
                cluster_snapshot::clear_predecessors(engine, seen_version);
            }

            let mut pause = IDLE_POLL_INTERVAL;
            if let Some((engine, snapshot)) =
                engine.zip(snapshot).filter(|(_, snapshot)| snapshot.text.is_some())
            {
                let version = snapshot.version;
                let catalog = Catalog::read(snapshot.text.as_deref().unwrap_or_default());
                let is_valid = catalog.as_ref().is_ok_and(|catalog| catalog.config_error().is_none());
                let result = catalog
                    .map_err(SessionStartError::from)
                    .and_then(|catalog| self.serve(&engine, &snapshot, catalog));

                is_valid_without_services = is_valid && matches!(result, Ok(false));
                seen_version = if matches!(result, Ok(false)) { version } else { 0 };

                let mut state = lock(&self.state);
                let problem = result.as_ref().err().map(ToString::to_string);
                if let Some(e) = problem.as_ref().filter(|_| state.problem != problem) {
                    tracing::error!(error = %e, "cannot start the service manager");
                }

                pause = match result {
                    Ok(_) | Err(SessionStartError::RejoinBlocked) => IDLE_POLL_INTERVAL,
                    Err(_) => START_RETRY_DELAY,
                };

                state.session = None;
                state.problem = problem;
                drop(state);
                self.record_config_version(version);
            }

            let should_wait = |state: &mut RunnerState| {
                !state.is_shutting_down && !std::mem::take(&mut state.is_poll_requested)
            };
            drop(self.changed.wait_timeout_while(lock(&self.state), pause, should_wait));
        }
    }

    /// Runs the manager until the node leaves the group. Returns false if it has no reason to join.
    fn serve(
        &self,
        engine: &Arc<Engine>,
        snapshot: &ClusterSnapshot,
        catalog: Catalog,
    ) -> Result<bool, SessionStartError> {
        let Some(session) = Session::start(self, Arc::clone(engine), snapshot.me, catalog)? else {
            return Ok(false);
        };

        let mut state = lock(&self.state);
        state.session = Some(Arc::clone(&session.shared));
        state.problem = None;

        if state.is_shutting_down || state.pending_leaves > 0 {
            session.shared.begin_shutdown(state.is_detach_requested);
        }

        drop(state);
        self.record_config_version(snapshot.version);

        let shared = Arc::clone(&session.shared);
        session.run();

        let known_version = shared.inner().manager.version_with_known_absences();
        if let Some(version) = known_version {
            cluster_snapshot::clear_predecessors(engine, version);
        }
        Ok(true)
    }

    fn record_config_version(&self, version: u64) {
        let mut state = lock(&self.state);
        if state.configured.0 != version {
            state.configured = (version, unix_ms() / 1000);
        }

        self.changed.notify_all();
    }

    /// Sets whether this node's services keep running when the daemon stops.
    pub fn detach(&self, is_requested: bool) {
        lock(&self.state).is_detach_requested = is_requested;
    }

    /// Releases the services because the daemon is stopping. Calls `on_progress` once a second with the services that remain.
    pub fn hand_over(&self, on_progress: impl Fn(&[String])) {
        lock(&self.state).is_shutting_down = true;
        if let Err(e) = self.release_services(on_progress) {
            let state = lock(&self.state);
            for shared in state.session.iter() {
                shared.update_and_poll(|inner, _| inner.manager.abandon());
            }

            drop(self.changed.wait_timeout_while(state, FAILED_STOP_GRACE, |state| state.session.is_some()));
            tracing::error!(error = %e, "exiting with services still running; no other node will take them over");
        }
    }

    /// Releases the services, and accepts none while `leave` runs. `leave` either takes the node out of its cluster or fails.
    pub fn without_services<T>(&self, leave: impl FnOnce() -> T) -> Result<T, StopFailed> {
        lock(&self.state).pending_leaves += 1;
        let result = self.release_services(|_| ()).map(|()| leave());
        lock(&self.state).pending_leaves -= 1;
        result
    }

    fn release_services(&self, on_progress: impl Fn(&[String])) -> Result<(), StopFailed> {
        let mut state = lock(&self.state);
        self.changed.notify_all();

        let Some(shared) = state.session.clone() else { return Ok(()) };
        shared.begin_shutdown(state.is_detach_requested);

        let mut stuck_since: Option<Instant> = None;
        loop {
            let waited = self
                .changed
                .wait_timeout_while(state, Duration::from_secs(1), |state| state.session.is_some());
            if waited.unwrap_or_else(PoisonError::into_inner).0.session.is_none() {
                return Ok(());
            }

            let (services, is_stuck) = shared.remaining_services();
            if is_stuck && stuck_since.get_or_insert_with(Instant::now).elapsed() > FAILED_STOP_GRACE {
                return Err(StopFailed(services));
            }

            on_progress(&services);
            state = lock(&self.state);
        }
    }
}

/// Whether resources that a daemon has started since the last boot may still be running.
pub fn may_have_running_resources(root: &Root) -> bool {
    state::read::<Ledger>(&root.join(LEDGER_PATH))
        .map_or(true, |ledger| ledger.is_some_and(|l| !l.is_empty()))
}
