//! The initiator's life cycle in the node daemon, and its control socket handler.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use base::{NodeIncarnation, Root, lock, shell_command};
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use crate::Initiator as Engine;
use crate::api::{DiskView, InitiatorError, SessionView};
use crate::local::operations::{
    Discover, KernelLogin, ListDisks, ListSessions, Login, Logout, NO_ENGINE, Rescan, failure_of,
};
use crate::local::startup::{LoginParams, RecordSessionKey};
use crate::manager::auto_login::{AutoLogin, DesiredSession};
use crate::manager::node::NodeResources;
use crate::manager::open_iscsi::{self, KernelSessions};
use crate::manager::sessions::{EndIncarnationError, SessionManager};

/// The file with the initiator name. The initiator needs it in order to run.
pub const INITIATOR_NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";

/// How long a join waits for renewed sessions. Their logins continue afterwards.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How to enable the initiator.
pub fn configuration_advice() -> String {
    format!("set InitiatorName=... in {INITIATOR_NAME_FILE} (`iscsi-iname` generates a name)")
}

/// The initiator has not been started.
#[derive(Debug, thiserror::Error)]
#[error("the initiator is not running on this host: {}, then run `plinth reload`", configuration_advice())]
pub struct NotRunning;

/// The running initiator, if there is one.
#[derive(Default)]
pub struct RunningInitiator {
    components: OnceLock<(Arc<SessionManager>, AutoLogin)>,
    /// Errors from the records of automatic sessions.
    problems: Mutex<Vec<String>>,
    /// The targets whose automatic logins were left to open-iscsi.
    yielded_targets: Mutex<BTreeSet<String>>,
    /// Whether the last status query failed. Only the first of consecutive failures is logged.
    has_query_failed: AtomicBool,
}

impl RunningInitiator {
    /// Starts the engine and the workers for automatic logins. Call it only while the initiator is not running.
    pub fn start(&self, node: NodeResources) -> anyhow::Result<()> {
        let sessions = SessionManager::start(node).context("cannot start the initiator")?;
        let manager = Arc::clone(&sessions);
        let auto_login = AutoLogin::start(move |desired| manager.login_at_start(desired))?;
        let is_first = self.components.set((sessions, auto_login)).is_ok();

        anyhow::ensure!(is_first, "the initiator is already running");
        Ok(())
    }

    /// Stops retrying automatic logins.
    pub fn stop_automatic_logins(&self) {
        self.auto_login().inspect(|auto_login| auto_login.stop());
    }

    /// Logs out the sessions in user space, waiting at most `timeout`.
    pub fn stop(&self, timeout: Duration) {
        self.sessions().inspect(|sessions| sessions.stop(timeout));
    }

    /// Handles a request for one of [`crate::local::operations`].
    pub fn serve(&self, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        let (sessions, auto_login) =
            self.components.get().ok_or_else(|| Failure::new(NO_ENGINE, NotRunning))?;
        let engine = sessions.engine();

        match request.op {
            Discover::NAME => {
                request.serve::<Discover>(|connect, _| engine.discover(&connect).map_err(failure_of))
            }
            Login::NAME => request.serve::<Login>(|login, _| {
                // Cancel any pending automatic login. Otherwise, it could log in again after a manual login and logout.
                auto_login.cancel(&login.connect);
                sessions.login(&login).map_err(failure_of)
            }),
            KernelLogin::NAME => request.serve::<KernelLogin>(|login, _| {
                auto_login.cancel(&login.connect);
                sessions.login(&LoginParams { uses_kernel: true, ..login }).map_err(failure_of)
            }),
            Logout::NAME => request.serve::<Logout>(|logout, _| {
                sessions.logout(logout.sid, logout.force).map(|()| Done {}).map_err(failure_of)
            }),
            Rescan::NAME => request.serve::<Rescan>(|rescan, _| {
                sessions.rescan(rescan.sid).map(|()| Done {}).map_err(failure_of)
            }),
            ListSessions::NAME => {
                request.serve::<ListSessions>(|(), _| sessions.sessions().map_err(failure_of))
            }
            ListDisks::NAME => request.serve::<ListDisks>(|(), _| sessions.disks().map_err(failure_of)),
            _ => Err(request.unknown()),
        }
    }

