//! The outstanding replies to a request that went to all workers.

use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use runtime::task::ReplyReceiver;

/// How long to wait for a worker's reply. A worker that takes longer is stuck in the kernel, or is waiting for a hung disk.
pub(super) const WORKER_REPLY_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct WorkerReplies<T> {
    pub(super) receiver: ReplyReceiver<T>,
    pub(super) count: usize,
}

impl<T: 'static> WorkerReplies<T> {
    /// Waits for the replies of the workers that are running. After a timeout, the error has those that have arrived.
    pub fn wait(self) -> Result<Vec<T>, Vec<T>> {
        let mut replies = Vec::with_capacity(self.count);

        while replies.len() < self.count {
            match self.receiver.recv_timeout(WORKER_REPLY_TIMEOUT) {
                Ok(reply) => replies.push(reply),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    tracing::error!(timeout = ?WORKER_REPLY_TIMEOUT, "timed out waiting for a reply from a reactor");
                    return Err(replies);
                }
            }
        }

        Ok(replies)
    }
}

impl WorkerReplies<()> {
    /// Returns whether all running workers have replied by `deadline`. A later call continues the wait.
    pub fn wait_until(&mut self, deadline: Instant) -> bool {
        while self.count > 0 {
            match self.receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(()) => self.count -= 1,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => return false,
            }
        }

        true
    }
}
