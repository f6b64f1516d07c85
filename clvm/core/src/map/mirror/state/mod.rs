//! The state of a mirrored device: which images are in sync, which regions may differ, and which I/O is in flight.
//!
//! A region is *stale* if its images may differ. It is *marked* while its bit is set in the on-disk log. The bit is set before
//! the first write to the region, and stays set until all images have that write on stable storage. After a crash, only unmarked
//! regions are assumed to be in sync.

pub(super) mod listed_parts;
pub(super) mod scrub;

use std::ops::Range;

use block::IoError;

use self::listed_parts::Membership;
use self::scrub::Scrub;
use super::bitmap::RegionBitmap;

/// The maximum number of images of a device.
pub const IMAGES_MAX: usize = 32;
/// The maximum number of regions that are copied concurrently.
const CONCURRENT_COPIES_MAX: usize = 4;
/// The number of copied regions that triggers a flush.
const UNFLUSHED_MAX: usize = 64;
/// The image number of a move's source.
const MOVE_SOURCE: usize = 0;

/// The state of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageState {
    /// The image is in sync: it has all completed writes.
    InSync,
    /// The image is being resynced.
    Recovering,
    /// The image has missed data, and receives no more writes.
    Failed,
    /// The image is not present.
    Missing,
}

/// A bit mask of image numbers.
pub(crate) type ImageMask = u64;

pub(crate) fn images(mask: ImageMask) -> impl Iterator<Item = usize> {
    (0..IMAGES_MAX).filter(move |image| mask >> image & 1 == 1)
}

/// The bytes and regions that a write covers. Both are empty for a flush.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteRange {
    pub bytes: Range<u64>,
    pub regions: Range<u32>,
    /// The mirror set that the request goes to.
    pub set: ImageMask,
}

/// Whether a request may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoAdmission {
    /// Start it on these images.
    Admit(ImageMask),
    /// The request must wait for a dirty mark or a region copy that nothing has requested before. The caller must notify the worker.
    Mark,
    Wait,
    Refused(IoError),
}

/// How a finished write is completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteCompletion {
    Immediate(Result<(), IoError>),
    /// An image missed the write. Complete it once this version of the log is on disk.
    AfterLogWrite(u64),
}

/// The state that all threads of a mirrored device share.
#[derive(Debug)]
pub(crate) struct MirrorState {
    pub image_states: Vec<ImageState>,
    /// The sets of images that hold the same data. A raid10 has one set for each stripe, and each region spans all sets.
    pub sets: Vec<ImageMask>,
    /// The running or last scrub.
    pub scrub: Option<Scrub>,
    pub regions: u32,
    pub stale: RegionBitmap,
    /// The regions that the log marks or is about to mark, if the device has a log.
    pub marked: RegionBitmap,
    pub has_log: bool,
    /// The regions that must be marked in the log before waiting writes can start.
    pub marks_requested: RegionBitmap,
    /// The regions whose marks are being written to the log.
    pub marking: RegionBitmap,
    /// The regions written since the last call of `idle_regions`.
    pub touched: RegionBitmap,
    writes_in_flight: Vec<WriteRange>,
    /// A write is waiting for another write to finish.
    has_waiter: bool,
    pub regions_being_copied: Vec<u32>,
    /// The regions that are copied but not yet on stable storage in all images.
    unflushed: Vec<u32>,
    /// The stale regions that reads are waiting for.
    pub urgent: RegionBitmap,
    /// The regions that could not be read from any up-to-date image.
    pub unreadable: RegionBitmap,
    /// The current version of the log.
    pub version: u64,
    /// The version of the log that is on disk.
    pub logged_version: u64,
    /// The version of the log that records the last image failure.
    last_failure_version: u64,
    /// The log cannot be written.
    pub log_error: Option<IoError>,
    /// Set only for a `mirror` volume.
    pub membership: Option<Membership>,
}

impl MirrorState {
    pub fn new(
        image_states: Vec<ImageState>,
        stale: RegionBitmap,
        regions: u32,
        has_log: bool,
    ) -> MirrorState {
        MirrorState {
            image_states,
            sets: vec![ImageMask::MAX],
            scrub: None,
            regions,
            marked: if has_log { stale.clone() } else { RegionBitmap::new(regions, false) },
            stale,
            has_log,
            marks_requested: RegionBitmap::new(regions, false),
            marking: RegionBitmap::new(regions, false),
            touched: RegionBitmap::new(regions, false),
            writes_in_flight: Vec::new(),
            has_waiter: false,
            regions_being_copied: Vec::new(),
            unflushed: Vec::new(),
            urgent: RegionBitmap::new(regions, false),
            unreadable: RegionBitmap::new(regions, false),
            version: u64::from(has_log),
            logged_version: 0,
            last_failure_version: 0,
            log_error: None,
            membership: None,
        }
    }

    pub fn images_in_state(&self, image_state: ImageState) -> ImageMask {
        let all = self.image_states.iter().enumerate().filter(|(_, s)| **s == image_state);
        all.fold(0, |mask, (image, _)| mask | 1 << image)
    }

