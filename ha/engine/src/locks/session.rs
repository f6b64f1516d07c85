//! An asynchronous interface for a part of the daemon that has many locks and must not block, such as a file system.
//!
//! Requests go to the lock manager's thread in batches, and to other nodes in one frame per master. Results also come back in
//! batches: a callback on that thread receives each completion (cast) and each blocking notification (bast).

use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};

use base::Mono;
use ha_locks::{Completion, Flags, LockStatus, Mode, ResourceName};

use crate::locks::cluster::GroupMember;
use crate::locks::driver::{Driver, DriverInput};
pub use crate::locks::driver::{LockSessionEvent, LockSessionRequest, TOKEN_MAX};
use crate::locks::error::{LockFailure, LockManagerError};
use crate::locks::manager::{DRIVER_REPLY_TIMEOUT, LockManager, run_on_driver};

/// A set of locks in one lockspace. Dropping the session releases them, except for PERSISTENT locks, which become orphans.
#[derive(Debug)]
pub struct Session {
    inbox: SyncSender<DriverInput>,
    number: u16,
    member: Weak<dyn GroupMember>,
    _dependent_guard: Arc<AtomicBool>,
}

impl LockManager {
    /// Opens a session. Joins the lockspace, and waits until it is usable. For `tail`, see [`ha_locks::LockspaceConfig::tail`].
    ///
    /// `callback` runs on the lock manager's thread, so it must not block or use the session. To make a request, such as a
    /// down-conversion of a blocking lock, it appends to its second argument.
    pub fn open(
        &self,
        lockspace: &str,
        tail: u8,
        callback: impl FnMut(&[LockSessionEvent], &mut Vec<LockSessionRequest>) + Send + 'static,
    ) -> Result<Session, LockManagerError> {
        self.join_with(lockspace, tail)?;
        let guard = Arc::default();
        let dependent_guard = Arc::downgrade(&guard);
        let lockspace = lockspace.to_owned();

        let (number, member) = self.with_driver(move |driver, _| {
            driver.open_session(lockspace, dependent_guard, Box::new(callback))
        })??;

        Ok(Session { inbox: self.inbox.clone(), number, member, _dependent_guard: guard })
    }
}

impl Session {
    /// Submits the requests in order, without waiting for any of them.
    pub fn submit(&self, requests: Vec<LockSessionRequest>) -> Result<(), LockManagerError> {
        let number = self.number;
        let begin = DriverInput::Call(Box::new(move |driver, now| {
            driver.submit_session_requests(now, number, &requests);
        }));

        self.inbox.send(begin).map_err(|_| LockFailure::NoReply.into())
    }

    /// Broadcasts a message to the sessions of all members, including this one, in one total order. Before it sends another
    /// message, a caller should wait until it has received its previous one.
    pub fn broadcast(&self, bytes: Vec<u8>) -> Result<(), LockManagerError> {
        let number = self.number;
        let broadcast =
            DriverInput::Call(Box::new(move |driver, _| driver.broadcast_for_session(number, &bytes)));
        self.inbox.send(broadcast).map_err(|_| LockFailure::NoReply.into())
    }

    /// Takes a lock if it is available immediately, and returns `None` if others block it. Waits for the master's reply, but not
    /// for any holder. If the reply times out, this fails and the callback receives the completion. No other request in flight
    /// may use the same token.
    pub fn try_lock(
        &self,
        name: ResourceName,
        mode: Mode,
        flags: Flags,
        token: u64,
    ) -> Result<Option<Completion>, LockManagerError> {
        let number = self.number;
        let (sender, receiver) = sync_channel(1);
        let request = LockSessionRequest::Lock { name, mode, flags: flags | Flags::NOQUEUE, token };

        let begin = move |driver: &mut Driver, now| {
            driver.dispatch_events();
            driver.sessions.set_waiter(number, token, Some(sender));
            driver.submit_session_requests(now, number, &[request]);
        };

        self.inbox.send(DriverInput::Call(Box::new(begin))).map_err(|_| LockFailure::NoReply)?;
        let result = receiver.recv_timeout(DRIVER_REPLY_TIMEOUT).or_else(|_| {
            run_on_driver(&self.inbox, move |driver, _| driver.sessions.set_waiter(number, token, None))?;
            receiver
                .try_recv()
                .map_err(|_| LockManagerError::from(LockFailure::MasterTimeout(name.to_string())))
        })??;

        match result.status {
            LockStatus::WouldBlock => Ok(None),
            _ => crate::locks::manager::to_granted_lock(&name.to_string(), &result).map(|_| Some(result)),
        }
    }

    /// The time until which no other node can hold a lock that conflicts with this session's. Check it before relying on a lock.
    pub fn lease_expiry(&self) -> Mono {
        self.member.upgrade().map_or(Mono::ZERO, |member| member.lease_expiry())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let number = self.number;
        // If the thread has gone, there are no locks to release.
        let _ = self
            .inbox
            .send(DriverInput::Call(Box::new(move |driver, now| driver.close_session(now, number))));
    }
}
