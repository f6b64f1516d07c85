//! An open store, in a file or on the disk itself.
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use base::Entropy;
use block::{BlockDevice, Buf, IoError, Op};
use checksums::{Access, BLOCK_BYTES, ChecksumDevice, Devices, HEADER_OFFSETS, Header, MoveStep, Placement};
use reactor::{BlockingDevice, FileDevice, SystemEntropy};
use runtime::state;

use crate::archive;
use crate::{DiskContents, Settings};

/// 64 MiB, which cover 60 GiB of data.
const CACHED_PAGES: usize = 16_384;
/// All stores on disks together cache at most this many pages.
const SHARED_CACHED_PAGES: usize = 4 * CACHED_PAGES;

/// Its references count the stores on disks.
static CACHE_SHARE: LazyLock<Arc<()>> = LazyLock::new(Arc::default);

/// Why a checksum file or its settings are unusable.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file system is too small.
    #[error("{} needs {} MiB more free space; free some, or mount a larger file system on its directory", .0.display(), .1.div_ceil(1 << 20))]
    NoSpace(PathBuf, u64),
    /// A system call failed.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The store is on the disk, and that has failed.
    #[error("cannot access the checksums on the disk: {0}")]
    Disk(io::Error),
    /// The settings cannot be read or written.
    #[error(transparent)]
    Settings(#[from] state::StateError),
}

impl From<IoError> for StoreError {
    fn from(error: IoError) -> StoreError {
        StoreError::Disk(io::Error::other(error))
    }
}

/// A disk to protect.
#[derive(Clone, Debug)]
pub struct CheckedDisk {
    /// The disk.
    pub device: Arc<dyn BlockDevice>,
    /// The same disk without the page cache, if `device` uses that.
    pub uncached: Option<FileDevice>,
    /// The size of the part with data.
    pub bytes: u64,
}

impl CheckedDisk {
    pub(crate) fn load(
        &self,
        store: Arc<dyn BlockDevice>,
        read: impl FnMut(u64) -> Result<Buf, IoError>,
    ) -> ChecksumDevice {
        let devices = Devices {
            disk: Arc::clone(&self.device),
            uncached: self.uncached.clone().map(|disk| Arc::new(disk) as _),
            store,
        };

        let device = ChecksumDevice::load(devices, self.bytes, CACHED_PAGES, read);
        device.set_clock(reactor::clock::now);
        device
    }
}

pub(crate) fn new_stamp() -> u64 {
    SystemEntropy.next_u64() >> 1 | 1 << 62
}

/// Whether one stamp has counted up from the other.
pub fn is_same_series(a: u64, b: u64) -> bool {
    a != 0 && b != 0 && a.abs_diff(b) < 1 << 32
}

pub(crate) fn read_block(file: &File, offset: u64) -> io::Result<Buf> {
    let mut block = Buf::zeroed(BLOCK_BYTES as usize);
    file.read_exact_at(&mut block, offset).map(|()| block)
}

pub(crate) fn read_header(mut read: impl FnMut(u64) -> Option<Buf>) -> Option<Header> {
    HEADER_OFFSETS
        .into_iter()
        .filter_map(|offset| Header::decode(offset, &read(offset)?))
        .max_by_key(|header| header.sequence)
}

#[derive(Debug)]
pub(crate) enum Medium {
    File(File),
    Disk(Placement, Arc<()>),
}

impl Medium {
    pub fn disk(placement: &Placement) -> Medium {
        Medium::Disk(placement.clone(), Arc::clone(&CACHE_SHARE))
    }
}

/// A disk with its open checksums.
#[derive(Debug)]
pub struct ChecksumStore {
    /// The disk, with verified reads.
    pub device: ChecksumDevice,
    pub(crate) header: Header,
    pub(crate) saved_blocks: u64,
    medium: Medium,
    /// The checksum file, which need not exist.
    path: PathBuf,
}

impl ChecksumStore {
    pub(crate) fn new(
        device: ChecksumDevice,
        header: Header,
        medium: Medium,
        path: PathBuf,
    ) -> Result<ChecksumStore, StoreError> {
        let mut store = ChecksumStore { device, header, saved_blocks: 0, medium, path };
        store.device.set_archive(archive::start(store.saved_blocks_directory()).map_err(store.file_error())?);

        // Only a scrub finds the differing ranges again, and a rebuild may have deferred the first one.
        if header.differing_bytes > 0 || header.scrub_finished == 0 && header.scrub_remaining == 0 {
            store.header.scrub_remaining = header.data_bytes;
        }
        store.schedule_new_space();
        store.count_saved_blocks();
        store.save_headers().map(|()| store)
    }

