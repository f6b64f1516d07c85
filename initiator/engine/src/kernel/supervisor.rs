//! The daemon's thread for one kernel session. It makes the first login, runs the session's [recovery process](super::recovery), and
//! ends the session.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{NodeIncarnation, Root, lock};
use iscsi::address::TargetAddress;
use runtime::service::program::{abandon_child, wait_while};
use runtime::task;
use rustix::event::PollFlags;

use super::KernelHost;
use super::abort::{AbortError, abort};
use super::connection::{AttemptError, Connection, Interruption};
use super::record::SessionRecord;
use super::recovery::RECOVERY_COMMAND;
use super::recovery_protocol::{Assignment, MessageSocket, Report};
use super::sysfs::SysfsSession;
use super::transport::TransportError;

/// How often the thread looks for new settings.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a recovery process may take to load and lock its program before the caller stops waiting. It is generous, because an
/// outage before then can be permanent, and only the daemon's own disk can make it slow.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// What ends a supervisor.
pub enum Ending {
    /// Flushes the disks, and logs out.
    Logout(SyncSender<Result<(), TransportError>>),
    /// Fails all commands immediately.
    Abort(SyncSender<Result<(), AbortError>>),
    /// Leaves the session to the next daemon.
    Release,
}

/// What the session's owner must react to.
pub enum Notice {
    /// The target may have new LUNs, or LUNs with new sizes.
    LunsChanged(SysfsSession),
    /// The target refuses this incarnation, and the session is gone.
    Fenced(NodeIncarnation),
}

/// What a supervisor shares with other threads.
pub struct SessionState {
    pub record: Mutex<SessionRecord>,
    /// Whether the recovery process has yet to get the record's settings.
    pub has_new_settings: AtomicBool,
    pub down_reason: Mutex<Option<String>>,
    /// Why the session may not recover.
    pub recovery_problem: Mutex<Option<String>>,
    is_reading_node_record: AtomicBool,
}

impl SessionState {
    pub fn new(record: SessionRecord) -> Arc<SessionState> {
        Arc::new(SessionState {
            record: Mutex::new(record),
            has_new_settings: AtomicBool::new(false),
            down_reason: Mutex::default(),
            recovery_problem: Mutex::default(),
            is_reading_node_record: AtomicBool::new(false),
        })
    }

    /// Takes the settings from the session's node record, if it has one.
    pub fn follow_node_record(&self, host: &dyn KernelHost) {
        let connect = lock(&self.record).connect.clone();

        if let Some(node) = host.node_settings(&connect) {
            lock(&self.record).follow(node);
            self.has_new_settings.store(true, Ordering::Release);
        }
    }
}

/// A running recovery process. Dropping it kills the process.
pub struct RecoveryProcess {
    child: Option<Child>,
    socket: MessageSocket,
}

impl Drop for RecoveryProcess {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };

        // A killed process may stay in a system call, but it makes no further one.
        let _ = child.kill().and_then(|()| wait_while(&mut child, Instant::now() + EXIT_TIMEOUT, || true));
        abandon_child(child);
    }
}

pub struct Supervisor {
    pub root: Root,
    pub connection: Connection,
    /// The portal in the session's record.
    pub portal: TargetAddress,
    /// A sender also cancels the connection's wait.
    pub endings: Receiver<Ending>,
    pub state: Arc<SessionState>,
    pub host: Arc<dyn KernelHost>,
}

impl Supervisor {
    /// Makes the first login, with the record's number of attempts.
    pub fn log_in(&mut self) -> Result<(), AttemptError> {
        let mut attempts_left = self.connection.config.initial_attempts;

        loop {
            attempts_left = attempts_left.saturating_sub(1);

            match self.connection.log_in(self.connection.config.timeouts.login) {
                Err(AttemptError::Login(failure)) if failure.is_retryable() && attempts_left > 0 => {
                    self.connection.pause(LOGIN_RETRY_DELAY).ok_or(AttemptError::Canceled)?;
                }
                result => return result,
            }
        }
    }

