//! The blocking interface to the lock manager.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Mono, NodeId};
use ha_locks::{
    Completion, Flags, LockId, LockRefusal, LockReply, LockRequest, LockStatus, Mode, group_name,
};
use runtime::task;

use crate::locks::api::{
    GrantedLock, HeldLockRef, LONG_POLL_MS, LockPoll, PolledLockRequest, PolledLockState, TakeLockRequest,
};
use crate::locks::cluster::Cluster;
use crate::locks::driver::{Driver, DriverInput, LossWatcher};
use crate::locks::error::{LockFailure, LockManagerError, LockManagerStartError, spawn_errno};
use crate::locks::{links, processes};

/// The capacity of the thread's input queue. Further senders block.
const INPUTS_MAX: usize = 8192;
/// The timeout for a reply from the lock manager's thread.
pub(crate) const DRIVER_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of callers that block concurrently while they wait for a lock.
const BLOCKED_POLLS_MAX: usize = 32;
/// The maximum number of callers that block concurrently while they wait for the loss of a lock.
const BLOCKED_WATCHES_MAX: usize = 8;

/// Runs `call` on the lock manager's thread, and waits for its result.
pub(crate) fn run_on_driver<T: Send + 'static>(
    inbox: &SyncSender<DriverInput>,
    call: impl FnOnce(&mut Driver, Mono) -> T + Send + 'static,
) -> Result<T, LockManagerError> {
    let (sender, receiver) = sync_channel(1);
    let call = DriverInput::Call(Box::new(move |driver, now| drop(sender.try_send(call(driver, now)))));
    inbox.send(call).map_err(|_| LockFailure::NoReply)?;
    receiver.recv_timeout(DRIVER_REPLY_TIMEOUT).map_err(|_| LockFailure::NoReply.into())
}

/// The lock manager of this node. Its threads end with the process.
pub struct LockManager {
    pub(crate) inbox: SyncSender<DriverInput>,
    pub(crate) cluster: Arc<dyn Cluster>,
    me: NodeId,
    /// Serializes joining and leaving lockspaces.
    membership_changes: Mutex<()>,
    poll_permits: BlockingPermits,
    watch_permits: BlockingPermits,
}

/// A guard that delays the handover of lost locks until it is dropped. See [`LockManager::handover_guard`].
#[derive(Debug)]
pub struct HandoverGuard(#[allow(dead_code, reason = "only its existence matters")] Arc<AtomicBool>);

/// Permits for callers that block concurrently. They are limited because the node's control connections also serve other
/// requests.
pub(crate) struct BlockingPermits {
    in_use: AtomicUsize,
    max: usize,
}

pub(crate) struct BlockingPermit<'a>(&'a AtomicUsize);

impl BlockingPermits {
    fn new(max: usize) -> BlockingPermits {
        BlockingPermits { in_use: AtomicUsize::new(0), max }
    }

    pub fn try_acquire(&self) -> Option<BlockingPermit<'_>> {
        let increment = |taken: usize| (taken < self.max).then_some(taken + 1);
        let permit = self.in_use.fetch_update(Ordering::AcqRel, Ordering::Acquire, increment);
        permit.ok().map(|_| BlockingPermit(&self.in_use))
    }
}

impl Drop for BlockingPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl LockManager {
    /// Starts the lock manager, and listens on this node's addresses.
    pub fn start(cluster: Arc<dyn Cluster>) -> Result<LockManager, LockManagerStartError> {
        let me = cluster.me()?;
        let (inbox, inputs) = sync_channel(INPUTS_MAX);
        let link_inbox = inbox.clone();
        links::listen(&cluster, move |link| link_inbox.send(DriverInput::Connected(link)).is_ok())?;

        let driver = Driver::new(me, Arc::clone(&cluster), inbox.clone());
        task::detach("locks", move || driver.run(&inputs))?;

        let poll_permits = BlockingPermits::new(BLOCKED_POLLS_MAX);
        let watch_permits = BlockingPermits::new(BLOCKED_WATCHES_MAX);
        Ok(LockManager {
            inbox,
            cluster,
            me,
            membership_changes: Mutex::default(),
            poll_permits,
            watch_permits,
        })
    }

