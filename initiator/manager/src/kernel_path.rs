//! The rules of the kernel data path: it never competes with iscsid, and never gives a LUN a second kind of block device.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attach::usage::DeviceUsage;
use base::Root;
use initiator_engine::Initiator;
use initiator_engine::api::{InitiatorError, InitiatorErrorKind, Sid};
use initiator_engine::kernel::{self, Adoption, KernelInitiator, Notice, ScsiDevice, SysfsSession};
use initiator_local::operations::LoginReply;
use initiator_local::startup::{LoginParams, prefers_kernel};
use service::program::Program;

use crate::node::NodeServices;
use crate::open_iscsi;

const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The kernel's sessions, and what they must not collide with.
pub struct KernelPath {
    pub sessions: KernelInitiator,
    user_space: Initiator,
    services: Arc<dyn NodeServices>,
    root: Root,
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

fn sync(devices: &[PathBuf], deadline: Instant) {
    for path in devices {
        if let Err(error) = attach::Attacher::sync(path, deadline.saturating_duration_since(Instant::now())) {
            tracing::error!(path = %path.display(), %error, "cannot sync the block device; unsynced writes may be lost");
        }
    }
}

fn is_host_shutting_down() -> bool {
    let systemctl = Program {
        path: Path::new("systemctl"),
        arguments: &["is-system-running"],
        variables: &[],
        input: "",
        limit: Duration::from_secs(5),
        output_bytes_max: 1 << 10,
    };

    systemctl.run().is_ok_and(|output| output.last(100).trim() == "stopping")
}

/// Adds a session's new LUNs, except those that another target already provides in user space. Returns a message for each of those.
fn scan(session: &SysfsSession, user_space: &Initiator) -> Result<Vec<String>, InitiatorError> {
    kernel::scan(session, |device| {
        // Each path makes its disk known before it looks at the other's, so two concurrent logins cannot both miss.
        let disks = user_space.disks().map_err(|error| error.message)?;
        let wwid = device.wwid();

        match disks.iter().find(|disk| Some(&disk.wwid) == wwid.as_ref()) {
            None => Ok(()),
            Some(disk) => Err(format!(
                "LUN {} was left out, because it is already {} in user space; use one data path for all of a disk's targets",
                device.lun, disk.device
            )),
        }
    })
}

fn scan_in_background(session: SysfsSession, user_space: Initiator) {
    let started = task::detach("iscsi-scan", move || {
        for problem in scan(&session, &user_space).unwrap_or_else(|error| vec![error.message]) {
            tracing::error!(session = session.sid, "{problem}");
        }
    });

    if let Err(error) = started {
        tracing::error!(%error, "cannot scan for new LUNs; run `iscsiadm -m session --rescan`");
    }
}

/// The kernel's block device for the LUN with this WWID, whichever program has logged in.
pub fn kernel_disk(root: &Root, wwid: &str) -> Option<String> {
    let mut devices = SysfsSession::all(root).into_iter().flat_map(|session| session.devices());

    devices.find(|device| device.wwid().as_deref() == Some(wwid))?.disk()
}

impl KernelPath {
    pub fn new(root: Root, user_space: Initiator, services: Arc<dyn NodeServices>) -> KernelPath {
        let engine = user_space.clone();
        let membership = Arc::clone(&services);
        let sessions = KernelInitiator::new(root.clone(), &user_space, move |notice| match notice {
            Notice::LunsChanged(session) => scan_in_background(session, engine.clone()),
            Notice::Fenced(incarnation) => membership.report_fenced(&incarnation),
        });

        KernelPath { sessions, user_space, services, root }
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

    /// Takes over the previous daemon's sessions, and on a host that has chosen this path, those of the initramfs.
    pub fn adopt_at_start(&self) -> Adoption {
        self.sessions.adopt(prefers_kernel(&self.root) && self.competitor().is_none())
    }

    /// Syncs and ends the sessions of a cluster node. If the host is shutting down, also logs out of the unused ones while the
    /// network is still up. Leaves the rest to the next daemon.
    pub fn stop(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let sessions = Vec::from_iter(self.sessions.sessions().iter().filter_map(|view| self.find(view.sid)));

        if !sessions.is_empty() && is_host_shutting_down() {
            for session in sessions.iter().take_while(|_| Instant::now() < deadline) {
                if let Err(error) = self.logout(session, false) {
                    tracing::info!(session = session.sid, %error, "leaving the kernel session logged in");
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

        let mut problems = Vec::new();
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
                    "LUN {} of session {1} is offline; run `iscsiadm -m session -r {1} --rescan`",
                    lun.lun, session.sid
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
                "session {0} reaches {target} in user space, and a second block device could corrupt its disks; \
                 first run `iscsiadm -m session -r {0} --logout`",
                other.sid
            )));
        }

        // The initramfs may have made this very session.
        let mut problems = self.sessions.adopt(true).failures;
        let session = self.sessions.login(&login.connect, login.scan, self.services.incarnation()?)?;
        if login.scan {
            problems.extend(scan(&session, &self.user_space).unwrap_or_else(|error| vec![error.message]));
        }

        Ok(LoginReply { sid: session.sid, attached: Vec::new(), problems })
    }

    /// Adds new LUNs, and reads the sizes of the others.
    pub fn rescan(&self, session: &SysfsSession) -> Result<(), InitiatorError> {
        let sid = session.sid;
        let failure = |kind, message| InitiatorError { kind, message };
        if !session.is_logged_in() {
            return Err(failure(InitiatorErrorKind::Transport, format!("session {sid} is not logged in")));
        }

        for device in session.devices() {
            device.bring_online().and_then(|()| device.refresh()).map_err(|error| {
                failure(
                    InitiatorErrorKind::Other,
                    format!("cannot rescan LUN {} of session {sid}: {error}", device.lun),
                )
            })?;
        }

        scan(session, &self.user_space)?.into_iter().next().map_or(Ok(()), |rejection| Err(busy(rejection)))
    }

    /// Unless `force` is set, this fails if a disk that would lose its last path is in use.
    pub fn logout(&self, session: &SysfsSession, force: bool) -> Result<(), InitiatorError> {
        let devices = Vec::from_iter(session.devices().iter().flat_map(ScsiDevice::dependent_devices));
        if !force {
            check_unused(&devices)?;
        }

        // Removing a disk does not write back the page cache.
        if session.is_logged_in() {
            sync(&devices, Instant::now() + SYNC_TIMEOUT);
        }

        self.sessions.logout(session.sid)
    }

    pub fn find(&self, sid: Sid) -> Option<SysfsSession> {
        self.sessions.find(sid)
    }
}
