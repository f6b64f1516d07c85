//! Manages the initiator's sessions, and attaches and detaches their disks.
//!
//! ```text
//!   login ─▶ engine ─▶ disks in the registry ─▶ LUNs that were waiting for them ─▶ attached, unless the record disables it
//!   logout ─▶ disks that lose their last path must be unused, unless forced ─▶ detached ─▶ engine
//! ```

mod renewal;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use attach::Attachment;
use base::{NodeIncarnation, Root, lock};
use runtime::{journal_files, task};

use super::auto_login::DesiredSession;
use super::session_store::SessionStore;
use crate::api::{ConnectParams, DiskView, InitiatorError, InitiatorErrorKind, SessionView, Sid};
use crate::local::operations::LoginReply;
use crate::local::startup::{LoginParams, RecordSessionKey};
use crate::manager::kernel_path::{KernelPath, kernel_disk};
use crate::manager::multipath::MultipathNames;
use crate::manager::node::{AttachmentFailure, DetachError, DiskAttachments, NodeResources, NodeServices};
use crate::manager::open_iscsi::KernelSessions;
use crate::manager::write_protection::WriteProtection;
use crate::{DiskChange, Initiator};

/// How long a rescan waits for earlier disk events. An unresponsive disk of another session can delay them.
const DISK_EVENTS_TIMEOUT: Duration = Duration::from_secs(5);
/// The capacity of the disk event queue. If an event is dropped, the next login or rescan finds the disk.
const DISK_EVENTS_MAX: usize = 4096;
/// How often multipath.conf is read. Guides write it after the login, and then restart only multipathd.
const MULTIPATH_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout for the final flush before a logout. `iscsiadm`'s timeout for the whole logout is only slightly longer.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The initiator engine, with the state that connects its disks to the rest of the node.
pub struct SessionManager {
    initiator: Initiator,
    kernel: KernelPath,
    store: SessionStore,
    multipath_names: MultipathNames,
    root: Root,
    registry: Arc<block::Registry>,
    attachments: Box<dyn DiskAttachments>,
    services: Arc<dyn NodeServices>,
    /// The disk policy of each session.
    policies: Mutex<BTreeMap<SessionKey, DiskPolicy>>,
    /// Set at shutdown, after which disk events are ignored.
    stopping: AtomicBool,
    events: SyncSender<DiskEvent>,
}

enum DiskEvent {
    Change(DiskChange),
    /// The sender is dropped once all earlier changes have been handled.
    Barrier(SyncSender<()>),
}

/// How a session's disks are attached.
#[derive(Clone, Debug)]
struct DiskPolicy {
    /// Whether to attach the disks at all.
    attach: bool,
    /// Whether to attach them as soon as they appear, rather than only on a rescan.
    scan: bool,
    /// The disks that have been attached before. A rescan skips them, so a manually detached disk stays detached.
    attached: BTreeSet<String>,
    /// Locked while block devices are replaced, so that no rescan returns before they are back.
    write_protection: Arc<Mutex<WriteProtection>>,
}

impl Default for DiskPolicy {
    fn default() -> DiskPolicy {
        DiskPolicy { attach: true, scan: true, attached: BTreeSet::new(), write_protection: Arc::default() }
    }
}

/// Identifies a session by its target, portal, iface and qualifier.
type SessionKey = (Option<String>, String, u16, String, u16);

fn key(c: &ConnectParams) -> SessionKey {
    (c.target.clone(), c.host.clone(), c.port, c.iface.clone(), c.qualifier)
}

