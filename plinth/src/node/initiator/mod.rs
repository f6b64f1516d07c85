//! The node's iSCSI initiator: its sessions, their disks, and automatic logins at startup.

mod auto_login;
mod session_store;
mod sessions;

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use base::{NodeIncarnation, Root, lock};
use control::Failure;
use initiator_adm::startup::{LoginParams, RecordSessionKey};
use initiator_engine::Initiator as Engine;
use initiator_engine::api::{ConnectParams, DiskView, InitiatorError, PathView, SessionView, Sid};
use prometheus_client::encoding::DescriptorEncoder;
use serde::Deserialize;
use serde_json::Value;

use super::attachments;
use super::context::NodeContext;
use super::control_request::{ControlRequest, answer, done};
use super::metrics::{Labels, counter, gauge};
use super::status::{DaemonStatus, Problems, SessionSummary};
use super::subsystem::{EnablingConfig, Subsystem};
use auto_login::{AutoLogin, DesiredSession};
use sessions::SessionManager;

/// The file with the initiator name. The initiator needs it in order to run.
const INITIATOR_NAME_FILE: &str = "/etc/iscsi/initiatorname.iscsi";

/// The subsystem that runs the initiator.
pub struct Initiator;

/// The running initiator, if there is one.
#[derive(Default)]
pub struct RunningInitiator {
    parts: OnceLock<(Arc<SessionManager>, AutoLogin)>,
    /// Errors from the records of automatic sessions.
    problems: Mutex<Vec<String>>,
}

impl RunningInitiator {
    fn sessions(&self) -> Option<&SessionManager> {
        self.parts.get().map(|(sessions, _)| &**sessions)
    }

    fn startup(&self) -> Option<&AutoLogin> {
        self.parts.get().map(|(_, startup)| startup)
    }

    /// Returns the engine, or the reason why it is not running.
    pub fn engine(&self) -> Result<&Engine, String> {
        self.sessions()
            .map(SessionManager::engine)
            .ok_or_else(|| format!("the initiator does not run here: {}, and send plinthd SIGHUP", advice()))
    }

    /// Whether any automatic session is still on its first login attempt.
    pub fn is_first_login_pending(&self) -> bool {
        self.startup().is_some_and(AutoLogin::is_new)
    }

    /// Whether an automatic session has not logged in yet, or a target with a node record has no session. If in doubt, returns true.
    pub fn may_lack_disks(&self, root: &Root) -> bool {
        let (Ok(targets), (sessions, _)) = (initiator_adm::startup::recorded_targets(root), self.views())
        else {
            return true;
        };
        let scanned = || sessions.iter().filter(|s| s.is_logged_in() && s.is_scanned);
        let has_session = |target: &String| scanned().any(|s| s.connect.target.as_ref() == Some(target));
        self.startup().is_some_and(AutoLogin::is_pending) || !targets.iter().all(has_session)
    }

    /// Ends all sessions and attachments of the incarnations up to `last`. Fails if any remain.
    pub fn give_up(&self, last: &NodeIncarnation) -> Result<(), String> {
        if let Some(startup) = self.startup() {
            startup.want(Vec::new());
        }
        self.sessions().map_or(Ok(()), |sessions| sessions.give_up(last))
    }

    /// Logs in as the node's new incarnation: to `all` automatic sessions, or only to those that are being retried.
    pub fn relogin_sessions(&self, root: &Root, all: bool) {
        match self.startup() {
            Some(startup) if all => startup.want(self.automatic_sessions(root)),
            Some(startup) => startup.retry_now(),
            None => {}
        }
    }

    /// The sessions that their records mark as automatic, and those that existed when the previous daemon exited.
    fn automatic_sessions(&self, root: &Root) -> Vec<DesiredSession> {
        let mut problems = Vec::new();
        let kept = self.sessions().map(SessionManager::kept).unwrap_or_default();
        let records = initiator_adm::startup::wanted(root, &kept).unwrap_or_else(|e| {
            problems.push(format!("start-up: the records cannot be read: {e}"));
            Vec::new()
        });
        let mut wanted = Vec::new();
        for record in records {
            let leading = record.leading;
            match record.logins {
                Ok(logins) => wanted.extend(logins.into_iter().map(|login| {
                    // Restore a session that existed before, even if the target has another session.
                    let was_there =
                        RecordSessionKey::of(&login.connect).is_some_and(|place| kept.contains(&place));
                    DesiredSession { login, leading: leading && !was_there }
                })),
                Err(e) => problems.push(format!("start-up: {}: {e}", record.record)),
            }
        }
        let unknown = initiator_adm::startup::unknown_settings(root);
        unknown.iter().for_each(|line| tracing::warn!("{line}"));
        problems.iter().for_each(|problem| tracing::error!("{problem}"));
        *lock(&self.problems) = problems;
        wanted
    }

    fn views(&self) -> (Vec<SessionView>, Vec<DiskView>) {
        let Some(engine) = self.sessions().map(SessionManager::engine) else { return Default::default() };
        (engine.sessions().unwrap_or_default(), engine.disks().unwrap_or_default())
    }
}

fn advice() -> String {
    format!("name it in {INITIATOR_NAME_FILE} (InitiatorName=..., `iscsi-iname` makes one)")
}

