//! Finds, creates and extends a store on the disk that it protects.
use std::sync::Arc;

use block::{BlockDevice, Buf, IoError, IoErrorKind};
use checksums::{
    BLOCK_BYTES, ChecksumDevice, Header, LABEL_OFFSETS, LabelGenerations, Placement, SIGNATURE_BYTES,
};
use reactor::BlockingDevice;

use crate::files::ChecksumFiles;
use crate::store::{CheckedDisk, ChecksumStore, Medium, StoreError, is_same_series, new_stamp, read_header};

/// The extents of a disk that are reserved for its checksums.
pub struct DiskStore {
    raw: BlockingDevice,
    placement: Placement,
    header: Option<Header>,
}

/// A bad sector loses one copy. Any other error must not be taken for the absence of a store.
fn read_copy(raw: &BlockingDevice, offset: u64) -> Result<Option<Buf>, IoError> {
    match raw.read(offset, BLOCK_BYTES as usize) {
        Err(error) if matches!(error.kind, IoErrorKind::Medium | IoErrorKind::OutOfRange) => Ok(None),
        result => result.map(Some),
    }
}

/// The generations in each intact copy of a pool's label.
pub fn read_label_generations(
    disk: &Arc<dyn BlockDevice>,
) -> Result<[Option<LabelGenerations>; 2], StoreError> {
    let raw = BlockingDevice::open(Arc::clone(disk)).map_err(StoreError::Disk)?;
    let mut copies = [None; 2];

    for (copy, offset) in copies.iter_mut().zip(LABEL_OFFSETS) {
        *copy = read_copy(&raw, offset)?.and_then(|block| checksums::decode_label(offset, &block));
    }

    Ok(copies)
}

/// Tells a device where its pool's write log is. Returns false if the disk has no intact label of that pool.
pub(crate) fn find_write_log(device: &ChecksumDevice) -> Result<bool, StoreError> {
    let Some(placement) = device.placement() else { return Ok(false) };
    let raw = BlockingDevice::open(device.disk()).map_err(StoreError::Disk)?;

    for offset in LABEL_OFFSETS {
        if let Some(ranges) = read_copy(&raw, offset)?.and_then(|block| placement.write_log(offset, &block)) {
            device.set_write_log(&ranges);
            return Ok(true);
        }
    }

    Ok(false)
}

impl DiskStore {
    /// Examines the extents.
    pub fn at(disk: &Arc<dyn BlockDevice>, placement: &Placement) -> Result<DiskStore, StoreError> {
        let raw = BlockingDevice::open(Arc::clone(disk)).map_err(StoreError::Disk)?;
        let mut result = Ok(());
        let header = read_header(|offset| {
            read_copy(&raw, placement.locate(offset)).inspect_err(|error| result = Err(*error)).ok()?
        });

        result?;
        Ok(DiskStore {
            raw,
            placement: placement.clone(),
            header: header.filter(|header| header.file_id == placement.id),
        })
    }

    /// Finds the store of a replica that has `stamp`. A client can write a label, but cannot know the stamp.
    pub fn find(disk: &Arc<dyn BlockDevice>, stamp: u64) -> Result<Option<DiskStore>, StoreError> {
        let raw = BlockingDevice::open(Arc::clone(disk)).map_err(StoreError::Disk)?;

        for offset in LABEL_OFFSETS {
            if let Some(placement) =
                read_copy(&raw, offset)?.and_then(|block| Placement::of_label(offset, &block))
            {
                return Ok(Some(DiskStore::at(disk, &placement)?).filter(|store| store.has_stamp(stamp)));
            }
        }
        Ok(None)
    }

    /// Whether the extents hold a store.
    pub fn exists(&self) -> bool {
        self.header.is_some()
    }

    /// Whether the store has seen every write to the replica that has `stamp`.
    pub fn has_stamp(&self, stamp: u64) -> bool {
        self.header.is_some_and(|header| is_same_series(header.stamp.get(), stamp))
    }

    fn read(&self, offset: u64) -> Result<Buf, IoError> {
        self.raw.read(self.placement.locate(offset), BLOCK_BYTES as usize)
    }

