//! The rules of the kernel data path: it never competes with iscsid, and never gives a LUN a second kind of block device.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use attach::usage::DeviceUsage;
use base::{Root, lock, shell_command};
use runtime::service;
use runtime::task::Worker;

use crate::Initiator;
use crate::api::{ConnectParams, InitiatorError, InitiatorErrorKind, Sid};
use crate::kernel::{
    self, Adoption, KernelHost, KernelInitiator, NodeSettings, Notice, ScsiDevice, SysfsSession,
};
use crate::local::operations::LoginReply;
use crate::local::startup::{LoginParams, RecordSessionKey, prefers_kernel, scans_by_default};
use crate::manager::node::NodeServices;
use crate::manager::open_iscsi;
use crate::manager::scanner::LunScanner;

const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel's sessions, and what they must not collide with.
pub struct KernelPath {
    pub sessions: KernelInitiator,
    user_space: Initiator,
    services: Arc<dyn NodeServices>,
    scanner: LunScanner,
    /// Runs once there is a kernel session.
    guard: Mutex<Option<Worker>>,
    root: Root,
}

/// Connects the kernel's sessions to the node records and the rest of the daemon.
struct Host {
    root: Root,
    scanner: LunScanner,
    services: Arc<dyn NodeServices>,
}

impl KernelHost for Host {
    fn notify(&self, notice: Notice) {
        match notice {
            Notice::LunsChanged(session) => self.scanner.rescan_in_background(session),
            Notice::Fenced(incarnation) => self.services.report_fenced(&incarnation),
        }
    }

    fn node_settings(&self, connect: &ConnectParams) -> Option<NodeSettings> {
        // All sessions of a record have the same settings, and another program may have made more than the record asks for.
        let key = RecordSessionKey { qualifier: 0, ..RecordSessionKey::of(connect)? };
        let login = key.read(&self.root).inspect_err(|error| {
            tracing::warn!(target = %key.target, %error, "cannot read the node record, so its kernel session keeps its settings");
        });

        login.ok()?.map(|login| NodeSettings { connect: login.connect, scans: login.scan })
    }

    fn scans_by_default(&self) -> bool {
        scans_by_default(&self.root)
    }
}

fn busy(message: String) -> InitiatorError {
    InitiatorError { kind: InitiatorErrorKind::Busy, message }
}

fn check_unused(devices: &[PathBuf]) -> Result<(), InitiatorError> {
    for (path, usage) in devices.iter().zip(attach::usage::of_all(devices)) {
        // multipathd keeps every disk open.
        let usage =
            usage.filter(|usage| !matches!(usage, DeviceUsage::Open { name, .. } if name == "multipathd"));
        if let Some(usage) = usage {
            return Err(busy(format!("{} {usage}", path.display())));
        }

        // This also finds a mount in another namespace.
        let opened = File::options().read(true).custom_flags(libc::O_EXCL | libc::O_NONBLOCK).open(path);
        if opened.is_err_and(|error| error.kind() == ErrorKind::ResourceBusy) {
            return Err(busy(format!("{} is mounted or in use", path.display())));
        }
    }

    Ok(())
}

/// Returns a message for each device that could not be synced.
fn sync(devices: &[PathBuf], deadline: Instant) -> Vec<String> {
    let mut failures = Vec::new();

    for path in devices {
        if let Err(error) = attach::Attacher::sync(path, deadline.saturating_duration_since(Instant::now())) {
            tracing::error!(path = %path.display(), %error, "cannot sync the block device; unsynced writes may be lost");
            failures.push(error.to_string());
        }
    }

    failures
}

/// The kernel's block device for the LUN with this WWID, whichever program has logged in.
pub fn kernel_disk(root: &Root, wwid: &str) -> Option<String> {
    let mut devices = SysfsSession::all(root).into_iter().flat_map(|session| session.devices());

    devices.find(|device| device.wwid().as_deref() == Some(wwid))?.disk()
}