    /// Starts the recovery process, and waits until it needs no disk any more. `relogin_reason` makes it start with a recovery.
    pub fn start_recovery(&self, relogin_reason: Option<&str>) -> io::Result<RecoveryProcess> {
        let Connection { session, config, .. } = &self.connection;
        let (socket, input) = MessageSocket::pair()?;

        socket.send(&Assignment {
            root: self.root.dir().to_owned(),
            sid: session.sid,
            host: session.host,
            redirection: (config.portal != self.portal).then(|| config.portal.to_string()),
            relogin_reason: relogin_reason.map(str::to_owned),
            settings: lock(&self.state.record).login_settings(),
        })?;

        // The daemon may run under a name that selects another command.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("plinth").arg(RECOVERY_COMMAND).stdin(input).stdout(Stdio::null());
        let process = RecoveryProcess { child: Some(command.spawn()?), socket };
        drop(command);

        // The first report stays in the socket for `run`.
        let mut fds = [rustix::event::PollFd::new(&process.socket, PollFlags::IN)];
        let timeout = START_TIMEOUT.try_into().unwrap_or_default();
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut fds, Some(&timeout)))?;
        Ok(process)
    }

    /// Handles the reports of `process` until the session is to end. Fails if the process has died.
    fn watch(&self, process: RecoveryProcess) -> io::Result<()> {
        loop {
            if self.state.has_new_settings.swap(false, Ordering::AcqRel) {
                process.socket.try_send(&lock(&self.state.record).login_settings())?;
            }

            let deadline = Instant::now() + CHECK_INTERVAL;
            match self.connection.canceler.wait_for(process.socket.as_fd(), PollFlags::IN, deadline) {
                Ok(()) => {}
                Err(Interruption::TimedOut) => continue,
                Err(Interruption::Canceled) => return Ok(()),
            }

            match process.socket.receive()? {
                Report::Gone => return Ok(()),
                Report::Fenced => {
                    drop(process);
                    self.give_up();
                    return Ok(());
                }
                report => self.handle_report(report),
            }
        }
    }

    fn handle_report(&self, report: Report) {
        let session = self.connection.session.sid;

        match report {
            Report::Ready { lock_error } => self.set_recovery_problem(lock_error.map(|error| {
                format!("its recovery process cannot lock its memory ({error}); give the daemon CAP_IPC_LOCK")
            })),
            Report::Down(reason) => {
                tracing::warn!(session, %reason, "the kernel session is down; reconnecting");
                *lock(&self.state.down_reason) = Some(reason);
            }
            Report::Refused => self.read_node_record(),
            Report::Recovered => {
                tracing::info!(session, "the kernel session has recovered");
                *lock(&self.state.down_reason) = None;
                self.rescan();
            }
            Report::LunsChanged => self.rescan(),
            Report::Warning(text) => tracing::warn!(session, "{text}"),
            Report::Fenced | Report::Gone => debug_assert!(false, "the last report is handled by `watch`"),
        }
    }

    fn set_recovery_problem(&self, problem: Option<String>) {
        let mut current = lock(&self.state.recovery_problem);

        if let Some(problem) = problem.as_ref().filter(|_| *current != problem) {
            tracing::error!(session = self.connection.session.sid, %problem, "the kernel session may not recover");
        }

        *current = problem;
    }

    fn rescan(&self) {
        if lock(&self.state.record).scans {
            self.host.notify(Notice::LunsChanged(self.connection.session.clone()));
        }
    }

    /// The record may be on the session's own disk, so this uses another thread.
    fn read_node_record(&self) {
        if self.state.is_reading_node_record.swap(true, Ordering::AcqRel) {
            return;
        }

        let state = Arc::clone(&self.state);
        let host = Arc::clone(&self.host);
        let started = task::detach("iscsi-record", move || {
            state.follow_node_record(&*host);
            state.is_reading_node_record.store(false, Ordering::Release);
        });

        if let Err(error) = started {
            tracing::warn!(%error, "cannot read the session's node record");
            self.state.is_reading_node_record.store(false, Ordering::Release);
        }
    }

    fn give_up(&self) {
        let sid = self.connection.session.sid;
        let incarnation = lock(&self.state.record).incarnation.clone();
        tracing::error!(
            session = sid,
            incarnation,
            "ending the kernel session of a fenced incarnation; users of its disks will get I/O errors"
        );

        if let Err(error) = abort(&self.connection.transport, &self.connection.session) {
            tracing::error!(session = sid, %error, "cannot remove the kernel session");
        }

        if let Some(incarnation) = incarnation.and_then(|text| text.parse().ok()) {
            self.host.notify(Notice::Fenced(incarnation));
        }
    }

    /// Keeps a recovery process running until the session is to end, and then ends it.
    pub fn run(self, mut process: io::Result<RecoveryProcess>) {
        while let Err(error) = process.and_then(|process| self.watch(process)) {
            self.set_recovery_problem(Some(format!("its recovery process has failed: {error}")));
            if self.connection.pause(RESTART_DELAY).is_none() {
                break;
            }

            // The process may have died during a login, or before it had declared an incarnation.
            process = self.start_recovery(Some("its recovery process was restarted"));
        }

        self.connection.discard_events();
        self.end();
    }

    fn end(&self) {
        let Connection { session, transport, .. } = &self.connection;
        // A caller may have stopped waiting for its reply.
        match self.endings.try_recv() {
            Ok(Ending::Logout(reply)) => {
                if session.is_logged_in()
                    && !(self.connection.remove_disks() && self.connection.log_out().is_some())
                {
                    tracing::warn!(session = session.sid, "the target did not confirm the logout");
                }
                drop(reply.send(if session.exists() {
                    transport.destroy_session(session.sid)
                } else {
                    Ok(())
                }));
            }
            Ok(Ending::Abort(reply)) => drop(reply.send(abort(transport, session))),
            Ok(Ending::Release) | Err(_) => {}
        }
    }
}