    /// Describes invalid records, missing automatic sessions, a failure to persist the list of sessions, and a failure of the last
    /// call to [`Self::views`].
    pub fn problems(&self) -> Vec<String> {
        let mut problems = lock(&self.problems).clone();
        problems.extend(self.auto_login().into_iter().flat_map(AutoLogin::missing));
        problems.extend(self.sessions().and_then(SessionManager::persist_error));
        problems.extend(self.sessions().into_iter().flat_map(SessionManager::multipath_problems));

        if self.has_query_failed.load(Ordering::Relaxed) {
            problems.push(
                "the initiator is not responding, so the state of its sessions and disks is unknown".into(),
            );
        }
        problems
    }

    fn sessions(&self) -> Option<&SessionManager> {
        self.components.get().map(|(sessions, _)| &**sessions)
    }

    fn auto_login(&self) -> Option<&AutoLogin> {
        self.components.get().map(|(_, auto_login)| auto_login)
    }

    /// Returns the engine.
    pub fn engine(&self) -> Result<&Engine, NotRunning> {
        self.sessions().map(SessionManager::engine).ok_or(NotRunning)
    }

    /// Admits the held paths that fencing reaches, and returns why the others stay unused.
    pub fn admit_paths(&self) -> Vec<InitiatorError> {
        let admit =
            |sessions: &SessionManager| sessions.admit_paths(None).unwrap_or_else(|error| vec![error]);
        self.sessions().map(admit).unwrap_or_default()
    }

    /// Whether any automatic session is still on its first login attempt.
    pub fn is_first_login_pending(&self) -> bool {
        self.auto_login().is_some_and(AutoLogin::is_first_attempt_pending)
    }

    /// Whether an automatic session has not logged in yet, or a target with a node record has no session. If in doubt, returns true.
    pub fn may_lack_disks(&self, root: &Root) -> bool {
        let (Ok(targets), (sessions, _)) = (crate::local::startup::recorded_targets(root), self.views())
        else {
            return true;
        };

        let scanned = || sessions.iter().filter(|s| s.is_logged_in() && s.is_scanned);
        let has_session = |target: &String| scanned().any(|s| s.connect.target.as_ref() == Some(target));
        self.auto_login().is_some_and(AutoLogin::is_pending) || !targets.iter().all(has_session)
    }

    /// Moves the sessions that were created outside the cluster into `incarnation`. The status reports any that remain.
    pub fn declare_incarnation(&self, incarnation: &NodeIncarnation) {
        if let Some(sessions) = self.sessions()
            && let Err(error) = sessions.declare_incarnation(incarnation)
        {
            tracing::error!(%error, "cannot move the existing iSCSI sessions into the cluster, so the storage cannot fence them");
        }
    }

