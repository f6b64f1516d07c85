//! Counts the running tasks by name.

use std::collections::BTreeMap;
use std::sync::Mutex;

use base::lock;

static RUNNING: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());

/// The number of running tasks with each name.
pub fn running() -> BTreeMap<String, usize> {
    lock(&RUNNING).clone()
}

/// Counts a task as running until this is dropped.
pub(crate) struct Registration(String);

impl Registration {
    pub(crate) fn new(name: &str) -> Registration {
        *lock(&RUNNING).entry(name.to_owned()).or_default() += 1;
        Registration(name.to_owned())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut running = lock(&RUNNING);
        match running.get_mut(&self.0) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(running.remove(&self.0)),
        }
    }
}
