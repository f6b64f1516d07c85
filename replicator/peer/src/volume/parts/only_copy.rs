//! What a primary remembers after it has lost the only disk with its applications' data.

use replicator_wire::{Uuid, Uuids};

#[derive(Debug, Default)]
pub struct OnlyCopy {
    /// The generations that the awaited disk may have when it returns.
    awaited: Option<[Uuid; 3]>,
    is_demotion_due: bool,
}

impl OnlyCopy {
    /// If `is_unsaved`, the disk may still record the previous generation. No write has completed in the current one then.
    pub fn await_disk(&mut self, uuids: &Uuids, is_unsaved: bool) {
        self.awaited = Some(if is_unsaved {
            [uuids.current, uuids.bitmap, uuids.history[0]]
        } else {
            [uuids.current; 3]
        });
    }

    pub fn is_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    pub fn matches(&self, current: Uuid) -> bool {
        self.awaited.iter().flatten().any(|uuid| uuid.is_same(current))
    }

    /// Returns whether a disk was awaited.
    pub fn stop_waiting(&mut self) -> bool {
        self.awaited.take().is_some()
    }

    /// Returns false if the demotion was already scheduled.
    pub fn schedule_demotion(&mut self) -> bool {
        !std::mem::replace(&mut self.is_demotion_due, true)
    }

    pub fn take_demotion(&mut self) -> bool {
        std::mem::take(&mut self.is_demotion_due)
    }
}
