//! A mirrored device, whose images hold the same data. It is a raid with a log on each image, a volume of lvm2's `mirror` type with
//! one log, or a pvmove mirror whose second image is filled while I/O continues.
//!
//! ```text
//!   user threads: channels ─▶ images        MirrorState: in-sync images, regions that may differ, I/O in flight
//!                     │  ▲ wait, resume             ▲
//!                     ▼  │                          │
//!   one thread:     ResyncWorker ─ copies regions, writes the log ─▶ images, metadata volumes
//! ```
//!
//! A raid10 is one mirrored device with one log, whose images form pairs. Each pair is a block device of its own
//! ([`MirrorDevice::stripes`]), and the caller stripes over them. As in the kernel, regions divide the striped address space.
//!
//! Invariants:
//! - No write completes before all in-sync images have it.
//! - An image that missed a write is recorded as failed in the other images' logs before that write completes. A `mirror`
//!   volume has no such logs, so the image is removed from the VG metadata instead.
//! - A region is marked in the log before its images can differ, and stays marked until they are identical on stable storage.

mod bitmap;
mod channel;
mod dirty_log;
mod intent_log;
mod log;
mod membership;
mod pacing;
mod resync;
mod state;

use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use base::{Mono, lock};
pub(crate) use bitmap::RegionBitmap;
use block::{
    BlockDevice, Channel, ChannelContext, ChannelNotifier, Features, Geometry, IoError, Notifiable,
    ResizeWatcher,
};
pub use dirty_log::{count_dirty_regions, header_marking_all_dirty};
pub use log::{LOG_BYTES_MAX, REGIONS_MAX, RaidError, RaidParameters, is_image_recovering};
pub use membership::{MirrorLog, MirrorParameters, REMOVAL_TIMEOUT};
pub use pacing::ResyncRates;
pub use resync::ResyncWorker;
pub use state::listed_parts::{LogHealth, MirrorMembers};
pub use state::scrub::{Scrub, ScrubMode, ScrubRefusal};
pub use state::{IMAGES_MAX, ImageState};

use self::intent_log::IntentLog;
use self::state::{ImageMask, MirrorState, WriteRange};

/// The size of each read and write of a resync or scrub.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// An image of a raid.
#[derive(Clone, Debug)]
pub struct MirrorImage {
    /// The image's data volume.
    pub data: Arc<dyn BlockDevice>,
    /// The image's metadata volume, which holds its log.
    pub metadata: Arc<dyn BlockDevice>,
    /// The image is new and must be rebuilt from the others. If the image has a log, the log takes precedence over this flag.
    pub is_new: bool,
}

/// The sync status of a mirrored device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorStatus {
    /// The total number of regions.
    pub regions: u32,
    /// The number of regions that remain to be copied.
    pub stale: u32,
    /// The number of regions that would be resynced after a crash.
    pub dirty_regions: u32,
    /// The number of regions that could not be read from any image.
    pub unreadable: u32,
    /// The state of each image.
    pub images: Vec<ImageState>,
    /// Whether the on-disk log records these states.
    pub is_logged: bool,
    /// The log cannot be written, so writes fail.
    pub has_log_error: bool,
    /// The state of the log of a `mirror` volume.
    pub log_health: Option<LogHealth>,
    /// The running or last scrub.
    pub scrub: Option<Scrub>,
}

impl MirrorStatus {
    /// Whether all images are present and in sync.
    pub fn is_done(&self) -> bool {
        self.stale == 0 && self.images.iter().all(|state| *state == ImageState::InSync)
    }

    /// Returns the sync progress in hundredths of a percent.
    pub fn sync_progress(&self) -> u32 {
        base::basis_points(u64::from(self.regions - self.stale), self.regions.into())
    }
}

/// A mirrored device. It needs a [`ResyncWorker`]: without a worker, no region is copied, and writes to a raid1 are blocked.
#[derive(Clone, Debug)]
pub struct MirrorDevice {
    shared: Arc<SharedMirror>,
    /// The images that this device reads and writes.
    set: ImageMask,
}

/// The part of a region that the worker reads in one request.
#[derive(Clone, Copy, Debug)]
struct RegionPiece {
    region: u32,
    /// The position among the region's pieces.
    number: u64,
    /// The images that hold it.
    set: ImageMask,
    /// The offset on those images.
    offset: u64,
    len: u64,
}