    /// Runs `join`, which starts the node's next incarnation. The idle sessions of earlier incarnations log out before it, and log in
    /// again after it. `has_user` tells whether another subsystem uses a disk. The status reports the sessions that remain.
    pub fn with_renewed_sessions<T>(
        &self,
        has_user: &dyn Fn(&DiskView) -> bool,
        join: impl FnOnce() -> T,
    ) -> T {
        let Some((sessions, auto_login)) = self.components.get() else { return join() };
        let ended = sessions.end_idle_cluster_sessions(has_user).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot end the iSCSI sessions of this node's previous incarnation");
            Vec::new()
        });

        let result = join();
        if ended.is_empty() {
            return result;
        }

        auto_login
            .add_desired(ended.into_iter().map(|login| DesiredSession { login, leading: false }).collect());

        // The caller's next command may use the disks.
        let deadline = Instant::now() + RENEWAL_TIMEOUT;
        while auto_login.is_first_attempt_pending() && Instant::now() < deadline {
            std::thread::sleep(RENEWAL_POLL_INTERVAL);
        }

        result
    }

    /// Ends all sessions and attachments of the incarnations up to `last`. Fails if any remain.
    pub fn end_incarnations(&self, last: &NodeIncarnation) -> Result<(), EndIncarnationError> {
        if let Some(auto_login) = self.auto_login() {
            auto_login.set_desired(Vec::new());
        }
        self.sessions().map_or(Ok(()), |sessions| sessions.end_incarnations(last))
    }

    /// Logs in as the node's new incarnation. If `all` is set, this starts every automatic session. Otherwise it only retries the
    /// pending logins.
    pub fn relogin_sessions(&self, root: &Root, all: bool) {
        match self.auto_login() {
            Some(auto_login) if all => auto_login.set_desired(self.automatic_sessions(root)),
            Some(auto_login) => auto_login.retry_now(),
            None => {}
        }
    }

    /// Returns the sessions whose records request an automatic login, and the sessions that existed when the previous daemon
    /// exited.
    fn automatic_sessions(&self, root: &Root) -> Vec<DesiredSession> {
        let adoption = self.sessions().map(|sessions| sessions.kernel().adopt_at_start()).unwrap_or_default();
        let mut problems = adoption.failures;
        let mut persisted = self.sessions().map(SessionManager::persisted_sessions).unwrap_or_default();
        persisted.extend(adoption.ended.iter().filter_map(RecordSessionKey::of));

        let records = crate::local::startup::startup_records(root, &persisted).unwrap_or_else(|e| {
            problems.push(format!("automatic login: cannot read the node records: {e}"));
            Vec::new()
        });
        let mut desired = Vec::new();
        for record in records {
            let leading = record.leading;
            match record.logins {
                Ok(logins) => desired.extend(logins.into_iter().map(|login| {
                    // Restore a session that existed before, even if it is a leading login and the target already has another session.
                    let existed =
                        RecordSessionKey::of(&login.connect).is_some_and(|key| persisted.contains(&key));
                    DesiredSession { login, leading: leading && !existed }
                })),
                Err(e) => problems.push(format!("automatic login: {}: {e}", record.record)),
            }
        }
        let unknown = crate::local::startup::unknown_settings(root);
        for line in unknown.iter() {
            tracing::warn!("{line}");
        }
        for problem in problems.iter() {
            tracing::error!("{problem}");
        }
        *lock(&self.problems) = problems;

        self.yield_to_open_iscsi(root, desired, &persisted)
    }

    /// Removes the logins that open-iscsi has made or will make. The previous daemon's sessions stay.
    fn yield_to_open_iscsi(
        &self,
        root: &Root,
        desired: Vec<DesiredSession>,
        persisted: &[RecordSessionKey],
    ) -> Vec<DesiredSession> {
        let kernel = KernelSessions::read(root);
        let is_enabled = open_iscsi::enabled_login_unit(root).is_some();

        let (own, yielded): (Vec<_>, Vec<_>) = desired.into_iter().partition(|session| {
            let existed =
                RecordSessionKey::of(&session.login.connect).is_some_and(|key| persisted.contains(&key));
            // The kernel data path makes its own checks, and reports them.
            existed || session.login.uses_kernel || !(is_enabled || kernel.has(session.target()))
        });

        let targets: BTreeSet<String> = yielded.iter().map(|session| session.target().to_owned()).collect();
        for target in &targets {
            tracing::info!(%target, "leaving the automatic login to open-iscsi");
        }
        *lock(&self.yielded_targets) = targets;

        own
    }

    /// Describes the targets to which both initiators are logged in. On a host that has used Plinth's initiator, also describes the
    /// automatic logins that neither has made.
    pub fn open_iscsi_problems(&self, root: &Root, sessions: &[SessionView]) -> Vec<String> {
        let kernel = KernelSessions::read(root);
        let own: BTreeSet<&String> = sessions
            .iter()
            .filter(|session| session.kernel_host.is_none())
            .filter_map(|session| session.connect.target.as_ref())
            .collect();
        let mut problems = self.sessions().map(|sessions| sessions.kernel().problems()).unwrap_or_default();

        for target in own.iter().filter(|target| kernel.has(target)) {
            problems.push(format!(
                "Plinth and open-iscsi are both logged in to {target}, so each disk can have two block devices, and mounting both \
                 corrupts it; log out of one, for example with `{}`", shell_command!("plinth iscsiadm -m node -T {} --logout", target)));
        }

        let yielded = lock(&self.yielded_targets).clone();
        for target in yielded.iter().filter(|target| !own.contains(target) && !kernel.has(target)) {
            if let Some(unit) = open_iscsi::enabled_login_unit(root)
                && crate::has_ever_logged_in(root)
            {
                problems.push(format!(
                    "no session to {target}: automatic logins are left to open-iscsi while it is enabled; to use Plinth's \
                     initiator, run `{}` and `plinth reload`", shell_command!("systemctl disable {}", unit)));
            }
        }

        problems
    }

    /// The sessions and the disks. A list is empty if the engine does not reply.
    pub fn views(&self) -> (Vec<SessionView>, Vec<DiskView>) {
        let Some(sessions) = self.sessions() else { return Default::default() };
        let session_views = sessions.sessions();
        let disk_views = sessions.disks();
        let error = session_views.as_ref().err().or(disk_views.as_ref().err());
        let had_failed = self.has_query_failed.swap(error.is_some(), Ordering::Relaxed);

        if let Some(error) = error
            && !had_failed
            && !sessions.is_stopping()
        {
            tracing::warn!(%error, "cannot query the initiator's status");
        }

        (session_views.unwrap_or_default(), disk_views.unwrap_or_default())
    }
}