#[derive(Deserialize)]
struct Session {
    sid: Sid,
    #[serde(default)]
    force: bool,
}

/// Converts an engine error to a control socket failure.
fn refusal(error: &InitiatorError) -> Failure {
    let kind = serde_json::to_value(error.kind).ok();
    let kind = kind.as_ref().and_then(|k| k.as_str()).unwrap_or("other");
    Failure::new(kind, error.message.clone())
}

impl Subsystem for Initiator {
    fn name(&self) -> &'static str {
        "initiator"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        let is_there = |root: &Root| root.join(INITIATOR_NAME_FILE).exists();
        Some(EnablingConfig { about: "The iSCSI initiator", is_there, advice: advice() })
    }

    fn is_vital(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let running = context.state::<RunningInitiator>();
        if running.parts.get().is_some() {
            return Ok(());
        }
        let attached =
            attachments::attached(context).context("the initiator starts after attached devices")?;
        let sessions = SessionManager::start(context, attached).context("the initiator cannot be started")?;
        let login = Arc::clone(&sessions);
        let startup = AutoLogin::start(move |wanted| login.login_at_start(wanted))?;
        // This cannot fail, because nothing else sets it.
        let _ = running.parts.set((sessions, startup));
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        context.state::<RunningInitiator>().parts.get().is_some()
    }

    fn read_files(&self, context: &NodeContext) {
        context.state::<RunningInitiator>().relogin_sessions(&context.root, true);
    }

    fn operations(&self) -> &'static [&'static str] {
        &["iscsi."]
    }

    fn views(&self) -> &'static [&'static str] {
        &["iscsi.sessions", "iscsi.disks"]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let running = context.state::<RunningInitiator>();
        let engine = running.engine().map_err(|why| Failure::new("no_engine", why))?;
        let Some(sessions) = running.sessions() else { return Err(question.unknown()) };
        let result = match question.op {
            "iscsi.discover" => engine.discover(&question.body::<ConnectParams>()?).map(answer),
            "iscsi.login" => {
                let login: LoginParams = question.body()?;
                // Cancel any pending automatic login. Otherwise, it could log in again after a manual login and logout.
                running.startup().inspect(|startup| startup.forget(&login.connect));
                sessions.login(&login).map(answer)
            }
            "iscsi.logout" => {
                let Session { sid, force } = question.body()?;
                sessions.logout(sid, force).map(|()| Ok(done()))
            }
            "iscsi.rescan" => sessions.rescan(question.body::<Session>()?.sid).map(|()| Ok(done())),
            "iscsi.sessions" => engine.sessions().map(answer),
            "iscsi.disks" => engine.disks().map(answer),
            _ => return Err(question.unknown()),
        };
        result.map_err(|e| refusal(&e))?
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let running = context.state::<RunningInitiator>();
        let (sessions, disks) = running.views();
        problems.lost.extend(sessions::degraded(&sessions, &disks));
        problems.missing.extend(lock(&running.problems).iter().cloned());
        problems.missing.extend(running.startup().map(AutoLogin::missing).unwrap_or_default());
        problems.missing.extend(running.sessions().and_then(SessionManager::forgotten));
        status.sessions = sessions.iter().map(summarize_session).collect();
        status.disks = disks;
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let (sessions, disks) = context.state::<RunningInitiator>().views();
        let up = sessions.iter().map(|s| {
            let SessionSummary { target, portal, sid, .. } = summarize_session(s);
            let labels = vec![("target", target), ("portal", portal), ("session", sid.to_string())];
            (labels, i64::from(s.is_logged_in()))
        });
        gauge(&mut encoder, "initiator_session_up", "Whether a session is logged in", up)?;
        let paths =
            || disks.iter().flat_map(|d| d.paths.iter().map(|p| (path_metric_labels(&d.device, p), p)));
        let up = paths().map(|(labels, p)| (labels, i64::from(p.is_usable())));
        gauge(&mut encoder, "initiator_path_up", "Whether a path of a disk works", up)?;
        let ended = paths().map(|(labels, p)| (labels, p.done));
        counter(&mut encoder, "initiator_path_commands", "Commands that ended on a path", ended)?;
        let failed = paths().map(|(labels, p)| (labels, p.failed));
        let help = "Commands that failed on a path and were tried again";
        counter(&mut encoder, "initiator_path_failures", help, failed)
    }

    fn quiesce(&self, context: &NodeContext) {
        if let Some(startup) = context.state::<RunningInitiator>().startup() {
            startup.stop();
        }
    }

    fn ending(&self) -> String {
        "the initiator's sessions".into()
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        if let Some(sessions) = context.state::<RunningInitiator>().sessions() {
            sessions.stop(limit);
        }
    }
}

fn path_metric_labels(device: &str, path: &PathView) -> Labels {
    vec![("device", device.to_owned()), ("portal", path.portal.clone()), ("session", path.sid.to_string())]
}

fn summarize_session(s: &SessionView) -> SessionSummary {
    SessionSummary {
        sid: s.sid,
        target: s.connect.target.clone().unwrap_or_default(),
        portal: format!("{}:{}", s.current_host, s.current_port),
        state: s.session_state.clone(),
        life: s.life.clone(),
        why: s.why.clone(),
        disks: s.units.iter().filter(|u| u.device.is_some()).count(),
    }
}
