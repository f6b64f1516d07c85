//! Locks for commands that poll for the result. Such a lock, requested or granted, is called a claim. Two pipes determine its
//! lifetime: as with flock(1), the lock is held for as long as any process has one of them open for writing.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Weak};

use base::Mono;
use ha_locks::{Completion, Flags, LockId, LockRefusal, LockReply, LockRequest, LockStatus};

use super::{Driver, DriverInput};
use crate::locks::api::PolledLockRequest;
use crate::locks::error::{LockFailure, LockManagerError, spawn_errno};
use crate::locks::processes;

/// A command's lock request.
pub(crate) struct CommandLock {
    lockspace: String,
    /// The resource's name.
    pub name: String,
    pub lock: LockId,
    /// The requesting process.
    pid: u32,
    /// The process that represents the requester in deadlock detection.
    deadlock_pid: u32,
    writes: bool,
    /// The request waits for other holders, and not only for its master's reply.
    queues: bool,
    /// Set when the lock's users must be terminated. Once this is the only strong reference, all users have exited.
    is_lost: Arc<AtomicBool>,
    done: Option<Completion>,
    /// Wakes the caller that is currently waiting for the result.
    waker: Option<SyncSender<()>>,
}

pub(crate) type CommandLocks = HashMap<u64, CommandLock>;

impl Driver {
    /// Requests a lock that is released when neither of the `pipes` has a writer left. Returns its ticket.
    pub fn claim(
        &mut self,
        now: Mono,
        polled: &PolledLockRequest,
        pipes: [OwnedFd; 2],
    ) -> Result<u64, LockManagerError> {
        let params = &polled.request;
        let ticket = self.next_number();

        // If the enclosing process no longer has a claim, deadlock detection uses the caller's own PID.
        let deadlock_pid_of =
            |pid| self.claims.values().find(|claim| claim.pid == pid).map(|claim| claim.deadlock_pid);
        let pid = params.pid;
        let deadlock_pid = polled.enclosing_pid.and_then(deadlock_pid_of).unwrap_or(params.pid);
        let queue_flags = if params.timeout_ms == 0 { Flags::NOQUEUE } else { Flags::NONE };

        let request = LockRequest {
            name: params.name.as_bytes(),
            mode: params.mode,
            flags: Flags::VALBLK.with(queue_flags),
            pid: deadlock_pid,
            token: ticket,
        };

        let space = self.dlm.lockspace(&params.lockspace).ok_or(LockRefusal::NoMember)?;
        let (lock, done) = match space.lock(now, &request)? {
            LockReply::Done(done) => (done.lock, Some(done)),
            LockReply::Pending(lock) => (lock, None),
        };

        let lockspace = params.lockspace.clone();
        let name = params.name.clone();
        let writes = polled.writes;
        let queues = params.timeout_ms > 0;
        let is_lost = Arc::new(AtomicBool::new(false));
        let waker = None;

        let watched = Arc::clone(&is_lost);
        let claim =
            CommandLock { lockspace, name, lock, pid, deadlock_pid, writes, queues, is_lost, done, waker };
        self.claims.insert(ticket, claim);

        let inbox = self.inbox.clone();
        if let Err(e) = processes::watch_pipes(pipes, watched, move || {
            drop(inbox.send(DriverInput::LockUsersExited(ticket)));
        }) {
            self.release_claim(now, ticket);
            return Err(LockFailure::WatchThread(params.pid, spawn_errno(&e)).into());
        }

        Ok(ticket)
    }

    /// Records the completion of a claim's request.
    pub fn claim_done(&mut self, done: Completion) {
        if let Some(claim) = self.claims.get_mut(&done.token) {
            claim.done = Some(done);
            claim.waker = None;
        }
    }

    /// Returns the resource's name and the request's completion. If the request is still pending, returns `None` and stores `waker`,
    /// which is dropped when the request completes. Fails if the ticket is no longer known.
    pub fn poll_claim(
        &mut self,
        ticket: u64,
        waker: Option<SyncSender<()>>,
    ) -> Result<Option<(String, Completion)>, LockManagerError> {
        let lost = || LockManagerError::Lost("pending lock request".into());
        let claim = self.claims.get_mut(&ticket).ok_or_else(lost)?;
        let Some(done) = claim.done else {
            claim.waker = waker;
            return Ok(None);
        };

        let name = claim.name.clone();
        if done.status != LockStatus::Granted {
            self.claims.remove(&ticket);
        }

        Ok(Some((name, done)))
    }

    /// Cancels a claim's wait. The lock may have been granted just now.
    pub fn cancel_claim(&mut self, now: Mono, ticket: u64) {
        if let Some(claim) = self.claims.get(&ticket).filter(|claim| claim.queues)
            && let Some(space) = self.dlm.lockspace(&claim.lockspace)
        {
            // A granted lock has nothing to cancel.
            let _ = space.cancel(now, claim.lock);
        }
    }

    /// Releases a claim's lock, because all of its users have gone.
    pub fn release_claim(&mut self, now: Mono, ticket: u64) {
        let Some(claim) = self.claims.remove(&ticket) else { return };
        if let Some(space) = self.dlm.lockspace(&claim.lockspace) {
            let value_flags = if claim.writes { Flags::IVVALBLK } else { Flags::NONE };
            // This fails if the lock was already released normally, or its unlock is in flight.
            let _ = space.unlock(now, claim.lock, Flags::FORCEUNLOCK.with(value_flags), 0, None);
        }
    }

    /// Tells all commands with a lock in this lockspace to terminate.
    pub fn terminate_lock_users(&mut self, lockspace: &str) {
        let all = self.claims.values().filter(|claim| claim.lockspace == lockspace);
        for claim in all {
            claim.is_lost.store(true, Ordering::Release);
        }
    }

    /// Drops all claims in a lockspace. Returns references that stay alive for as long as users of the granted locks exist.
    pub fn drop_claims(&mut self, lockspace: &str) -> Vec<Weak<AtomicBool>> {
        let removed = self.claims.extract_if(|_, claim| claim.lockspace == lockspace);
        let is_granted =
            |claim: &CommandLock| claim.done.is_some_and(|done| done.status == LockStatus::Granted);
        removed
            .filter(|(_, claim)| is_granted(claim))
            .map(|(_, claim)| Arc::downgrade(&claim.is_lost))
            .collect()
    }
}
