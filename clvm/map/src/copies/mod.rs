//! Images with the same data as one device: a raid1 with its log on the disks, or extents that move, whose second image gets everything
//! while users go on.
//!
//! ```text
//!   users' threads: channels ─▶ images        State: who counts, which regions may differ, who is at work where
//!                      │  ▲ wait, go on         ▲
//!                      ▼  │                     │
//!   one thread:     Keeper ─ copies regions, writes the log ─▶ images, metadata volumes
//! ```
//!
//! Invariants: nothing is answered before all images that count have it; an image that lacks a write is noted as failed on the disks of the
//! others before anybody hears of that write; a region is marked there before images may differ in it, and until all of them have the same
//! on their media.

mod bits;
mod channel;
mod keeper;
mod log;
mod pace;
mod state;

use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use base::{Mono, lock};
use block::{
    BlockDevice, Called, Caller, Channel, ChannelContext, Features, Geometry, IoError, ResizeWatcher,
};

pub(crate) use bits::Bits;
pub use keeper::Keeper;
use log::Log;
pub use log::{About, LOG_BYTES_MAX, REGIONS_MAX, RaidError};
pub use pace::Rates;
pub use state::{IMAGES_MAX, Standing};
use state::{Mask, Place, State};

/// An image of a raid1.
#[derive(Clone, Debug)]
pub struct Image {
    /// Its data.
    pub data: Arc<dyn BlockDevice>,
    /// What it says of itself.
    pub metadata: Arc<dyn BlockDevice>,
    /// It is new, and gets its data from the others. What it says of itself counts more.
    pub is_new: bool,
}

/// How far the images are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// All of them.
    pub regions: u32,
    /// Those that are to be copied yet.
    pub stale: u32,
    /// Those that the next start after a crash would copy.
    pub marked: u32,
    /// Those that no image gave.
    pub unreadable: u32,
    /// Of each image.
    pub images: Vec<Standing>,
    /// The disks know that.
    pub is_noted: bool,
    /// The log cannot be written: writes fail.
    pub is_broken: bool,
}

impl Progress {
    /// Whether all images are there and have everything.
    pub fn is_done(&self) -> bool {
        self.stale == 0 && self.images.iter().all(|standing| *standing == Standing::Counts)
    }

    /// In hundredths of a percent.
    pub fn share(&self) -> u32 {
        base::share(u64::from(self.regions - self.stale), self.regions.into())
    }
}

/// See the module. It needs a [`Keeper`]: without one, nothing is copied, and writes to a raid1 wait.
#[derive(Clone, Debug)]
pub struct Copies(Arc<Shared>);

#[derive(Debug)]
struct Below {
    data: Arc<dyn BlockDevice>,
    metadata: Option<Arc<dyn BlockDevice>>,
}

struct Shared {
    /// Of an image that is missing, nothing.
    images: Vec<Option<Below>>,
    geometry: Geometry,
    region_bytes: u64,
    /// Images that may be read anywhere.
    readable: AtomicU64,
    /// Somebody used the device since this was looked at.
    is_used: AtomicBool,
    rates: Mutex<Rates>,
    state: Mutex<State>,
    log: Mutex<Option<Log>>,
    /// Threads that want to hear of changes.
    callers: Mutex<Vec<(u64, Caller)>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} images of {} bytes", self.images.len(), self.geometry.size_bytes)
    }
}

impl Copies {
    /// Extents that move: `from` has the data, and `to` gets them, so many bytes at a time.
    ///
    /// # Errors
    /// There are more regions than [`REGIONS_MAX`], or none of that size.
    pub fn moving(
        from: Arc<dyn BlockDevice>,
        to: Arc<dyn BlockDevice>,
        region_bytes: u64,
    ) -> Result<Copies, RaidError> {
        let size = from.geometry().size_bytes.min(to.geometry().size_bytes);
        let regions = size.checked_div(region_bytes).filter(|_| region_bytes.is_power_of_two());
        let regions =
            regions.filter(|regions| *regions < REGIONS_MAX).ok_or(RaidError::Regions(region_bytes))?;
        let regions = regions as u32 + u32::from(!size.is_multiple_of(region_bytes));
        let standings = vec![Standing::Counts, Standing::Recovering];
        let state = State::new(standings, Bits::new(regions, true), regions, false);
        let images = [from, to].map(|data| Some(Below { data, metadata: None }));
        Ok(Copies::new(images.into(), size, region_bytes, state, None))
    }

    /// A raid1. `said`: the first [`LOG_BYTES_MAX`] bytes of each image's metadata volume, or all that it has; none where the image is missing.
    ///
    /// # Errors
    /// See [`RaidError`].
    pub fn raid1(
        images: Vec<Option<Image>>,
        said: &[Option<Vec<u8>>],
        about: About,
    ) -> Result<Copies, RaidError> {
        if images.len() != said.len() {
            return Err(RaidError::Images(said.len()));
        }
        let is_there = |(image, said): (&Option<Image>, &Option<Vec<u8>>)| image.as_ref().and(said.clone());
        let said: Vec<Option<Vec<u8>>> = images.iter().zip(said).map(is_there).collect();
        let is_new = |image: &Option<Image>| image.as_ref().is_some_and(|image| image.is_new);
        let (state, log) = log::begin(about, &said, &images.iter().map(is_new).collect::<Vec<_>>())?;
        let room = images.iter().flatten().map(|image| image.metadata.geometry().size_bytes).min();
        if room.is_none_or(|room| room < log.bytes()) {
            return Err(RaidError::Regions(log.region_bytes));
        }
        let below = |image: Image| Below { data: image.data, metadata: Some(image.metadata) };
        let images = images.into_iter().map(|image| image.map(below)).collect();
        let region_bytes = log.region_bytes;
        Ok(Copies::new(images, about.size_bytes, region_bytes, state, Some(log)))
    }