#[derive(Debug)]
struct ImageDevices {
    data: Arc<dyn BlockDevice>,
    metadata: Option<Arc<dyn BlockDevice>>,
}

struct SharedMirror {
    /// The images. `None` is a missing image.
    images: Vec<Option<ImageDevices>>,
    /// The geometry of each image.
    geometry: Geometry,
    region_bytes: u64,
    /// See [`MirrorState::sets`].
    sets: Vec<ImageMask>,
    /// The stripe size of a raid10, or 1.
    stripe_bytes: u64,
    /// The images that can serve reads of any region.
    readable: AtomicU64,
    /// Whether the device has had user I/O since the worker last checked.
    has_user_io: AtomicBool,
    rates: Mutex<ResyncRates>,
    state: Mutex<MirrorState>,
    log: Mutex<Option<IntentLog>>,
    /// The volume that holds the disk log of a `mirror` volume.
    log_device: Option<Arc<dyn BlockDevice>>,
    /// The threads to notify of state changes.
    notifiers: Mutex<Vec<(u64, ChannelNotifier)>>,
}

impl fmt::Debug for SharedMirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} images of {} bytes", self.images.len(), self.geometry.size_bytes)
    }
}

impl MirrorDevice {
    /// Creates a pvmove mirror. The data is copied from `from` to `to` in regions of `region_bytes`.
    ///
    /// # Errors
    /// There are more regions than [`REGIONS_MAX`], or the region size is invalid.
    pub fn for_move(
        from: Arc<dyn BlockDevice>,
        to: Arc<dyn BlockDevice>,
        region_bytes: u64,
    ) -> Result<MirrorDevice, RaidError> {
        let size = from.geometry().size_bytes.min(to.geometry().size_bytes);
        let regions = size.checked_div(region_bytes).filter(|_| region_bytes.is_power_of_two());
        let regions =
            regions.filter(|regions| *regions < REGIONS_MAX).ok_or(RaidError::Regions(region_bytes))?;
        let regions = regions as u32 + u32::from(!size.is_multiple_of(region_bytes));
        let image_states = vec![ImageState::InSync, ImageState::Recovering];
        let state = MirrorState::new(image_states, RegionBitmap::new(regions, true), regions, false);

        let images = [from, to].map(|data| Some(ImageDevices { data, metadata: None }));
        Ok(MirrorDevice::new(images.into(), (size, 1), region_bytes, state, (None, None)))
    }

    /// Creates a raid1 or raid10. `logs` holds the first [`LOG_BYTES_MAX`] bytes of each image's metadata volume (or all of a smaller one),
    /// and `None` for a missing image.
    ///
    /// # Errors
    /// See [`RaidError`].
    pub fn raid(
        images: Vec<Option<MirrorImage>>,
        logs: &[Option<Vec<u8>>],
        parameters: RaidParameters,
    ) -> Result<MirrorDevice, RaidError> {
        let is_whole = |stripe: u64| {
            logs.len().is_multiple_of(2)
                && stripe > 0
                && parameters.size_bytes.is_multiple_of(stripe * (logs.len() / 2) as u64)
        };
        if !parameters.stripe_bytes.is_none_or(is_whole) {
            return Err(RaidError::Layout);
        }
        if images.len() != logs.len() {
            return Err(RaidError::Images(logs.len()));
        }

        let if_present =
            |(image, log): (&Option<MirrorImage>, &Option<Vec<u8>>)| image.as_ref().and(log.clone());
        let logs: Vec<Option<Vec<u8>>> = images.iter().zip(logs).map(if_present).collect();
        let is_new = |image: &Option<MirrorImage>| image.as_ref().is_some_and(|image| image.is_new);
        let (state, log) =
            log::recover_state(parameters, &logs, &images.iter().map(is_new).collect::<Vec<_>>())?;

        let capacity = images.iter().flatten().map(|image| image.metadata.geometry().size_bytes).min();
        if capacity.is_none_or(|capacity| capacity < log.bytes()) {
            return Err(RaidError::MetadataSize { actual: capacity.unwrap_or(0), needed: log.bytes() });
        }

        let to_devices =
            |image: MirrorImage| ImageDevices { data: image.data, metadata: Some(image.metadata) };
        let images = images.into_iter().map(|image| image.map(to_devices)).collect();
        let region_bytes = log.region_bytes;
        let sizes = (parameters.size_bytes / state.sets.len() as u64, parameters.stripe_bytes.unwrap_or(1));

        Ok(MirrorDevice::new(
            images,
            sizes,
            region_bytes,
            state,
            (Some(IntentLog::Raid(Box::new(log))), None),
        ))
    }