    /// Returns the images that receive writes.
    pub fn live(&self) -> ImageMask {
        self.images_in_state(ImageState::InSync) | self.images_in_state(ImageState::Recovering)
    }

    /// Returns the images that have the latest data of these regions.
    pub fn readable(&self, regions: Range<u32>) -> ImageMask {
        if self.stale.any(regions) { self.images_in_state(ImageState::InSync) } else { self.live() }
    }

    /// Returns the images that can serve reads of any region. The mask has no image of a set in which that depends on the region.
    pub fn fully_readable_images(&self) -> ImageMask {
        if self.stale.count() == 0 {
            return self.live();
        }

        let in_sync = self.images_in_state(ImageState::InSync);
        self.sets.iter().map(|set| set & in_sync).filter(|images| images.count_ones() == 1).sum()
    }

    /// Whether any set has an image to copy to.
    pub fn has_copy_target(&self) -> bool {
        let live = self.live();
        self.sets.iter().any(|set| (set & live).count_ones() >= 2)
    }

    /// Checks whether a read may start. In-sync images can differ in a region if a write was in flight during a crash. Such a region
    /// is resynced before the read, because data that a user has read must survive the failure of the image that supplied it.
    pub fn begin_read(&mut self, range: &WriteRange) -> IoAdmission {
        if (self.images_in_state(ImageState::InSync) & range.set).count_ones() < 2 {
            return IoAdmission::Admit(self.readable(range.regions.clone()) & range.set);
        }

        let mut waits = false;
        let mut is_new = false;

        for region in range.regions.clone().filter(|region| self.stale.get(*region)) {
            if !self.unreadable.get(region) {
                waits = true;
                is_new |= self.urgent.set(region, true);
            }
        }

        match (waits, is_new) {
            (false, _) => IoAdmission::Admit(self.readable(range.regions.clone()) & range.set),
            (_, true) => IoAdmission::Mark,
            (_, false) => IoAdmission::Wait,
        }
    }

    pub fn begin_write(&mut self, range: &WriteRange) -> IoAdmission {
        let WriteRange { bytes, regions, set } = range;
        if let Some(error) = self.log_error {
            return IoAdmission::Refused(error);
        }
        if let Some(admission) = self.hold_write() {
            return admission;
        }

        // Serialize overlapping writes, because the images could otherwise apply them in different orders.
        let overlaps = |other: &WriteRange| {
            other.set == *set && other.bytes.start < bytes.end && bytes.start < other.bytes.end
        };
        if self.regions_being_copied.iter().any(|region| regions.contains(region))
            || self.writes_in_flight.iter().any(overlaps)
        {
            self.has_waiter = true;
            return IoAdmission::Wait;
        }

        if self.has_log {
            // Missing images must also be recorded in the log before the first write.
            let mut is_marked = self.logged_version > 0;
            let mut is_new = false;

            for region in regions.clone().filter(|region| !self.marked.get(*region)) {
                is_marked = false;
                is_new |= !self.marking.get(region) && self.marks_requested.set(region, true);
            }

            if !is_marked {
                return if is_new { IoAdmission::Mark } else { IoAdmission::Wait };
            }
        }

        for region in regions.clone() {
            _ = self.touched.set(region, true);
        }

        self.writes_in_flight.push(range.clone());
        IoAdmission::Admit(self.live() & set)
    }

    /// Records that a write or flush has finished, and failed on the images in `failed`.
    pub fn end_write(
        &mut self,
        range: &WriteRange,
        targets: ImageMask,
        failed: ImageMask,
        error: Option<IoError>,
    ) -> WriteCompletion {
        let regions = &range.regions;
        if let Some(at) = self.writes_in_flight.iter().position(|other| other == range) {
            self.writes_in_flight.swap_remove(at);
        }

        for region in regions.clone() {
            self.touched.set(region, true);
            self.unreadable.set(region, false);
        }

        if !self.has_log && failed & (1 << MOVE_SOURCE) != 0 {
            // Until a move is committed, an abort or a restart returns to the source. The destination alone therefore cannot
            // acknowledge a write.
            let destinations = self.images_in_state(ImageState::InSync) & !(1 << MOVE_SOURCE);
            for image in images(destinations) {
                self.image_states[image] = ImageState::Recovering;
            }
        }

        if self.images_in_state(ImageState::InSync) & targets & !failed == 0 {
            // It is unknown which images have the write, so the regions must be resynced.
            for region in regions.clone() {
                _ = self.stale.set(region, true);
            }

            self.unflushed.retain(|region| !regions.contains(region));
            return WriteCompletion::Immediate(Err(error.unwrap_or_else(|| block::IoErrorKind::Gone.into())));
        }

        for image in images(failed) {
            self.fail(image);
        }

        if let Some(error) = self.log_error {
            WriteCompletion::Immediate(Err(error))
        } else if self.logged_version < self.last_failure_version {
            self.has_waiter |= self.request_removal();
            WriteCompletion::AfterLogWrite(self.last_failure_version)
        } else {
            WriteCompletion::Immediate(Ok(()))
        }
    }

    /// Whether a write or a copy is waiting for a write to finish.
    pub fn has_write_waiter(&mut self) -> bool {
        std::mem::take(&mut self.has_waiter) || !self.regions_being_copied.is_empty()
    }

