//! Manages the initiator's sessions, and attaches and detaches their disks.
//!
//! ```text
//!   login ─▶ engine ─▶ disks in the registry ─▶ LUNs that were waiting for them ─▶ attached, unless the record disables it
//!   logout ─▶ disks that lose their last path must be unused, unless forced ─▶ detached ─▶ engine
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use attach::Attachment;
use base::{NodeIncarnation, Root, lock};
use block::Registry;
use initiator_adm::startup::{LoginParams, RecordSessionKey};
use initiator_engine::api::{ConnectParams, DiskView, InitiatorError, InitiatorErrorKind, SessionView, Sid};
use initiator_engine::{DiskChange, Initiator};
use serde::Serialize;

use super::auto_login::DesiredSession;
use super::session_store::SessionStore;
use crate::node::attachments::{self, AttachmentManager};
use crate::node::context::{NodeContext, names_of};
use crate::node::membership::Membership;
use crate::node::target;

/// The capacity of the disk event queue. If an event is dropped, the next login or rescan finds the disk.
const DISK_EVENTS_MAX: usize = 4096;

/// The timeout for the final flush before a logout. `iscsiadm`'s timeout for the whole logout is only slightly longer.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The initiator engine, with the state that connects its disks to the rest of the node.
pub struct SessionManager {
    initiator: Initiator,
    kept: SessionStore,
    root: Root,
    registry: Arc<Registry>,
    attached: Arc<AttachmentManager>,
    /// The target, whose LUNs may be backed by disks of these sessions.
    target: Arc<target::RunningTarget>,
    mounts: Arc<gfs2_fs::MountManager>,
    /// Provides the incarnation with which sessions log in.
    membership: Arc<Membership>,
    /// The disk policy of each session.
    policies: Mutex<BTreeMap<SessionKey, DiskPolicy>>,
    /// Set at shutdown, after which disk events are ignored.
    stopping: AtomicBool,
}

/// How a session's disks are attached.
#[derive(Clone, Debug)]
struct DiskPolicy {
    /// Whether to attach the disks at all.
    attach: bool,
    /// Whether to attach them as soon as they appear, rather than only on a rescan.
    scan: bool,
    /// The disks that were attached before. If one is detached manually, it stays detached.
    attached: BTreeSet<String>,
}

impl Default for DiskPolicy {
    fn default() -> DiskPolicy {
        DiskPolicy { attach: true, scan: true, attached: BTreeSet::new() }
    }
}

/// Identifies a session by its target, portal, iface and qualifier.
type SessionKey = (Option<String>, String, u16, String, u16);

fn key(c: &ConnectParams) -> SessionKey {
    (c.target.clone(), c.host.clone(), c.port, c.iface.clone(), c.qualifier)
}

/// The reply to a login request.
#[derive(Debug, Serialize)]
pub struct LoginReply {
    /// The session ID.
    pub sid: Sid,
    /// The block devices of the session's disks.
    pub attached: Vec<Attachment>,
    /// The errors for disks that could not be attached.
    pub problems: Vec<String>,
}

impl SessionManager {
    /// Starts the engine on the node's reactor.
    pub fn start(
        context: &NodeContext,
        attached: Arc<AttachmentManager>,
    ) -> std::io::Result<Arc<SessionManager>> {
        let (tell, news) = sync_channel(DISK_EVENTS_MAX);
        let membership = context.state::<Membership>();
        let hears = Arc::clone(&membership);
        let registry = Arc::clone(&context.registry);
        let mut initiator = Initiator::start(&context.home, registry, move |change| match change {
            // Handle this directly, so that it does not queue behind disks that are being attached.
            DiskChange::Fenced { life } => {
                hears.refused(&life);
            }
            change => report(&tell, change),
        })?;
        initiator.remember(&context.root).map_err(std::io::Error::other)?;
        let sessions = Arc::new(SessionManager {
            initiator,
            kept: SessionStore::open(&context.root),
            root: context.root.clone(),
            registry: Arc::clone(&context.registry),
            attached,
            target: context.state(),
            mounts: context.state(),
            membership,
            policies: Mutex::default(),
            stopping: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&sessions);
        std::thread::Builder::new().name("disks".into()).spawn(move || follow(&weak, &news))?;
        Ok(sessions)
    }

    fn policies(&self) -> MutexGuard<'_, BTreeMap<SessionKey, DiskPolicy>> {
        lock(&self.policies)
    }

    /// The sessions that the next daemon will restore.
    pub fn kept(&self) -> Vec<RecordSessionKey> {
        self.kept.places()
    }

    /// The error, if the list of sessions could not be persisted.
    pub fn forgotten(&self) -> Option<String> {
        self.kept.problem()
    }

    /// The initiator engine.
    pub fn engine(&self) -> &Initiator {
        &self.initiator
    }