    fn new(
        images: Vec<Option<ImageDevices>>,
        (size_bytes, stripe_bytes): (u64, u64),
        region_bytes: u64,
        state: MirrorState,
        (log, log_device): (Option<IntentLog>, Option<Arc<dyn BlockDevice>>),
    ) -> MirrorDevice {
        let all = || images.iter().flatten().map(|image| image.data.geometry());
        let max_of = |of: fn(Geometry) -> u32| all().map(of).max().unwrap_or(0);
        let geometry = Geometry {
            size_bytes,
            logical_block_bytes: max_of(|g| g.logical_block_bytes).max(512),
            physical_block_bytes: max_of(|g| g.physical_block_bytes).max(512),
            optimal_io_bytes: max_of(|g| g.optimal_io_bytes),
            discard_granularity_bytes: max_of(|g| g.discard_granularity_bytes),
        };

        let sets = state.sets.clone();
        let readable = AtomicU64::new(state.fully_readable_images());
        let state = Mutex::new(state);
        let log = Mutex::new(log);
        let notifiers = Mutex::default();
        let has_user_io = AtomicBool::new(false);

        let rates = Mutex::default();
        let shared = SharedMirror {
            images,
            geometry,
            region_bytes,
            sets,
            stripe_bytes,
            readable,
            has_user_io,
            rates,
            state,
            log,
            log_device,
            notifiers,
        };

        MirrorDevice { set: shared.sets[0], shared: Arc::new(shared) }
    }

    /// Returns one device for each stripe of a raid10, or the only device of a raid1.
    pub fn stripes(&self) -> Vec<Arc<dyn BlockDevice>> {
        let stripe =
            |set: &ImageMask| Arc::new(MirrorDevice { set: *set, ..self.clone() }) as Arc<dyn BlockDevice>;
        self.shared.sets.iter().map(stripe).collect()
    }

    /// Starts comparing the images. [`MirrorDevice::progress`] reports the result.
    ///
    /// # Errors
    /// See [`ScrubRefusal`].
    pub fn start_scrub(&self, mode: ScrubMode) -> Result<(), ScrubRefusal> {
        self.shared.change(|state| (state.start_scrub(mode), true))
    }

    /// Returns the sync status.
    pub fn progress(&self) -> MirrorStatus {
        let state = lock(&self.shared.state);
        MirrorStatus {
            regions: state.regions,
            stale: state.stale.count(),
            dirty_regions: state.marked.count(),
            unreadable: state.unreadable.count(),
            images: state.image_states.clone(),
            is_logged: state.logged_version == state.version,
            has_log_error: state.log_error.is_some(),
            log_health: state.log_health(),
            scrub: state.scrub,
        }
    }

    /// Sets the resync rate limits.
    pub fn set_rates(&self, rates: ResyncRates) {
        *lock(&self.shared.rates) = rates;
    }

    /// Starts the resync and log worker on the calling thread. Only one may exist at a time. `clock` is its time source.
    ///
    /// # Errors
    /// An image cannot be opened.
    pub fn start_worker(
        &self,
        context: &ChannelContext,
        clock: fn() -> Mono,
    ) -> Result<Rc<ResyncWorker>, IoError> {
        ResyncWorker::start(&self.shared, context, clock)
    }
}

impl SharedMirror {
    /// Changes the state, and notifies all threads if the second value that `change` returns is true.
    fn change<T>(&self, change: impl FnOnce(&mut MirrorState) -> (T, bool)) -> T {
        let mut state = lock(&self.state);
        let (result, should_notify) = change(&mut state);
        self.readable.store(state.fully_readable_images(), Ordering::Release);
        drop(state);

        if should_notify {
            let notifiers: Vec<ChannelNotifier> =
                lock(&self.notifiers).iter().map(|(_, notifier)| notifier.clone()).collect();
            notifiers.iter().for_each(ChannelNotifier::notify);
        }
        result
    }