/// Why the sessions and attachments of an ended incarnation could not all be removed.
#[derive(Debug, thiserror::Error)]
pub enum EndIncarnationError {
    /// The engine did not handle the request.
    #[error(transparent)]
    Engine(#[from] InitiatorError),
    /// A disk is still attached.
    #[error("{0}")]
    Attachment(AttachmentFailure),
    /// A session has not ended in time.
    #[error("an iSCSI session of this node's previous incarnation has not ended")]
    SessionRemains,
}

impl SessionManager {
    /// Starts the engine on the node's reactor.
    pub fn start(node: NodeResources) -> std::io::Result<Arc<SessionManager>> {
        let NodeResources { root, reactor, registry, services, attachments } = node;
        let (sender, changes) = sync_channel(DISK_EVENTS_MAX);
        let membership = Arc::clone(&services);
        let events = sender.clone();

        let mut initiator = Initiator::start(&reactor, Arc::clone(&registry), move |change| match change {
            // Handle this directly, so that it does not queue behind disks that are being attached.
            DiskChange::Fenced { incarnation } => membership.report_fenced(&incarnation),
            change => enqueue(&sender, DiskEvent::Change(change)),
        })?;

        initiator.identify_host(&root)?;
        initiator.enable_path_checks().map_err(std::io::Error::other)?;
        initiator.enable_login_markers(&root).map_err(std::io::Error::other)?;
        let sessions = Arc::new(SessionManager {
            kernel: KernelPath::new(root.clone(), initiator.clone(), Arc::clone(&services)),
            initiator,
            store: SessionStore::open(&root),
            multipath_names: MultipathNames::new(root.clone(), Arc::clone(&registry)),
            root,
            registry,
            attachments,
            services,
            policies: Mutex::default(),
            stopping: AtomicBool::new(false),
            events,
        });

        let weak = Arc::downgrade(&sessions);
        task::detach("disks", move || handle_disk_changes(&weak, &changes))?;
        Ok(sessions)
    }

    /// Whether the daemon is shutting down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn policies(&self) -> MutexGuard<'_, BTreeMap<SessionKey, DiskPolicy>> {
        lock(&self.policies)
    }

    /// The sessions that the next daemon will restore.
    pub fn persisted_sessions(&self) -> Vec<RecordSessionKey> {
        self.store.keys()
    }

    /// The error, if the list of sessions could not be persisted.
    pub fn persist_error(&self) -> Option<String> {
        self.store.problem()
    }

    /// The initiator engine.
    pub fn engine(&self) -> &Initiator {
        &self.initiator
    }

    /// The kernel data path.
    pub fn kernel(&self) -> &KernelPath {
        &self.kernel
    }

    /// The sessions of both data paths.
    pub fn sessions(&self) -> Result<Vec<SessionView>, InitiatorError> {
        Ok([self.initiator.sessions()?, self.kernel.sessions.sessions()].concat())
    }

    /// The disks of the sessions in user space, with their multipath names.
    pub fn disks(&self) -> Result<Vec<DiskView>, InitiatorError> {
        let mut disks = self.initiator.disks()?;
        self.multipath_names.add_to_views(&mut disks);

        Ok(disks)
    }

    /// Describes why disks lack their multipath names.
    pub fn multipath_problems(&self) -> Vec<String> {
        self.multipath_names.problems()
    }

    /// Gives disks their missing multipath names, and offers them to the LUNs that are waiting for those names.
    fn assign_multipath_names(&self) {
        let named = self.multipath_names.assign(&|| Ok((self.initiator.disks()?, self.attachments.list())));
        if !named.is_empty() {
            self.attachments.update_links();
        }

        for device in &named {
            self.services.disk_added(device);
        }
    }

