//! One period of membership in the services group.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::NodeId;
use ha_cluster::node::group::{GroupEvent, GroupJoinError, GroupSendError};
use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use ha_services::manager::{
    AdminSettings, Catalog, CatalogError, GROUP, Ledger, Level, Manager, ManagerAction, ManagerEvent,
    ManagerSetup, Ticket, TimeAndLease,
};
use reactor::clock;
use runtime::health;
use runtime::state::{self, StateError};
use runtime::task::Task;

use crate::cluster::{Engine, Group, NodeUnavailable};
use crate::services::alerts::Alerts;
use crate::services::cluster_snapshot::{CLUSTER_QUERY_TIMEOUT, ClusterSnapshot, is_overloaded};
use crate::services::guard::Guard;
use crate::services::power_switches::PowerSwitchCache;
use crate::services::{Runner, SpawnError, lock, spawn, unix_ms};

pub(crate) const LEDGER_PATH: &str = "/run/plinth/services/running";
const SETTINGS_PATH: &str = "/var/lib/plinth/services/wishes";
const UNGUARDED_PATH: &str = "/var/lib/plinth/services/unguarded";
/// The interval at which the cluster is polled and the agents' leases are renewed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time after which the session's thread counts as stalled. One loop iteration may query the cluster thread several times,
/// for up to [`CLUSTER_QUERY_TIMEOUT`] each.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of messages that wait for the group to accept them.
const UNSENT_MESSAGES_MAX: usize = 64 * 1024;
/// The send timeout. Messages must not be lost, so it is long enough to outlast a loss of quorum.
const SEND_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The timeout for sending the last messages and persisting the last settings.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks for new notices, and the interval at which notices that still apply are logged again.
const NOTICE_INTERVALS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// Why a session did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionStartError {
    /// The node cannot rejoin the group until its previous membership has ended.
    #[error(
        "this node has released its services, and accepts them again once a quorum has acknowledged the release"
    )]
    RejoinBlocked,
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Ledger(StateError),
    #[error("{0}; remove the file, and this node will fetch the settings from the other nodes")]
    Settings(StateError),
    #[error(transparent)]
    Engine(#[from] NodeUnavailable),
    #[error(transparent)]
    Join(GroupJoinError),
    #[error(transparent)]
    Thread(#[from] SpawnError),
}

/// Why a state file was not written.
#[derive(Debug, thiserror::Error)]
enum PersistError {
    #[error("{}: {}", .0.display(), .1)]
    Directory(PathBuf, std::io::Error),
    #[error(transparent)]
    File(#[from] StateError),
}

pub(crate) struct RunnerSessionState {
    pub manager: Manager,
    /// Whether anything has happened since the manager was last polled.
    pub needs_poll: bool,
    /// Whether the cluster's state must be read before the next poll.
    pub needs_state_refresh: bool,
    /// The settings waiting to be written, whether a write is in progress, and the error from the last write.
    pub pending_persist: (Option<AdminSettings>, bool, Option<String>),
    /// Counts the loop iterations that did work.
    pub iterations: u64,
    pub is_finished: bool,
    /// Whether a stop has failed since the node began to leave.
    has_failed_stop: bool,
}

pub(crate) struct RunnerSessionShared {
    inner: Mutex<RunnerSessionState>,
    pub changed: Condvar,
    group: Group,
    guard: Mutex<Guard>,
}

impl RunnerSessionShared {
    pub fn inner(&self) -> MutexGuard<'_, RunnerSessionState> {
        lock(&self.inner)
    }

    pub fn now(&self) -> TimeAndLease {
        TimeAndLease { mono: clock::now(), unix_ms: unix_ms(), has_lease: self.group.has_lease() }
    }

    /// Runs `update` on the manager, and schedules a poll.
    pub fn update_and_poll<T>(&self, update: impl FnOnce(&mut RunnerSessionState, TimeAndLease) -> T) -> T {
        let mut inner = self.inner();
        let result = update(&mut inner, self.now());
        inner.needs_poll = true;
        self.changed.notify_all();
        result
    }

    pub fn wait<'a>(
        &self,
        inner: MutexGuard<'a, RunnerSessionState>,
        limit: Duration,
        should_wait: impl FnMut(&mut RunnerSessionState) -> bool,
    ) -> MutexGuard<'a, RunnerSessionState> {
        self.changed.wait_timeout_while(inner, limit, should_wait).unwrap_or_else(PoisonError::into_inner).0
    }

    pub fn begin_shutdown(&self, detach: bool) {
        self.update_and_poll(|inner, now| {
            inner.has_failed_stop = false;
            inner.manager.begin_shutdown(now, detach);
        });
    }

    /// Returns this node's services, and whether stopping one of them has failed.
    pub fn remaining_services(&self) -> (Vec<String>, bool) {
        let inner = self.inner();
        (inner.manager.local_services(), inner.has_failed_stop)
    }

    /// Ends the session after a message could not be sent, because the other nodes would no longer know this node's state.
    fn abort(&self, reason: String) {
        tracing::error!(%reason, "stopping this node's services and rejoining the service group");
        self.update_and_poll(|inner, now| {
            inner.manager.on_group_event(now, &GroupEvent::Ended { reason });
        });
    }

    fn renew_guard(&self) {
        let mut guard = lock(&self.guard);
        guard.renew(self.group.lease_expiry());
        let has_acted = guard.take_has_acted();
        drop(guard);

        if has_acted {
            self.update_and_poll(|inner, _| inner.manager.on_guard_acted());
        }
    }

    fn run_event_listener(&self) {
        while !self.inner().is_finished {
            let Some(first) = self.group.next(POLL_INTERVAL / 4) else { continue };
            let is_last = self.update_and_poll(|inner, now| {
                let mut is_last = false;
                for event in
                    std::iter::once(first).chain(std::iter::from_fn(|| self.group.next(Duration::ZERO)))
                {
                    inner.needs_state_refresh |= !matches!(event, GroupEvent::Message { .. });
                    is_last = matches!(event, GroupEvent::Ended { .. });
                    inner.manager.on_group_event(now, &event);
                }

                is_last
            });

            if is_last {
                return;
            }
        }
    }

    /// Sends the queued messages. A `None` entry confirms that the node has released its resources.
    fn run_sender(&self, queue: Receiver<Option<Vec<u8>>>) {
        for message in queue {
            match message.map(|bytes| self.group.send(&bytes, SEND_TIMEOUT)) {
                None => self.group.released(),
                // After `NoMember`, the node has been evicted, and receives that event separately.
                Some(Ok(()) | Err(GroupSendError::NoMember)) => {}
                Some(Err(reason)) => self.abort(reason.to_string()),
            }
        }
    }

    fn run_settings_writer(&self, path: &std::path::Path) {
        loop {
            let mut inner = self.wait(self.inner(), SEND_TIMEOUT, |inner| {
                inner.pending_persist.0.is_none() && !inner.is_finished
            });
            let Some(settings) = inner.pending_persist.0.take() else {
                if inner.is_finished {
                    return;
                }
                continue;
            };

            inner.pending_persist.1 = true;
            drop(inner);

            let error = write(path, &settings).err().map(|e| e.to_string());
            for reason in error.iter() {
                tracing::error!(error = %reason, "cannot save the administrative settings of services; they will be lost if all nodes restart");
            }

            let mut inner = self.inner();
            inner.pending_persist.1 = false;
            inner.pending_persist.2 = error;
            inner.iterations += 1;
            self.changed.notify_all();
        }
    }
}

