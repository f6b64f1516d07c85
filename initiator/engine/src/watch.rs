//! Delivers disk changes in order to a watcher that may block.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::Change;

/// The queue between the engine and the watcher's thread. It holds at most two changes per disk, because a disk that appears and
/// disappears before the watcher sees it is not reported.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    queue: Mutex<Queue>,
    more: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    changes: VecDeque<Change>,
    closed: bool,
}

impl Feed {
    /// Starts the thread that calls `watch`.
    pub fn start(watch: impl Fn(Change) + Send + Sync + 'static) -> io::Result<Arc<Feed>> {
        let feed = Arc::new(Feed::default());
        let mine = Arc::clone(&feed);
        std::thread::Builder::new().name("disk-watcher".into()).spawn(move || {
            while let Some(change) = mine.next() {
                watch(change);
            }
        })?;
        Ok(feed)
    }

    /// Adds a change.
    pub fn push(&self, change: Change) {
        let mut queue = self.lock();
        if let Change::Went { device: gone, .. } = &change {
            let came = |c: &Change| matches!(c, Change::Came { device, .. } if device == gone);
            if let Some(at) = queue.changes.iter().position(came) {
                queue.changes.remove(at);
                return;
            }
        }
        queue.changes.push_back(change);
        self.more.notify_one();
    }

    /// Ends the thread after the last change.
    pub fn close(&self) {
        self.lock().closed = true;
        self.more.notify_one();
    }

    fn next(&self) -> Option<Change> {
        let mut queue = self.lock();
        loop {
            if let Some(change) = queue.changes.pop_front() {
                return Some(change);
            }
            if queue.closed {
                return None;
            }
            queue = self.more.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_told_in_order_and_cancel_out() {
        let feed = Feed::default();
        let came = |d: &str| Change::Came { device: d.into(), sid: 1 };
        let went = |d: &str| Change::Went { device: d.into(), fenced: false };
        for change in [went("a"), came("a"), came("b"), went("a"), came("a"), went("b")] {
            feed.push(change);
        }
        feed.close();
        let told: Vec<Change> = std::iter::from_fn(|| feed.next()).collect();
        assert_eq!(told, [went("a"), came("a")]);
    }
}