    /// Logs in. If the record requests it, the session's disks are attached before this returns.
    pub fn login(&self, login: &LoginParams) -> Result<LoginReply, InitiatorError> {
        let LoginParams { connect, attach, scan, uses_kernel } = login;
        if *uses_kernel {
            // The kernel remembers its sessions itself.
            return self.kernel.login(login).inspect(|_| self.store.remove(connect));
        }

        self.check_no_kernel_session(connect)?;

        let policy = DiskPolicy { attach: *attach, scan: *scan, ..DiskPolicy::default() };
        let before = self.policies().insert(key(connect), policy);
        let sid = self.initiator.login_as(connect, self.services.incarnation()?).inspect_err(|e| {
            // The existing session keeps its policy.
            if let Some(before) = before.filter(|_| e.kind == InitiatorErrorKind::SessionExists) {
                self.policies().insert(key(connect), before);
            }
        })?;

        // A session of the previous daemon stays, because its other disks may be mounted.
        let is_new = RecordSessionKey::of(connect).is_some_and(|key| !self.store.keys().contains(&key));
        if let Some(refusal) = self.admit_paths(Some(sid))?.pop().filter(|_| is_new) {
            self.logout(sid, true)?;
            return Err(refusal);
        }

        self.store.add(connect);
        self.assign_multipath_names();

        let mut reply = LoginReply { sid, attached: Vec::new(), problems: Vec::new() };
        for disk in self.disks_of(sid)? {
            match self.offer(&disk.device, sid) {
                Some(Ok(attachment)) => reply.attached.push(attachment),
                Some(Err(e)) => reply.problems.push(e.to_string()),
                None => {}
            }
        }
        Ok(reply)
    }

    /// Admits the held paths that fencing reaches, of one session or of all. Returns why the others stay unused.
    pub fn admit_paths(&self, sid: Option<Sid>) -> Result<Vec<InitiatorError>, InitiatorError> {
        let mut refusals = Vec::new();

        for path in
            self.initiator.held_paths()?.into_iter().filter(|path| sid.is_none_or(|sid| sid == path.sid))
        {
            match self.services.check_path(&path) {
                Ok(()) => self.initiator.admit_path(path)?,
                Err(refusal) => refusals.push(refusal),
            }
        }

        Ok(refusals)
    }

    /// A session of the previous daemon is exempt, because its disks may be mounted.
    fn check_no_kernel_session(&self, connect: &ConnectParams) -> Result<(), InitiatorError> {
        let new_session = RecordSessionKey::of(connect).filter(|key| !self.store.keys().contains(key));

        let has_kernel_session = |target: &str| {
            KernelSessions::read(&self.root).has(target)
                || self.kernel.sessions.targets().iter().any(|other| other.eq_ignore_ascii_case(target))
        };

        match new_session {
            Some(RecordSessionKey { target, .. }) if has_kernel_session(&target) => {
                let message = format!(
                    "the kernel's initiator has a session to {target}, and a second block device could corrupt its disks; \
                     first log out of that one, with open-iscsi's iscsiadm if it has logged in"
                );
                Err(InitiatorError { kind: InitiatorErrorKind::Busy, message })
            }
            _ => Ok(()),
        }
    }

    /// Performs an automatic login at node startup.
    pub fn login_at_start(&self, desired: &DesiredSession) -> Result<(), InitiatorError> {
        let target = &desired.login.connect.target;
        if desired.leading && self.sessions()?.iter().any(|s| s.connect.target == *target) {
            return Ok(());
        }

        // The record may have been changed or deleted since the last attempt.
        let key = RecordSessionKey::of(&desired.login.connect);
        let login = match key.as_ref().map(|key| key.read(&self.root)) {
            Some(Ok(None)) => {
                self.store.remove(&desired.login.connect);
                tracing::warn!(
                    target = %target.as_deref().unwrap_or("?"),
                    "canceling the automatic login: its node record no longer exists"
                );

                return Ok(());
            }
            Some(Ok(Some(login))) => login,
            Some(Err(error)) => {
                return Err(InitiatorError { kind: InitiatorErrorKind::Other, message: error.message });
            }
            None => desired.login.clone(),
        };

        for problem in self.login(&login)?.problems {
            tracing::error!(error = %problem, "automatic login succeeded, but a disk could not be attached");
        }
        Ok(())
    }

    fn disks_of(&self, sid: Sid) -> Result<Vec<DiskView>, InitiatorError> {
        let mut disks = self.initiator.disks()?;
        disks.retain(|d| d.paths.iter().any(|p| p.sid == sid));
        Ok(disks)
    }

