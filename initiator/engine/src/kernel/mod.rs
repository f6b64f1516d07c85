//! The kernel data path: sessions that Plinth logs in and recovers, but whose commands `iscsi_tcp` sends.
//!
//! Their LUNs are the kernel's own SCSI devices, so I/O continues while the daemon is down. A file under /run keeps what sysfs does
//! not show, for the next daemon. Each session has a thread in the daemon ([`supervisor`]), and a process that logs in again ([`recovery`]).

mod abort;
mod connection;
mod record;
mod recovery;
mod recovery_protocol;
mod supervisor;
mod sysfs;
mod transport;
mod uevents;
mod undeclared;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{NodeIncarnation, Root, lock};
pub use record::{NodeSettings, devices_of_incarnations, is_own_session, sessions_without_daemon};
pub use recovery::{RECOVERY_COMMAND, recovery_main};
use runtime::{service, task};
pub use supervisor::Notice;
pub use sysfs::{ScsiDevice, SysfsSession, is_iscsid_running};
pub use uevents::{AddedLun, AddedLuns};
pub use undeclared::{UndeclaredSession, undeclared_sessions};

use self::connection::{AttemptError, Canceler, Connection};
use self::record::{SessionRecord, sessions_of_incarnations};
use self::supervisor::{Ending, SessionState, Supervisor};
use self::transport::{Events, Transport, TransportError};
use crate::api::{ConnectParams, InitiatorError, InitiatorErrorKind, SessionView, Sid};
use crate::event_loop::session_status::COUNTER_NAMES;
use crate::{Initiator, config};

/// How long a scan waits for the disks of the LUNs that it has found.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time for removing a session, after its logout.
const DESTROY_TIMEOUT: Duration = Duration::from_secs(10);

fn error(kind: InitiatorErrorKind, message: impl Display) -> InitiatorError {
    InitiatorError { kind, message: message.to_string() }
}

fn other_error(cause: impl Display) -> InitiatorError {
    error(InitiatorErrorKind::Other, cause)
}

/// What the kernel data path needs from its owner.
pub trait KernelHost: Send + Sync {
    /// Runs on a session's thread, and must not block.
    fn notify(&self, notice: Notice);
    /// Reads the node record of a session, if there is one.
    fn node_settings(&self, connect: &ConnectParams) -> Option<NodeSettings>;
    /// Whether a session without a node record adds new LUNs without a rescan.
    fn scans_by_default(&self) -> bool;
}

/// The outcome of [`KernelInitiator::adopt`].
#[derive(Default)]
pub struct Adoption {
    /// The sessions of an earlier incarnation, which were ended instead.
    pub ended: Vec<ConnectParams>,
    /// The sessions that were taken over from another program.
    pub foreign: Vec<ConnectParams>,
    /// A message for each session that is neither adopted nor ended.
    pub failures: Vec<String>,
}

struct ManagedSession {
    sysfs: SysfsSession,
    state: Arc<SessionState>,
    incarnation: Option<NodeIncarnation>,
    endings: SyncSender<Ending>,
    canceler: Arc<Canceler>,
    /// The system may be running from such a session, so it never joins a cluster, whose evictions would end it.
    is_adopted: bool,
}

impl ManagedSession {
    fn request_end(&self, ending: Ending) {
        // If an ending is queued already, this one's caller sees its channel close.
        if self.endings.try_send(ending).is_ok() {
            self.canceler.cancel();
        }
    }

    fn record(&self) -> SessionRecord {
        lock(&self.state.record).clone()
    }

    fn is_for(&self, other: &ConnectParams) -> bool {
        let own = self.record().connect;

        (&own.target, own.port, &own.iface, own.qualifier)
            == (&other.target, other.port, &other.iface, other.qualifier)
            && own.host.eq_ignore_ascii_case(&other.host)
    }
}

#[derive(Default)]
struct SessionTable {
    sessions: BTreeMap<Sid, ManagedSession>,
    last_ended_incarnation: Option<NodeIncarnation>,
    is_stopping: bool,
}