impl KernelPath {
    pub fn new(root: Root, user_space: Initiator, services: Arc<dyn NodeServices>) -> KernelPath {
        let scanner = LunScanner::new(root.clone(), user_space.clone());
        let host = Host { root: root.clone(), scanner: scanner.clone(), services: Arc::clone(&services) };
        let sessions = KernelInitiator::new(root.clone(), &user_space, Arc::new(host));

        KernelPath { sessions, user_space, services, scanner, guard: Mutex::default(), root }
    }

    fn start_guard(&self) -> Result<(), InitiatorError> {
        let mut guard = lock(&self.guard);

        if guard.is_none() {
            let failure = |error| InitiatorError {
                kind: InitiatorErrorKind::Other,
                message: format!("cannot watch the kernel's SCSI devices: {error}"),
            };
            *guard = Some(self.scanner.start_guard().map_err(failure)?);
        }

        Ok(())
    }

    /// Why open-iscsi owns the kernel's sessions, if it does.
    fn competitor(&self) -> Option<String> {
        if kernel::is_iscsid_running(&self.root) {
            return Some(
                "open-iscsi's iscsid is running; stop and disable iscsid.socket and iscsid.service"
                    .to_owned(),
            );
        }

        open_iscsi::enabled_login_unit(&self.root)
            .map(|unit| format!("open-iscsi logs in at boot; disable {unit}"))
    }

    /// Takes over sessions. The record of another program's session is changed, so that its next login gives the same kind of disk.
    fn adopt(&self, includes_foreign: bool) -> Adoption {
        let mut adoption = self.sessions.adopt(includes_foreign);

        for key in adoption.foreign.iter().filter_map(RecordSessionKey::of) {
            if let Err(error) = key.select_kernel_path(&self.root) {
                adoption.failures.push(format!(
                    "the next login to {} will not use the kernel data path ({error}); run `{}`",
                    key.target,
                    shell_command!(
                        "iscsiadm -m node -T {} -o update -n node.plinth.data_path -v kernel",
                        key.target
                    )
                ));
            }
        }

        adoption
    }

    /// Takes over the previous daemon's sessions, and on a host that has chosen this path, those of the initramfs.
    pub fn adopt_at_start(&self) -> Adoption {
        self.sessions.follow_node_records();
        let mut adoption = self.adopt(prefers_kernel(&self.root) && self.competitor().is_none());

        if !self.sessions.targets().is_empty() {
            adoption.failures.extend(self.start_guard().err().map(|error| error.message));
        }

        adoption
    }

    /// Syncs and ends the sessions of a cluster node. If the host is shutting down, also logs out of the unused ones while the
    /// network is still up. Leaves the rest to the next daemon.
    pub fn stop(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let sessions = Vec::from_iter(self.sessions.sessions().iter().filter_map(|view| self.find(view.sid)));

        if !sessions.is_empty() && service::notify::is_host_shutting_down(&self.root) {
            for session in sessions.iter().take_while(|_| Instant::now() < deadline) {
                if let Err(error) = self.logout(session, false) {
                    tracing::info!(session = session.sid, %error, "cannot log out of the kernel session cleanly");
                }
            }
        }

        sync(&kernel::devices_of_incarnations(&self.root), deadline);
        self.sessions.stop();
    }

    /// Describes conflicts with open-iscsi and with the disks in user space, offline disks, and sessions that no daemon recovers.
    pub fn problems(&self) -> Vec<String> {
        let all = SysfsSession::all(&self.root);
        if all.is_empty() {
            return Vec::new();
        }

        let mut problems = self.sessions.recovery_problems();
        let own = self.sessions.sessions();
        match self.competitor() {
            Some(competitor) if !own.is_empty() => problems
                .push(format!("Plinth and open-iscsi both manage the kernel's iSCSI sessions: {competitor}")),
            None if prefers_kernel(&self.root) => {
                let abandoned =
                    all.iter().filter(|session| !session.is_logged_in() && self.find(session.sid).is_none());
                problems.extend(abandoned.filter_map(SysfsSession::target).map(|target| {
                    format!(
                        "nothing recovers the kernel's session to {target}; run `plinth reload` to adopt it"
                    )
                }));
            }
            _ => {}
        }

        for session in own.iter().filter(|session| session.is_logged_in()) {
            let offline = session.luns.iter().filter(|lun| lun.state == "offline");
            problems.extend(offline.map(|lun| {
                format!(
                    "LUN {} of session {} is offline; run `{}`",
                    lun.lun,
                    session.sid,
                    shell_command!("iscsiadm -m session -r {} --rescan", session.sid)
                )
            }));
        }

        for disk in self.user_space.disks().unwrap_or_default().iter().filter(|_| !own.is_empty()) {
            problems.extend(kernel_disk(&self.root, &disk.wwid).map(|name| {
                format!(
                    "{} is also /dev/{name}, and using both corrupts it; log out of one of its targets",
                    disk.device
                )
            }));
        }

        problems
    }