    /// Lets a session whose secret was replaced recover without a logout, which would remove its disks.
    fn reread_accounts(&self, sid: Sid) -> Result<(), InitiatorError> {
        let session = self.initiator.sessions()?.into_iter().find(|session| session.sid == sid);
        let Some(key) = session.and_then(|session| RecordSessionKey::of(&session.connect)) else {
            return Ok(());
        };

        match key.read(&self.root) {
            Ok(Some(login)) if login.connect.account.is_some() => {
                self.initiator.set_accounts(sid, &login.connect)?;
            }
            // open-iscsi's discovery erases a record's account.
            Ok(_) => {}
            Err(error) => tracing::warn!(session = sid, %error, "cannot read the session's record again"),
        }
        Ok(())
    }

    /// Scans a session for new LUNs. If the record requests it, they are attached before this returns.
    pub fn rescan(&self, sid: Sid) -> Result<(), InitiatorError> {
        if let Some(session) = self.kernel.find(sid) {
            return self.kernel.rescan(&session);
        }

        self.reread_accounts(sid)?;
        self.initiator.rescan(sid)?;
        // If a disk has moved to another LUN, its name must not lead to the old block device any more.
        let (waiter, handled) = sync_channel(0);
        enqueue(&self.events, DiskEvent::Barrier(waiter));
        if handled.recv_timeout(DISK_EVENTS_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!(session = sid, "the block devices are still being updated after a rescan");
        }
        self.assign_multipath_names();

        let policy = self.policy_of(sid);
        let disks = self.disks_of(sid)?;
        lock(&policy.write_protection).follow(
            (&self.initiator, sid),
            &disks,
            &self.registry,
            &*self.attachments,
        );

        for disk in disks.iter().filter(|d| !policy.attached.contains(&d.device)) {
            if let Some(Err(e)) = self.offer_and_attach(&disk.device, sid, policy.attach) {
                tracing::error!(device = %disk.device, error = %e, "cannot attach the disk");
            }
        }
        Ok(())
    }

    /// Offers a new disk to the exported LUNs and attachments that are waiting for it. Also attaches the disk if the session's policy
    /// requests that.
    fn offer(&self, device: &str, sid: Sid) -> Option<Result<Attachment, AttachmentFailure>> {
        let policy = self.policy_of(sid);
        self.offer_and_attach(device, sid, policy.attach && policy.scan)
    }

    fn offer_and_attach(
        &self,
        device: &str,
        sid: Sid,
        attach: bool,
    ) -> Option<Result<Attachment, AttachmentFailure>> {
        self.services.disk_added(device);
        let attached = match self.attachments.resume(device) {
            Some(resumed) => Some(Ok(resumed)),
            None => attach
                .then(|| self.check_no_kernel_disk(device).and_then(|()| self.attachments.attach(device))),
        };

        if let Some(Ok(_)) = &attached {
            self.change_policy(sid, |policy| {
                policy.attached.insert(device.to_owned());
            });

            if self.registry.get(device).is_some_and(|disk| disk.features().read_only) {
                lock(&self.policy_of(sid).write_protection).protected.insert(device.to_owned());
            }
        }
        attached
    }

    /// An array can offer one LUN through several targets.
    fn check_no_kernel_disk(&self, device: &str) -> Result<(), AttachmentFailure> {
        if KernelSessions::read(&self.root).is_empty() {
            return Ok(());
        }

        let disk = self.initiator.disks()?.into_iter().find(|disk| disk.device == device);
        match disk.and_then(|disk| kernel_disk(&self.root, &disk.wwid)) {
            None => Ok(()),
            Some(name) => Err(format!(
                "{device} was not attached, because it is already /dev/{name}; use one data path for all of a disk's targets"
            ).into()),
        }
    }

