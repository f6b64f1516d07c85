//! A node's director: its files, its threads, and the components that it ties together.
//!
//! ```text
//!   /etc/plinth/lvs ─▶ lvs_conf ─┬─▶ lvs_checks ─┐
//!                                │    ipvsadm ───┼─▶ lvs_director ─▶ data path ◀─▶ lvs_sync_engine ◀─▶ other directors
//!                                └─▶ lvs_vrrp_engine ◀─ ready to take the address? ────┘
//! ```
//!
//! The director starts no thread and creates no kernel state until it has a service or a virtual router. Its kernel state
//! outlives the daemon, and the next daemon takes it over.
//!
//! # Design decisions
//!
//! - The BPF program is only an accelerator, and passes anything unusual to the daemon unchanged. By default, a connection's first
//!   packet also traverses the kernel's hooks and routing, and the daemon schedules it at the end of `input`. To schedule the
//!   packet, the daemon makes a test run of the same BPF program, so scheduling happens in one place.
//! - The user-space data path (lvs/trap) uses nftables and TAP, because AF_PACKET sees neither marks nor local packets, and
//!   receives merged packets with unfinished checksums.
//! - The program, maps and rules outlive the daemon, because the kernel resets connections that have no socket. For the same
//!   reason, a service is set up before its address is added.
//! - lvs/director reconciles desired and actual state every second, so a restart, a reload and an external change are all handled
//!   by the same code.
//! - The `keepalived` command registers its file with the daemon for as long as its process exists, so that a namespace has only
//!   one director. In a namespace without a daemon, the command runs lvs/vrrp-engine itself.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod agent;
pub mod checks;
mod config_files;
mod connection_sync;
mod conntrack_setting;
mod data_path;
mod error;
mod explain;
mod ftp;
mod journal;
mod keepalived;
mod masquerade;
mod processes;
mod requests;
mod runtime;
mod script_queue;
mod shared_flags;
mod state_files;
pub mod sync_daemon;
pub mod vrrp;

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex, TryLockError, Weak};
use std::time::{Duration, Instant};

use ::runtime::health::{self, FailureScope, Probe, ProbeSubject};
use ::runtime::{state, task};
use base::{Root, lock};
pub use lvs_api as api;
use lvs_core::model::api::{TableChange, TableChangeError, TableView};
use lvs_core::model::{Connection, HEALTH_SCOPE, PlaneError, STALL_TIMEOUT, ServiceKey, sync};
use lvs_paths::trap::{FlushWatcher, PacketTrap};

pub use crate::agent::LvsAgent;
pub use crate::api::namespace_path;
use crate::api::{
    ClientExplanation, DirectorStatus, DrainRequest, ExplainClientRequest, LoadedFilesSummary, PathSettings,
};
use crate::config_files::WatchedFiles;
pub use crate::config_files::{CONFIG_DIR, check, check_not_linked, read_keepalived_file};
pub use crate::error::{ConfigError, DataPathError, HostError, WithdrawError};
use crate::error::{DrainError, ExplainError, LoadError, SwitchPathError};
use crate::keepalived::{KeepalivedProcesses, report_stock_keepalived};
use crate::runtime::{DirectorRuntime, TOPIC_FILE_EDITED, TOPIC_KEEPALIVED};
use crate::shared_flags::SharedFlags;

/// The interval between housekeeping steps of the data path.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_millis(250);
/// How long `quick_status` waits for the director's lock.
const STATUS_LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between checks of the files.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of file checks between two lookups of the cluster's nodes and key.
const POLLS_PER_PEER_LOOKUP: u32 = 10;

/// The operations that the director needs from its node.
pub trait DirectorHost: Send + Sync {
    /// The key that authenticates datagrams to other directors, or `None` if the node has no key.
    fn key(&self) -> Result<Option<Vec<u8>>, HostError>;
    /// The other nodes of the cluster, or `None` if the node is not in a cluster.
    fn peers(&self) -> Result<Option<sync::SyncSettings>, HostError>;
    /// Asks the iSCSI sessions that use these connections to log out. Each connection is a pair of the target's address and the remote
    /// address.
    fn request_logout(&self, connections: &[(SocketAddr, SocketAddr)]) -> Result<(), HostError>;
}

