//! The sessions of the initiator that this host uses: open-iscsi's or Plinth's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use initiator_core::records::value::{DataPath, Startup};
use initiator_core::records::{InitiatorName, NodeRecord};
use initiator_engine::api::{ConnectParams, InitiatorErrorKind, SessionView, Sid};
use initiator_engine::kernel::SysfsSession;
use initiator_engine::local::db::Database;
use initiator_engine::local::operations::{
    KernelLogin, ListDisks, ListSessions, Login, NO_ENGINE, Rescan, RescanRequest, error_kind_of,
};
use initiator_engine::local::session_params;
use initiator_engine::local::startup::LoginParams;
use initiator_engine::manager::enabled_login_unit;
use runtime::control::CallError;
use runtime::control::Reload;

use super::programs::{self, Programs};
use super::records::{Portal, is_same_path};
use crate::adm::daemon_client::login_reply_timeout;

/// How long a session may take to recover, and the kernel to create its disks.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// The units that log in at boot, on Debian and on Red Hat or SUSE.
const LOGIN_UNITS: [&str; 2] = ["open-iscsi.service", "iscsi.service"];

pub struct HostInitiator {
    root: Root,
    /// open-iscsi's program, or `None` for Plinth's initiator.
    iscsiadm: Option<PathBuf>,
}

/// Fails if open-iscsi has a session, or would log in at boot.
pub fn check_open_iscsi_is_unused(root: &Root) -> Result<()> {
    let own = tool::query::<ListSessions>(root).unwrap_or_default();
    let own_in_kernel = own.iter().filter(|session| session.kernel_host.is_some()).count();
    let has_sessions = SysfsSession::all(root).len() > own_in_kernel;

    let records = Database::new(root).nodes(None)?.readable;
    let has_logins = enabled_login_unit(root).is_some()
        && records
            .iter()
            .any(|stored| stored.node.starts(Startup::Automatic) || stored.node.starts(Startup::OnBoot));

    ensure!(
        !has_sessions && !has_logins,
        "this host uses open-iscsi; switch it to Plinth's initiator first, as \"Migrate from open-iscsi\" in the manual describes"
    );
    Ok(())
}

impl HostInitiator {
    /// Selects open-iscsi if it is installed, unless Plinth's initiator has a session.
    pub fn detect(root: &Root, programs: &Programs) -> Result<HostInitiator> {
        let iscsiadm = match (programs.stock("iscsiadm"), tool::query::<ListSessions>(root)) {
            (_, Ok(sessions)) if !sessions.is_empty() => None,
            (Some(iscsiadm), _) => Some(iscsiadm),
            (None, Err(CallError::NoDaemon { source, .. })) => bail!(
                "found no iSCSI initiator: open-iscsi is not installed, and plinthd is not reachable ({source}); as \
                 root, run `systemctl enable --now plinthd`, and repeat the command"
            ),
            (None, _) => None,
        };

        Ok(HostInitiator { root: root.clone(), iscsiadm })
    }

    /// Selects Plinth's initiator. It makes no automatic logins while open-iscsi's login unit is enabled, so that is disabled.
    pub fn own(root: &Root, programs: &Programs) -> Result<HostInitiator> {
        check_open_iscsi_is_unused(root)?;

        if let Some((unit, systemctl)) = enabled_login_unit(root).zip(programs.systemctl()) {
            programs::run(&systemctl, &["disable", unit])?;
        }
        Ok(HostInitiator { root: root.clone(), iscsiadm: None })
    }