    /// Logs out. Unless `force` is set, this fails if a disk that would lose its last path is in use.
    pub fn logout(&self, sid: Sid, force: bool) -> Result<(), InitiatorError> {
        if let Some(session) = self.kernel.find(sid) {
            return self.kernel.logout(&session, force);
        }

        let session = self.initiator.sessions()?.into_iter().find(|s| s.sid == sid);
        // Find the disks that have no path through another session.
        let mut losing_last_path = self.disks_of(sid)?;
        losing_last_path.retain(|d| d.paths.iter().all(|p| p.sid == sid));
        if !force {
            self.check_disks_unused(&losing_last_path)?;
        }
        let mut attached = self.attachments.list();
        attached.retain(|a| losing_last_path.iter().any(|d| d.device == a.name));
        let is_up = session.as_ref().is_some_and(SessionView::is_logged_in);
        let responsive =
            if is_up { self.attachments.flush(&attached, FINAL_FLUSH_TIMEOUT) } else { Vec::new() };
        for a in &attached {
            if let Err(e) = self.detach_for_logout(a, responsive.contains(&a.name), force) {
                // The disk was opened after the check above. Reattach the disks that were already detached.
                for a in attached.iter() {
                    self.attachments.restore(a);
                }
                return Err(InitiatorError { kind: InitiatorErrorKind::Busy, message: e.to_string() });
            }
        }
        self.initiator.logout(sid)?;
        for disk in &losing_last_path {
            journal_files::forget(&disk.device);
        }

        self.attachments.update_links();
        if let Some(session) = session {
            self.store.remove(&session.connect);
            self.policies().remove(&key(&session.connect));
        }
        Ok(())
    }

    /// Detaches a disk before its session ends, and fails if the disk turns out to be in use. An unresponsive disk is
    /// force-detached, because its final flush would delay the logout. That is safe because the disk is unused or the logout is
    /// forced.
    fn detach_for_logout(&self, a: &Attachment, is_responsive: bool, force: bool) -> Result<(), DetachError> {
        if !is_responsive {
            tracing::warn!(device = %a.name, "the disk is not responding; forcing the detach");
        } else {
            match self.attachments.detach(&a.name, false) {
                Ok(()) => return Ok(()),
                Err(e @ DetachError::InUse(_)) if !force => return Err(e),
                Err(e) => {
                    tracing::warn!(
                        device = %a.name,
                        error = %e,
                        "cannot detach the disk normally; forcing the detach"
                    );
                }
            }
        }

        if let Err(e) = self.attachments.detach(&a.name, true) {
            tracing::error!(path = %a.path.display(), error = %e, "cannot detach the block device");
        }
        Ok(())
    }

    fn check_disks_unused(&self, disks: &[DiskView]) -> Result<(), InitiatorError> {
        for device in disks.iter().map(|d| &d.device) {
            let user = self.services.user_of(device);
            let usage = self.attachments.in_use(device).or_else(|| user.map(|u| format!("is used by {u}")));
            if let Some(usage) = usage {
                return Err(InitiatorError {
                    kind: InitiatorErrorKind::Busy,
                    message: format!("{device} {usage}"),
                });
            }
        }
        Ok(())
    }

    /// Moves the sessions that were created outside the cluster into `incarnation`.
    pub fn declare_incarnation(&self, incarnation: &NodeIncarnation) -> Result<(), InitiatorError> {
        self.initiator.declare_incarnation(incarnation)?;
        self.kernel.sessions.declare_incarnation(incarnation)
    }