/// The load balancer of one node.
pub struct Engine {
    root: Root,
    node: Arc<dyn DirectorHost>,
    runtime: Mutex<DirectorRuntime>,
    /// Held while files are read, which may block on the name service.
    watched: Mutex<WatchedFiles>,
    keepalived: Mutex<KeepalivedProcesses>,
    /// The director thread's wakeup channel, stored here until that thread starts.
    wake_receiver: Mutex<Option<Receiver<()>>>,
    shared_flags: Arc<SharedFlags>,
    /// The result of the last `quick_status`.
    cached_status: Mutex<Arc<DirectorStatus>>,
}

impl Engine {
    /// Starts from the previous daemon's state and from the files. Problems with either appear in the status.
    pub fn start(root: &Root, node: Arc<dyn DirectorHost>) -> Arc<Engine> {
        let (wake, wake_receiver) = sync_channel(1);
        let shared_flags = Arc::new(SharedFlags::new(wake));
        let mut runtime = DirectorRuntime::new(root, Arc::clone(&node), Arc::clone(&shared_flags));

        let keepalived = KeepalivedProcesses::read(root).unwrap_or_else(|e| {
            runtime.set_error(
                TOPIC_KEEPALIVED,
                Some(format!("{e}; run `systemctl restart keepalived` to load its file again")),
            );
            KeepalivedProcesses::default()
        });

        let engine = Arc::new(Engine {
            root: root.clone(),
            node,
            runtime: Mutex::new(runtime),
            watched: Mutex::default(),
            keepalived: Mutex::new(keepalived),
            wake_receiver: Mutex::new(Some(wake_receiver)),
            shared_flags,
            cached_status: Mutex::default(),
        });

        match PacketTrap::remove_stale_rules() {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!("lvs: removed stale plinth_lvs tables that were loaded from a saved ruleset");
            }
            Err(e) => tracing::warn!(
                error = %e,
                "lvs: cannot remove stale plinth_lvs tables that were loaded from a saved ruleset"
            ),
        }

        let config = engine
            .sources()
            .and_then(|sources| config_files::read_at_start(&sources, &mut lock(&engine.watched)));
        if let Err(error) = engine.with_runtime(|runtime| runtime.load(config)) {
            tracing::error!(%error, "lvs: cannot apply the configuration");
            engine.with_runtime(DirectorRuntime::round);
        }

