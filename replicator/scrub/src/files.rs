//! The files with a disk's checksums and settings.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use base::Entropy;
use block::{BlockDevice, Buf, IoErrorKind};
use checksums::{BLOCK_BYTES, ChecksumDevice, Devices, HEADER_OFFSETS, Header, store_bytes};
use integrity::Settings;
use reactor::{FileDevice, FileOptions, SystemEntropy};
use serde::{Deserialize, Serialize};

use crate::archive;

/// The directory of all checksum files.
pub const DIRECTORY: &str = "/var/lib/plinth/checksums";
/// 64 MiB, which cover 60 GiB of data. The kernel's page cache holds more.
const CACHED_PAGES: usize = 16_384;
/// The free space that is left for the node's other state.
pub(crate) const RESERVED_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct StoredSettings(Settings);

impl state::Stored for StoredSettings {
    const VERSION: u32 = 1;
}

/// The seconds since the Unix epoch.
pub fn unix_time() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

/// Why a checksum file or its settings are unusable.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The file system is too small.
    #[error("{} needs {} MiB more free space; free some, or mount a larger file system on its directory", .0.display(), .1.div_ceil(1 << 20))]
    NoSpace(PathBuf, u64),
    /// A system call failed.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The settings cannot be read or written.
    #[error(transparent)]
    Settings(#[from] state::StateError),
}

/// The paths of one disk's files.
#[derive(Clone, Debug)]
pub struct ChecksumFiles {
    /// The checksums.
    pub path: PathBuf,
}

/// A disk with its open checksum file.
#[derive(Debug)]
pub struct ChecksumStore {
    /// The disk, with verified reads.
    pub device: ChecksumDevice,
    pub(crate) header: Header,
    pub(crate) saved_blocks: u64,
    file: File,
    files: ChecksumFiles,
}

fn read_block(file: &File, offset: u64) -> io::Result<Buf> {
    let mut block = Buf::zeroed(BLOCK_BYTES as usize);
    file.read_exact_at(&mut block, offset).map(|()| block)
}

fn read_header(file: &File) -> Option<Header> {
    let copies = HEADER_OFFSETS
        .into_iter()
        .filter_map(|offset| Header::decode(offset, &read_block(file, offset).ok()?));
    copies.max_by_key(|header| header.sequence)
}

fn file_id(file: &File) -> io::Result<u64> {
    let metadata = file.metadata()?;
    let created = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    Ok(metadata.ino() ^ created.map_or(0, |time| time.as_nanos() as u64))
}

impl ChecksumFiles {
    /// The files of a replicated volume.
    pub fn of_replica(directory: &Path, resource: &str, volume: u16) -> ChecksumFiles {
        let resource = resource.replace('%', "%25").replace('/', "%2f");
        ChecksumFiles { path: directory.join(format!("replica-{resource}-{volume}.crc")) }
    }

    /// The files of a single-machine pool.
    pub fn of_pool(directory: &Path, pool: &str) -> ChecksumFiles {
        ChecksumFiles { path: directory.join(format!("pool-{pool}.crc")) }
    }

    fn error(&self) -> impl Fn(io::Error) -> StoreError {
        |error| StoreError::Io(self.path.clone(), error)
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(Path::new("/"))
    }

    /// The settings, unless none were ever saved.
    pub fn settings(&self) -> Result<Option<Settings>, StoreError> {
        Ok(state::read(&self.path.with_extension("json"))?.map(|StoredSettings(settings)| settings))
    }

    /// Saves the settings.
    pub fn save_settings(&self, settings: &Settings) -> Result<(), StoreError> {
        Ok(state::write(&self.path.with_extension("json"), &StoredSettings(*settings), 0o644)?)
    }

