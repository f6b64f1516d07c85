//! Scrubbing: compares the images of a raid region by region, and optionally repairs the differences.
//!
//! The resync worker scrubs one region at a time while it has nothing to copy. Writes to that region wait, as they do for a copy.

use thiserror::Error;

use super::{ImageState, MirrorState};

/// Mismatches are counted in units of this size, as in the kernel.
const MISMATCH_BYTES: usize = 64 << 10;

/// What a scrub does with a difference between images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScrubMode {
    /// Count it.
    Check,
    /// Count it, and overwrite the other images with the data of the first readable one.
    Repair,
}

/// The progress and result of a scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrub {
    /// What is done with differences.
    pub mode: ScrubMode,
    /// The number of regions that have been compared.
    pub compared: u32,
    /// The number of sectors that differed or were unreadable.
    pub mismatches: u64,
    /// False once the scrub has finished, or has stopped because an image failed.
    pub is_running: bool,
    /// The region that is being compared.
    pub(crate) current: Option<u32>,
}

/// Why a scrub cannot start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ScrubRefusal {
    /// Another scrub has not finished.
    #[error("a check or repair is already running")]
    Running,
    /// The images are known to differ.
    #[error("its images are not all present and in sync")]
    NotInSync,
}

/// Returns the number of sectors in which an image differs from the reference data.
pub(crate) fn mismatched_sectors(reference: &[u8], other: Option<&[u8]>) -> u64 {
    let Some(other) = other else { return reference.len() as u64 / 512 };
    let units = reference.chunks(MISMATCH_BYTES).zip(other.chunks(MISMATCH_BYTES));
    units.filter(|(one, other)| one != other).map(|(unit, _)| unit.len() as u64 / 512).sum()
}

impl MirrorState {
    fn are_all_in_sync(&self) -> bool {
        self.image_states.iter().all(|state| *state == ImageState::InSync)
    }

    pub fn start_scrub(&mut self, mode: ScrubMode) -> Result<(), ScrubRefusal> {
        if self.scrub.is_some_and(|scrub| scrub.is_running) {
            return Err(ScrubRefusal::Running);
        }
        if self.stale.count() > 0 || !self.are_all_in_sync() {
            return Err(ScrubRefusal::NotInSync);
        }

        self.scrub = Some(Scrub { mode, compared: 0, mismatches: 0, is_running: true, current: None });
        Ok(())
    }

    /// Returns the next region to scrub, and ends the scrub if there is none.
    pub fn next_scrub_region(&mut self) -> Option<u32> {
        let are_all_in_sync = self.are_all_in_sync();
        let scrub = self.scrub.as_mut().filter(|scrub| scrub.is_running && scrub.current.is_none())?;
        scrub.is_running = are_all_in_sync && scrub.compared < self.regions;
        (scrub.is_running && self.regions_being_copied.is_empty()).then_some(scrub.compared)
    }

    /// Returns the mode of the scrub if it has locked this region.
    pub fn scrub_of(&self, region: u32) -> Option<ScrubMode> {
        self.scrub.filter(|scrub| scrub.current == Some(region)).map(|scrub| scrub.mode)
    }

    /// Records that a region has been compared, which unblocks writes to it.
    pub fn end_scrub_region(&mut self, region: u32, mismatches: u64) {
        self.abandon_copy(region);
        if let Some(scrub) = &mut self.scrub {
            scrub.compared = region + 1;
            scrub.mismatches += mismatches;
        }
    }
}