fn write(path: &std::path::Path, value: &impl state::Stored) -> Result<(), PersistError> {
    let directory = path.parent().unwrap_or(path);
    state::make_dir(directory).map_err(|e| PersistError::Directory(directory.to_owned(), e))?;
    // Restrict the file to its owner, because agent parameters may be passwords.
    Ok(state::write(path, value, 0o600)?)
}

/// Tracks which status notices have been logged, and when to check for new ones.
struct Notices {
    logged: Vec<String>,
    /// When all notices were last logged again.
    repeated: Instant,
    checked_at: Instant,
    checked_iteration: u64,
}

pub(crate) struct Session<'a> {
    pub shared: Arc<RunnerSessionShared>,
    runner: &'a Runner,
    engine: Arc<Engine>,
    ledger: PathBuf,
    send_queue: SyncSender<Option<Vec<u8>>>,
    alerts: Alerts,
    /// The threads that must finish before the group is left.
    threads: Vec<Task>,
    notices: Notices,
    power_switches: PowerSwitchCache,
    /// Whether the manager has left the group while the node had a lease.
    has_left_with_lease: bool,
}

impl<'a> Session<'a> {
    /// Starts a session. Returns `None` if the node has no configured or running services.
    pub fn start(
        runner: &'a Runner,
        engine: Arc<Engine>,
        me: NodeId,
        catalog: Catalog,
    ) -> Result<Option<Session<'a>>, SessionStartError> {
        let ledger_path = runner.root.join(LEDGER_PATH);
        let settings_path = runner.root.join(SETTINGS_PATH);
        let ledger: Ledger =
            state::read(&ledger_path).map_err(SessionStartError::Ledger)?.unwrap_or_default();
        if !catalog.has_services() && ledger.is_empty() {
            if let Some(config_error) = catalog.config_error() {
                tracing::warn!(error = %config_error, "no services will run because cluster.conf has an error");
            }
            return Ok(None);
        }

