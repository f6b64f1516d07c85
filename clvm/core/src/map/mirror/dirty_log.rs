//! The dirty region log of lvm2's `mirror` segment type. A disk log has the kernel's format (`drivers/md/dm-log.c`), and a core log
//! exists only in memory. Numbers are little-endian.
//!
//! ```text
//!   0     magic, version 2 │ number of regions
//!   1024  one bit per region, set if the region is clean
//! ```
//!
//! Regions beyond the header's number are dirty, and so is every region of a log without the magic number. Only the first image is
//! known to hold the data of a dirty region.

use std::collections::BTreeSet;

use base::bytes::{le32, le64};

use super::bitmap::RegionBitmap;
use super::log::{LogUpdate, REGIONS_MAX, RaidError};
use super::state::MirrorState;
use super::state::listed_parts::LogHealth;

const MAGIC: u32 = 0x4D69_5272;
const VERSION: u32 = 2;
const REGION_COUNT_AT: usize = 8;
const BITS_AT: usize = 1024;
/// The unit in which the log is written.
const PAGE: usize = 4096;

/// Returns the first block of a log, changed so that it marks every region as dirty. `log` holds the current contents.
pub fn header_marking_all_dirty(log: &[u8]) -> Vec<u8> {
    let mut block = log[..log.len().min(PAGE)].to_vec();
    block.resize(block.len().max(BITS_AT), 0);
    write_header(&mut block, 0);
    block
}

fn write_header(log: &mut [u8], regions: u32) {
    log[..4].copy_from_slice(&MAGIC.to_le_bytes());
    log[4..REGION_COUNT_AT].copy_from_slice(&VERSION.to_le_bytes());
    log[REGION_COUNT_AT..][..8].copy_from_slice(&u64::from(regions).to_le_bytes());
}

/// Returns the number of regions of a mirror.
pub(super) fn region_count(size_bytes: u64, region_bytes: u64) -> Result<u32, RaidError> {
    let is_valid = region_bytes.is_power_of_two() && size_bytes.div_ceil(region_bytes) <= REGIONS_MAX;
    if is_valid {
        Ok(size_bytes.div_ceil(region_bytes) as u32)
    } else {
        Err(RaidError::Regions(region_bytes))
    }
}

/// Returns the dirty regions of a disk log. With `is_synced`, a log that has never been written has none.
pub(super) fn read_dirty_regions(
    log: &[u8],
    regions: u32,
    is_synced: bool,
) -> Result<RegionBitmap, RaidError> {
    let needed = BITS_AT + regions.div_ceil(8) as usize;
    if log.len() < needed {
        return Err(RaidError::MetadataSize { actual: log.len() as u64, needed: needed as u64 });
    }

    if le32(log, 0) != Some(MAGIC) {
        let is_blank = log[..BITS_AT].iter().all(|byte| *byte == 0);
        return Ok(RegionBitmap::new(regions, !(is_synced && is_blank)));
    }

    // Version 1 differs only on big-endian hosts.
    let version = le32(log, 4).unwrap_or(0);
    if !(1..=VERSION).contains(&version) {
        return Err(RaidError::LogVersion(version));
    }

    let known = le64(log, REGION_COUNT_AT).unwrap_or(0);
    let mut dirty = RegionBitmap::new(regions, false);

    for region in 0..regions {
        let is_clean = log[BITS_AT + region as usize / 8] >> (region % 8) & 1 == 1;
        dirty.set(region, u64::from(region) >= known || !is_clean);
    }
    Ok(dirty)
}

/// Returns how many regions a disk log marks as dirty, and how many regions the mirror has. With `is_synced`, a log that has never
/// been written marks none.
///
/// # Errors
/// The region size or the log is invalid.
pub fn count_dirty_regions(
    log: &[u8],
    size_bytes: u64,
    region_bytes: u64,
    is_synced: bool,
) -> Result<(u32, u32), RaidError> {
    let regions = region_count(size_bytes, region_bytes)?;
    Ok((read_dirty_regions(log, regions, is_synced)?.count(), regions))
}

/// The in-memory log of an active mirror.
#[derive(Debug)]
pub(crate) struct DirtyLog {
    /// The log as it is on disk, or is about to be. Empty for a core log.
    bytes: Vec<u8>,
    changed_pages: BTreeSet<usize>,
}

impl DirtyLog {
    /// Creates a log that marks the `dirty` regions. `capacity` is the size of its volume, or 0 for a core log.
    pub fn new(dirty: &RegionBitmap, regions: u32, capacity: usize) -> DirtyLog {
        let len = (BITS_AT + regions.div_ceil(8) as usize).next_multiple_of(PAGE).min(capacity);
        let mut log = DirtyLog { bytes: vec![0; len], changed_pages: (0..len.div_ceil(PAGE)).collect() };

        if len >= BITS_AT {
            write_header(&mut log.bytes, regions);
            for region in (0..regions).filter(|region| !dirty.get(*region)) {
                log.set_clean(region, true);
            }
        }
        log
    }

    fn set_clean(&mut self, region: u32, is_clean: bool) {
        let at = BITS_AT + region as usize / 8;
        let bit = 1 << (region % 8);
        if let Some(byte) = self.bytes.get_mut(at)
            && (*byte & bit != 0) != is_clean
        {
            *byte ^= bit;
            self.changed_pages.insert(at / PAGE);
        }
    }

    /// Clears the marks of regions, so that they count as in sync after a crash.
    pub fn unmark(&mut self, regions: &[u32]) {
        for region in regions.iter() {
            self.set_clean(*region, true);
        }
    }

    /// Returns the next update to write, if there is one. The log does not change while the mirror has lost parts.
    pub fn next_update(&mut self, state: &mut MirrorState) -> Option<LogUpdate> {
        if state.lost_parts().is_some() {
            return None;
        }

        let marked_regions: Vec<u32> = state.marks_requested.iter().collect();
        for region in marked_regions.iter() {
            self.set_clean(*region, false);
        }

        if state.log_health() != Some(LogHealth::Working) {
            self.changed_pages.clear();
        }

        if marked_regions.is_empty() && self.changed_pages.is_empty() && state.version == state.logged_version
        {
            return None;
        }

        state.marking =
            std::mem::replace(&mut state.marks_requested, RegionBitmap::new(state.regions, false));

        let page = |page: usize| {
            ((page * PAGE) as u64, self.bytes[page * PAGE..self.bytes.len().min((page + 1) * PAGE)].to_vec())
        };

        // The header comes last, because it makes the other pages valid.
        let pages = std::mem::take(&mut self.changed_pages).into_iter().rev().map(page).collect();
        Some(LogUpdate { pages, superblocks: Vec::new(), version: state.version, marked_regions })
    }

    /// Records the result of writing an update.
    pub fn record_written(state: &mut MirrorState, update: &LogUpdate, has_failed: bool) {
        state.marking = RegionBitmap::new(state.regions, false);
        if has_failed {
            return state.fail_log();
        }

        for region in update.marked_regions.iter() {
            _ = state.marked.set(*region, true);
        }

        state.logged_version = update.version;
    }
}
