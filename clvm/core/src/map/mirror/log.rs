//! The raid log in the metadata volume of each image. It has the kernel's format (`drivers/md`): dm-raid's superblock, followed
//! by a version 4 write-intent bitmap. Numbers are little-endian.
//!
//! ```text
//!   0     DmRd, features, images, this image's index │ events, failed images │ recovery, resync │ level, layout │ ... │ sizes
//!   4096  bitm, 4, uuid │ events, events at the last bit clearing │ sectors │ state, region bytes, ... │ 256: one bit per region
//! ```
//!
//! A superblock is one sector. The bitmap is written first, because the kernel does a full resync if the bitmap's event count is
//! older than the superblock's.

use std::collections::BTreeSet;

use thiserror::Error;

use super::bitmap::RegionBitmap;
use super::state::{IMAGES_MAX, ImageMask, ImageState, MirrorState, images};

const BITMAP_AT: usize = 4096;
/// The offset of the bits within the bitmap.
const BITS_AT: usize = 256;
/// The unit in which the bitmap is written.
const PAGE: usize = 4096;
/// The maximum number of regions of a device. Their bitmap takes 1 MiB.
pub const REGIONS_MAX: u64 = 8 << 20;
/// The maximum size of the log, and so the maximum number of bytes that are read from a metadata volume.
pub const LOG_BYTES_MAX: usize = BITMAP_AT + (BITS_AT + (REGIONS_MAX / 8) as usize).next_multiple_of(PAGE);
/// The value of a progress offset that means "finished".
const OFFSET_FINISHED: u64 = u64::MAX;
const SECTOR: u64 = 512;
/// The raid10 layout with two copies on adjacent images.
const RAID10_NEAR_2: u32 = 0x102;

/// A raid's parameters from the VG metadata.
#[derive(Clone, Copy, Debug)]
pub struct RaidParameters {
    /// The size of the raid's data.
    pub size_bytes: u64,
    /// The region size for a new bitmap. An existing bitmap keeps its own region size.
    pub region_bytes: u64,
    /// Assume that the images are in sync if they have no log yet.
    pub is_synced: bool,
    /// The stripe size of a raid10, whose data is striped over pairs of adjacent images. `None` for a raid1.
    pub stripe_bytes: Option<u64>,
}

impl RaidParameters {
    /// Returns the sets of images that hold the same data, one set for each stripe.
    pub(crate) fn mirror_sets(&self, image_count: usize) -> Vec<ImageMask> {
        match self.stripe_bytes {
            Some(_) => (0..image_count / 2).map(|pair| 0b11 << (2 * pair)).collect(),
            None => vec![ImageMask::MAX],
        }
    }

    /// Returns the level, layout and stripe size, as the superblock stores them.
    fn geometry(&self) -> [u32; 3] {
        self.stripe_bytes.map_or([1, 0, 0], |bytes| [10, RAID10_NEAR_2, (bytes / SECTOR) as u32])
    }
}

/// Why a raid or a mirror cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RaidError {
    /// No up-to-date image is present.
    #[error("no up-to-date image is present; the available images are out of date")]
    Outdated,
    /// There are no images, or more than are supported.
    #[error("unsupported number of images: {0}")]
    Images(usize),
    /// The kernel has started to reshape the raid.
    #[error("a reshape is in progress, which only the kernel can finish")]
    Reshaping,
    /// The superblocks describe another raid10 layout than the VG metadata, or one that is not supported.
    #[error(
        "unsupported raid10 layout: expected mirrored pairs, the stripe size of the VG metadata, and no data offset"
    )]
    Layout,
    /// The region size is invalid, or results in too many regions.
    #[error("bitmap region size of {0} bytes is invalid, or too small for this volume")]
    Regions(u64),
    /// A mirror's disk log has an unknown format.
    #[error("the log has version {0}, expected version 2")]
    LogVersion(u32),
    /// The superblock and bitmap do not fit in an image's metadata volume.
    #[error(
        "a metadata volume of {actual} bytes is too small: the superblock and bitmap need {needed} bytes"
    )]
    MetadataSize {
        /// The size of the smallest metadata volume.
        actual: u64,
        /// The size of the superblock and bitmap.
        needed: u64,
    },
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    base::bytes::le32(bytes, at).unwrap_or(0)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    base::bytes::le64(bytes, at).unwrap_or(0)
}