    pub(crate) fn with_driver<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Driver, Mono) -> T + Send + 'static,
    ) -> Result<T, LockManagerError> {
        run_on_driver(&self.inbox, work)
    }

    /// Joins a lockspace, and waits until it is usable.
    pub fn join(&self, lockspace: &str) -> Result<(), LockManagerError> {
        self.join_with(lockspace, 0)
    }

    pub(crate) fn join_with(&self, lockspace: &str, tail: u8) -> Result<(), LockManagerError> {
        if self.start_join(lockspace, tail)? { Ok(()) } else { self.wait_until_joined(lockspace) }
    }

    /// Starts joining a lockspace if necessary. Returns whether it is already usable.
    fn start_join(&self, lockspace: &str, tail: u8) -> Result<bool, LockManagerError> {
        let _serialized = base::lock(&self.membership_changes);
        let name = lockspace.to_owned();
        if let Some(is_ready) =
            self.with_driver(move |driver, _| Some(driver.spaces.get(&name)?.is_ready()))?
        {
            return Ok(is_ready);
        }

        let member = self.cluster.join(&group_name(lockspace)).map_err(LockFailure::Cluster)?;
        let name = lockspace.to_owned();
        self.with_driver(move |driver, _| driver.add_lockspace(&name, tail, &member))??;
        Ok(false)
    }

    fn wait_until_joined(&self, lockspace: &str) -> Result<(), LockManagerError> {
        let name = lockspace.to_owned();
        let (sender, receiver) = sync_channel(1);
        self.with_driver(move |driver, _| match driver.spaces.get_mut(&name) {
            Some(space) if !space.is_ready() => space.join_waiters.push(sender),
            Some(_) => drop(sender.try_send(())),
            None => {}
        })?;

        receiver.recv_timeout(JOIN_TIMEOUT).map_err(|e| match e {
            RecvTimeoutError::Timeout => LockFailure::JoinTimeout(lockspace.to_owned()).into(),
            RecvTimeoutError::Disconnected => LockFailure::JoinAborted(lockspace.to_owned()).into(),
        })
    }

    /// Leaves a lockspace in which no process of this node has locks.
    pub fn leave(&self, lockspace: &str) -> Result<(), LockManagerError> {
        let _serialized = base::lock(&self.membership_changes);
        let name = lockspace.to_owned();
        let (sender, receiver) = sync_channel(1);
        let missing = LockFailure::NotJoined(lockspace.to_owned());

        let member = self.with_driver(move |driver, now| {
            let locks = driver.dlm.lockspace(&name).ok_or_else(|| missing.clone())?;
            check_unused(&name, locks)?;
            locks.retire(now);

            let space = driver.spaces.get_mut(&name).ok_or(missing)?;
            space.leave_waiters.push(sender);
            Ok::<_, LockFailure>(Arc::downgrade(&space.member))
        })??;

        // Leave even if the other members do not reply. Only value blocks are lost in that case.
        if receiver.recv_timeout(DRIVER_REPLY_TIMEOUT).is_err() {
            let name = lockspace.to_owned();
            let result = self.with_driver(move |driver, _| {
                // The node may have lost the lockspace meanwhile, joined it again and granted new locks.
                driver
                    .dlm
                    .lockspace(&name)
                    .map_or(Ok(()), |locks| check_unused(&name, locks))
                    .map(|()| driver.forget_lockspace(&name))
            });

            result??;
        }

        // Wait until the last reference to the membership is dropped. Until then, the node is still in the group and cannot
        // rejoin.
        let until = Instant::now() + DRIVER_REPLY_TIMEOUT;
        while member.strong_count() > 0 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Declares that a part of this daemon relies on locks. If they are lost, other nodes do not get them until the returned
    /// guard is dropped.
    pub fn handover_guard(&self) -> Result<HandoverGuard, LockManagerError> {
        let guard = Arc::default();
        let dependent = Arc::downgrade(&guard);
        self.with_driver(move |driver, _| {
            driver.lock_dependents.retain(|other| other.strong_count() > 0);
            driver.lock_dependents.push(dependent);
        })?;

        Ok(HandoverGuard(guard))
    }

    /// Takes a lock for a process.
    pub fn lock(&self, lock_request: &TakeLockRequest) -> Result<GrantedLock, LockManagerError> {
        let TakeLockRequest { lockspace, name, timeout_ms, pid, .. } = lock_request;
        self.join(lockspace)?;

        let pid = *pid;
        let owned_request = lock_request.clone();
        let queue_flags = if *timeout_ms == 0 { Flags::NOQUEUE } else { Flags::NONE };
        let token = self.with_driver(|driver, _| driver.next_number())?;

        let done =
            self.run_request((lockspace, name), Duration::from_millis(*timeout_ms), move |driver, now| {
                if let Err(e) = driver.watch_process(pid) {
                    return Err(LockFailure::WatchThread(pid, spawn_errno(&e)).into());
                }

                let flags = Flags::VALBLK.with(queue_flags);
                let request = LockRequest {
                    name: owned_request.name.as_bytes(),
                    mode: owned_request.mode,
                    flags,
                    pid,
                    token,
                };

                let space = driver.dlm.lockspace(&owned_request.lockspace).ok_or(LockRefusal::NoMember)?;
                Ok((token, space.lock(now, &request)?))
            });

        if let Err(LockManagerError::Failed(_)) = done {
            // The request may still be granted, and the caller would never release it.
            let space = lockspace.clone();
            self.with_driver(move |driver, now| {
                let is_this_request = |process, request| (process, request) == (pid, token);
                driver.dlm.lockspace(&space).map(|space| space.abandon(now, is_this_request))
            })?;
        }

        to_granted_lock(name, &done?)
    }

    /// Converts a lock that a process of this node holds. If others block the conversion, the lock keeps its mode. `name` is the
    /// resource's name. After [`LockManagerError::Failed`], the lock may have either mode, now or later.
    pub fn convert(
        &self,
        (lockspace, lock): (&str, u64),
        name: &str,
        mode: Mode,
        timeout: Duration,
    ) -> Result<(), LockManagerError> {
        let space = lockspace.to_owned();
        let flags = if timeout.is_zero() { Flags::NOQUEUE } else { Flags::NONE };
        let done = self.run_request((lockspace, name), timeout, move |driver, now| {
            let token = driver.next_number();
            let space = driver.dlm.lockspace(&space).ok_or(LockRefusal::NoMember)?;
            Ok((token, space.convert(now, LockId(lock), (mode, flags), token, None)?))
        })?;

        to_granted_lock(name, &done).map(drop)
    }

    /// Starts a request that may wait for other holders, and returns its completion. Cancels it after `timeout`.
    fn run_request(
        &self,
        (lockspace, name): (&str, &str),
        timeout: Duration,
        begin: impl FnOnce(&mut Driver, Mono) -> Result<(u64, LockReply), LockManagerError> + Send + 'static,
    ) -> Result<Completion, LockManagerError> {
        let until = Instant::now() + timeout;
        let (sender, receiver) = sync_channel(1);
        let reply = self.with_driver(move |driver, now| {
            let (token, reply) = begin(driver, now)?;
            if matches!(reply, LockReply::Pending(_)) {
                driver.waiting.insert(token, sender);
            }

            Ok::<LockReply, LockManagerError>(reply)
        })??;

        let lock = match reply {
            LockReply::Done(done) => return Ok(done),
            LockReply::Pending(lock) => lock,
        };

        // A NOQUEUE request completes as soon as its master receives it.
        let remaining = until.saturating_duration_since(Instant::now());
        if let Ok(done) =
            receiver.recv_timeout(if timeout.is_zero() { DRIVER_REPLY_TIMEOUT } else { remaining })
        {
            return Ok(done);
        }

        let space = lockspace.to_owned();

        // The lock may have been granted just now, so wait for the actual result.
        self.with_driver(move |driver, now| {
            driver.dlm.lockspace(&space).map(|space| space.cancel(now, lock))
        })?;

        receiver
            .recv_timeout(DRIVER_REPLY_TIMEOUT)
            .map_err(|_| LockFailure::MasterTimeout(name.to_owned()).into())
    }

    /// Releases a lock.
    pub fn unlock(&self, held_lock: &HeldLockRef) -> Result<(), LockManagerError> {
        let held_lock = held_lock.clone();
        let (sender, receiver) = sync_channel(1);
        let is_pending = self.with_driver(move |driver, now| {
            let value = held_lock.value.as_ref().map(|value| {
                let mut block = [0; ha_locks::VALUE_BYTES];
                for (to, from) in block.iter_mut().zip(value) {
                    *to = *from;
                }
                block
            });

            let flags = if value.is_some() { Flags::VALBLK } else { Flags::NONE };
            let token = driver.next_number();
            let space = driver.dlm.lockspace(&held_lock.lockspace).ok_or(LockRefusal::NoMember)?;
            let reply = space.unlock(now, LockId(held_lock.lock), flags, token, value.as_ref())?;
            let is_pending = matches!(reply, LockReply::Pending(_));

            if is_pending {
                driver.waiting.insert(token, sender);
            }

            Ok::<bool, LockRefusal>(is_pending)
        })??;

        if is_pending {
            // The lock is already released locally, however long the master takes to reply.
            let _ = receiver.recv_timeout(DRIVER_REPLY_TIMEOUT);
        }
        Ok(())
    }

    /// Releases a lock that [`LockManager::unlock`] refuses because a conversion is pending.
    pub fn abandon(&self, held: &HeldLockRef) -> Result<(), LockManagerError> {
        let name = held.lockspace.clone();
        let lock = LockId(held.lock);
        self.with_driver(move |driver, now| {
            if let Some(space) = driver.dlm.lockspace(&name) {
                space.release_abandoned(now, lock);
            }
        })
    }

    /// Whether this node still has a lock, with or without quorum.
    pub fn has(&self, held: &HeldLockRef) -> Result<bool, LockManagerError> {
        let name = held.lockspace.clone();
        let lock = LockId(held.lock);
        self.with_driver(move |driver, _| driver.dlm.lockspace(&name).is_some_and(|space| space.has(lock)))
    }

    /// Waits until this node loses quorum, or loses the lockspace with all of its locks. Returns whether that happened. If many
    /// callers are waiting, returns the current state immediately.
    pub fn wait_for_loss(&self, held_lock: &HeldLockRef, limit: Duration) -> Result<bool, LockManagerError> {
        let name = held_lock.lockspace.clone();
        let lock = held_lock.lock;
        let (sender, receiver) = sync_channel(1);
        let alive_guard = Arc::new(());
        let caller_alive = Arc::downgrade(&alive_guard);
        let permit = self.watch_permits.try_acquire();
        let limit = if permit.is_some() { limit } else { Duration::ZERO };

        let is_held = self.with_driver(move |driver, _| {
            let is_quorate = driver.spaces.get(&name).is_some_and(|space| space.is_quorate);
            let space = driver.dlm.lockspace(&name);
            let is_held = is_quorate && space.is_some_and(|space| space.has(LockId(lock)));
            if is_held {
                driver.watchers.retain(|watcher| watcher.caller_alive.strong_count() > 0);
                driver.watchers.push(LossWatcher { lockspace: name, waker: sender, caller_alive });
            }

            is_held
        })?;

        let is_lost = !is_held || receiver.recv_timeout(limit).is_ok();
        drop(alive_guard);
        Ok(is_lost)
    }

    /// Requests a lock for a command that polls for the result.
    pub fn claim(&self, polled: &PolledLockRequest) -> Result<PolledLockState, LockManagerError> {
        let params = &polled.request;
        if !self.start_join(&params.lockspace, 0)? {
            let reason =
                format!("lockspace {}: its members have not reported their locks yet", params.lockspace);
            return Ok(PolledLockState::Retry(reason));
        }

        let open = |number| processes::pipe(params.pid, number);
        let pipes = [open(polled.pipes[0])?, open(polled.pipes[1])?];
        let timeout_ms = params.timeout_ms;
        let polled = polled.clone();
        let ticket = self.with_driver(move |driver, now| driver.claim(now, &polled, pipes))??;

        self.poll(LockPoll { ticket, timeout_ms })
    }

    /// Polls for a request's result. Blocks until the result is ready, unless too many callers are already blocked.
    pub fn poll(
        &self,
        LockPoll { ticket, timeout_ms }: LockPoll,
    ) -> Result<PolledLockState, LockManagerError> {
        let permit = self.poll_permits.try_acquire();
        let limit = if permit.is_some() { timeout_ms.min(LONG_POLL_MS) } else { 0 };
        let mut done = self.poll_claim_timeout(ticket, Duration::from_millis(limit))?;
        if done.is_none() && limit >= timeout_ms {
            self.with_driver(move |driver, now| driver.cancel_claim(now, ticket))?;

            // A cancelled or NOQUEUE request completes as soon as its master receives it.
            done = self.poll_claim_timeout(ticket, DRIVER_REPLY_TIMEOUT)?;
            if done.is_none() {
                return Err(LockFailure::PolledMasterTimeout.into());
            }
        }

        let Some((name, done)) = done else { return Ok(PolledLockState::Pending(ticket)) };
        to_granted_lock(&name, &done).map(PolledLockState::Granted)
    }

    fn poll_claim_timeout(
        &self,
        ticket: u64,
        limit: Duration,
    ) -> Result<Option<(String, Completion)>, LockManagerError> {
        let (waker, woken) = sync_channel(0);
        let done = self.with_driver(move |driver, _| driver.poll_claim(ticket, Some(waker)))??;
        if done.is_some() || limit.is_zero() {
            return Ok(done);
        }

        // Nothing is ever sent. The channel is disconnected when the result is ready.
        let _: Result<(), _> = woken.recv_timeout(limit);
        self.with_driver(move |driver, _| driver.poll_claim(ticket, None))?
    }
}