    fn new(
        images: Vec<Option<Below>>,
        size_bytes: u64,
        region_bytes: u64,
        state: State,
        log: Option<Log>,
    ) -> Copies {
        let all = || images.iter().flatten().map(|image| image.data.geometry());
        let most = |of: fn(Geometry) -> u32| all().map(of).max().unwrap_or(0);
        let geometry = Geometry {
            size_bytes,
            logical_block_bytes: most(|g| g.logical_block_bytes).max(512),
            physical_block_bytes: most(|g| g.physical_block_bytes).max(512),
            optimal_io_bytes: most(|g| g.optimal_io_bytes),
            discard_granularity_bytes: most(|g| g.discard_granularity_bytes),
        };
        let readable = AtomicU64::new(state.readable_everywhere());
        let (state, log, callers) = (Mutex::new(state), Mutex::new(log), Mutex::default());
        let (is_used, rates) = (AtomicBool::new(false), Mutex::default());
        Copies(Arc::new(Shared {
            images,
            geometry,
            region_bytes,
            readable,
            is_used,
            rates,
            state,
            log,
            callers,
        }))
    }

    /// How far they are.
    pub fn progress(&self) -> Progress {
        let state = lock(&self.0.state);
        Progress {
            regions: state.regions,
            stale: state.stale.count(),
            marked: state.marked.count(),
            unreadable: state.unreadable.count(),
            images: state.standings.clone(),
            is_noted: state.noted == state.version,
            is_broken: state.broken.is_some(),
        }
    }

    /// How fast images get what they lack, from now on.
    pub fn set_rates(&self, rates: Rates) {
        *lock(&self.0.rates) = rates;
    }

    /// Starts the one that copies and writes the log, on the calling thread. There may be one at a time. `clock` tells it the time.
    ///
    /// # Errors
    /// An image cannot be opened.
    pub fn keep(&self, context: &ChannelContext, clock: fn() -> Mono) -> Result<Rc<Keeper>, IoError> {
        Keeper::start(&self.0, context, clock)
    }
}

impl Shared {
    /// Changes the state, and tells all threads if they may have waited for that.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> (T, bool)) -> T {
        let mut state = lock(&self.state);
        let (given, is_news) = change(&mut state);
        self.readable.store(state.readable_everywhere(), Ordering::Release);
        drop(state);
        if is_news {
            let callers: Vec<Caller> = lock(&self.callers).iter().map(|(_, caller)| caller.clone()).collect();
            callers.iter().for_each(Caller::call);
        }
        given
    }

    /// A user is there.
    fn use_it(&self) {
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Some bytes, and the regions that they are in.
    fn place(&self, offset: u64, len: u64) -> Place {
        let regions = (offset / self.region_bytes) as u32..(offset + len).div_ceil(self.region_bytes) as u32;
        Place { bytes: offset..offset + len, regions }
    }

    fn enter(&self, context: &ChannelContext, called: Weak2) -> u64 {
        let mut callers = lock(&self.callers);
        let id = callers.iter().map(|(id, _)| id + 1).max().unwrap_or(0);
        callers.push((id, context.calls.caller()));
        context.calls.add(called);
        id
    }

    fn leave(&self, id: u64) {
        lock(&self.callers).retain(|(other, _)| *other != id);
    }

    /// Where an image is there.
    fn there(&self) -> Mask {
        let is_there = |(image, below): (usize, &Option<Below>)| u64::from(below.is_some()) << image;
        self.images.iter().enumerate().map(is_there).sum()
    }

    /// Whether all of them read zeroes where something was discarded: else they would differ.
    fn discards(&self) -> bool {
        self.images.iter().flatten().all(|image| image.data.features().discard_zeroes)
    }
}

/// On the thread that it is called on.
type Weak2 = std::rc::Weak<dyn Called>;

impl BlockDevice for Copies {
    fn geometry(&self) -> Geometry {
        self.0.geometry
    }

    fn features(&self) -> Features {
        let all: Vec<Features> = self.0.images.iter().flatten().map(|image| image.data.features()).collect();
        let any = |has: fn(&Features) -> bool| all.iter().any(has);
        Features {
            read_only: any(|f| f.read_only),
            discard: !any(|f| !f.discard_zeroes),
            discard_zeroes: !any(|f| !f.discard_zeroes),
            volatile_cache: any(|f| f.volatile_cache),
            maps: any(|f| f.maps),
            rotational: any(|f| f.rotational),
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        channel::open(&self.0, context)
    }

    fn watch(&self, _: Weak<dyn ResizeWatcher>) {}
}