fn put_bytes(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// The contents of one image's metadata volume.
struct ImageMetadata<'a> {
    image: usize,
    bytes: &'a [u8],
}

impl ImageMetadata<'_> {
    fn of(image: usize, bytes: &[u8]) -> Option<ImageMetadata<'_>> {
        (bytes.len() > BITMAP_AT + BITS_AT && bytes.starts_with(b"DmRd"))
            .then_some(ImageMetadata { image, bytes })
    }

    /// The image's position when the superblock was written. Images may have been removed since then.
    fn number(&self) -> u32 {
        u32_at(self.bytes, 12)
    }

    fn events(&self) -> u64 {
        u64_at(self.bytes, 16)
    }

    fn marks_image_failed(&self, number: u32) -> bool {
        number < 64 && u64_at(self.bytes, 24) >> number & 1 == 1
    }

    fn is_recovering(&self) -> bool {
        u64_at(self.bytes, 32) != OFFSET_FINISHED
    }

    fn is_reshaping(&self) -> bool {
        u32_at(self.bytes, 60) != 0 || u32_at(self.bytes, 84) != 0
    }

    /// Whether the image is in its original position in a raid with these parameters, and its data starts at offset 0.
    fn has_layout(&self, parameters: RaidParameters) -> bool {
        [48, 52, 56].map(|at| u32_at(self.bytes, at)) == parameters.geometry()
            && u64_at(self.bytes, 96) == 0
            && self.number() as usize == self.image
    }

    fn bitmap(&self) -> &[u8] {
        &self.bytes[BITMAP_AT..]
    }

    /// Returns the region size, if the bitmap is valid and current.
    fn region_bytes(&self) -> Option<u64> {
        let bitmap = self.bitmap();
        let is_valid = bitmap.starts_with(b"bitm")
            && matches!(u32_at(bitmap, 4), 3 | 4)
            && u32_at(bitmap, 48) & 3 == 0
            && u64_at(bitmap, 24) >= self.events();

        let bytes = u64::from(u32_at(bitmap, 52));
        (is_valid && bytes.is_power_of_two() && bytes >= SECTOR).then_some(bytes)
    }
}

/// Whether the metadata volume of a raid image records an unfinished rebuild. Returns `None` if it has no superblock.
pub fn is_image_recovering(metadata: &[u8]) -> Option<bool> {
    ImageMetadata::of(0, metadata).map(|metadata| metadata.is_recovering())
}

/// The in-memory log of an active raid.
#[derive(Debug)]
pub(crate) struct RaidLog {
    /// The newest superblock. It is the template for each image's superblock, which differs in only a few fields.
    superblock: [u8; SECTOR as usize],
    /// The bitmap as it is on disk, or is about to be.
    bitmap: Vec<u8>,
    changed_pages: BTreeSet<usize>,
    events: u64,
    /// Whether the superblocks say that no region is marked.
    is_clean: bool,
    pub region_bytes: u64,
}

/// One update of the on-disk log.
#[derive(Clone, Debug)]
pub(crate) struct LogUpdate {
    /// The changed bitmap pages, with their offsets in the metadata volumes.
    pub pages: Vec<(u64, Vec<u8>)>,
    /// One superblock for each image, or none if they are unchanged.
    pub superblocks: Vec<Vec<u8>>,
    pub version: u64,
    pub marked_regions: Vec<u32>,
}