    pub fn login(&self, login: &LoginParams) -> Result<LoginReply, InitiatorError> {
        if !login.attach {
            let message = "node.plinth.attach = No needs node.plinth.data_path = user, because the kernel attaches every disk";
            return Err(InitiatorError { kind: InitiatorErrorKind::Invalid, message: message.to_owned() });
        }
        if let Some(competitor) = self.competitor() {
            return Err(busy(format!("cannot use the kernel data path: {competitor}")));
        }

        let target = login.connect.target.as_deref().unwrap_or_default();
        let is_same_target =
            |other: &Option<String>| other.as_ref().is_some_and(|other| other.eq_ignore_ascii_case(target));
        if let Some(other) =
            self.user_space.sessions()?.iter().find(|other| is_same_target(&other.connect.target))
        {
            return Err(busy(format!(
                "session {} reaches {target} in user space, and a second block device could corrupt its disks; \
                 first run `{}`",
                other.sid,
                shell_command!("iscsiadm -m session -r {} --logout", other.sid)
            )));
        }

        self.start_guard()?;

        // The initramfs may have made this very session.
        let mut problems = self.adopt(true).failures;
        let session = self.sessions.login(&login.connect, login.scan, self.services.incarnation()?)?;
        if login.scan {
            problems.extend(self.scanner.scan(&session).unwrap_or_else(|error| vec![error.message]));
        }

        Ok(LoginReply { sid: session.sid, attached: Vec::new(), problems })
    }

    /// Adds new LUNs, and reads the sizes of the others.
    pub fn rescan(&self, session: &SysfsSession) -> Result<(), InitiatorError> {
        let sid = session.sid;
        if !session.is_logged_in() {
            let message = format!("session {sid} is not logged in");
            return Err(InitiatorError { kind: InitiatorErrorKind::Transport, message });
        }

        self.scanner.rescan(session)?.into_iter().next().map_or(Ok(()), |rejection| Err(busy(rejection)))
    }

    /// Unless `force` is set, this fails if a disk that would lose its last path is in use.
    pub fn logout(&self, session: &SysfsSession, force: bool) -> Result<(), InitiatorError> {
        let devices = Vec::from_iter(session.devices().iter().flat_map(ScsiDevice::dependent_devices));
        if !force {
            check_unused(&devices)?;
        }

        // Removing a disk does not write back the page cache. A disk that nothing holds open has no dirty pages.
        let is_open = attach::usage::of_all(&devices).into_iter().any(|usage| usage.is_some());
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let failures = if session.is_logged_in() { sync(&devices, deadline) } else { Vec::new() };
        let failure = failures.first().filter(|_| is_open && !force);

        if let Some(failure) = failure
            && Instant::now() >= deadline
        {
            return Err(busy(format!("{failure}; try again, or use --force to discard its unsynced writes")));
        }

        // Writes that have failed are gone, so keeping the session would not help.
        self.sessions.logout(session.sid)?;
        match failure {
            None => Ok(()),
            Some(failure) => Err(InitiatorError {
                kind: InitiatorErrorKind::Other,
                message: format!("logged out, but unsynced writes may be lost: {failure}"),
            }),
        }
    }

    pub fn find(&self, sid: Sid) -> Option<SysfsSession> {
        self.sessions.find(sid)
    }
}
