//! The files with a disk's checksums and settings.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use block::IoErrorKind;
use checksums::{ChecksumDevice, Header, store_bytes};
use reactor::{FileDevice, FileOptions};
use runtime::state;

use crate::Settings;
use crate::archive::RESERVED_BYTES;
use crate::store::{CheckedDisk, ChecksumStore, Medium, StoreError, is_same_series, read_block, read_header};

/// The directory of all checksum files.
pub const DIRECTORY: &str = "/var/lib/plinth/checksums";

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
struct StoredSettings(Settings);

impl state::Stored for StoredSettings {
    const VERSION: u32 = 1;
}

/// The paths of one disk's files.
#[derive(Clone, Debug)]
pub struct ChecksumFiles {
    /// The checksums.
    pub path: PathBuf,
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

    /// The files of a further disk of that pool. They hold only the blocks that a repair has replaced.
    #[must_use]
    pub fn of_disk(&self, index: usize) -> ChecksumFiles {
        if index == 0 {
            self.clone()
        } else {
            ChecksumFiles { path: self.path.with_extension(format!("@{index}.crc")) }
        }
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
        let data_bytes =
            read_header(|offset| read_block(&file, offset).ok()).map(|header| header.data_bytes.get());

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
        let old = file.metadata().map_err(self.error())?.len();
        let new = store_bytes(data_bytes);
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

    /// Opens the existing file, if it describes the disk that has `stamp`. The disk must then get [`ChecksumStore::stamp`], and must lose it
    /// before it is written in any other way.
    pub fn find(&self, disk: &CheckedDisk, stamp: u64) -> Result<Option<ChecksumStore>, StoreError> {
        let file = match File::options().read(true).write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if stamp != 0 {
                    tracing::warn!(file = %self.path.display(), "the checksums are missing; computing them again");
                }
                return Ok(None);
            }
            result => result.map_err(self.error())?,
        };

        let len = file.metadata().map_err(self.error())?.len();
        let reason = match read_header(|offset| read_block(&file, offset).ok()) {
            None => "the file is corrupt or has an unknown version",
            Some(header) if !is_same_series(header.stamp.get(), stamp) => {
                "the disk was replaced, or another program or host has used it"
            }
            Some(header) if header.data_bytes > disk.bytes => "the disk has shrunk",
            Some(header) if len < store_bytes(header.data_bytes.get()) => "the file was truncated",
            Some(mut header) => {
                self.check_current(&file, &mut header, stamp).map_err(self.error())?;
                return self.load(disk, file, header).map(Some);
            }
        };

        tracing::warn!(file = %self.path.display(), %reason, "discarding the checksums, and computing them again");
        self.remove_checksums().map(|()| None)
    }

    /// Puts the checksums in doubt if the file may be older than the disk that has `stamp`.
    fn check_current(&self, file: &File, header: &mut Header, stamp: u64) -> io::Result<()> {
        let id = file_id(file)?;

        if header.stamp < stamp || header.file_id != id && header.has_counting_stamp == 0 {
            tracing::warn!(file = %self.path.display(), "the file is a copy that may be out of date; checking each checksum again");
            for (offset, block) in checksums::distrust(header.data_bytes.get(), |offset| {
                read_block(file, offset).map_err(|_| IoErrorKind::Medium.into())
            }) {
                file.write_all_at(&block, offset)?;
            }

            file.sync_data()?;
            header.scrub_remaining = header.data_bytes;
            header.is_recomputed = 1.into();
        }

        header.stamp = header.stamp.max(stamp.into());
        header.file_id = id.into();
        Ok(())
    }

    /// Like [`Self::find`], but creates a new file if necessary.
    pub fn open(&self, disk: &CheckedDisk, stamp: u64) -> Result<ChecksumStore, StoreError> {
        if let Some(store) = self.find(disk, stamp)? {
            return Ok(store);
        }

        let (file, mut header) = self.create().map_err(self.error())?;
        header.is_recomputed = u64::from(stamp != 0).into();

        self.load(disk, file, header)
    }

    fn load(&self, disk: &CheckedDisk, file: File, header: Header) -> Result<ChecksumStore, StoreError> {
        self.allocate(&file, disk.bytes).or_else(|error| self.remove_checksums().and(Err(error)))?;

        let store = FileDevice::open_at_startup(&self.path, &FileOptions::default(), Instant::now());
        let store = Arc::new(store.map_err(io::Error::other).map_err(self.error())?);
        let device =
            disk.load(store, |offset| read_block(&file, offset).map_err(|_| IoErrorKind::Medium.into()));

        ChecksumStore::new(device, header, Medium::File(file), self.path.clone())
    }

    fn create(&self) -> io::Result<(File, Header)> {
        state::make_dir(self.directory())?;
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&self.path)?;
        File::open(self.directory())?.sync_all()?;

        let stamp = crate::store::new_stamp().into();
        let file_id = file_id(&file)?.into();
        Ok((file, Header { stamp, file_id, ..Header::default() }))
    }

    /// Extends the checksums of a device that is in use.
    pub fn extend(&self, device: &ChecksumDevice, data_bytes: u64) -> Result<(), StoreError> {
        self.allocate(&File::options().write(true).open(&self.path).map_err(self.error())?, data_bytes)?;
        device.extend(data_bytes).map_err(io::Error::other).map_err(self.error())
    }
}