/// The sessions of the kernel data path.
pub struct KernelInitiator {
    root: Root,
    table: Arc<Mutex<SessionTable>>,
    /// Shares its session numbers, so that a number identifies one session.
    user_space: Initiator,
    host: Arc<dyn KernelHost>,
}

impl KernelInitiator {
    /// Manages no session until [`Self::adopt`] or [`Self::login`] is called.
    pub fn new(root: Root, user_space: &Initiator, host: Arc<dyn KernelHost>) -> KernelInitiator {
        for session in SysfsSession::all(&root) {
            user_space.last_sid.fetch_max(session.sid, Ordering::Relaxed);
        }

        KernelInitiator { root, table: Arc::default(), user_space: user_space.clone(), host }
    }

    fn open_transport(&self) -> Result<(Transport, Events), InitiatorError> {
        let handle = sysfs::transport_handle(&self.root).map_or_else(|| self.load_module(), Ok)?;

        connection::open_transport(handle)
    }

    fn load_module(&self) -> Result<u64, InitiatorError> {
        let modprobe = service::program::Program {
            path: Path::new("/sbin/modprobe"),
            arguments: &["--", "iscsi_tcp"],
            variables: &[],
            input: "",
            limit: Duration::from_secs(30),
            output_bytes_max: 1 << 16,
        };
        let reason = modprobe.run().map_or_else(|cause| cause.to_string(), |output| output.first(200));

        sysfs::transport_handle(&self.root).ok_or_else(|| {
            other_error(format!(
                "the kernel data path needs the module iscsi_tcp ({}); install it, or set node.plinth.data_path = user",
                reason.trim()
            ))
        })
    }

    /// Records a session, and returns its supervisor. [`Self::supervise`] must follow.
    fn manage(
        &self,
        table: &mut SessionTable,
        sysfs: SysfsSession,
        record: SessionRecord,
        incarnation: Option<NodeIncarnation>,
    ) -> Result<Supervisor, InitiatorError> {
        let record = SessionRecord { incarnation: incarnation.as_ref().map(ToString::to_string), ..record };
        let connection = Connection::open(&self.root, sysfs.clone(), &record.login_settings())?;
        record.write(&self.root, sysfs.sid)?;

        let (sender, endings) = sync_channel(1);
        let session = ManagedSession {
            is_adopted: sysfs.target().is_some(),
            sysfs,
            state: SessionState::new(record),
            incarnation,
            endings: sender,
            canceler: Arc::clone(&connection.canceler),
        };
        let supervisor = Supervisor {
            root: self.root.clone(),
            portal: connection.config.portal.clone(),
            connection,
            endings,
            state: Arc::clone(&session.state),
            host: Arc::clone(&self.host),
        };

        table.sessions.insert(session.sysfs.sid, session);

        Ok(supervisor)
    }

    /// Returns a function that forgets a session once its supervisor has finished.
    fn forgetter(&self, session: &SysfsSession) -> impl FnOnce() + Send + use<> {
        let table = Arc::clone(&self.table);
        let root = self.root.clone();
        let session = session.clone();

        move || {
            let mut table = lock(&table);
            table.sessions.remove(&session.sid);

            // The next daemon restores the sessions that end with this one.
            if !session.exists() && !table.is_stopping {
                SessionRecord::remove(&root, session.sid);
            }
        }
    }

    fn supervise(
        &self,
        supervisor: Supervisor,
        relogin_reason: Option<&'static str>,
    ) -> Result<(), InitiatorError> {
        let session = supervisor.connection.session.clone();
        let forget = self.forgetter(&session);

        let process = supervisor.start_recovery(relogin_reason);
        let started = task::detach("iscsi-kernel", move || {
            supervisor.run(process);
            forget();
        });
        started.map_err(other_error).inspect_err(|_| self.forgetter(&session)())
    }

    /// Takes over the sessions of the previous daemon. With `includes_foreign`, also takes those that another program has left behind.
    pub fn adopt(&self, includes_foreign: bool) -> Adoption {
        let table = lock(&self.table);
        let orphans = SessionRecord::take_orphans(&self.root, |sid| table.sessions.contains_key(&sid));
        drop(table);

        let ended =
            orphans.into_iter().filter(|record| record.incarnation.is_some()).map(|record| record.connect);
        let mut adoption = Adoption { ended: ended.collect(), ..Adoption::default() };

        for session in SysfsSession::all(&self.root) {
            if let Err(error) = self.adopt_session(&session, includes_foreign, &mut adoption) {
                let sid = session.sid;
                adoption
                    .failures
                    .push(format!("cannot adopt kernel session {sid}, so it will not recover: {error}"));
            }
        }

        adoption
    }

