//! The director and all components that it drives, behind one lock.

mod change;
mod status;
mod switch_path;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use base::Root;
use lvs_core::director::{Director, DirectorEffect, LoadedConfigFile};
use lvs_core::model::api::SyncDaemonRole;
use lvs_core::model::{ALL_SERVERS_MAX, FlowState, ServiceKey, SharedPlane, sync};
use reactor::clock::now;
use runtime::state;

use crate::api::{DrainRequest, LoadedFilesSummary};
use crate::checks::Checker;
use crate::config_files::{self, CombinedConfig};
use crate::connection_sync::{ConnectionSync, SyncError, SyncPeers};
use crate::data_path::{self, DataPath};
use crate::error::{ConfigError, DataPathError, DrainError, HostError, LoadError};
use crate::script_queue::ScriptQueue;
use crate::shared_flags::SharedFlags;
use crate::state_files::{
    PersistedSettings, RESTART_STATE_PATH, RestartState, SETTINGS_PATH, STATE_FILE_MODE,
};
use crate::vrrp::VirtualRouters;
use crate::{DirectorHost, journal, lock};

/// The interval between reconciliation rounds.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// With a large table, rounds take at most 1/`RECONCILE_TIME_DIVISOR` of the time.
const RECONCILE_TIME_DIVISOR: u32 = 20;
/// How long an empty table keeps its connections, because `ipvsadm -C` is usually followed by `ipvsadm -R`.
const EMPTY_TABLE_GRACE: Duration = Duration::from_secs(10);
/// How long a daemon that has lost its table waits for the other directors' connections before it handles packets.
const INITIAL_SYNC_WAIT: Duration = Duration::from_secs(5);
/// The key in `problems` for a data path that forwards nothing.
const TOPIC_DATA_PATH: &str = "path";
/// The key in `problems` for a file that has changed and needs a reload.
pub const TOPIC_FILE_EDITED: &str = "edited";
/// The key in `problems` for an unreadable list of `keepalived` processes.
pub const TOPIC_KEEPALIVED: &str = "keepalived";

pub struct DirectorRuntime {
    root: Root,
    node: Arc<dyn DirectorHost>,
    shared_flags: Arc<SharedFlags>,
    settings: PersistedSettings,
    /// The state as last written to its file.
    saved_state: RestartState,
    journal_entries: usize,
    director: Director,
    loaded: LoadedFilesSummary,
    /// The files as they were loaded, so that one can be unloaded without reading the others.
    files: Vec<LoadedConfigFile>,
    /// Whether `files` lacks a file that could not be read at startup.
    has_skipped_files: bool,
    configured_sync: Option<sync::SyncSettings>,
    path: Option<DataPath>,
    /// When this daemon began to fetch the previous daemon's connections. The trap is not started during the fetch.
    initial_sync_since: Option<Instant>,
    empty_since: Option<Instant>,
    /// The number of connections dropped because the table was full, and the time of the last drop.
    dropped: (u64, Option<Instant>),
    sync_peers: Option<SyncPeers>,
    conn_sync: ConnectionSync,
    /// The sync daemons that ip_vs was told to run.
    kernel_daemons: Vec<(SyncDaemonRole, sync::SyncSettings)>,
    checker: Option<Checker>,
    routers: Option<VirtualRouters>,
    scripts: ScriptQueue,
    /// When the last round ended, and how long it took.
    last_round: (Instant, Duration),
    last_reconciled_at: Instant,
    /// The current errors by topic; see [`Self::set_error`].
    problems: BTreeMap<&'static str, String>,
    is_stopped: bool,
}

fn read_or_default<T: state::Stored + Default>(root: &Root, path: &str) -> (T, Option<String>) {
    match state::read(&root.join(path)) {
        Ok(found) => (found.unwrap_or_default(), None),
        Err(e) => (T::default(), Some(format!("{e}; the saved settings are lost"))),
    }
}