/// Derives a raid's state from the logs of its images. Returns the state and the in-memory log for later updates. A missing image is
/// `None` in `found`. An image that is flagged in `are_new` and has no log is rebuilt from the other images.
pub(crate) fn recover_state(
    parameters: RaidParameters,
    found: &[Option<Vec<u8>>],
    are_new: &[bool],
) -> Result<(MirrorState, RaidLog), RaidError> {
    let (mut state, log) = read_logs(parameters, found, are_new)?;
    state.sets = parameters.mirror_sets(found.len());

    let in_sync = state.images_in_state(ImageState::InSync);
    if state.sets.iter().any(|set| set & in_sync == 0) {
        return Err(RaidError::Outdated);
    }

    Ok((state, log))
}

fn read_logs(
    parameters: RaidParameters,
    found: &[Option<Vec<u8>>],
    are_new: &[bool],
) -> Result<(MirrorState, RaidLog), RaidError> {
    if found.is_empty() || found.len() > IMAGES_MAX {
        return Err(RaidError::Images(found.len()));
    }

    let present = found.iter().enumerate().filter_map(|(image, bytes)| Some((image, bytes.as_deref()?)));
    let headers: Vec<ImageMetadata<'_>> =
        present.filter_map(|(image, bytes)| ImageMetadata::of(image, bytes)).collect();
    let best = headers
        .iter()
        .filter(|metadata| !metadata.marks_image_failed(metadata.number()) && !metadata.is_recovering());
    let best = best.max_by_key(|metadata| (metadata.events(), std::cmp::Reverse(metadata.image)));

    if headers.iter().any(ImageMetadata::is_reshaping) {
        return Err(RaidError::Reshaping);
    }
    if parameters.stripe_bytes.is_some() && !headers.iter().all(|metadata| metadata.has_layout(parameters)) {
        return Err(RaidError::Layout);
    }

    let Some(best) = best else {
        if !headers.is_empty() || found.iter().all(Option::is_none) {
            return Err(RaidError::Outdated);
        }
        let log = RaidLog::new(parameters, found.len(), parameters.region_bytes)?;
        let regions = log.regions(parameters.size_bytes);
        let image_state = |(found, is_new): (&Option<Vec<u8>>, &bool)| match (found, is_new) {
            (None, _) => ImageState::Missing,
            (Some(_), true) => ImageState::Recovering,
            (Some(_), false) => ImageState::InSync,
        };
        let image_states: Vec<ImageState> = found.iter().zip(are_new).map(image_state).collect();

        let stale = RegionBitmap::new(regions, !parameters.is_synced);
        return Ok((MirrorState::new(image_states, stale, regions, true), log));
    };

    let mut log =
        RaidLog::new(parameters, found.len(), best.region_bytes().unwrap_or(parameters.region_bytes))?;
    log.superblock.copy_from_slice(&best.bytes[..SECTOR as usize]);
    log.set_parameters(parameters, found.len());
    log.events = best.events();

    let regions = log.regions(parameters.size_bytes);
    let cleared = u64_at(best.bitmap(), 32);
    let mut is_all_stale = best.region_bytes().is_none();

    let image_state = |(image, bytes): (usize, &Option<Vec<u8>>)| {
        let Some(bytes) = bytes else { return ImageState::Missing };
        let Some(metadata) = ImageMetadata::of(image, bytes) else {
            // An image without a superblock is new.
            is_all_stale = true;
            return ImageState::Recovering;
        };

        // Tolerate a difference of one event, because a crash may have come between the superblock writes.
        let is_behind = metadata.events() + 1 < best.events();
        is_all_stale |= metadata.events() < cleared || metadata.region_bytes() != Some(log.region_bytes);

        let is_incomplete = best.marks_image_failed(metadata.number())
            || metadata.marks_image_failed(metadata.number())
            || metadata.is_recovering();
        if is_behind || is_incomplete { ImageState::Recovering } else { ImageState::InSync }
    };

    let image_states = found.iter().enumerate().map(image_state).collect();
    let mut stale = RegionBitmap::new(regions, is_all_stale);

    for metadata in headers.iter().filter(|metadata| metadata.region_bytes() == Some(log.region_bytes)) {
        let bits = &metadata.bitmap()[BITS_AT..];
        let is_set =
            |region: &u32| bits.get(*region as usize / 8).is_none_or(|byte| byte >> (region % 8) & 1 == 1);
        for region in (0..regions).filter(is_set) {
            _ = stale.set(region, true);
        }
    }

    // Regions that were added since the bitmap was written are stale.
    let known_regions = u64_at(best.bitmap(), 40).saturating_mul(SECTOR) / log.region_bytes;
    for region in known_regions.min(u64::from(regions)) as u32..regions {
        _ = stale.set(region, true);
    }

    Ok((MirrorState::new(image_states, stale, regions, true), log))
}