    fn file_error(&self) -> impl Fn(io::Error) -> StoreError {
        |error| StoreError::Io(self.path.clone(), error)
    }

    /// The number that ties the disk to this store.
    pub fn stamp(&self) -> u64 {
        self.header.stamp.get()
    }

    /// The settings, if the store is on the disk.
    pub fn settings(&self) -> Option<Settings> {
        let default = Settings { contents: DiskContents::PoolWithChecksums, ..Settings::default() };
        let stored = Settings {
            serial: self.header.settings_serial.get(),
            scrub_every_seconds: self.header.scrub_every.get(),
            ..default
        };

        self.is_on_disk().then(|| default.max(stored))
    }

    /// See [`crate::DiskStatus::is_recomputed`].
    pub fn is_recomputed(&self) -> bool {
        self.header.is_recomputed != 0
    }

    pub(crate) fn is_on_disk(&self) -> bool {
        matches!(self.medium, Medium::Disk(..))
    }

    /// Gives the file a higher stamp than any existing copy of it. The disk must get that stamp next.
    pub(crate) fn advance_stamp(&mut self) -> Result<u64, StoreError> {
        self.header.stamp = self.stamp().saturating_add(1).into();
        self.header.has_counting_stamp = 1.into();

        self.save_headers().map(|()| self.stamp())
    }

    /// Starts a scrub at the space that has no checksums yet, if there is any.
    pub(crate) fn schedule_new_space(&mut self) {
        let bytes = self.device.data_bytes().into();

        if self.header.data_bytes < bytes {
            self.header.scrub_offset = self.header.data_bytes;
            self.header.scrub_remaining = bytes;
        }
        self.header.data_bytes = bytes;
    }

    pub(crate) fn share_cache(&self) {
        if let Medium::Disk(_, share) = &self.medium {
            self.device
                .set_cached_pages(CACHED_PAGES.min(SHARED_CACHED_PAGES / (Arc::strong_count(share) - 1)));
        }
    }

    fn saved_blocks_directory(&self) -> PathBuf {
        self.path.with_extension("overwritten")
    }

    pub(crate) fn count_saved_blocks(&mut self) {
        self.saved_blocks = archive::count_blocks(&self.saved_blocks_directory());
    }

    fn write(&self, offset: u64, block: &[u8]) -> Result<(), StoreError> {
        match &self.medium {
            Medium::File(file) => {
                file.write_all_at(block, offset).and_then(|()| file.sync_data()).map_err(self.file_error())
            }
            Medium::Disk(placement, _) => Ok(BlockingDevice::open(self.device.disk())
                .map_err(StoreError::Disk)?
                .write(placement.locate(offset), block, true)?),
        }
    }

    /// Writes both copies of the header, one after the other.
    pub(crate) fn save_headers(&mut self) -> Result<(), StoreError> {
        for offset in HEADER_OFFSETS {
            self.header.sequence = self.header.sequence.get().wrapping_add(1).into();
            self.write(offset, &self.header.encode(offset))?;
        }
        Ok(())
    }

    pub(crate) fn erase_headers(&self) -> Result<(), StoreError> {
        for offset in (0..checksums::SIGNATURE_BYTES).step_by(BLOCK_BYTES as usize) {
            self.write(offset, &[0; BLOCK_BYTES as usize])?;
        }

        Ok(())
    }

    pub(crate) fn run_move_step(
        &self,
        step: MoveStep,
        offsets: impl IntoIterator<Item = u64>,
    ) -> Result<(), StoreError> {
        let device =
            BlockingDevice::open(self.device.with_access(Access::Move(step))).map_err(StoreError::Disk)?;

        Ok(offsets.into_iter().try_for_each(|offset| device.apply(Op::Map, offset, BLOCK_BYTES).map(drop))?)
    }

    /// Switches to the copy on the disk. Its header commits the move, and both stores are valid until then.
    pub(crate) fn finish_move(&mut self, placement: &Placement) -> Result<(), StoreError> {
        self.run_move_step(MoveStep::Complete, [0])?;

        let file_header = self.header;
        let old = std::mem::replace(&mut self.medium, Medium::disk(placement));
        self.header.file_id = placement.id.into();
        if let Err(error) = self.save_headers() {
            self.medium = old;
            self.header = file_header;
            return Err(error);
        }

        std::fs::remove_file(&self.path).map_err(self.file_error())?;
        self.run_move_step(MoveStep::Finish, [0])?;
        // Channels keep the file open, so removing it frees no space.
        if let Medium::File(file) = old {
            file.set_len(0).map_err(self.file_error())?;
        }
        Ok(())
    }
}
