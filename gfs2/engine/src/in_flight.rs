//! Counts the operations in flight on one thread, including those whose task is cancelled.

use std::cell::Cell;

#[derive(Default)]
pub struct InFlight(Cell<usize>);

/// Counts one operation until it is dropped.
pub struct InFlightGuard<'a>(&'a InFlight);

impl InFlight {
    pub fn count(&self) -> usize {
        self.0.get()
    }

    pub fn enter(&self) -> InFlightGuard<'_> {
        self.0.set(self.count() + 1);
        InFlightGuard(self)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.0.set(self.0.count() - 1);
    }
}
