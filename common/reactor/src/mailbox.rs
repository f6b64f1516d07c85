//! Mailboxes: bounded queues for messages from other threads, which wake the ring.

use std::collections::VecDeque;
use std::fmt;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// A ring's eventfd, which all of its mailboxes share.
#[derive(Debug)]
pub(crate) struct WakeFd {
    pub fd: OwnedFd,
    pending: AtomicBool,
}

impl WakeFd {
    pub fn new() -> std::io::Result<Self> {
        let flags = rustix::event::EventfdFlags::CLOEXEC;
        Ok(WakeFd { fd: rustix::event::eventfd(0, flags)?, pending: AtomicBool::new(false) })
    }

    /// Wakes the ring. After the ring has checked its mailboxes, only the first call makes a system call.
    pub fn notify(&self) {
        if !self.pending.swap(true, Ordering::AcqRel) {
            // The counter cannot overflow, because it is incremented only once per check.
            let _ = rustix::io::write(self.fd.as_fd(), &1u64.to_ne_bytes());
        }
    }

    pub fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    pub fn clear(&self) {
        self.pending.store(false, Ordering::Release);
    }
}

#[derive(Debug)]
struct MailboxShared<T> {
    /// `None` once the receiver has been dropped.
    queue: Mutex<Option<VecDeque<T>>>,
    capacity: usize,
    wake: Arc<WakeFd>,
}

impl<T> MailboxShared<T> {
    fn lock(&self) -> std::sync::MutexGuard<'_, Option<VecDeque<T>>> {
        base::lock(&self.queue)
    }
}

/// The receiving end; belongs to a ring's thread.
#[derive(Debug)]
pub struct Mailbox<T>(Arc<MailboxShared<T>>);

/// The sending end; any thread may hold it.
#[derive(Debug)]
pub struct MailboxSender<T>(Arc<MailboxShared<T>>);

impl<T> Clone for MailboxSender<T> {
    fn clone(&self) -> Self {
        MailboxSender(Arc::clone(&self.0))
    }
}

impl<T> Drop for Mailbox<T> {
    fn drop(&mut self) {
        // Drop the messages outside the lock, because dropping one may send another.
        let undelivered = self.0.lock().take();
        drop(undelivered);
    }
}

/// The error for a mailbox that is full or has no receiver. It holds the message that was not sent.
pub struct MailboxFull<T>(pub T);

impl<T> fmt::Debug for MailboxFull<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the mailbox is full or closed")
    }
}

impl<T> Mailbox<T> {
    pub(crate) fn waking(wake: &Arc<WakeFd>, capacity: usize) -> Self {
        Mailbox(Arc::new(MailboxShared {
            queue: Mutex::new(Some(VecDeque::new())),
            capacity,
            wake: Arc::clone(wake),
        }))
    }

    /// Returns a sender for this mailbox.
    pub fn sender(&self) -> MailboxSender<T> {
        MailboxSender(Arc::clone(&self.0))
    }

    /// Whether no message is waiting.
    pub fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(VecDeque::is_empty)
    }

    /// Takes the oldest message.
    pub fn try_recv(&self) -> Option<T> {
        self.0.lock().as_mut()?.pop_front()
    }
}

impl<T> MailboxSender<T> {
    /// Whether the receiver still exists.
    pub fn is_open(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Queues a message and wakes the receiver.
    pub fn send(&self, message: T) -> Result<(), MailboxFull<T>> {
        self.send_with_capacity(self.0.capacity, message)
    }

    /// Like [`MailboxSender::send`], with `capacity` instead of the mailbox's own limit.
    pub(crate) fn send_with_capacity(&self, capacity: usize, message: T) -> Result<(), MailboxFull<T>> {
        {
            let mut queue = self.0.lock();
            match queue.as_mut().filter(|q| q.len() < capacity) {
                Some(queue) => queue.push_back(message),
                None => return Err(MailboxFull(message)),
            }
        }

        self.0.wake.notify();
        Ok(())
    }
}