impl RaidLog {
    fn new(parameters: RaidParameters, image_count: usize, region_bytes: u64) -> Result<RaidLog, RaidError> {
        let is_valid = region_bytes.is_power_of_two() && (SECTOR..=1 << 31).contains(&region_bytes);
        if !is_valid || parameters.size_bytes.div_ceil(region_bytes) > REGIONS_MAX {
            return Err(RaidError::Regions(region_bytes));
        }

        let mut superblock = [0; SECTOR as usize];
        put_bytes(&mut superblock, 0, b"DmRd");
        put_bytes(&mut superblock, 4, &1u32.to_le_bytes());
        put_bytes(&mut superblock, 64, &OFFSET_FINISHED.to_le_bytes());

        let regions = parameters.size_bytes.div_ceil(region_bytes);
        let bytes = (BITS_AT + regions.div_ceil(8) as usize).next_multiple_of(PAGE);
        let mut log = RaidLog {
            superblock,
            bitmap: vec![0; bytes],
            changed_pages: (0..bytes / PAGE).collect(),
            events: 0,
            is_clean: false,
            region_bytes,
        };

        log.set_parameters(parameters, image_count);
        Ok(log)
    }

    /// Sets the fields that come from the VG metadata.
    fn set_parameters(&mut self, parameters: RaidParameters, image_count: usize) {
        let sectors = (parameters.size_bytes / SECTOR).to_le_bytes();
        put_bytes(&mut self.superblock, 8, &(image_count as u32).to_le_bytes());

        // The current geometry equals the reshape's target geometry, because no reshape is in progress.
        let fields = if parameters.stripe_bytes.is_some() { 3 } else { 1 };
        for (field, value) in parameters.geometry().into_iter().enumerate().take(fields) {
            put_bytes(&mut self.superblock, 48 + 4 * field, &value.to_le_bytes());
            put_bytes(&mut self.superblock, 72 + 4 * field, &value.to_le_bytes());
        }

        let image_sectors = parameters.size_bytes / SECTOR / parameters.mirror_sets(image_count).len() as u64;
        put_bytes(&mut self.superblock, 88, &sectors);
        put_bytes(&mut self.superblock, 112, &image_sectors.to_le_bytes());
        put_bytes(&mut self.bitmap, 0, b"bitm");
        put_bytes(&mut self.bitmap, 4, &4u32.to_le_bytes());
        put_bytes(&mut self.bitmap, 40, &sectors);
        put_bytes(&mut self.bitmap, 52, &(self.region_bytes as u32).to_le_bytes());

        // The delay in seconds after which the kernel clears bits.
        put_bytes(&mut self.bitmap, 56, &5u32.to_le_bytes());
    }

    pub fn regions(&self, size_bytes: u64) -> u32 {
        size_bytes.div_ceil(self.region_bytes) as u32
    }

    /// Returns the size that the log needs in a metadata volume.
    pub fn bytes(&self) -> u64 {
        (BITMAP_AT + self.bitmap.len()) as u64
    }