        let settings = state::read(&settings_path).map_err(SessionStartError::Settings)?;
        let unguarded =
            state::read(&runner.root.join(UNGUARDED_PATH)).map_err(SessionStartError::Settings)?;
        let group = engine.join(GROUP, CLUSTER_QUERY_TIMEOUT)?.map_err(|e| match e {
            GroupJoinError::Joined(_) => SessionStartError::RejoinBlocked,
            e => SessionStartError::Join(e),
        })?;

        let now = TimeAndLease { mono: clock::now(), unix_ms: unix_ms(), has_lease: false };
        let (settings, unguarded) = (settings.unwrap_or_default(), unguarded.unwrap_or_default());
        let manager = Manager::new(now, ManagerSetup { me, catalog, settings, ledger, unguarded });

        let inner = RunnerSessionState {
            manager,
            needs_poll: true,
            needs_state_refresh: true,
            pending_persist: Default::default(),
            iterations: 0,
            is_finished: false,
            has_failed_stop: false,
        };

        let shared = Arc::new(RunnerSessionShared {
            inner: Mutex::new(inner),
            changed: Condvar::new(),
            group,
            guard: Mutex::new(Guard::new(&runner.root)),
        });
        let (send_queue, queue) = sync_channel(UNSENT_MESSAGES_MAX);
        let alerts = Alerts::start(&runner.root)?;

        let notices = Notices {
            logged: Vec::new(),
            repeated: Instant::now(),
            checked_at: Instant::now(),
            checked_iteration: 0,
        };

        let mut session = Session {
            shared,
            runner,
            engine,
            ledger: ledger_path,
            send_queue,
            alerts,
            threads: Vec::new(),
            notices,
            power_switches: PowerSwitchCache::default(),
            has_left_with_lease: false,
        };

        let agents = Arc::clone(&runner.agents);
        session.spawn_task("services-recv", RunnerSessionShared::run_event_listener)?;
        session.spawn_task("services-send", move |shared| shared.run_sender(queue))?;
        session.spawn_task("services-save", move |shared| shared.run_settings_writer(&settings_path))?;
        session.spawn_task("services-links", RunnerSessionShared::run_link_watcher)?;

        session.spawn_task("services-lease", move |shared| {
            while !shared.wait(shared.inner(), POLL_INTERVAL, |inner| !inner.is_finished).is_finished {
                if shared.group.has_lease() {
                    agents.renew();
                }

                shared.renew_guard();
            }
        })?;