impl DirectorRuntime {
    pub fn new(root: &Root, node: Arc<dyn DirectorHost>, shared_flags: Arc<SharedFlags>) -> DirectorRuntime {
        let (mut settings, settings_error) = read_or_default::<PersistedSettings>(root, SETTINGS_PATH);
        let upgrade_error = crate::state_files::migrate_scheduling_choice(root, &mut settings).err();
        let ((restart_state, journal_entries), journal_error) = match journal::read(root) {
            Ok(found) => (found, None),
            Err(e) => (Default::default(), Some(format!("{e}; the previous daemon's saved state is lost"))),
        };

        let mut director = Director::new(restart_state.director.clone());
        director.set_drains(&settings.drains);

        let mut runtime = DirectorRuntime {
            root: root.clone(),
            node,
            shared_flags,
            settings,
            saved_state: restart_state,
            journal_entries,
            director,
            loaded: LoadedFilesSummary::default(),
            files: Vec::new(),
            has_skipped_files: false,
            configured_sync: None,
            path: None,
            initial_sync_since: None,
            empty_since: None,
            dropped: (0, None),
            sync_peers: None,
            conn_sync: ConnectionSync::default(),
            kernel_daemons: Vec::new(),
            checker: None,
            routers: None,
            scripts: ScriptQueue::default(),
            last_round: (Instant::now(), Duration::ZERO),
            last_reconciled_at: Instant::now(),
            problems: BTreeMap::new(),
            is_stopped: false,
        };

        runtime.set_error("settings", settings_error);
        runtime
            .set_error("upgrade", upgrade_error.map(|e| format!("cannot save the chosen scheduling: {e}")));
        runtime.set_error("left", journal_error);
        runtime
    }

    /// Records an error under `topic` and logs it once. `None` clears the error.
    pub fn set_error(&mut self, topic: &'static str, text: Option<String>) {
        match text {
            Some(text) if self.problems.get(topic) == Some(&text) => {}
            Some(text) => {
                tracing::error!("lvs: {text}");
                self.problems.insert(topic, text);
            }
            None => drop(self.problems.remove(topic)),
        }
    }

    pub fn has_work(&self) -> bool {
        let has_files = !self.loaded.files.is_empty() || self.problems.contains_key("files");
        !self.is_stopped && (self.path.is_some() || self.needs_path() || has_files)
    }

    fn needs_path(&self) -> bool {
        self.director.has_services() || self.saved_state.is_open
    }

    pub fn plane(&self) -> Option<SharedPlane> {
        self.path.as_ref().map(|path| Arc::clone(&path.plane))
    }

    pub fn set_peer_nodes(&mut self, peers: Option<SyncPeers>) {
        self.sync_peers = peers.map(|peers| peers.or(self.sync_peers.take()));
    }

    pub fn load(
        &mut self,
        config: Result<CombinedConfig, ConfigError>,
    ) -> Result<LoadedFilesSummary, LoadError> {
        let skipped_file_error =
            config.as_ref().ok().and_then(|config| config.first_error.as_ref()).map(ToString::to_string);
        let loaded = config
            .map_err(LoadError::Config)
            .and_then(|config| self.apply_config_files(config, skipped_file_error.is_some()));

        if loaded.is_ok() {
            self.problems.remove(TOPIC_FILE_EDITED);
        }

        match loaded.as_ref().err().map(ToString::to_string).or(skipped_file_error) {
            None => self.problems.remove("files"),
            Some(error) => self
                .problems
                .insert("files", format!("the table does not match the configuration files: {error}")),
        };

        self.update_readiness();
        let loaded = loaded?;
        let fault = self.problems.get(TOPIC_DATA_PATH).or(self.director.faults().next());
        fault.map_or(Ok(loaded), |fault| Err(LoadError::NotApplied(fault.clone())))
    }

    /// Whether the last attempt to load the files failed, or skipped a file.
    pub fn has_file_error(&self) -> bool {
        self.problems.contains_key("files")
    }

    /// Removes one file and its services, and waits until its addresses have been released.
    pub fn unload(&mut self, path: &str) -> Result<(), LoadError> {
        if self.is_stopped || self.files.iter().all(|file| file.path != path) {
            return Ok(());
        }

        let mut config =
            config_files::combine(self.files.iter().filter(|file| file.path != path).cloned().collect())?;
        let is_released = match &mut self.routers {
            // Release the addresses first, so that new connections go to the other director instead of being refused here.
            Some(routers) => {
                routers.set(&config.vrrp);
                routers.wait_until_applied()
            }
            // Do not restart the routers if they were stopped for a shutdown.
            None => {
                config.vrrp = lvs_core::model::vrrp::VrrpConfig::default();
                true
            }
        };

        if let Some(plane) = self.plane() {
            self.director.delete_services_of(path, &mut *lock(&plane));
        }

        self.apply_config_files(config, self.has_skipped_files)?;
        if is_released { Ok(()) } else { Err(LoadError::VrrpStalled) }
    }

