//! What a primary remembers after it has lost the only disk with its applications' data.

#[derive(Debug, Default)]
pub struct OnlyCopy {
    is_awaited: bool,
    is_demotion_due: bool,
}

impl OnlyCopy {
    pub fn await_disk(&mut self) {
        self.is_awaited = true;
    }

    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    pub fn stop_waiting(&mut self) {
        self.is_awaited = false;
    }

    /// Returns false if the demotion was already scheduled.
    pub fn schedule_demotion(&mut self) -> bool {
        !std::mem::replace(&mut self.is_demotion_due, true)
    }

    pub fn take_demotion(&mut self) -> bool {
        std::mem::take(&mut self.is_demotion_due)
    }
}
