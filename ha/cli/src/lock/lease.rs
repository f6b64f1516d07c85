//! Ties a locked command to the node's lease, because a storage fence does not stop the command.
//!
//! The command is terminated [`LOCK_LEASE_TOLERANCE`] after the lease has expired, whether or not the daemon responds. The next holder
//! waits until that has happened. A guard process repeats the check, in case `plinth lock` is stopped or has exited.

use std::ffi::OsString;
use std::io::{self, PipeReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use base::Root;
use ha_engine::locks::process_tree::ProcessTree;
use ha_engine::services::operations::GetLease;
use ha_services::manager::api::{LOCK_LEASE_TOLERANCE, LeaseStatus};
use runtime::control::{CallError, Failure};
use runtime::task;
use rustix::event::{PollFd, PollFlags, poll};
use tool::SHORT_REQUEST_TIMEOUT;

/// The internal command that runs the guard. Its standard input is the read end of the command's pipe.
pub const GUARD_COMMAND: &str = "lock-guard";

/// The shortest and the longest interval between two queries.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// How long the guard lets `plinth lock` act first, which then knows why its command has ended.
const GUARD_DELAY: Duration = Duration::from_millis(300);

/// The lease of one daemon.
#[derive(Clone, Copy)]
pub(super) struct LeaseWatch {
    daemon: u64,
    expiry: Instant,
}

impl LeaseWatch {
    /// Waits until no fenced node can still be running a command under the lock that was just granted. Returns `None` if the daemon
    /// is from a release that does not report its lease.
    pub fn after_takeover(root: &Root) -> Result<Option<LeaseWatch>, CallError> {
        loop {
            let asked_at = Instant::now();
            let status = match tool::request::<GetLease>(root, &(), SHORT_REQUEST_TIMEOUT) {
                Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => return Ok(None),
                status => status?,
            };

            if status.takeover_delay_ms == 0 {
                let expiry = asked_at + Duration::from_millis(status.lease_ms);
                return Ok(Some(LeaseWatch { daemon: status.daemon, expiry }));
            }

            std::thread::sleep(Duration::from_millis(status.takeover_delay_ms));
        }
    }

    /// Blocks until the command must be terminated.
    pub fn wait_for_loss(self, root: &Root) {
        self.watch(|timeout| tool::request::<GetLease>(root, &(), timeout));
    }

    fn watch(mut self, query: impl Fn(Duration) -> Result<LeaseStatus, CallError>) {
        loop {
            let lease = self.expiry.saturating_duration_since(Instant::now());
            std::thread::sleep((lease / 3).clamp(POLL_INTERVALS.0, POLL_INTERVALS.1));

            let asked_at = Instant::now();
            let remaining = (self.expiry + LOCK_LEASE_TOLERANCE).saturating_duration_since(asked_at);
            if remaining.is_zero() {
                return;
            }

            match query(remaining) {
                // Locks do not survive their daemon.
                Err(CallError::NoDaemon { .. }) => return,
                Ok(status) if status.daemon != self.daemon => return,
                Ok(LeaseStatus { lease_ms: 0, .. }) => self.expiry = self.expiry.min(asked_at),
                Ok(status) => self.expiry = asked_at + Duration::from_millis(status.lease_ms),
                Err(_) => {}
            }
        }
    }

    /// Starts the guard, which exits when `pipe` has no writer left. It must not inherit the write end.
    pub fn start_guard(self, root: &Root, pipe: &PipeReader) -> io::Result<LockGuard> {
        let lease_ms = self.expiry.saturating_duration_since(Instant::now()).as_millis();
        let mut command = Command::new("/proc/self/exe");

        command.arg0("plinth").arg(GUARD_COMMAND).arg(root.dir());
        command.args([self.daemon.to_string(), lease_ms.to_string()]);
        command.process_group(0).stdin(pipe.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null());

        command.spawn().map(LockGuard)
    }
}

/// The guard's process. It keeps running if this is dropped.
pub(super) struct LockGuard(Child);

impl LockGuard {
    /// Ends the guard of a finished command. It has inherited the pipes of enclosing locks, and would otherwise hold them a moment longer.
    pub fn stop(mut self) {
        // After a failure, it still exits by itself.
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Runs the guard and returns its exit code.
pub fn guard_main(arguments: &[OsString]) -> i32 {
    let number = |word: &OsString| word.to_str()?.parse::<u64>().ok();
    let [_, root, daemon, lease_ms] = arguments else { return 2 };
    let (Some(daemon), Some(lease_ms), Ok(tree)) =
        (number(daemon), number(lease_ms), ProcessTree::of(&io::stdin(), None))
    else {
        return 2;
    };

    let root = Root::new(std::path::PathBuf::from(root));
    let lease = LeaseWatch { daemon, expiry: Instant::now() + Duration::from_millis(lease_ms) };

    // Only a hangup ends this wait.
    let exit_with_command = || {
        let pipe = io::stdin();
        while poll(&mut [PollFd::new(&pipe, PollFlags::empty())], None).is_err() {}
        std::process::exit(0);
    };
    let is_watching = task::detach("lock-pipe", exit_with_command).is_ok();

    if is_watching {
        lease.wait_for_loss(&root);
        std::thread::sleep(GUARD_DELAY);
    }

    i32::from(!tree.terminate().is_empty())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn lease_is_lost_if_the_daemon_stops_responding() {
        let expiry = Instant::now();
        let hang = |timeout| {
            std::thread::sleep(timeout);
            Err(CallError::TimedOut { op: String::new(), timeout })
        };

        LeaseWatch { daemon: 1, expiry }.watch(hang);
        assert!(Instant::now() >= expiry + LOCK_LEASE_TOLERANCE);
    }

    #[test]
    fn lease_of_a_restarted_daemon_does_not_count() {
        let queries = Cell::new(0);
        let restart_at_third_query = |_| {
            queries.set(queries.get() + 1);
            Ok(LeaseStatus { daemon: 1 + queries.get() / 3, lease_ms: 300, takeover_delay_ms: 0 })
        };

        LeaseWatch { daemon: 1, expiry: Instant::now() }.watch(restart_at_third_query);
        assert_eq!(queries.get(), 3);
    }
}