        engine
    }

    /// Runs `work` under the lock, then starts or wakes the threads if they have something to do.
    fn with_runtime<T>(self: &Arc<Self>, work: impl FnOnce(&mut DirectorRuntime) -> T) -> T {
        let mut runtime = lock(&self.runtime);
        let was_active = runtime.has_work();
        let result = work(&mut runtime);

        if runtime.has_work() {
            if let Some(wake_receiver) = lock(&self.wake_receiver).take() {
                let for_director = Arc::downgrade(self);
                let for_files = Arc::downgrade(self);
                let spawned = task::detach("lvs", move || run_director_thread(&for_director, &wake_receiver));
                if let Err(e) = spawned
                    .and_then(|()| task::detach("lvs-files", move || run_blocking_work_thread(&for_files)))
                {
                    runtime.set_error(
                        "threads",
                        Some(format!("cannot start the director's threads: {e}; restart plinthd")),
                    );
                }
            }
            // Wake only an idle thread, because an active thread wakes up on each tick anyway. Waking it for every change would make
            // the cost of a change grow with the table.
            if !was_active {
                self.shared_flags.wake();
            }
        }

        result
    }

    /// Whether this director is ready to take the virtual addresses: it has its table and the other directors' connections.
    pub fn is_ready(&self) -> bool {
        self.shared_flags.is_ready.load(Ordering::Acquire)
    }

    /// Returns the reason if the director is not forwarding.
    pub fn not_forwarding_reason(&self) -> Option<String> {
        let stalled = || health::verdict().device_problem(HEALTH_SCOPE).map(ToString::to_string);
        lock(&self.shared_flags.not_forwarding_reason).clone().or_else(stalled)
    }

    /// Applies changes from `ipvsadm`.
    fn change(self: &Arc<Self>, changes: &[TableChange]) -> Vec<Option<TableChangeError>> {
        if changes.iter().any(|change| matches!(change, TableChange::StartDaemon(..))) {
            self.refresh_sync_peers();
        }
        self.with_runtime(|runtime| runtime.change(changes))
    }

    /// Returns the table for `ipvsadm -L`.
    fn table(&self, only: Option<ServiceKey>) -> Result<TableView, DataPathError> {
        lock(&self.runtime).table(only)
    }

    /// Streams the connections for `ipvsadm -L -c`, in chunks.
    fn connections(&self, on_chunk: &mut dyn FnMut(&[Connection])) -> Result<(), PlaneError> {
        let plane = lock(&self.runtime).plane();
        plane.map_or(Ok(()), |plane| data_path::walk(&plane, on_chunk))
    }

    /// Returns the full status.
    fn status(&self) -> DirectorStatus {
        let mut status = lock(&self.runtime).status();
        report_stock_keepalived(&mut status);
        status
    }

    /// Returns the director's status without a long wait, because the node's status and metrics must not block on a busy director. If
    /// the director stays busy, returns the previous status.
    pub fn quick_status(&self) -> Arc<DirectorStatus> {
        let began = Instant::now();
        while began.elapsed() < STATUS_LOCK_TIMEOUT {
            let mut status = match self.runtime.try_lock() {
                Ok(mut runtime) => runtime.status(),
                Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner().status(),
                Err(TryLockError::WouldBlock) => {
                    std::thread::sleep(STATUS_LOCK_TIMEOUT / 200);
                    continue;
                }
            };

            report_stock_keepalived(&mut status);
            *lock(&self.cached_status) = Arc::new(status);
            return Arc::clone(&lock(&self.cached_status));
        }

        let mut stale = DirectorStatus::clone(&lock(&self.cached_status));
        stale.problems.insert(0, "the director is busy: this status may be out of date".into());
        Arc::new(stale)
    }

    /// Explains which server a client is sent to, and why.
    fn explain(&self, request: &ExplainClientRequest) -> Result<ClientExplanation, ExplainError> {
        let (plane, status) = {
            let mut runtime = lock(&self.runtime);
            (runtime.plane(), runtime.status())
        };
        explain::explain(plane.as_ref(), &status, request)
    }

    /// Reloads the files. If any file is invalid, nothing changes.
    pub fn reload(self: &Arc<Self>) -> Result<LoadedFilesSummary, LoadError> {
        self.load(&mut lock(&self.watched))
    }

    fn load(self: &Arc<Self>, watched: &mut WatchedFiles) -> Result<LoadedFilesSummary, LoadError> {
        let config = self.sources().and_then(|sources| config_files::read(&sources, watched));
        self.refresh_sync_peers();
        self.with_runtime(|runtime| runtime.load(config))
    }

    /// Looks up the cluster's nodes and key. The lookup is skipped while there is no plane, because only a plane needs them.
    fn refresh_sync_peers(&self) {
        let has_plane = lock(&self.runtime).plane().is_some();
        let peers = has_plane.then(|| connection_sync::SyncPeers::of(self.node.as_ref()));
        lock(&self.runtime).set_peer_nodes(peers);
    }

    /// Adds a file to the director's configuration.
    fn add_config_file(self: &Arc<Self>, path: &str) -> Result<LoadedFilesSummary, LoadError> {
        let mut watched = lock(&self.watched);
        self.check_not_loaded_by_keepalived(path)?;

        let link = config_files::link(&self.root, path)?;
        let config =
            self.sources().and_then(|sources| config_files::read(&sources, &mut WatchedFiles::default()));
        match (config, link) {
            (Err(error), Some(link)) => {
                config_files::unlink(&link).and(Err(error)).map_err(LoadError::Config)
            }
            _ => self.load(&mut watched),
        }
    }

    /// Removes a file from the director's configuration.
    fn remove_config_file(self: &Arc<Self>, path: &str) -> Result<LoadedFilesSummary, LoadError> {
        let mut watched = lock(&self.watched);
        self.check_not_loaded_by_keepalived(path)?;
        config_files::unlink(&config_files::link_to(&self.root, path)?)?;
        self.load(&mut watched).map_err(|error| LoadError::AfterRemoval(Box::new(error)))
    }

    /// Drains or undrains a real server.
    fn drain(self: &Arc<Self>, request: &DrainRequest) -> Result<(), DrainError> {
        self.with_runtime(|runtime| runtime.drain(request))
    }

    /// Switches to another data path, keeping the existing connections.
    fn set_path(self: &Arc<Self>, settings: PathSettings) -> Result<(), SwitchPathError> {
        self.with_runtime(|runtime| runtime.set_path(settings))
    }

    /// Makes the virtual routers hand their addresses over to other directors.
    pub fn release_virtual_addresses(&self) {
        lock(&self.runtime).release_virtual_addresses();
    }

    /// Stops the director because the daemon is exiting.
    pub fn stop(&self, limit: Duration) {
        lock(&self.runtime).stop(limit);
    }
}