    fn zero(&self, offsets: impl IntoIterator<Item = u64>) -> Result<(), StoreError> {
        for offset in offsets {
            self.raw.write(self.placement.locate(offset), &[0; BLOCK_BYTES as usize], false)?;
        }
        Ok(self.raw.flush()?)
    }

    /// Deletes the store.
    pub fn erase(&mut self) -> Result<(), StoreError> {
        self.header = None;

        self.zero((0..SIGNATURE_BYTES).step_by(BLOCK_BYTES as usize))
    }

    fn new_header(&self) -> Header {
        Header {
            stamp: new_stamp().into(),
            file_id: self.placement.id.into(),
            salt: (new_stamp() as u32 | 1).into(),
            ..Header::default()
        }
    }

    /// Keeps the checksums of a store whose headers are both corrupt. A replica cannot do that, because only the headers show that
    /// the store has seen every write.
    pub fn recover(&mut self, disk: &CheckedDisk) {
        if self.header.is_none()
            && let Some(salt) = checksums::recover_salt(|offset| self.read(offset))
        {
            tracing::warn!("the headers of the disk's checksums are corrupt; rebuilding them");
            let data_bytes = self.placement.covered_bytes(disk.bytes).into();
            self.header = Some(Header { salt: salt.into(), data_bytes, ..self.new_header() });
        }
    }

    /// Records that the store replaces a lost one, so that the peer's checksums outrank it until a scrub has compared them.
    pub fn mark_recomputed(&mut self) {
        self.header =
            Some(Header { is_recomputed: 1.into(), ..self.header.unwrap_or_else(|| self.new_header()) });
    }

    fn load(&self, disk: &CheckedDisk, header: &Header) -> ChecksumDevice {
        disk.load(Arc::clone(&disk.device), |offset| self.read(offset))
            .on_disk(&self.placement, header.salt.get())
    }

    /// The disk with verified reads, if the store exists. This writes nothing.
    pub fn verifier(&self, disk: &CheckedDisk) -> Option<ChecksumDevice> {
        let header = self.header?;
        let bytes = self.placement.covered_bytes(disk.bytes.min(header.data_bytes.get()));

        Some(self.load(&CheckedDisk { bytes, ..disk.clone() }, &header))
    }

    /// Puts all checksums in doubt, because the store may have missed writes.
    pub fn distrust(&mut self) -> Result<(), StoreError> {
        let Some(header) = &mut self.header else { return Ok(()) };
        header.scrub_remaining = header.data_bytes;

        let bytes = self.placement.covered_bytes(header.data_bytes.get().min(self.raw.geometry().size_bytes));
        for (offset, block) in checksums::distrust(bytes, |offset| self.read(offset)) {
            self.raw.write(self.placement.locate(offset), &block, false)?;
        }
        Ok(self.raw.flush()?)
    }

    /// Opens the store, or creates it. `files` has the archive, and perhaps a file from before the move to the disk.
    pub fn open(self, disk: &CheckedDisk, files: &ChecksumFiles) -> Result<ChecksumStore, StoreError> {
        let disk = CheckedDisk { bytes: self.placement.covered_bytes(disk.bytes), ..disk.clone() };
        let header = self.header.unwrap_or_else(|| self.new_header());

        if let Err(error) = files.remove_checksums() {
            tracing::warn!(%error, "cannot remove an obsolete checksum file");
        }
        self.zero(checksums::new_map_offsets(header.data_bytes.get(), disk.bytes))?;

        let device = self.load(&disk, &header);

        ChecksumStore::new(device, header, Medium::disk(&self.placement), files.path.clone())
    }

    /// Extends the checksums of a device that is in use.
    pub fn extend(&self, device: &ChecksumDevice, data_bytes: u64) -> Result<(), StoreError> {
        let bytes = self.placement.covered_bytes(data_bytes);

        self.zero(checksums::new_map_offsets(device.data_bytes(), bytes))?;
        Ok(device.extend(bytes)?)
    }
}
