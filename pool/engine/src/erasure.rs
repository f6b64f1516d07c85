//! Erases the disks that a pool has given up, so that their next user finds neither secrets nor the data of volumes.
//!
//! That can take hours, so it takes many requests. The disk's first block is a claim that records the progress. A request therefore erases
//! nothing else, even if its path leads to another disk by now, and an interrupted erasure can be continued.

use block::IoError;
use linux::disks::{ERASE_INTERVAL, RawDisk};
use pool_api::operations::EraseProgress;
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_store::layout;

/// The end of the labels and the catalog, which holds the secrets.
const CATALOG_END: u64 = 20 << 20;
const CLAIM_BYTES: u64 = 4096;
/// Precedes the offset up to which the disk is erased.
const OWNER_PREFIX: &str = "erased up to ";

fn io_error(error: IoError) -> PoolError {
    ErrorKind::Storage.error(format!("cannot erase the disk: {error}"))
}

fn claim(position: u64) -> Vec<u8> {
    layout::claim_block(&format!("{OWNER_PREFIX}{position}"))
}

/// Destroys the pool on a disk and its secrets. [`advance`] erases the rest.
pub(crate) fn begin(disk: &RawDisk) -> PoolResult {
    disk.io().write(0, &claim(CLAIM_BYTES), true).map_err(io_error)?;

    disk.erase(CLAIM_BYTES..CATALOG_END, std::time::Duration::MAX).map(drop).map_err(io_error)
}

/// The offset at which an erasure continues, if the disk is claimed for one.
fn recorded_position(disk: &RawDisk) -> PoolResult<Option<u64>> {
    let owner = layout::claim_owner(&disk.io().read(0, CLAIM_BYTES as usize).map_err(io_error)?);

    Ok(owner.and_then(|owner| owner.strip_prefix(OWNER_PREFIX)?.parse().ok()))
}

/// Erases a further part of a disk, if [`begin`] has claimed it.
pub(crate) fn advance(disk: &RawDisk) -> PoolResult<EraseProgress> {
    let end = disk.size_bytes();
    let Some(start) = recorded_position(disk)? else { return Ok(EraseProgress { position: end, end }) };

    let position = disk.erase(start.clamp(CLAIM_BYTES, end)..end, ERASE_INTERVAL).map_err(io_error)?;
    let first_block = if position < end { claim(position) } else { vec![0; CLAIM_BYTES as usize] };
    disk.io().write(0, &first_block, true).map_err(io_error)?;

    Ok(EraseProgress { position, end })
}

/// Like [`advance`], for a file or a block device.
pub(crate) fn advance_at(path: &str) -> PoolResult<EraseProgress> {
    let open_error = |error: std::io::Error| ErrorKind::Storage.error(error);

    // A disk that has a new user by now cannot be opened for writing.
    let disk = RawDisk::inspect(path).map_err(open_error)?;
    match recorded_position(&disk)? {
        Some(_) => advance(&RawDisk::open(path).map_err(open_error)?),
        None => Ok(EraseProgress { position: disk.size_bytes(), end: disk.size_bytes() }),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use block::MemoryDevice;
    use linux::disks::{DataSearch, SEARCH_TIMEOUT};

    use super::*;

    #[test]
    fn only_a_disk_that_was_given_up_is_erased() {
        let disk = RawDisk::of(Arc::new(MemoryDevice::new(8 << 20, 512))).unwrap();
        disk.io().write(5 << 20, &[1; 4096], false).unwrap();

        for (first_block, is_erased) in
            [(layout::claim_block("a new pool"), false), (claim(CLAIM_BYTES), true)]
        {
            disk.io().write(0, &first_block, false).unwrap();
            while !advance(&disk).unwrap().is_complete() {}

            assert_eq!(disk.io().read(5 << 20, 4096).unwrap()[0] == 0, is_erased);
            assert_eq!(disk.find_data(SEARCH_TIMEOUT).unwrap() == DataSearch::Blank, is_erased);
        }
    }
}