    fn apply_config_files(
        &mut self,
        config: CombinedConfig,
        has_skipped_files: bool,
    ) -> Result<LoadedFilesSummary, LoadError> {
        if self.is_stopped {
            return Err(LoadError::ShuttingDown);
        }

        if self.checker.is_none() && config.loaded.checks > 0 {
            let shared_flags = Arc::clone(&self.shared_flags);
            let checker = Checker::start(Box::new(move || shared_flags.notify_check_result()));
            self.checker = Some(checker.map_err(LoadError::StartChecker)?);
        }

        if self.routers.is_none() && config.vrrp != lvs_core::model::vrrp::VrrpConfig::default() {
            let shared_flags = Arc::clone(&self.shared_flags);
            let routers =
                VirtualRouters::start(Arc::new(move || shared_flags.is_ready.load(Ordering::Acquire)));
            self.routers = Some(routers.map_err(LoadError::StartVrrp)?);
        }

        if has_skipped_files {
            self.director.set_partial_files(&config.files)?;
        } else {
            self.director.set_files(&config.files)?;
        }

        for notice in config.loaded.notices.iter().filter(|notice| !self.loaded.notices.contains(notice)) {
            tracing::warn!("lvs: {notice}");
        }

        if !(config.files.is_empty() && self.loaded.files.is_empty()) {
            let LoadedFilesSummary { services, servers, checks, routers, .. } = config.loaded;
            tracing::info!(
                services,
                real_servers = servers,
                checks,
                virtual_routers = routers,
                "lvs: loaded the configuration"
            );
        }

        self.loaded = config.loaded;
        self.configured_sync = config.sync;
        self.files = config.files;
        self.has_skipped_files = has_skipped_files;

        for checker in self.checker.iter_mut() {
            checker.set(&self.director.checks());
        }

        self.round();
        for routers in self.routers.iter() {
            routers.set(&config.vrrp);
        }

        Ok(self.loaded.clone())
    }

    pub fn drain(&mut self, request: &DrainRequest) -> Result<(), DrainError> {
        let mut settings = self.settings.clone();
        let server = request.server;

        if request.is_drained {
            let servers = self.director.services().into_iter().flat_map(|(_, servers)| servers);
            if !servers.into_iter().any(|entry| server.covers(entry.address)) {
                return Err(DrainError::UnknownServer(server));
            }

            if !settings.drains.contains(&server) {
                if settings.drains.len() >= ALL_SERVERS_MAX {
                    return Err(DrainError::TooManyDrained { server, max: ALL_SERVERS_MAX });
                }
                settings.drains.push(server);
            }
        } else {
            settings.drains.retain(|entry| {
                entry.ip != server.ip || server.port.is_some_and(|port| entry.port != Some(port))
            });

            if let Some(all_ports) =
                settings.drains.iter().find(|entry| entry.ip == server.ip && entry.port.is_none())
            {
                return Err(DrainError::AllPortsDrained(*all_ports));
            }

            if settings == self.settings {
                return Err(DrainError::NotDrained(server));
            }

            tracing::info!(%server, "lvs: undrained real server");
        }

        self.store_settings(settings)?;
        self.director.set_drains(&self.settings.drains);
        self.round();

        self.director.faults().next().map_or(Ok(()), |fault| Err(DrainError::NotApplied(fault.clone())))
    }

    fn store_settings(&mut self, settings: PersistedSettings) -> io::Result<()> {
        state::write(&self.root.join(SETTINGS_PATH), &settings, STATE_FILE_MODE)?;
        self.settings = settings;
        self.set_error("settings", None);
        Ok(())
    }

    /// Performs one housekeeping step. Returns whether more will follow.
    pub fn maintain(&mut self) -> bool {
        if !self.has_work() {
            return false;
        }

        let maintained = self.plane().map_or(Ok(()), |plane| lock(&plane).maintain(now()));
        self.set_error("tend", maintained.err().map(|fault| fault.0));

        if self.last_reconciled_at.elapsed() >= RECONCILE_INTERVAL
            || self.path.as_ref().is_some_and(DataPath::is_flushed)
        {
            self.path.iter_mut().for_each(DataPath::maintain_trap);
            self.warn_if_table_full();
            self.last_reconciled_at = Instant::now();
        }

        let elapsed = self.last_round.0.elapsed();
        let took = self.last_round.1;
        let is_urgent = || {
            self.initial_sync_since.is_some() || self.shared_flags.has_verdict.swap(false, Ordering::AcqRel)
        };

        if elapsed >= RECONCILE_INTERVAL.max(took * RECONCILE_TIME_DIVISOR)
            || (elapsed >= took && is_urgent())
        {
            self.round();
        }

        self.update_readiness();
        true
    }

