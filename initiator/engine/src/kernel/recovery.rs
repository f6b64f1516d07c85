//! The process that keeps one kernel session logged in.
//!
//! ```text
//!   up ──connection lost, or the target asks──▶ recovering ─▶ up
//!    └──────────── destroyed, or fenced ────────────┴─▶ exit
//! ```
//!
//! The host's root file system or swap space may be on the session's disks. The process therefore locks its memory, reads only /proc
//! and /sys, and never waits for the daemon. It is not a thread of the daemon, because that would lock the daemon's buffers too.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock};
use initiator_core::session::LoginFailure;
use iscsi::address::TargetAddress;
use iscsi::pdu::{AsyncEvent, ResponsePdu};
use runtime::task;
use rustix::mm::MlockAllFlags;

use super::connection::{AttemptError, Connection, Interruption};
use super::recovery_protocol::{Assignment, LoginSettings, MessageSocket, Report};
use super::sysfs::{self, SysfsSession};
use super::transport::Event;
use crate::api::ConnectParams;

/// The subcommand that runs the process.
pub const RECOVERY_COMMAND: &str = "iscsi-recovery";

/// How often sysfs is read, in case an event was lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// During a failover, the first SYN may go to the address's previous host. The timeout doubles from this value.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(250);
/// The longest pause that a target can demand.
const TIME2WAIT_MAX: Duration = Duration::from_secs(20);

/// Why a session has left the full feature phase.
struct Outage {
    reason: String,
    pause: Duration,
}

fn describe_connection_error(code: u32) -> String {
    match code {
        1015 | 1016 => "a digest was wrong".to_owned(),
        1020 => "the target closed the connection".to_owned(),
        1021 => "a command timed out, and the target did not answer a reset".to_owned(),
        1022 => "the target did not answer a ping".to_owned(),
        _ => format!("the kernel reported connection error {code}"),
    }
}

/// Whether sense data says REPORTED LUNS DATA HAS CHANGED. It follows its length.
fn announces_luns(data: &[u8]) -> bool {
    let code_offset = if data.get(2).is_some_and(|format| format & 0x7f >= 0x72) { 4 } else { 14 };

    data.get(code_offset..code_offset + 2) == Some(&[0x3f, 0x0e])
}

struct Recovery {
    root: Root,
    connection: Connection,
    daemon: Arc<MessageSocket>,
    /// The daemon's latest settings.
    settings: Arc<Mutex<LoginSettings>>,
    /// The incarnation of the latest login.
    incarnation: Option<String>,
    down_reason: Option<String>,
}

/// Runs the process, and returns its exit code. Its standard input is the socket to the daemon.
pub fn recovery_main(_: &[OsString]) -> i32 {
    let Err(error) = serve_daemon() else { return 0 };

    // If the message cannot be written, the exit code is enough.
    let _ = writeln!(io::stderr(), "{RECOVERY_COMMAND}: internal command of the node daemon: {error}");
    2
}

fn serve_daemon() -> io::Result<()> {
    let daemon = Arc::new(MessageSocket(io::stdin().as_fd().try_clone_to_owned()?));
    let Assignment { root, sid, host, redirection, relogin_reason, settings } = daemon.receive()?;

    let root = Root::new(root);
    let mut connection =
        Connection::open(&root, SysfsSession::new(&root, sid, host), &settings).map_err(io::Error::other)?;
    if let Some(portal) = redirection {
        connection.config.portal = TargetAddress::parse(&portal).map_err(io::Error::other)?;
    }

    let incarnation = settings.incarnation.clone();
    let settings = Arc::new(Mutex::new(settings));
    follow_daemon(Arc::clone(&daemon), Arc::clone(&settings))?;

    // This loads the resolver's libraries, and leaves an address for a time when the resolver cannot work.
    connection.resolve_portal();
    let lock_error = protect_process().err().map(|error| error.to_string());
    daemon.send(&Report::Ready { lock_error })?;

    let mut recovery = Recovery { root, connection, daemon, settings, incarnation, down_reason: None };
    let end = recovery.run(relogin_reason);
    recovery.daemon.send(&end)
}

/// Receives new settings, and exits with the daemon, because the next daemon starts its own process.
fn follow_daemon(daemon: Arc<MessageSocket>, settings: Arc<Mutex<LoginSettings>>) -> io::Result<()> {
    task::detach("daemon", move || {
        while let Ok(new) = daemon.receive() {
            *lock(&settings) = new;
        }

        std::process::exit(0);
    })
}

fn protect_process() -> io::Result<()> {
    // These need CAP_SYS_RESOURCE, which a container may lack. They matter only when the host has run out of memory.
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let _ = rustix::process::configure_io_flusher_behavior(true);

    Ok(rustix::mm::mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE)?)
}

impl Recovery {
    /// Keeps the session logged in, and returns the last report. `relogin_reason` makes it start with a recovery.
    fn run(&mut self, relogin_reason: Option<String>) -> Report {
        let mut first = relogin_reason.map(|reason| Outage { reason, pause: Duration::ZERO });

        while let Some(outage) = first.take().or_else(|| self.await_outage()) {
            if let Err(end) = self.recover(outage) {
                return end;
            }

            self.down_reason = None;
            self.bring_disks_online();
        }

        Report::Gone
    }

    fn report(&self, report: &Report) {
        // The daemon is stuck or gone, and the recovery must continue without it.
        let _ = self.daemon.try_send(report);
    }