    /// Marks an image as failed, with two exceptions: the last in-sync image of a set, and the source of a move. A move has no log
    /// in which to record the failure of its source.
    pub fn fail(&mut self, image: usize) {
        let in_sync = self.images_in_state(ImageState::InSync);
        let image_bit = 1 << image;
        let is_move_source = !self.has_log && image == MOVE_SOURCE;
        let is_last = self.sets.iter().any(|set| set & in_sync == image_bit);
        if self.live() & image_bit == 0 || is_last || is_move_source {
            return;
        }

        self.image_states[image] = ImageState::Failed;
        if self.has_log {
            self.version += 1;
            self.last_failure_version = self.version;
        }
    }

    /// Returns the next region to copy, and whether a read is waiting for it.
    pub fn next_copy(&self) -> Option<(u32, bool)> {
        if self.regions_being_copied.len() >= CONCURRENT_COPIES_MAX || !self.has_copy_target() {
            return None;
        }

        let is_known =
            |region: &u32| self.regions_being_copied.contains(region) || self.unflushed.contains(region);
        let is_next = |region: &u32| !is_known(region) && !self.unreadable.get(*region);
        let is_stale = |region: &u32| self.stale.get(*region) && is_next(region);
        let urgent = self.urgent.iter().find(is_stale).map(|region| (region, true));

        urgent.or_else(|| self.stale.iter().find(is_next).map(|region| (region, false)))
    }

    /// Starts the copy of a region, which blocks new writes to it.
    pub fn begin_copy(&mut self, region: u32) {
        self.regions_being_copied.push(region);
    }

    /// Whether a region has no writes in flight.
    pub fn is_region_idle(&self, region: u32) -> bool {
        !self.writes_in_flight.iter().any(|range| range.regions.contains(&region))
    }

    /// Records that a region has been copied to all images, or could not be read.
    pub fn end_copy(&mut self, region: u32, read_succeeded: bool) {
        self.regions_being_copied.retain(|other| *other != region);
        self.touched.set(region, true);

        if read_succeeded {
            self.unflushed.push(region);
        } else {
            self.unreadable.set(region, true);
            self.urgent.set(region, false);
        }
    }

    /// Returns the copied regions if a flush is due: a read is waiting for one of them, `UNFLUSHED_MAX` have accumulated, or no more
    /// copies follow.
    pub fn regions_to_flush(&self) -> Vec<u32> {
        let is_urgent = self.unflushed.iter().any(|region| self.urgent.get(*region));
        let is_last = self.regions_being_copied.is_empty() && self.next_copy().is_none();
        let is_due = is_urgent || self.unflushed.len() >= UNFLUSHED_MAX || is_last;
        if is_due { self.unflushed.clone() } else { Vec::new() }
    }

    /// Records that these copied regions are on stable storage in all live images.
    pub fn record_flushed_copies(&mut self, copies: &[u32]) {
        for region in copies.iter().filter(|region| self.unflushed.contains(region)) {
            self.stale.set(*region, false);
            self.urgent.set(*region, false);
        }
        self.unflushed.retain(|region| !copies.contains(region));
    }

    /// Abandons the copy of a region, which unblocks writes to it.
    pub fn abandon_copy(&mut self, region: u32) {
        if let Some(scrub) = &mut self.scrub {
            scrub.current.take_if(|current| *current == region);
        }
        self.regions_being_copied.retain(|other| *other != region);
    }

    /// Marks recovering images as in sync once no region is stale. Returns whether any image changed.
    pub fn promote(&mut self) -> bool {
        let recovering = self.images_in_state(ImageState::Recovering);
        if self.stale.count() > 0 || recovering == 0 {
            return false;
        }

        for image in images(recovering) {
            self.image_states[image] = ImageState::InSync;
        }

        self.version += u64::from(self.has_log);
        true
    }

    /// Returns the marked regions that have not been written since the last call. The result is empty unless all images are in
    /// sync, because the marks record what an absent image has missed. A `mirror` volume also records the progress of a resync.
    pub fn idle_regions(&mut self) -> Vec<u32> {
        let is_current = |image_state: &ImageState| {
            *image_state == ImageState::InSync
                || *image_state == ImageState::Recovering && self.membership.is_some()
        };

        let all_in_sync = self.image_states.iter().all(is_current);
        let is_idle = |region: &u32| {
            !self.stale.get(*region) && !self.touched.get(*region) && self.is_region_idle(*region)
        };
        let idle = if all_in_sync { self.marked.iter().filter(is_idle).collect() } else { Vec::new() };

        self.touched = RegionBitmap::new(self.regions, false);
        idle
    }

    /// Clears the marks of regions that all images have on stable storage, unless they were written in the meantime. Returns the
    /// regions that were cleared.
    pub fn unmark(&mut self, mut idle: Vec<u32>) -> Vec<u32> {
        idle.retain(|region| {
            let is_idle =
                !self.touched.get(*region) && self.is_region_idle(*region) && !self.stale.get(*region);
            is_idle && self.marked.set(*region, false)
        });
        idle
    }
}
