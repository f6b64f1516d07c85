//! The client side of a command's wait for a lock. It polls, so that it occupies no connection to the daemon, and keeps its place
//! in the queue.

use std::io::{PipeReader, PipeWriter, pipe};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use base::Root;
use runtime::control::{CallError, ControlClient};

use crate::locks::api::{
    GrantedLock, LONG_POLL_MS, LockPoll, POLL_INTERVAL_MS, PollLock, PolledLockRequest, PolledLockState,
    RequestLock, SUSPENDED,
};

const DAEMON_REPLY_TIMEOUT: Duration = Duration::from_millis(LONG_POLL_MS + 30_000);
/// The delay between two requests while the lockspace is not usable.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// One command's pending lock request.
#[derive(Debug, Default)]
pub struct Waiter {
    ticket: Option<u64>,
}

/// The state of a lock request after one poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PollResult {
    /// The lock was granted.
    Granted(GrantedLock),
    /// Others hold the lock.
    Pending,
    /// This node is still joining the lockspace, for the given reason.
    Joining(String),
    /// Nothing is being granted at present, for the given reason.
    Suspended(String),
}

impl Waiter {
    /// Sends the request to the daemon of `root`, or polls it if it is already pending. Pauses briefly if there is no result yet.
    /// On each call, `request` gives the remaining time to wait for other holders.
    ///
    /// # Errors
    /// If the lock cannot be granted, or the daemon does not reply.
    pub fn poll(&mut self, root: &Root, request: &PolledLockRequest) -> Result<PollResult, CallError> {
        let sent_at = Instant::now();
        let mut client = ControlClient::connect(root)?;
        let reply = match self.ticket {
            Some(ticket) => client.request::<PollLock>(
                &LockPoll { ticket, timeout_ms: request.request.timeout_ms },
                DAEMON_REPLY_TIMEOUT,
            ),
            None => client.request::<RequestLock>(request, DAEMON_REPLY_TIMEOUT),
        };

        drop(client);
        let result = match reply {
            Ok(PolledLockState::Granted(held)) => return Ok(PollResult::Granted(held)),
            Ok(PolledLockState::Pending(ticket)) => {
                self.ticket = Some(ticket);
                // If many callers are waiting, the daemon replies without blocking. Pause here in that case.
                std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS).saturating_sub(sent_at.elapsed()));
                return Ok(PollResult::Pending);
            }
            Ok(PolledLockState::Retry(reason)) => PollResult::Joining(reason),
            Err(CallError::Refused(failure)) if failure.kind == SUSPENDED => {
                PollResult::Suspended(failure.message)
            }
            Err(e) => return Err(e),
        };

        self.ticket = None;
        std::thread::sleep(RETRY_DELAY);
        Ok(result)
    }
}

/// Pipes that show that a process is alive, for a lock that must end with it. See [`PolledLockRequest::pipes`].
#[derive(Debug)]
pub struct LivenessPipes([(PipeReader, PipeWriter); 2]);

impl LivenessPipes {
    /// Creates pipes that only this process holds.
    ///
    /// # Errors
    /// If the process has too many open files.
    pub fn new() -> std::io::Result<LivenessPipes> {
        Ok(LivenessPipes([pipe()?, pipe()?]))
    }

    /// The descriptors to pass in [`PolledLockRequest`].
    pub fn pipes(&self) -> [i32; 2] {
        [self.0[0].0.as_raw_fd(), self.0[1].0.as_raw_fd()]
    }
}