    fn adopt_session(
        &self,
        session: &SysfsSession,
        includes_foreign: bool,
        adoption: &mut Adoption,
    ) -> Result<(), InitiatorError> {
        let mut table = lock(&self.table);
        if table.sessions.contains_key(&session.sid) || !session.exists() {
            return Ok(());
        }

        // The previous daemon may have died during the first login, or the node may have been fenced since.
        let mut own = SessionRecord::read(&self.root, session)?;
        if let Some(record) = own.take_if(|record| session.target().is_none() || record.incarnation.is_some())
        {
            abort::abort(&self.open_transport()?.0, session).map_err(other_error)?;
            drop(table);

            self.forgetter(session)();
            tracing::warn!(
                session = session.sid,
                "ended the previous daemon's kernel session; users of its disks get I/O errors"
            );
            adoption.ended.push(record.connect);
            return Ok(());
        }

        let foreign = || {
            let mut record = SessionRecord::of_foreign(&self.root, session, self.host.scans_by_default())?;
            while table.sessions.values().any(|other| other.is_for(&record.connect)) {
                record.connect.qualifier += 1;
            }
            Some(record)
        };
        let is_foreign = own.is_none();
        let Some(record) = own.or_else(|| includes_foreign.then(foreign).flatten()) else { return Ok(()) };
        self.user_space.last_sid.fetch_max(session.sid, Ordering::Relaxed);
        if self.user_space.sessions()?.iter().any(|other| other.sid == session.sid) {
            return Err(other_error(
                "a session in user space has the same number; log that one out and in again",
            ));
        }

        // A session outside the cluster stays there, because the system may be running from it.
        let connect = record.connect.clone();
        let supervisor = self.manage(&mut table, session.clone(), record, None)?;
        drop(table);

        supervisor.state.follow_node_record(&*self.host);
        adoption.foreign.extend(is_foreign.then_some(connect));

        tracing::info!(session = session.sid, "adopted a kernel session");
        let relogin_reason =
            (!session.is_logged_in()).then_some("the connection was lost while no daemon was running");
        self.supervise(supervisor, relogin_reason)
    }

    /// Creates a session whose number no session in user space has had.
    fn create_session(
        &self,
        transport: &Transport,
        connect: &ConnectParams,
    ) -> Result<SysfsSession, TransportError> {
        let limit = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);