    /// Runs one reconciliation round: updates the plane, connection sync and the trap, then saves the state.
    pub fn round(&mut self) {
        let began = Instant::now();
        let mut forwarding = Ok(());

        if self.needs_path() || self.path.is_some() {
            forwarding = self.open().and_then(|()| self.reconcile_plane());
            let synced = self.reconcile_sync();
            self.set_error(
                "sync",
                synced.err().map(|error| format!("cannot sync connections with other directors: {error}")),
            );

            forwarding = forwarding.and_then(|()| self.update_capture());
            self.apply_effects();
            self.close_if_empty();
        }

        self.set_error(
            TOPIC_DATA_PATH,
            forwarding.err().map(|error| format!("packets are not forwarded: {error}")),
        );

        let saved = self.save();
        self.set_error(
            "save",
            saved.err().map(|error| format!("cannot save the table for the next daemon: {error}")),
        );

        self.update_readiness();
        self.last_round = (Instant::now(), began.elapsed());
    }

    fn refresh_stats(&mut self) -> Result<(), DataPathError> {
        let stats = self.plane().map_or(Ok(Vec::new()), |plane| lock(&plane).stats());
        self.director.update_stats(stats?, now());
        Ok(())
    }

    fn reconcile_plane(&mut self) -> Result<(), DataPathError> {
        self.refresh_stats()?;

        let refreshed = self
            .path
            .as_ref()
            .map_or(Ok(()), |path| path.refresh_masquerading(&self.root, &self.director.services()));
        self.set_error(
            "masquerade",
            refreshed.err().map(|error| format!("cannot follow the firewall's MASQUERADE rules: {error}")),
        );

        self.director.set_health(self.checker.as_ref().map(Checker::health).unwrap_or_default());

        if let Some(path) = &self.path {
            if path.kernel.is_none() {
                self.director.adopt_all_services();
            }
            self.director.reconcile(&mut *lock(&path.plane), now());
        }
        Ok(())
    }

    fn update_capture(&mut self) -> Result<(), DataPathError> {
        if self.initial_sync_since.is_some_and(|since| since.elapsed() < INITIAL_SYNC_WAIT)
            && !self.conn_sync.is_done()
        {
            return Ok(());
        }

        self.initial_sync_since = None;
        self.path.as_mut().map_or(Ok(()), |path| {
            path.capture_services(&self.director.services(), self.director.closed_services())
        })
    }

    fn reconcile_sync(&mut self) -> Result<(), SyncError> {
        let Some(path) = &self.path else { return Ok(()) };
        let manual_daemons = self.director.daemons();
        if let Some(kernel) = &path.kernel {
            let mut desired: Vec<_> =
                manual_daemons.iter().map(|(role, settings)| (*role, settings.clone())).collect();
            if let Some(settings) = self.configured_sync.as_ref().filter(|_| desired.is_empty()) {
                desired = vec![
                    (SyncDaemonRole::Master, settings.clone()),
                    (SyncDaemonRole::Backup, settings.clone()),
                ];
            }

            if desired != self.kernel_daemons {
                lock(kernel).set_daemons(&desired)?;
                self.kernel_daemons = desired;
            }

            return Ok(());
        }

        let peers = self.sync_peers.get_or_insert_with(|| SyncPeers::of(self.node.as_ref()));
        self.conn_sync.set(
            manual_daemons.values().next().or(self.configured_sync.as_ref()),
            peers,
            &path.plane,
        )?;

        self.conn_sync.set_timeouts(self.director.timeouts());
        Ok(())
    }

    fn update_readiness(&mut self) {
        let is_ready =
            !self.is_stopped && !self.problems.contains_key(TOPIC_DATA_PATH) && self.conn_sync.is_done();
        *lock(&self.shared_flags.not_forwarding_reason) = self.not_forwarding_reason();
        self.shared_flags.is_ready.store(is_ready && self.initial_sync_since.is_none(), Ordering::Release);
    }