    /// Returns `None` if the session is gone.
    fn await_outage(&self) -> Option<Outage> {
        let session = &self.connection.session;
        let lost = |reason: String| Some(Outage { reason, pause: Duration::ZERO });

        loop {
            if lock(&self.settings).incarnation != self.incarnation {
                return lost("this node has joined a cluster".to_owned());
            }

            let (header, data) = match self.connection.next_event(Instant::now() + CHECK_INTERVAL) {
                Ok(Event::Pdu(header, data)) => (header, data),
                Ok(Event::ConnectionError(code)) => return lost(describe_connection_error(code)),
                Ok(Event::Destroyed) | Err(Interruption::Canceled) => return None,
                Ok(Event::Unbound) | Err(Interruption::TimedOut) if session.is_logged_in() => continue,
                Ok(Event::Unbound) | Err(Interruption::TimedOut) => {
                    return lost("the connection was lost".to_owned());
                }
            };

            let Ok(ResponsePdu::Async(message)) = ResponsePdu::parse(&header) else { continue };
            let (reason, pause) = match message.event {
                AsyncEvent::Scsi if announces_luns(&data) => {
                    self.report(&Report::LunsChanged);
                    continue;
                }
                AsyncEvent::Scsi
                | AsyncEvent::TasksTerminated
                | AsyncEvent::Vendor
                | AsyncEvent::Other(_) => continue,
                // A new login also answers a request to negotiate.
                AsyncEvent::LogoutRequest | AsyncEvent::NegotiationRequest => {
                    ("logged out at the target's request", self.connection.log_out().unwrap_or_default())
                }
                AsyncEvent::ConnectionDrop | AsyncEvent::SessionDrop => {
                    ("the target dropped the session", Duration::from_secs(message.parameter2.into()))
                }
            };

            return Some(Outage { reason: reason.to_owned(), pause: pause.min(TIME2WAIT_MAX) });
        }
    }

    fn set_down_reason(&mut self, reason: String) {
        if self.down_reason.as_ref() != Some(&reason) {
            self.report(&Report::Down(reason.clone()));
            self.down_reason = Some(reason);
        }
    }

    /// Logs in again, for as long as it takes. Fails with the last report if the session cannot continue.
    fn recover(&mut self, outage: Outage) -> Result<(), Report> {
        let mut delay = RETRY_DELAY_MIN;
        let mut connect_timeout = CONNECT_TIMEOUT_MIN;
        let mut uses_last_accounts = false;
        self.set_down_reason(outage.reason);
        self.connection.pause(outage.pause);

        while self.connection.session.exists() {
            // iscsid takes over every session when it starts.
            if sysfs::is_iscsid_running(&self.root) {
                self.set_down_reason(
                    "open-iscsi's iscsid is running, so Plinth leaves the recovery to it".to_owned(),
                );
                self.connection.pause(RETRY_DELAY_MAX);

                if self.connection.session.is_logged_in() {
                    return Ok(());
                }

                continue;
            }

            self.apply_settings(uses_last_accounts);
            match self.connection.log_in(connect_timeout) {
                Ok(()) => return Ok(()),
                Err(AttemptError::Login(LoginFailure::Fenced(_))) => return Err(Report::Fenced),
                Err(error) => {
                    // The record's secret may be older or newer than the target's, so both secrets are tried in turn.
                    if matches!(&error, AttemptError::Login(failure) if !failure.is_retryable()) {
                        uses_last_accounts = !uses_last_accounts;
                        self.report(&Report::Refused);
                    }

                    self.set_down_reason(error.to_string());
                }
            }

            self.connection.pause(delay);
            delay = RETRY_DELAY_MAX.min(delay + delay / 4);
            connect_timeout = self.connection.config.timeouts.login.min(2 * connect_timeout);
        }

        Err(Report::Gone)
    }

    /// Prepares the next login. With `uses_last_accounts`, it authenticates like the last successful one.
    fn apply_settings(&mut self, uses_last_accounts: bool) {
        let mut settings = lock(&self.settings).clone();
        if uses_last_accounts && let (account @ Some(_), target_account) = self.connection.session.accounts()
        {
            settings.connect = ConnectParams { account, target_account, ..settings.connect };
        }

        match self.connection.configure(&settings) {
            Ok(()) => self.incarnation = settings.incarnation,
            Err(error) => self.report(&Report::Warning(format!("keeping the previous settings: {error}"))),
        }
    }

    /// Reports the recovery, and brings the disks online. A write to a device's state can wait for its commands, so this uses another thread.
    fn bring_disks_online(&self) {
        let session = self.connection.session.clone();
        let daemon = Arc::clone(&self.daemon);
        self.report(&Report::Recovered);

        let started = task::detach("iscsi-online", move || {
            for error in session.devices().iter().filter_map(|device| device.bring_online().err()) {
                let _ = daemon.try_send(&Report::Warning(format!("cannot bring a disk online: {error}")));
            }
        });

        if let Err(error) = started {
            self.report(&Report::Warning(format!("cannot bring the disks online: {error}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_luns_are_recognized_in_both_sense_formats() {
        let fixed = |code: u8| [0, 18, 0x70, 0, 6, 0, 0, 0, 0, 10, 0, 0, 0, 0, code, 0x0e, 0, 0, 0, 0];

        assert!(announces_luns(&fixed(0x3f)) && announces_luns(&[0, 8, 0x72, 6, 0x3f, 0x0e, 0, 0, 0, 0]));
        assert!(!announces_luns(&fixed(0x2a)) && !announces_luns(&[]));
    }
}