fn check_unused(name: &str, locks: &ha_locks::Lockspace) -> Result<(), LockFailure> {
    match locks.counts() {
        (_, 0, _) => Ok(()),
        (_, local_locks, _) => Err(LockFailure::LockspaceInUse(name.to_owned(), local_locks)),
    }
}

pub(crate) fn to_granted_lock(name: &str, done: &Completion) -> Result<GrantedLock, LockManagerError> {
    match done.status {
        LockStatus::Granted => Ok(GrantedLock {
            lock: done.lock.0,
            value: done.value.map(|value| value.to_vec()),
            is_value_invalid: done.is_value_invalid,
        }),
        LockStatus::WouldBlock | LockStatus::Cancelled => Err(LockManagerError::Busy(name.to_owned())),
        LockStatus::Deadlock => Err(LockManagerError::Deadlock(name.to_owned())),
        LockStatus::Full => Err(LockFailure::MasterFull(name.to_owned()).into()),
        LockStatus::Unlocked | LockStatus::Lost => Err(LockManagerError::Lost(name.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taking_permit_does_not_block_when_none_is_free() {
        let permits = BlockingPermits::new(2);
        let taken = [permits.try_acquire(), permits.try_acquire()];
        assert!(taken.iter().all(Option::is_some) && permits.try_acquire().is_none());

        drop(taken);
        assert!(permits.try_acquire().is_some());
    }
}