    /// Logs in. If the record requests it, the session's disks are attached before this returns.
    pub fn login(&self, login: &LoginParams) -> Result<LoginReply, InitiatorError> {
        let LoginParams { connect, attach, scan } = login;
        let policy = DiskPolicy { attach: *attach, scan: *scan, attached: BTreeSet::new() };
        let before = self.policies().insert(key(connect), policy);
        let sid = self.initiator.login_as(connect, self.membership.for_session()?).inspect_err(|e| {
            // The existing session keeps its policy.
            if let Some(before) = before.filter(|_| e.kind == InitiatorErrorKind::SessionExists) {
                self.policies().insert(key(connect), before);
            }
        })?;
        self.kept.add(connect);
        let mut done = LoginReply { sid, attached: Vec::new(), problems: Vec::new() };
        for disk in self.disks_of(sid)? {
            match self.offer(&disk.device, sid) {
                Some(Ok(attachment)) => done.attached.push(attachment),
                Some(Err(e)) => done.problems.push(e.to_string()),
                None => {}
            }
        }
        Ok(done)
    }

    /// Performs an automatic login at node startup.
    pub fn login_at_start(&self, wanted: &DesiredSession) -> Result<(), InitiatorError> {
        let target = &wanted.login.connect.target;
        if wanted.leading && self.initiator.sessions()?.iter().any(|s| s.connect.target == *target) {
            return Ok(());
        }
        // The record may have been changed or deleted since the last attempt.
        let place = RecordSessionKey::of(&wanted.login.connect);
        let login = match place.as_ref().map(|place| place.read(&self.root)) {
            Some(Ok(None)) => {
                self.kept.remove(&wanted.login.connect);
                tracing::warn!(
                    "start-up: the record of the session to {} is gone",
                    target.as_deref().unwrap_or("?")
                );
                return Ok(());
            }
            Some(Ok(Some(login))) => login,
            Some(Err(fault)) => {
                return Err(InitiatorError { kind: InitiatorErrorKind::Other, message: fault.message });
            }
            None => wanted.login.clone(),
        };
        for problem in self.login(&login)?.problems {
            tracing::error!("start-up: {problem}");
        }
        Ok(())
    }

    fn disks_of(&self, sid: Sid) -> Result<Vec<DiskView>, InitiatorError> {
        let mut disks = self.initiator.disks()?;
        disks.retain(|d| d.paths.iter().any(|p| p.sid == sid));
        Ok(disks)
    }

    /// Scans a session for new LUNs. If the record requests it, they are attached before this returns.
    pub fn rescan(&self, sid: Sid) -> Result<(), InitiatorError> {
        self.initiator.rescan(sid)?;
        let policy = self.policy_of(sid);
        for disk in self.disks_of(sid)?.iter().filter(|d| !policy.attached.contains(&d.device)) {
            if let Some(Err(e)) = self.give(&disk.device, sid, policy.attach) {
                tracing::error!("{} is not attached: {e}", disk.device);
            }
        }
        Ok(())
    }

    /// Offers a new disk to the LUNs and attachments that are waiting for it, and attaches it if the policy says so.
    fn offer(&self, device: &str, sid: Sid) -> Option<Result<Attachment, attachments::AttachmentError>> {
        let policy = self.policy_of(sid);
        self.give(device, sid, policy.attach && policy.scan)
    }

    fn give(
        &self,
        device: &str,
        sid: Sid,
        attach: bool,
    ) -> Option<Result<Attachment, attachments::AttachmentError>> {
        self.target.came(&names_of(&self.registry, device));
        let attached = match self.attached.came(device) {
            Some(resumed) => Some(Ok(resumed)),
            None => attach.then(|| self.attached.provide(device)),
        };
        if let Some(Ok(_)) = &attached {
            self.change_policy(sid, |policy| {
                policy.attached.insert(device.to_owned());
            });
        }
        attached
    }

    /// Logs out. Unless `force` is set, this fails if a disk that would lose its last path is in use.
    pub fn logout(&self, sid: Sid, force: bool) -> Result<(), InitiatorError> {
        let session = self.initiator.sessions()?.into_iter().find(|s| s.sid == sid);
        // Find the disks that have no path through another session.
        let mut last = self.disks_of(sid)?;
        last.retain(|d| d.paths.iter().all(|p| p.sid == sid));
        if !force {
            self.check_disks_unused(&last)?;
        }
        let mut attached = self.attached.list();
        attached.retain(|a| last.iter().any(|d| d.device == a.name));
        let is_up = session.as_ref().is_some_and(SessionView::is_logged_in);
        let answering = if is_up { self.attached.flush(&attached, FINAL_FLUSH_TIMEOUT) } else { Vec::new() };
        for a in &attached {
            if let Err(e) = self.detach_for_logout(a, answering.contains(&a.name), force) {
                // The disk was opened just now. Reattach the disks that were already detached.
                attached.iter().for_each(|a| self.attached.restore(a));
                return Err(InitiatorError { kind: InitiatorErrorKind::Busy, message: e.to_string() });
            }
        }
        self.initiator.logout(sid)?;
        self.attached.update_device_links();
        if let Some(session) = session {
            self.kept.remove(&session.connect);
            self.policies().remove(&key(&session.connect));
        }
        Ok(())
    }