    /// Whether the checksums, which must not be in use, list damaged blocks.
    pub fn records_damage(&self) -> Result<bool, StoreError> {
        let file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            result => result.map_err(self.error())?,
        };
        let len = file.metadata().map_err(self.error())?.len();
        let read = |offset| read_block(&file, offset).map_err(|_| IoErrorKind::Medium.into());
        let data_bytes = read_header(&file).map(|header| header.data_bytes.get());
        Ok(data_bytes
            .is_some_and(|bytes| store_bytes(bytes) <= len && checksums::records_damage(bytes, read)))
    }

    fn remove(&self, path: &Path) -> Result<(), StoreError> {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.and_then(|()| File::open(self.directory())?.sync_all()).map_err(self.error()),
        }
    }

    /// Deletes the checksums durably.
    pub fn remove_checksums(&self) -> Result<(), StoreError> {
        self.remove(&self.path)
    }

    /// Deletes the checksums and the settings.
    pub fn remove_all(&self) -> Result<(), StoreError> {
        self.remove_checksums().and_then(|()| self.remove(&self.path.with_extension("json")))
    }

    /// Reserves the space for a disk of `data_bytes`, so that a full file system cannot fail the disk's writes.
    fn allocate(&self, file: &File, data_bytes: u64) -> Result<(), StoreError> {
        let (old, new) = (file.metadata().map_err(self.error())?.len(), store_bytes(data_bytes));
        if new <= old {
            return Ok(());
        }
        let space = rustix::fs::fstatvfs(file).map_err(io::Error::from).map_err(self.error())?;
        if let Some(missing) =
            (new - old + RESERVED_BYTES).checked_sub(space.f_bavail.saturating_mul(space.f_frsize))
        {
            return Err(StoreError::NoSpace(self.path.clone(), missing));
        }
        match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), old, new - old) {
            Err(rustix::io::Errno::OPNOTSUPP) => file.set_len(new),
            result => result.map_err(io::Error::from),
        }
        .and_then(|()| file.sync_all())
        .map_err(self.error())
    }

    /// Opens the existing file, if it describes the disk that has `stamp`.
    fn find(&self, stamp: u64, data_bytes: u64) -> io::Result<Option<(File, Header)>> {
        let file = match File::options().read(true).write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if stamp != 0 {
                    tracing::warn!(file = %self.path.display(), "the checksums are missing; computing them again");
                }
                return Ok(None);
            }
            result => result?,
        };
        let reason = match read_header(&file) {
            None => "the file is corrupt or has an unknown version",
            Some(header) if header.stamp != stamp => {
                "the disk was replaced, or another program or host has used it"
            }
            Some(header) if header.file_id != file_id(&file)? => {
                "the file is a copy, which may be out of date"
            }
            Some(header) if header.data_bytes > data_bytes => "the disk has shrunk",
            Some(header) if file.metadata()?.len() < store_bytes(header.data_bytes.get()) => {
                "the file was truncated"
            }
            Some(header) => return Ok(Some((file, header))),
        };
        tracing::warn!(file = %self.path.display(), %reason, "discarding the checksums, and computing them again");
        Ok(None)
    }

    fn create(&self) -> io::Result<(File, Header)> {
        state::make_dir(self.directory())?;
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&self.path)?;
        File::open(self.directory())?.sync_all()?;
        let (stamp, file_id) = ((SystemEntropy.next_u64() | 1).into(), file_id(&file)?.into());
        Ok((file, Header { stamp, file_id, ..Header::default() }))
    }

    /// Opens the checksums of the first `data_bytes` of a disk that has `stamp`, or else creates new ones. The disk must then get
    /// [`ChecksumStore::stamp`], and must lose it before it is written in any other way.
    pub fn open(
        &self,
        disk: Arc<dyn BlockDevice>,
        uncached: Option<FileDevice>,
        data_bytes: u64,
        stamp: u64,
    ) -> Result<ChecksumStore, StoreError> {
        let (file, header) = match self.find(stamp, data_bytes).map_err(self.error())? {
            Some(found) => found,
            None => self.remove_checksums().and_then(|()| self.create().map_err(self.error()))?,
        };
        self.allocate(&file, data_bytes).or_else(|error| self.remove_checksums().and(Err(error)))?;
        let store = FileDevice::open_at_startup(&self.path, &FileOptions::default(), Instant::now());
        let store = Arc::new(store.map_err(io::Error::other).map_err(self.error())?);
        let devices = Devices { disk, uncached: uncached.map(|disk| Arc::new(disk) as _), store };
        let read = |offset| read_block(&file, offset).map_err(|_| IoErrorKind::Medium.into());
        let mut store = ChecksumStore {
            device: ChecksumDevice::load(devices, data_bytes, CACHED_PAGES, read),
            header,
            saved_blocks: 0,
            file,
            files: self.clone(),
        };
        store.device.set_archive(archive::start(store.saved_blocks_directory()).map_err(self.error())?);
        store.schedule_new_space();
        store.count_saved_blocks();
        store.save_header().and_then(|()| store.save_header()).map(|()| store)
    }

    /// Extends the checksums of a device that is in use.
    pub fn extend(&self, device: &ChecksumDevice, data_bytes: u64) -> Result<(), StoreError> {
        self.allocate(&File::options().write(true).open(&self.path).map_err(self.error())?, data_bytes)?;
        device.extend(data_bytes).map_err(io::Error::other).map_err(self.error())
    }
}

impl ChecksumStore {
    /// The number that ties the disk to this file.
    pub fn stamp(&self) -> u64 {
        self.header.stamp.get()
    }

    /// Starts a scrub at the space that has no checksums yet, if there is any.
    pub(crate) fn schedule_new_space(&mut self) {
        let (header, bytes) = (&mut self.header, self.device.data_bytes().into());
        if header.data_bytes < bytes {
            (header.scrub_offset, header.scrub_remaining, header.data_bytes) =
                (header.data_bytes, bytes, bytes);
        }
    }

    fn saved_blocks_directory(&self) -> PathBuf {
        self.files.path.with_extension("overwritten")
    }

    pub(crate) fn count_saved_blocks(&mut self) {
        self.saved_blocks = archive::count_blocks(&self.saved_blocks_directory());
    }

    pub(crate) fn save_header(&mut self) -> Result<(), StoreError> {
        self.header.sequence = self.header.sequence.get().wrapping_add(1).into();
        let offset = HEADER_OFFSETS[self.header.sequence.get() as usize % 2];
        self.file
            .write_all_at(&self.header.encode(offset), offset)
            .and_then(|()| self.file.sync_data())
            .map_err(self.files.error())
    }
}