    pub fn name(&self) -> &'static str {
        if self.iscsiadm.is_some() { "open-iscsi" } else { "plinth" }
    }

    /// Whether each session of the record has disks of its own, which multipathd has to join.
    pub fn uses_kernel(&self, record: &NodeRecord) -> bool {
        self.iscsiadm.is_some() || record.plinth.data_path == DataPath::Kernel
    }

    pub fn sessions(&self) -> Result<Vec<SessionView>> {
        if self.iscsiadm.is_some() {
            let view =
                |session: SysfsSession| Some(session.view(&self.root, session.connect_params(&self.root)?));
            return Ok(SysfsSession::all(&self.root).into_iter().filter_map(view).collect());
        }

        match tool::query::<ListSessions>(&self.root) {
            Err(CallError::Refused(failure)) if failure.kind == NO_ENGINE => Ok(Vec::new()),
            reply => Ok(reply?),
        }
    }

    /// Starts the initiator, now and at boot. Returns what keeps it from logging in at boot.
    pub fn enable(&self, programs: &Programs) -> Result<Option<String>> {
        let systemctl = programs.systemctl();
        let enable =
            |unit: &str| systemctl.as_ref().map_or(Ok(()), |path| programs::run(path, &["enable", unit]));

        if self.iscsiadm.is_some() {
            let [debian, red_hat] = LOGIN_UNITS;
            let enabled = enable(debian).or_else(|_| enable(red_hat));
            return Ok(enabled.err().map(|error| format!("the host will not log in at boot: {error:#}")));
        }

        if tool::query::<ListSessions>(&self.root).is_err() {
            tool::request::<Reload>(&self.root, &(), SESSION_TIMEOUT)?;
        }

        let enabled = match enabled_login_unit(&self.root) {
            Some(unit) => Err(anyhow::anyhow!("plinthd leaves that to {unit}, which is enabled; disable it")),
            None => enable("plinthd.service"),
        };
        Ok(enabled.err().map(|error| format!("plinthd will not log in at boot: {error:#}")))
    }

    /// Gives the record a session that has its current secret, and scans it for new disks and sizes.
    pub fn establish(&self, record: &NodeRecord, names: &InitiatorName) -> Result<()> {
        let connect = session_params::session(record, names, 0)?;

        match &self.iscsiadm {
            Some(iscsiadm) => self.establish_with_open_iscsi(iscsiadm, record, &connect),
            None => self.establish_with_plinth(record, connect),
        }
    }

    fn session_of(&self, record: &NodeRecord) -> Result<Option<SessionView>> {
        Ok(self.sessions()?.into_iter().find(|session| is_same_path(record, session)))
    }

    fn wait_for_login(&self, record: &NodeRecord) -> Result<Sid> {
        let session = tool::wait_for(Some(SESSION_TIMEOUT), || {
            anyhow::Ok(self.session_of(record)?.filter(SessionView::is_logged_in))
        })?;

        Ok(session.context("the session is not logged in; see `iscsiadm -m session -P 1`")?.sid)
    }

    fn establish_with_plinth(&self, record: &NodeRecord, connect: ConnectParams) -> Result<()> {
        let timeout = login_reply_timeout(&connect);
        let rescan = |sid| tool::request::<Rescan>(&self.root, &RescanRequest { sid }, timeout);

        if let Some(session) = self.session_of(record)? {
            // A rescan also makes the session read its secret again, even if it fails.
            if rescan(session.sid).is_ok() && session.is_logged_in() {
                return Ok(());
            }
        } else {
            let login = LoginParams::of(record, connect);
            let send = if login.uses_kernel { tool::request::<KernelLogin> } else { tool::request::<Login> };

            match send(&self.root, &login, timeout) {
                Ok(reply) => ensure!(reply.problems.is_empty(), "{}", reply.problems.join("; ")),
                // The daemon's automatic login was faster.
                Err(CallError::Refused(failure))
                    if error_kind_of(&failure) == Some(InitiatorErrorKind::SessionExists) => {}
                Err(error) => return Err(error.into()),
            }
        }

        rescan(self.wait_for_login(record)?)?;
        Ok(())
    }

    fn establish_with_open_iscsi(
        &self,
        iscsiadm: &Path,
        record: &NodeRecord,
        connect: &ConnectParams,
    ) -> Result<()> {
        let account = |connect: &ConnectParams| connect.account.clone().map(|chap| (chap.user, chap.secret));
        let mut session = self.session_of(record)?;

        // iscsid keeps a session's secret until the logout, even across its own restart.
        if let Some(outdated) = session.take_if(|session| account(&session.connect) != account(connect)) {
            self.check_logout_interrupts_nothing(outdated.sid)?;
            programs::run(iscsiadm, &["-m", "session", "-r", &outdated.sid.to_string(), "--logout"])?;
        }

        if session.is_none() {
            let portal = Portal::of(record).to_string();
            programs::run(
                iscsiadm,
                &["-m", "node", "-T", &record.name, "-p", &portal, "-I", &record.iface.name, "--login"],
            )?;
        }

        let sid = self.wait_for_login(record)?;
        programs::run(iscsiadm, &["-m", "session", "-r", &sid.to_string(), "--rescan"])?;

        let has_disks = || !self.kernel_devices(sid).iter().any(|device| device.awaits_disk());
        ensure!(
            tool::wait_until(Some(SESSION_TIMEOUT), || anyhow::Ok(has_disks()))?,
            "a LUN has got no disk"
        );
        Ok(())
    }

    fn kernel_devices(&self, sid: Sid) -> Vec<initiator_engine::kernel::ScsiDevice> {
        let sessions = SysfsSession::all(&self.root);
        sessions.iter().filter(|session| session.sid == sid).flat_map(SysfsSession::devices).collect()
    }

    /// A logout removes the session's disks. A multipath device outlives that, and queues its I/O.
    fn check_logout_interrupts_nothing(&self, sid: Sid) -> Result<()> {
        for device in self.kernel_devices(sid).iter().filter(|device| device.multipath_name().is_none()) {
            let Some(disk) = device.disk() else { continue };
            let flags = rustix::fs::OFlags::EXCL | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
            let opened =
                rustix::fs::open(self.root.join("/dev").join(&disk), flags, rustix::fs::Mode::empty());

            ensure!(
                opened.err() != Some(rustix::io::Errno::BUSY),
                "the session still has the old secret, and a new login would remove /dev/{disk}, which is in use; unmount \
                 it, and repeat the command"
            );
        }
        Ok(())
    }

    /// The WWID of each LUN, by session and number.
    pub fn wwids(&self, sessions: &[SessionView]) -> Result<BTreeMap<(Sid, u32), String>> {
        let mut wwids = BTreeMap::new();

        for session in sessions.iter().filter(|session| session.kernel_host.is_some()) {
            let devices = self.kernel_devices(session.sid);
            wwids.extend(
                devices.iter().filter_map(|device| Some(((session.sid, device.lun), device.wwid()?))),
            );
        }

        if sessions.iter().any(|session| session.kernel_host.is_none()) {
            for disk in tool::query::<ListDisks>(&self.root)? {
                wwids.extend(disk.paths.iter().map(|path| ((path.sid, path.lun), disk.wwid.clone())));
            }
        }
        Ok(wwids)
    }
}
