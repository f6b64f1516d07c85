//! The workers' message queues, and the ways to wait for space in them.

use std::sync::{OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use reactor::MailboxSender;

/// The delay between attempts to send to a full queue.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// The message queues of all workers.
pub(crate) struct Mailboxes<M> {
    senders: OnceLock<Vec<MailboxSender<M>>>,
    broadcast_lock: RwLock<()>,
}

impl<M> Mailboxes<M> {
    pub fn new() -> Self {
        Mailboxes { senders: OnceLock::new(), broadcast_lock: RwLock::default() }
    }

    pub fn set(&self, mailboxes: Vec<MailboxSender<M>>) {
        // Set only once, when the engine starts.
        let _ = self.senders.set(mailboxes);
    }

    /// The workers' message queues, by worker number.
    pub fn all(&self) -> &[MailboxSender<M>] {
        self.senders.get().map_or(&[], Vec::as_slice)
    }

    /// Held while posting a broadcast that must reach every session. No session moves in the meantime.
    pub fn broadcast_lock(&self) -> RwLockReadGuard<'_, ()> {
        self.broadcast_lock.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Held while a session moves. `None` if another thread holds [`Mailboxes::broadcast_lock`].
    pub fn try_block_broadcasts(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.broadcast_lock.try_write().ok()
    }

    /// Sends `message` from a worker to worker `to`, which may be the same. If the queue is full, retries briefly: the receiving worker never
    /// waits for the sender, so its queue will drain.
    pub fn send(&self, to: u32, mut message: M) {
        let Some(mailbox) = self.all().get(to as usize) else { return };

        for _ in 0..1000 {
            match mailbox.send(message) {
                Ok(()) => return,
                // The engine is shutting down.
                Err(_) if !mailbox.is_open() => return,
                Err(full) => message = full.0,
            }
            std::thread::sleep(RETRY_DELAY);
        }

        tracing::error!(reactor = to, "dropping a message: the reactor's mailbox stays full");
    }
}

/// Sends `message`, and waits for space as long as the worker runs. Workers must not call this.
pub(super) fn send_blocking<M>(mailbox: &MailboxSender<M>, mut message: M) {
    while let Some(full) = mailbox.send(message).err().filter(|_| mailbox.is_open()) {
        message = full.0;
        std::thread::sleep(RETRY_DELAY);
    }
}
