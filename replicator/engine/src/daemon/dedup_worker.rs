//! A worker thread with a queue that never blocks the sender.
//!
//! Pushing an item removes any equal item from the queue, and appends the new one. The queue length is therefore bounded by the number
//! of distinct items, and queued items are handled in the order of their latest push.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use base::lock;
use runtime::task::{self, Task};

struct Queue<T> {
    items: VecDeque<T>,
    is_closed: bool,
}

/// A worker thread and its queue. Dropping it waits until the worker has handled all items.
pub struct DedupWorker<T> {
    shared: Arc<(Mutex<Queue<T>>, Condvar)>,
    thread: Option<Task>,
}

impl<T: PartialEq + Send + 'static> DedupWorker<T> {
    pub fn start(name: &str, mut handle: impl FnMut(T) + Send + 'static) -> std::io::Result<Self> {
        let shared =
            Arc::new((Mutex::new(Queue { items: VecDeque::new(), is_closed: false }), Condvar::new()));
        let worker_shared = Arc::clone(&shared);

        let next = move || {
            let is_idle = |queue: &mut Queue<T>| queue.items.is_empty() && !queue.is_closed;
            worker_shared
                .1
                .wait_while(lock(&worker_shared.0), is_idle)
                .unwrap_or_else(PoisonError::into_inner)
                .items
                .pop_front()
        };

        let body = move || std::iter::from_fn(next).for_each(&mut handle);
        Ok(DedupWorker { shared, thread: Some(task::spawn(name, body)?) })
    }

    pub fn push(&self, item: T) {
        let mut queue = lock(&self.shared.0);
        queue.items.retain(|queued| *queued != item);
        queue.items.push_back(item);
        self.shared.1.notify_one();
    }
}

impl<T> Drop for DedupWorker<T> {
    fn drop(&mut self) {
        lock(&self.shared.0).is_closed = true;
        self.shared.1.notify_one();
        self.thread.take().and_then(Task::join);
    }
}

#[test]
fn blocked_worker_neither_blocks_the_sender_nor_grows_the_queue() -> anyhow::Result<()> {
    let (handled, results) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let worker = DedupWorker::start("blocked", move |item: &str| {
        assert!(handled.send(item).is_ok());
        assert!(released.recv().is_err());
    })?;

    worker.push("first");
    assert_eq!(results.recv()?, "first");

    for item in ["closed", "opened"].repeat(1000).into_iter().chain(["closed"]) {
        worker.push(item);
    }

    drop(release);
    drop(worker);
    assert_eq!(results.iter().collect::<Vec<_>>(), ["opened", "closed"]);
    Ok(())
}