    /// Records user I/O, which slows down the resync.
    fn record_user_io(&self) {
        if !self.has_user_io.load(Ordering::Relaxed) {
            self.has_user_io.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a byte range of a set's images, with the regions that it touches. In a raid10, those are the regions of all stripes at
    /// the same offsets.
    fn write_range(&self, set: ImageMask, offset: u64, len: u64) -> WriteRange {
        let stripe = self.stripe_bytes;
        let stripes = self.sets.len() as u64;
        let start = (offset - offset % stripe) * stripes;
        let end = (offset + len).next_multiple_of(stripe) * stripes;
        let regions = (start / self.region_bytes) as u32..end.div_ceil(self.region_bytes) as u32;

        WriteRange { bytes: offset..offset + len, regions, set }
    }

    /// Returns a piece of a region, or `None` after the last one. The pieces cover exactly the bytes for which
    /// [`SharedMirror::write_range`] includes the region, so locking the region excludes all writes to them.
    fn piece(&self, region: u32, number: u64) -> Option<RegionPiece> {
        let stripes = self.sets.len() as u64;
        let row = self.stripe_bytes * stripes;
        let first = u64::from(region) * self.region_bytes;
        let start = first / row * self.stripe_bytes;
        let end =
            ((first + self.region_bytes).div_ceil(row) * self.stripe_bytes).min(self.geometry.size_bytes);

        let set = self.sets[(number % stripes) as usize];
        let offset = start + number / stripes * COPY_BYTES_MAX;
        (offset < end).then(|| RegionPiece {
            region,
            number,
            set,
            offset,
            len: (end - offset).min(COPY_BYTES_MAX),
        })
    }

    fn register_notifier(&self, context: &ChannelContext, notifiable: WeakCallback) -> u64 {
        let mut notifiers = lock(&self.notifiers);
        let id = notifiers.iter().map(|(id, _)| id + 1).max().unwrap_or(0);
        notifiers.push((id, context.notifications.notifier()));
        context.notifications.add(notifiable);
        id
    }

    fn unregister_notifier(&self, id: u64) {
        lock(&self.notifiers).retain(|(other, _)| *other != id);
    }

    /// Returns the mask of the images that are present.
    fn present_images(&self) -> ImageMask {
        let if_present =
            |(image, devices): (usize, &Option<ImageDevices>)| u64::from(devices.is_some()) << image;
        self.images.iter().enumerate().map(if_present).sum()
    }

    /// Whether discards can be passed down. All images must read zeroes after a discard, or else they would differ.
    fn discards(&self) -> bool {
        self.images.iter().flatten().all(|image| image.data.features().discard_zeroes)
    }
}

/// A weak reference to a callback, for use on its own thread.
type WeakCallback = std::rc::Weak<dyn Notifiable>;

impl BlockDevice for MirrorDevice {
    fn geometry(&self) -> Geometry {
        self.shared.geometry
    }

    fn features(&self) -> Features {
        let all: Vec<Features> =
            self.shared.images.iter().flatten().map(|image| image.data.features()).collect();
        let any = |has: fn(&Features) -> bool| all.iter().any(has);
        Features {
            read_only: any(|f| f.read_only),
            discard: !any(|f| !f.discard_zeroes),
            discard_zeroes: !any(|f| !f.discard_zeroes),
            zero_holes: false,
            volatile_cache: any(|f| f.volatile_cache),
            maps: any(|f| f.maps),
            rotational: any(|f| f.rotational),
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        channel::open(&self.shared, self.set, context)
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        let readable = self.shared.readable.load(Ordering::Acquire) & self.set;
        let images = self.shared.images.iter().enumerate().filter(|(index, _)| readable >> index & 1 == 1);

        images.filter_map(|(_, image)| Some(Arc::clone(&image.as_ref()?.data))).collect()
    }

    /// The mirror fails an image that has lost writes, and continues with the others.
    fn write_loss(&self) -> Option<IoError> {
        let losses: Option<Vec<IoError>> =
            self.lower_devices().iter().map(|image| image.write_loss()).collect();

        losses?.pop()
    }

    fn is_fenced(&self) -> bool {
        let images = self.lower_devices();

        !images.is_empty() && images.iter().all(|image| image.is_fenced())
    }
}