        loop {
            let (sid, host) = transport
                .create_session(limit(connect.limits.cmds_max), limit(connect.limits.queue_depth))?;
            if self.user_space.last_sid.fetch_max(sid, Ordering::Relaxed) < sid {
                return Ok(SysfsSession::new(&self.root, sid, host));
            }

            transport.destroy_session(sid)?;
        }
    }

    /// Logs in. The session has no LUNs until [`scan`] has run.
    pub fn login(
        &self,
        connect: &ConnectParams,
        scans: bool,
        incarnation: Option<NodeIncarnation>,
    ) -> Result<SysfsSession, InitiatorError> {
        Initiator::check_host(connect)?;
        let (transport, _) = self.open_transport()?;

        let mut table = lock(&self.table);
        if let Some((sid, _)) = table.sessions.iter().find(|(_, session)| session.is_for(connect)) {
            return Err(error(InitiatorErrorKind::SessionExists, format!("session {sid} already exists")));
        }
        if let Some((own, last)) = incarnation.as_ref().zip(table.last_ended_incarnation.as_ref())
            && own.is_covered_by(last)
        {
            return Err(error(
                InitiatorErrorKind::FatalLogin,
                format!("cannot log in as incarnation {own}, which has ended"),
            ));
        }

        // Its multipath device would resume with the new session's disks.
        if let Some(SysfsSession { sid, .. }) =
            sessions_of_incarnations(&self.root).find(|session| !table.sessions.contains_key(&session.sid))
        {
            return Err(error(
                InitiatorErrorKind::Busy,
                format!("session {sid} of an earlier incarnation has not ended yet"),
            ));
        }

        let session = self.create_session(&transport, connect).map_err(other_error)?;
        let record = SessionRecord {
            connect: connect.clone(),
            isid: config::isid(connect, &self.user_space.host_id).0,
            scans,
            incarnation: None,
            inode: session.inode(),
        };
        let supervisor = self.manage(&mut table, session.clone(), record, incarnation);
        drop(table);

        let result = supervisor.and_then(|mut supervisor| match supervisor.log_in() {
            Ok(()) => self.supervise(supervisor, None),
            Err(AttemptError::Login(failure)) => {
                Err(crate::event_loop::sessions::login_error(&failure, true))
            }
            Err(cause) => Err(other_error(cause)),
        });
        if result.is_err() {
            transport.destroy_session(session.sid).map_err(other_error)?;
            self.forgetter(&session)();
        }

        result.map(|()| session)
    }

    /// The session with this number.
    pub fn find(&self, sid: Sid) -> Option<SysfsSession> {
        lock(&self.table).sessions.get(&sid).map(|session| session.sysfs.clone())
    }

    /// The targets of all sessions, including those that are still logging in.
    pub fn targets(&self) -> Vec<String> {
        lock(&self.table).sessions.values().filter_map(|session| session.record().connect.target).collect()
    }

    /// Flushes and removes a session's disks, and logs out.
    pub fn logout(&self, sid: Sid) -> Result<(), InitiatorError> {
        let (reply, result) = sync_channel(1);
        let table = lock(&self.table);
        let session = table.sessions.get(&sid);
        let session = session
            .ok_or_else(|| error(InitiatorErrorKind::NoSession, format!("session {sid} does not exist")))?;
        let timeout =
            2 * Duration::from_secs(session.record().connect.limits.logout_timeout.into()) + DESTROY_TIMEOUT;

        session.request_end(Ending::Logout(reply));
        drop(table);

        let result = result.recv_timeout(timeout);
        let result = result
            .map_err(|_| error(InitiatorErrorKind::Logout, format!("session {sid} is still ending")))?;
        result.map_err(|cause| error(InitiatorErrorKind::Logout, cause))?;

        // A login that follows must not find the session.
        lock(&self.table).sessions.remove(&sid);
        Ok(())
    }

    /// Makes the sessions that this daemon created without an incarnation log in again as `incarnation`. Does not wait for the logins.
    pub fn declare_incarnation(&self, incarnation: &NodeIncarnation) -> Result<(), InitiatorError> {
        // No login would follow, so the sessions must still count as unfenceable.
        if sysfs::is_iscsid_running(&self.root) {
            return Ok(());
        }

        let mut table = lock(&self.table);
        for (&sid, session) in &mut table.sessions {
            if session.incarnation.is_some() || session.is_adopted {
                continue;
            }

            // The record comes first, so that the next daemon does not adopt a session that may have been fenced.
            let record = SessionRecord { incarnation: Some(incarnation.to_string()), ..session.record() };
            record.write(&self.root, sid)?;

            lock(&session.state.record).incarnation = record.incarnation;
            session.incarnation = Some(incarnation.clone());
            session.state.has_new_settings.store(true, Ordering::Release);
        }

        Ok(())
    }

    /// Fails the commands of all incarnations up to `last`, and removes their sessions. Returns whether they are gone.
    pub fn end_incarnations(&self, last: &NodeIncarnation) -> bool {
        // This repeats an abort that has failed.
        self.adopt(false);
        self.abort_incarnations(last)
    }

    fn abort_incarnations(&self, last: &NodeIncarnation) -> bool {
        let mut table = lock(&self.table);
        table.last_ended_incarnation = Some(last.clone());

        let mut ending = Vec::new();
        for session in table.sessions.values() {
            if session.incarnation.as_ref().is_some_and(|own| own.is_covered_by(last)) {
                let (reply, result) = sync_channel(1);
                session.request_end(Ending::Abort(reply));
                ending.push((session.sysfs.clone(), result));
            }
        }
        drop(table);

        for (session, result) in ending {
            if let Ok(Err(error)) = result.recv_timeout(DESTROY_TIMEOUT) {
                tracing::error!(session = session.sid, %error, "cannot end the kernel session");
            }
        }

        let table = lock(&self.table);
        let incarnation = |session: SysfsSession| table.sessions.get(&session.sid)?.incarnation.as_ref();
        sessions_of_incarnations(&self.root)
            .all(|session| incarnation(session).is_some_and(|own| !own.is_covered_by(last)))
    }

    /// The status of the sessions that have been logged in.
    pub fn sessions(&self) -> Vec<SessionView> {
        let snapshot = |session: &ManagedSession| {
            (session.sysfs.clone(), session.record(), lock(&session.state.down_reason).clone())
        };
        let sessions = Vec::from_iter(lock(&self.table).sessions.values().map(snapshot));

        let views = sessions.into_iter().filter(|(sysfs, ..)| sysfs.target().is_some());
        views
            .map(|(sysfs, record, down_reason)| SessionView {
                down_reason,
                ..record.view(&self.root, &sysfs)
            })
            .collect()
    }

    /// Describes the sessions that may not recover from an outage.
    pub fn recovery_problems(&self) -> Vec<String> {
        let describe = |(sid, session): (&Sid, &ManagedSession)| {
            let problem = lock(&session.state.recovery_problem).clone()?;
            Some(format!("kernel session {sid} may not recover from an outage: {problem}"))
        };

        lock(&self.table).sessions.iter().filter_map(describe).collect()
    }

    /// Makes all sessions use their node records' current settings from now on.
    pub fn follow_node_records(&self) {
        let states =
            Vec::from_iter(lock(&self.table).sessions.values().map(|session| Arc::clone(&session.state)));

        for state in states {
            state.follow_node_record(&*self.host);
        }
    }

    /// Ends the sessions of a cluster node, because a node that has left is not fenced. Leaves the others to the next daemon.
    pub fn stop(&self) {
        let mut table = lock(&self.table);
        table.is_stopping = true;
        for session in table.sessions.values().filter(|session| session.incarnation.is_none()) {
            session.request_end(Ending::Release);
        }
        let last = table.sessions.values().find_map(|session| session.incarnation.clone());
        drop(table);

        if last.is_some_and(|last| !self.abort_incarnations(&last)) {
            tracing::error!(
                "a kernel session of this cluster node is still there, and its disks can be written"
            );
        }
    }
}

