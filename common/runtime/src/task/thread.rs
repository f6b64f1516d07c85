//! Tasks that end on their own.

use std::io;
use std::thread::JoinHandle;

use crate::task::registry::Registration;

/// A running task with the result `T`. Dropping the handle leaves the task running.
#[derive(Debug)]
pub struct Task<T = ()>(JoinHandle<T>);

/// Runs `body` as the task `name`. Linux shows the first 15 bytes of the name.
pub fn spawn<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Task<T>> {
    spawn_boxed(name, Box::new(body))
}

/// Takes a box, so that the standard library's thread setup is not compiled again for each closure.
#[inline(never)]
fn spawn_boxed<T: Send + 'static>(name: &str, body: Box<dyn FnOnce() -> T + Send>) -> io::Result<Task<T>> {
    let registration = Registration::new(name);
    let registered = move || {
        let _registration = registration;
        body()
    };

    std::thread::Builder::new().name(name.to_owned()).spawn(registered).map(Task)
}

/// Like [`spawn`], for a task that nobody waits for.
pub fn detach(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    spawn(name, body).map(drop)
}

impl<T> Task<T> {
    /// Whether the task's body has returned.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Whether the caller is this task.
    pub fn is_current(&self) -> bool {
        self.0.thread().id() == std::thread::current().id()
    }

    /// Waits for the task's result. Returns `None` if the task panicked, which the panic hook has already reported. Also returns
    /// `None` if the task tries to join itself, which happens when it drops the last reference to its owner.
    pub fn join(self) -> Option<T> {
        if self.is_current() { None } else { self.0.join().ok() }
    }
}