        Ok(Some(session))
    }

    fn spawn_task(
        &mut self,
        name: &str,
        body: impl FnOnce(&RunnerSessionShared) + Send + 'static,
    ) -> Result<(), SpawnError> {
        let shared = Arc::clone(&self.shared);
        self.threads.push(spawn(name, move || body(&shared))?);
        Ok(())
    }

    /// Runs until the manager leaves the group.
    pub fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut checked_at = Instant::now();

        // Without this thread the node neither monitors its services nor takes part in a failover.
        let probe = health::Probe::new(health::ProbeSubject {
            name: "the service manager's thread".into(),
            scope: health::FailureScope::Node,
            stall_timeout: STALL_TIMEOUT,
            remedy: "restart the daemon with `systemctl kill -s KILL plinthd; systemctl start plinthd`"
                .into(),
        });

        loop {
            probe.set_oldest(Some(Instant::now()));
            let inner = shared.inner();
            let limit = inner
                .manager
                .deadline()
                .since(clock::now())
                .min(POLL_INTERVAL.saturating_sub(checked_at.elapsed()));

            let mut inner = shared.wait(inner, limit, |inner| !inner.needs_poll);
            if std::mem::take(&mut inner.needs_state_refresh) || checked_at.elapsed() >= POLL_INTERVAL {
                let version = inner.manager.config_version();
                drop(inner);
                self.refresh_snapshot(version);
                checked_at = Instant::now();
                continue;
            }

            if !std::mem::take(&mut inner.needs_poll) && clock::now() < inner.manager.deadline() {
                continue;
            }

            let mut actions = inner.manager.poll(shared.now());

            // Queue the settings while still holding the lock. A caller that is waiting for its request then sees that the settings
            // have not been persisted yet.
            for action in actions.extract_if(.., |action| matches!(action, ManagerAction::PersistSettings(_)))
            {
                inner.pending_persist.0 =
                    if let ManagerAction::PersistSettings(settings) = action { Some(settings) } else { None };
            }

            let guard_plan = inner.manager.guard_plan();
            inner.iterations += 1;
            shared.changed.notify_all();
            drop(inner);

            lock(&shared.guard).set_plan(guard_plan, shared.group.lease_expiry());

            if !actions.into_iter().all(|action| self.execute_action(action)) {
                return;
            }
        }
    }

    fn refresh_snapshot(&mut self, version: u64) {
        let Some(mut snapshot) = ClusterSnapshot::of(&self.engine, version) else {
            // Do not plan from outdated information. Retry the query until it succeeds or this node learns that it has left the
            // cluster.
            if self.engine.is_running() {
                self.shared.inner().needs_state_refresh = true;
                std::thread::sleep(POLL_INTERVAL / 4);
            }
            return;
        };

        for (node, agents) in &snapshot.fenced_at_startup {
            if agents.iter().all(|agent| self.power_switches.is_confirmed(agent)) {
                snapshot
                    .node_conditions
                    .entry(*node)
                    .or_insert(ha_services::manager::NodeCondition::PoweredOff);
            }
        }

        let catalog = snapshot.text.as_deref().map(Catalog::read).transpose();
        let catalog = catalog
            .inspect_err(|reason| tracing::error!(error = %reason, "cannot parse the cluster's cluster.conf"))
            .unwrap_or_default();
        let fence_times = lock(&self.runner.fence_log).observe(&snapshot);
        let mut inner = self.shared.inner();

        inner.needs_poll |= inner.manager.set_fence_times(fence_times);
        inner.manager.set_predecessors(snapshot.predecessors);
        inner.manager.set_restarting_node(snapshot.restarting_node);
        inner.needs_poll |=
            inner.manager.update_node_conditions(self.shared.now(), &snapshot.node_conditions)
                || catalog.is_some();

        if let Some(catalog) = catalog {
            inner.manager.configure(catalog);
        }

        drop(inner);
        if snapshot.version != version {
            self.runner.record_config_version(snapshot.version);
        }

        self.log_notices();
    }

    /// Logs the status notices, and repeats them for as long as they apply.
    fn log_notices(&mut self) {
        let inner = self.shared.inner();
        let notices = &mut self.notices;
        if notices.repeated.elapsed() >= NOTICE_INTERVALS.1 {
            notices.logged = Vec::new();
            notices.repeated = Instant::now();
        } else if notices.checked_at.elapsed() < NOTICE_INTERVALS.0
            || inner.iterations == notices.checked_iteration
        {
            return;
        }

        let all = inner.manager.status(self.shared.now()).notices;
        notices.checked_at = Instant::now();
        notices.checked_iteration = inner.iterations;
        drop(inner);

        for notice in all.iter().filter(|notice| !notices.logged.contains(notice)) {
            tracing::warn!("Services: {notice}");
        }

        notices.logged = all;
    }

    /// Performs an action. Returns false when the session ends.
    fn execute_action(&mut self, action: ManagerAction) -> bool {
        match action {
            ManagerAction::Broadcast(bytes) => self.queue(Some(bytes)),
            ManagerAction::Release => self.queue(None),
            ManagerAction::Run(ticket, call) => self.run_agent(ticket, call),
            ManagerAction::SaveLedger(ledger) => {
                if let Err(reason) = write(&self.ledger, &ledger) {
                    tracing::error!(error = %reason, "cannot save the list of running resources; after a restart, the daemon will find only the services that are \
                         still configured");
                }
            }
            ManagerAction::PersistUnguarded(unguarded) => {
                if let Err(error) = write(&self.runner.root.join(UNGUARDED_PATH), &unguarded) {
                    tracing::error!(%error, "cannot save which failed nodes may still run resources; power them off before all nodes restart");
                }
            }
            ManagerAction::Fence(node) => {
                let reply = self.engine.call(CLUSTER_QUERY_TIMEOUT, move |local_node, _, cx| {
                    local_node.fence(cx, node).map_err(|e| e.to_string())
                });
                if let Err(reason) = reply.map_err(|e| e.to_string()).and_then(|result| result) {
                    tracing::error!(%node, error = %reason, "cannot fence the node");
                }
            }
            ManagerAction::Announce => self.runner.agents.announce(),
            ManagerAction::LogEvent(event) => self.report_event(&event),
            ManagerAction::PersistSettings(_) => {}
            ManagerAction::LeaveGroup => {
                self.has_left_with_lease = self.shared.group.has_lease();
                return false;
            }
        }
        true
    }

    fn queue(&self, message: Option<Vec<u8>>) {
        if self.send_queue.try_send(message).is_err() {
            self.shared.abort(format!(
                "more than {UNSENT_MESSAGES_MAX} messages are waiting to be sent to the group"
            ));
        }
    }

    fn run_agent(&self, ticket: Ticket, call: AgentCall) {
        // Use a weak reference, so that a hung agent does not keep this node in the group.
        let shared = Arc::downgrade(&self.shared);
        let agents = Arc::clone(&self.runner.agents);
        let report = move |outcome: &AgentOutcome| {
            let is_overloaded = outcome.code == OcfCode::TimedOut && is_overloaded();
            shared.upgrade().inspect(|shared| {
                shared.update_and_poll(|inner, now| {
                    inner.manager.on_agent_result(now, ticket, outcome, is_overloaded);
                });
            });
        };

        let is_start = matches!(call.operation, Operation::Start | Operation::Promote);
        let refusal = lock(&self.shared.guard).refusal(&call).filter(|_| is_start);
        if let Some(reason) = refusal {
            return report(&AgentOutcome::because(OcfCode::Error, &reason));
        }

        let report_failure = report.clone();
        let is_monitor = call.operation == Operation::Monitor;

        let checks_disks =
            (is_start || is_monitor) && self.shared.inner().manager.depends_on_disk_reach(&call.resource);
        let disk_reach = Arc::clone(&self.runner.disk_reach);
        let shared = Arc::downgrade(&self.shared);

        let run = move || {
            let outcome = agents.run(&call);
            report(&outcome);

            if checks_disks && outcome.code == OcfCode::Ok {
                let is_reached = disk_reach(&call);
                if let Some(shared) = shared.upgrade() {
                    shared
                        .update_and_poll(|inner, _| inner.manager.set_disk_reach(&call.resource, is_reached));
                }
            }
        };

        if let Err(reason) = spawn("agent", run) {
            // Report a monitor as timed out so that it is retried, because this failure says nothing about the resource.
            report_failure(&AgentOutcome::because(
                if is_monitor { OcfCode::TimedOut } else { OcfCode::Error },
                &reason.to_string(),
            ));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn report_event(&mut self, event: &ManagerEvent) {
        match event.level() {
            Level::Info => tracing::info!("{event}"),
            Level::Warning => tracing::warn!("{event}"),
            Level::Error => tracing::error!("{event}"),
        }

        match event {
            ManagerEvent::Result { operation: Operation::Stop, code, expected, .. } if code != expected => {
                self.shared.inner().has_failed_stop = true;
            }
            // A notice that was logged long ago may have just become relevant.
            ManagerEvent::Node { is_member: false, .. } => self.notices.logged.clear(),
            _ => {}
        }

        self.alerts.notify(event);
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.shared.update_and_poll(|inner, _| inner.is_finished = true);
        self.send_queue = sync_channel(0).0;

        let until = Instant::now() + SHUTDOWN_TIMEOUT;
        while !self.threads.iter().all(Task::is_finished) && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }

        lock(&self.shared.guard).release(self.has_left_with_lease);
    }
}