/// A kernel session's counters. They come from the kernel and not from the daemon, because the request can wait for other sessions.
pub fn statistics(root: &Root, sid: Sid) -> Result<Vec<(String, u64)>, InitiatorError> {
    let handle =
        sysfs::transport_handle(root).ok_or_else(|| other_error("cannot read the handle of iscsi_tcp"))?;
    let counters = transport::statistics(handle, sid)
        .map_err(|cause| other_error(format!("cannot read the statistics of session {sid}: {cause}")))?;

    Ok(COUNTER_NAMES.map(str::to_owned).into_iter().zip(counters).collect())
}

/// Adds a session's new LUNs, and waits for their disks. `admit` can reject a LUN, which is then removed. Returns its reasons.
pub fn scan(
    session: &SysfsSession,
    admit: impl Fn(&ScsiDevice) -> Result<(), String>,
) -> Result<Vec<String>, InitiatorError> {
    let failure = |cause| other_error(format!("cannot scan session {}: {cause}", session.sid));
    let known = Vec::from_iter(session.devices().iter().map(|device| device.lun));
    session.scan().map_err(failure)?;

    let mut rejections = Vec::new();
    for device in session.devices().iter().filter(|device| !known.contains(&device.lun)) {
        if let Err(reason) = admit(device) {
            device.remove().map_err(failure)?;
            rejections.push(reason);
        }
    }

    let deadline = Instant::now() + DISK_TIMEOUT;
    while session.devices().iter().any(ScsiDevice::awaits_disk) && Instant::now() < deadline {
        std::thread::sleep(DISK_POLL_INTERVAL);
    }

    Ok(rejections)
}