    /// Detaches a disk before its session ends, and fails if the disk turns out to be in use. An unresponsive disk is
    /// force-detached, because its final flush would delay the logout. That is safe because the disk is unused or the logout is
    /// forced.
    fn detach_for_logout(
        &self,
        a: &Attachment,
        answers: bool,
        force: bool,
    ) -> Result<(), attachments::AttachmentError> {
        if !answers {
            tracing::warn!("detaching by force: {} does not answer", a.name);
        } else {
            match self.attached.detach(&a.name, false) {
                Ok(_) => return Ok(()),
                Err(e) if e.is_busy() && !force => return Err(e),
                Err(e) => tracing::warn!("detaching by force: {e}"),
            }
        }
        if let Err(e) = self.attached.detach(&a.name, true) {
            tracing::error!("{} stays: {e}", a.path.display());
        }
        Ok(())
    }

    fn check_disks_unused(&self, disks: &[DiskView]) -> Result<(), InitiatorError> {
        for device in disks.iter().map(|d| &d.device) {
            let names = names_of(&self.registry, device);
            let unit = self.target.users(&names).into_iter().chain(self.mounts.users(&names)).next();
            let by = self.attached.in_use(device).or_else(|| unit.map(|u| format!("is used by {u}")));
            if let Some(by) = by {
                return Err(InitiatorError {
                    kind: InitiatorErrorKind::Busy,
                    message: format!("{device} {by}"),
                });
            }
        }
        Ok(())
    }

    /// Ends all sessions and attachments of the incarnations up to `last`. Fails if any remain.
    pub fn give_up(&self, last: &NodeIncarnation) -> Result<(), String> {
        self.kept.clear();
        let ended = self.initiator.end_incarnations(last).map_err(|e| e.to_string())?;
        self.attached.detach_removed_devices().map_err(|e| e.to_string())?;
        if ended { Ok(()) } else { Err("an iSCSI session of its last life has not ended".into()) }
    }

    /// The disk policy of session `sid`.
    fn policy_of(&self, sid: Sid) -> DiskPolicy {
        let mut found = DiskPolicy::default();
        self.change_policy(sid, |policy| found = policy.clone());
        found
    }

    fn change_policy(&self, sid: Sid, change: impl FnOnce(&mut DiskPolicy)) {
        let connect = self.initiator.session_connect_params(sid).ok().flatten();
        let Some(connect) = connect else { return };
        if let Some(policy) = self.policies().get_mut(&key(&connect)) {
            change(policy);
        }
    }

    fn handle_disk_change(&self, change: DiskChange) {
        match change {
            DiskChange::Came { device, sid } => {
                if let Some(Err(e)) = self.offer(&device, sid) {
                    tracing::error!("{device} is not attached: {e}");
                }
            }
            // A failure is logged, and keeps the node from reporting that it has released everything.
            DiskChange::Went { fenced: true, .. } => drop(self.attached.detach_removed_devices()),
            DiskChange::Went { device, fenced: false } => {
                // A different disk may appear under the same name.
                for policy in self.policies().values_mut() {
                    policy.attached.remove(&device);
                }
                self.went(&device);
            }
            // Already handled in the engine's callback.
            DiskChange::Fenced { .. } => {}
        }
    }

    /// Detaches a removed disk unless it is in use. The detach is forced, because a final flush cannot succeed.
    fn went(&self, device: &str) {
        if self.attached.in_use(device).is_none()
            && let Err(e) = self.attached.detach(device, true)
            && !e.is_not_attached()
        {
            tracing::error!("{device} is gone: {e}");
        }
        // This reports the user of a disk that is still attached, and clears any recorded attach failure.
        self.attached.went(device);
    }

    /// Logs out all sessions.
    pub fn stop(&self, limit: Duration) {
        self.stopping.store(true, Ordering::Release);
        self.initiator.stop(limit);
    }
}

/// Describes the sessions and paths that have failed.
pub fn degraded(sessions: &[SessionView], disks: &[DiskView]) -> Vec<String> {
    let lost = sessions.iter().filter(|s| !s.is_logged_in()).map(|s| {
        let target = s.connect.target.as_deref().unwrap_or("a discovery");
        let why = s.why.as_deref().unwrap_or("no reason is known");
        format!("session {} to {target} is {}: {why}", s.sid, s.session_state)
    });
    let paths = disks.iter().filter_map(|d| {
        let failed: Vec<&str> =
            d.paths.iter().filter(|p| !p.is_usable()).map(|p| p.portal.as_str()).collect();
        let all = d.paths.len();
        (!failed.is_empty())
            .then(|| format!("{}: {} of {all} paths failed ({})", d.device, failed.len(), failed.join(", ")))
    });
    lost.chain(paths).collect()
}

fn report(tell: &SyncSender<DiskChange>, change: DiskChange) {
    if let Err(e) = tell.try_send(change) {
        tracing::error!("news of a disk are lost: {e}");
    }
}

fn follow(sessions: &Weak<SessionManager>, news: &Receiver<DiskChange>) {
    while let Ok(change) = news.recv() {
        let Some(sessions) = sessions.upgrade() else { return };
        if !sessions.stopping.load(Ordering::Acquire) {
            sessions.handle_disk_change(change);
        }
    }
}