    /// Ends all sessions and attachments of the incarnations up to `last`. Fails if any remain. The next incarnation restores the
    /// sessions, because it may need a disk to unfence itself.
    pub fn end_incarnations(&self, last: &NodeIncarnation) -> Result<(), EndIncarnationError> {
        for session in self.kernel.sessions.sessions().iter().filter(|session| session.incarnation.is_some())
        {
            self.store.add(&session.connect);
        }

        let has_kernel_ended = self.kernel.sessions.end_incarnations(last);
        let ended = self.initiator.end_incarnations(last)? && has_kernel_ended;
        self.attachments.detach_removed().map_err(EndIncarnationError::Attachment)?;
        if ended { Ok(()) } else { Err(EndIncarnationError::SessionRemains) }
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
            DiskChange::Added { device, sid } => {
                self.assign_multipath_names();
                if let Some(Err(e)) = self.offer(&device, sid) {
                    tracing::error!(%device, error = %e, "cannot attach the disk");
                }
            }
            // If the detach fails, the error is logged, and the node does not report that it has released everything.
            DiskChange::Removed { fenced: true, .. } => drop(self.attachments.detach_removed()),
            DiskChange::Removed { device, fenced: false } => {
                self.handle_disk_removal(&device);

                // A different disk may appear under the same name. Before the detach, a rescan would take the old attachment for it.
                for policy in self.policies().values_mut() {
                    policy.attached.remove(&device);
                }
            }
            // The node's path monitor reports a refused path, and checks it again.
            DiskChange::PathHeld => {
                if let Err(error) = self.admit_paths(None) {
                    tracing::error!(%error, "cannot check a new path to a disk");
                }
            }
            // Already handled in the engine's callback.
            DiskChange::Fenced { .. } => {}
        }
    }

    /// Detaches a removed disk unless it is in use. The detach is forced, because a final flush cannot succeed.
    fn handle_disk_removal(&self, device: &str) {
        if self.attachments.in_use(device).is_none() {
            match self.attachments.detach(device, true) {
                Ok(()) | Err(DetachError::NotAttached(_)) => journal_files::forget(device),
                Err(e) => tracing::error!(%device, error = %e, "cannot detach the removed disk"),
            }
        }

        // If the disk is still attached, this reports what is using it. It also clears any recorded attach failure.
        self.attachments.disk_removed(device);
    }

    /// Logs out the sessions in user space. The kernel's sessions continue.
    pub fn stop(&self, limit: Duration) {
        self.stopping.store(true, Ordering::Release);
        let began = Instant::now();
        self.kernel.stop(limit / 2);
        self.initiator.stop(limit.saturating_sub(began.elapsed()));
    }
}

/// Describes the sessions and paths that have failed. The message for failed paths is paired with the name of their disk.
pub fn degraded(sessions: &[SessionView], disks: &[DiskView]) -> Vec<(Option<String>, String)> {
    let lost = sessions.iter().filter(|s| !s.is_logged_in()).map(|s| {
        let target = s.connect.target.as_deref().unwrap_or("a discovery portal");
        let reason = s.down_reason.as_deref().unwrap_or("reason unknown");
        (None, format!("session {} to {target} is {}: {reason}", s.sid, s.session_state))
    });

    let paths = disks.iter().filter_map(|d| {
        let failed: Vec<&str> =
            d.paths.iter().filter(|p| !p.is_usable()).map(|p| p.portal.as_str()).collect();
        let all = d.paths.len();
        (!failed.is_empty()).then(|| {
            let problem =
                format!("{}: {} of {all} paths failed ({})", d.device, failed.len(), failed.join(", "));
            (Some(d.device.clone()), problem)
        })
    });

    lost.chain(paths).collect()
}

fn enqueue(sender: &SyncSender<DiskEvent>, change: DiskEvent) {
    if let Err(e) = sender.try_send(change) {
        tracing::error!(error = %e, "dropped a disk event");
    }
}

fn handle_disk_changes(sessions: &Weak<SessionManager>, changes: &Receiver<DiskEvent>) {
    loop {
        let event = changes.recv_timeout(MULTIPATH_POLL_INTERVAL);
        let Some(sessions) = sessions.upgrade() else { return };

        match event {
            Err(RecvTimeoutError::Disconnected) => return,
            Ok(DiskEvent::Barrier(waiter)) => drop(waiter),
            _ if sessions.is_stopping() => {}
            Ok(DiskEvent::Change(change)) => sessions.handle_disk_change(change),
            Err(RecvTimeoutError::Timeout) => sessions.assign_multipath_names(),
        }
    }
}