/// Removes the kernel state that a stopped daemon left behind, and discards ipvsadm's changes. Returns whether there was anything
/// to remove.
pub fn withdraw(root: &Root) -> Result<bool, WithdrawError> {
    let (restart_state, _) = journal::read(root)?;
    if !restart_state.is_open {
        return Ok(PacketTrap::remove_stale_rules()?);
    }

    let settings = state::read::<state_files::PersistedSettings>(&root.join(state_files::SETTINGS_PATH))?;
    let owned: Vec<_> = lvs_core::director::Director::new(restart_state.director).owned().copied().collect();
    data_path::DataPath::open(&settings.unwrap_or_default().path)?.close(&owned, false)?;

    for path in [state_files::CONNECTIONS_PATH, state_files::JOURNAL_PATH, state_files::RESTART_STATE_PATH]
        .map(|path| root.join(path))
        .iter()
        .filter(|path| path.exists())
    {
        std::fs::remove_file(path).map_err(|e| WithdrawError::RemoveFile(path.clone(), e))?;
    }

    Ok(true)
}

fn run_director_thread(engine: &Weak<Engine>, wake_receiver: &Receiver<()>) {
    let probe = Probe::new(ProbeSubject {
        name: "the load balancer's director thread".into(),
        scope: FailureScope::Device(HEALTH_SCOPE.into()),
        stall_timeout: STALL_TIMEOUT,
        remedy: "failed real servers stay in the table; run `systemctl restart plinthd`".into(),
    });

    let maintain = |engine: Arc<Engine>| {
        let _in_flight = probe.track_request();
        lock(&engine.runtime).maintain()
    };
    while let Some(is_active) = engine.upgrade().map(maintain) {
        let timeout = if is_active { HOUSEKEEPING_INTERVAL } else { Duration::MAX };
        if wake_receiver.recv_timeout(timeout) == Err(RecvTimeoutError::Disconnected) {
            return;
        }
    }
}

/// The thread for work that may block on a disk or the name service.
fn run_blocking_work_thread(engine: &Weak<Engine>) {
    let mut last_peer_lookup = Instant::now();
    let mut was_edited = false;
    let probe = Probe::new(ProbeSubject {
        name: "the thread that reads the load balancer's files".into(),
        scope: FailureScope::Report,
        stall_timeout: STALL_TIMEOUT,
        remedy: "check the name service and the file systems behind `ls -lL /etc/plinth/lvs`".into(),
    });

    // If the watcher cannot be opened, the director's thread still notices an nftables flush on its next tick.
    let flushes =
        FlushWatcher::open().inspect_err(|e| tracing::debug!(error = %e, "lvs: cannot watch nftables")).ok();

    loop {
        let wake = || engine.upgrade().iter().for_each(|engine| engine.shared_flags.wake());
        if flushes.as_ref().is_none_or(|flushes| flushes.watch(FILE_POLL_INTERVAL, wake).is_err()) {
            std::thread::sleep(FILE_POLL_INTERVAL);
        }

        let Some(engine) = engine.upgrade() else { return };
        let _in_flight = probe.track_request();
        let is_peer_lookup_due = last_peer_lookup.elapsed() >= FILE_POLL_INTERVAL * POLLS_PER_PEER_LOOKUP;
        let mut watched = lock(&engine.watched);

        engine.unload_exited_keepalived(&mut watched);
        if (watched.has_changed() || (is_peer_lookup_due && watched.has_become_readable()))
            && let Err(error) = engine.load(&mut watched)
        {
            tracing::error!(%error, "lvs: cannot reload the configuration");
        }

        let edited =
            |path| format!("{path} has changed since it was read: run `plinth lvs reload` to apply it");
        let edited = watched.edited().map(edited);
        if std::mem::replace(&mut was_edited, edited.is_some()) || edited.is_some() {
            lock(&engine.runtime).set_error(TOPIC_FILE_EDITED, edited);
        }

        drop(watched);
        if is_peer_lookup_due {
            engine.refresh_sync_peers();
            last_peer_lookup = Instant::now();
        }
    }
}