    fn mark(&mut self, region: u32, value: bool) {
        let at = BITS_AT + region as usize / 8;
        let bit = 1 << (region % 8);
        if let Some(byte) = self.bitmap.get_mut(at)
            && (*byte & bit != 0) != value
        {
            *byte ^= bit;
            self.changed_pages.insert(at / PAGE);
        }
    }

    /// Clears the marks of regions, so that they count as in sync after a crash.
    pub fn unmark(&mut self, regions: &[u32]) {
        for region in regions.iter() {
            self.mark(*region, false);
        }
    }

    /// Returns the next update to write, if there is one. A log error is final, because the raid then refuses all writes.
    pub fn next_update(&mut self, state: &mut MirrorState) -> Option<LogUpdate> {
        if state.log_error.is_some() {
            return None;
        }

        let marked_regions: Vec<u32> = state.marks_requested.iter().collect();
        for region in marked_regions.iter() {
            self.mark(*region, true);
        }

        if state.logged_version == 0 {
            for region in state.marked.iter() {
                self.mark(region, true);
            }
        }

        let is_clean = marked_regions.is_empty() && state.marked.count() == 0;
        let is_new = state.version > state.logged_version || is_clean != self.is_clean;
        if !is_new && self.changed_pages.is_empty() {
            return None;
        }

        state.marking =
            std::mem::replace(&mut state.marks_requested, RegionBitmap::new(state.regions, false));

        let superblocks = if is_new { self.superblocks(state, is_clean) } else { Vec::new() };
        let page =
            |page: usize| ((BITMAP_AT + page * PAGE) as u64, self.bitmap[page * PAGE..][..PAGE].to_vec());
        let pages = std::mem::take(&mut self.changed_pages).into_iter().map(page).collect();

        Some(LogUpdate { pages, superblocks, version: state.version, marked_regions })
    }

    fn superblocks(&mut self, state: &MirrorState, is_clean: bool) -> Vec<Vec<u8>> {
        self.events += 1;
        self.is_clean = is_clean;
        put_bytes(&mut self.bitmap, 24, &self.events.to_le_bytes());

        let unavailable =
            state.images_in_state(ImageState::Failed) | state.images_in_state(ImageState::Missing);
        if unavailable | state.images_in_state(ImageState::Recovering) == 0 {
            put_bytes(&mut self.bitmap, 32, &self.events.to_le_bytes());
        }

        self.changed_pages.insert(0);
        let superblock_for = |(image, image_state): (usize, &ImageState)| {
            let mut block = self.superblock.to_vec();
            put_bytes(&mut block, 12, &(image as u32).to_le_bytes());
            put_bytes(&mut block, 16, &self.events.to_le_bytes());
            put_bytes(&mut block, 24, &unavailable.to_le_bytes());

            let recovery = if *image_state == ImageState::Recovering { 0 } else { OFFSET_FINISHED };
            put_bytes(&mut block, 32, &recovery.to_le_bytes());
            put_bytes(&mut block, 40, &if is_clean { OFFSET_FINISHED } else { 0 }.to_le_bytes());

            // Pad with zeroes to a whole number of blocks on any disk.
            block.resize(BITMAP_AT, 0);
            block
        };

        state.image_states.iter().enumerate().map(superblock_for).collect()
    }

    /// Records that an update is on disk, except on the images in `failed`.
    pub fn record_written(&mut self, state: &mut MirrorState, update: &LogUpdate, failed: ImageMask) {
        state.marking = RegionBitmap::new(state.regions, false);
        let in_sync = state.images_in_state(ImageState::InSync);
        if state.sets.iter().any(|set| set & in_sync & !failed == 0) {
            state.log_error = Some(block::IoErrorKind::Medium.into());
            return;
        }

        for image in images(failed) {
            state.fail(image);
        }

        for region in update.marked_regions.iter() {
            _ = state.marked.set(*region, true);
        }

        if !update.superblocks.is_empty() {
            state.logged_version = update.version;
        }
    }
}