    fn save(&mut self) -> io::Result<()> {
        self.save_restart_state(
            self.path.is_some() || (self.saved_state.is_open && self.empty_since.is_none()),
        )
    }

    fn save_restart_state(&mut self, is_open: bool) -> io::Result<()> {
        let mut restart_state = RestartState {
            is_open,
            director: self.director.retained_state(),
            generation: self.saved_state.generation,
        };

        if restart_state != self.saved_state || self.journal_entries > 0 {
            restart_state.generation += 1;
            state::write_reserved(&self.root.join(RESTART_STATE_PATH), &restart_state, STATE_FILE_MODE)?;
            self.saved_state = restart_state;
            self.journal_entries = 0;

            if let Err(e) = journal::remove(&self.root) {
                tracing::warn!(error = %e, "lvs: cannot remove the obsolete journal");
            }

            self.set_error("left", None);
        }

        Ok(())
    }

    fn close_if_empty(&mut self) {
        let Some(path) = self.path.as_ref().filter(|_| !self.director.has_services()) else {
            self.empty_since = None;
            return;
        };

        let since = *self.empty_since.get_or_insert_with(Instant::now);
        let has_daemons = path.kernel.is_some() && !self.kernel_daemons.is_empty();
        if !has_daemons
            && (since.elapsed() >= EMPTY_TABLE_GRACE
                || self.is_stopped
                || lock(&path.plane).path().entries == 0)
        {
            let closed = self.close(false);
            self.set_error(
                "close",
                closed.err().map(|error| format!("cannot fully remove the data path: {error}")),
            );
        }
    }

    fn apply_effects(&mut self) {
        for effect in self.director.take_effects() {
            match effect {
                DirectorEffect::LogInfo(text) => tracing::info!("lvs: {text}"),
                DirectorEffect::Warning(text) => tracing::warn!("lvs: {text}"),
                DirectorEffect::Run(script) => self.scripts.run(script),
                DirectorEffect::RequestLogout(service, server) => {
                    let (Some(plane), node) = (self.plane(), Arc::clone(&self.node)) else { continue };
                    self.scripts.enqueue("iSCSI logout request", move || {
                        if let Err(error) = request_logout(&plane, node.as_ref(), service, server) {
                            tracing::warn!(
                                %service,
                                %server,
                                %error,
                                "lvs: cannot ask the real server's iSCSI sessions to log out"
                            );
                        }
                    });
                }
            }
        }
    }

    pub fn release_virtual_addresses(&mut self) {
        if let Some(routers) = self.routers.take() {
            routers.stop();
        }
    }

    pub fn stop(&mut self, limit: Duration) {
        self.release_virtual_addresses();
        self.is_stopped = true;
        self.update_readiness();
        self.checker = None;

        // Stop processing packets first. Otherwise a connection could start after the last sync to the other directors or after the
        // table was saved, and the next daemon would reset it.
        self.path.iter_mut().for_each(DataPath::pause_processing);
        self.conn_sync = ConnectionSync::default();

        if self.path.is_some() {
            self.director.shutdown();
            self.apply_effects();
            self.close_if_empty();

            if let Err(error) = self.save().map_err(DataPathError::Io).and(self.save_connections()) {
                tracing::error!(%error, "lvs: cannot save the state for the next daemon");
            }
        }

        self.path = None;
        self.scripts.finish(limit);
    }
}

fn request_logout(
    plane: &SharedPlane,
    node: &dyn DirectorHost,
    service: ServiceKey,
    server: SocketAddr,
) -> Result<(), HostError> {
    let mut endpoints = Vec::new();
    data_path::walk(plane, &mut |chunk| {
        let established = chunk
            .iter()
            .filter(|c| (c.service, c.server, c.state) == (service, server, FlowState::Established));
        endpoints.extend(
            established.map(|c| {
                c.reply().map_or((c.tuple.destination, c.tuple.source), |r| (r.source, r.destination))
            }),
        );
    })?;

    if !endpoints.is_empty() {
        node.request_logout(&endpoints)?;
        tracing::info!(
            %service,
            %server,
            connections = endpoints.len(),
            "lvs: asked the cluster's targets to request a logout on the real server's iSCSI connections"
        );
    }

    Ok(())
}
