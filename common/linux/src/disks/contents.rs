//! Searches a disk for data, and erases it.
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::{BlockDevice, ExtentState, Features, IoError, IoErrorKind, Op};
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions};

/// The unit of a search.
const WINDOW_BYTES: u64 = 256 << 10;
/// A disk with at most this many windows is searched completely, however slow it is.
const SMALL_DISK_WINDOWS: u64 = 1024;
/// Partition tables, arrays, ZFS and DRBD keep metadata in this many windows at a disk's end.
const TAIL_WINDOWS: u64 = 16;
/// The number of windows at the start of [`search_order`] that covers the places of signatures.
const SIGNATURE_WINDOWS: usize = 1 + u64::BITS as usize + TAIL_WINDOWS as usize;
/// The size of one request that zeroes a range. A disk that has to write all of it still replies within seconds.
const ZEROING_BYTES: u64 = 256 << 20;
/// The size of one read of a disk that cannot zero a range itself.
const READ_BYTES: u64 = 4 << 20;
/// The range of one request for a disk's holes.
const MAP_BYTES: u64 = 1 << 30;
/// The unit of writing zeroes, which is the smallest chunk of a thin pool.
const CHUNK_BYTES: usize = 64 << 10;
const BLOCK_BYTES: usize = 4096;

/// How long a command searches a new disk for data.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one request erases, before it reports its progress.
pub const ERASE_INTERVAL: Duration = Duration::from_secs(3);

/// The result of a search for data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataSearch {
    /// The block at this offset is not zero.
    Found(u64),
    /// The whole disk is zero.
    Blank,
    /// The parts that were read in time are zero.
    TimedOut,
}

/// The result of reading a range in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scan {
    /// The block at this offset is not zero.
    Data(u64),
    /// The range is zero up to this offset.
    BlankUpTo(u64),
}

/// A disk whose contents have no meaning to the caller.
pub struct RawDisk {
    io: BlockingDevice,
    features: Features,
    /// A file zeroes whatever is discarded, and stays sparse. Other devices may ignore parts of a discard.
    is_file: bool,
}

/// Orders the windows so that the usual places of signatures come first, and every prefix of the rest covers the disk evenly.
fn search_order(count: u64) -> impl Iterator<Item = u64> {
    let bits = count.next_power_of_two().trailing_zeros();
    let is_small = count <= SMALL_DISK_WINDOWS;
    let spread = move |index: u64| if is_small { index } else { index.reverse_bits() >> (u64::BITS - bits) };

    // Partitions, LUKS, btrfs and ext4 put their headers and their backups at powers of two.
    let powers = (0..bits).map(|bit| 1 << bit);
    let tail = count.saturating_sub(TAIL_WINDOWS)..count;

    [0].into_iter().chain(powers).chain(tail).chain((0..1 << bits).map(spread)).filter(move |at| *at < count)
}

impl RawDisk {
    /// Opens a device for the calling thread.
    pub fn of(device: Arc<dyn BlockDevice>) -> io::Result<RawDisk> {
        Ok(RawDisk { features: device.features(), is_file: false, io: BlockingDevice::open(device)? })
    }

    /// Opens a file or a block device for reading, even if it is in use.
    pub fn inspect(path: &str) -> io::Result<RawDisk> {
        RawDisk::open_file(path, true)
    }

    /// Opens a file or a block device for writing, unless it is in use.
    pub fn open(path: &str) -> io::Result<RawDisk> {
        RawDisk::open_file(path, false)
    }

    fn open_file(path: &str, read_only: bool) -> io::Result<RawDisk> {
        let path = Path::new(path);
        let options = FileOptions {
            direct: !path.is_file(),
            read_only,
            exclusive: !read_only,
            ..FileOptions::default()
        };
        // The previous user's io_uring may hold the disk for a moment.
        let open = |block_bytes| {
            FileDevice::open_at_startup(path, &FileOptions { block_bytes, ..options }, Instant::now())
        };

        let file = match open(512) {
            Err(FileError::BlockSize { device_block_bytes, .. }) => open(device_block_bytes),
            result => result,
        };
        let file = file.map_err(io::Error::other)?;

        file.set_zeroing_by_discard(true);
        Ok(RawDisk { is_file: path.is_file(), ..RawDisk::of(Arc::new(file))? })
    }

    /// The disk's size.
    pub fn size_bytes(&self) -> u64 {
        self.io.geometry().size_bytes
    }

    /// Blocking I/O on the disk.
    pub fn io(&self) -> &BlockingDevice {
        &self.io
    }

    /// The ranges that may hold data, if the disk knows its holes and they leave little to read.
    fn small_allocation(&self) -> Result<Option<Vec<Range<u64>>>, IoError> {
        if !(self.features.maps && self.features.unmapped_reads_zeroes()) {
            return Ok(None);
        }

        let extents = self.io.apply(Op::Map, 0, self.size_bytes())?;
        let is_complete = extents.iter().map(|extent| extent.len).sum::<u64>() == self.size_bytes();
        let mapped = extents.iter().filter(|extent| extent.state != ExtentState::Hole);
        let is_small =
            mapped.clone().map(|extent| extent.len).sum::<u64>() <= SMALL_DISK_WINDOWS * WINDOW_BYTES;

        Ok((is_complete && is_small)
            .then(|| mapped.map(|extent| extent.offset..extent.offset + extent.len).collect()))
    }

    fn search(&self, start: u64, len: u64) -> Result<Option<u64>, IoError> {
        let data = self.io.read(start, len.min(self.size_bytes() - start) as usize)?;
        let index = data.chunks(BLOCK_BYTES).position(|block| !base::bytes::is_zero(block));

        Ok(index.map(|index| start + (index * BLOCK_BYTES) as u64))
    }

    /// The length of the hole that `range` starts with, in whole blocks, if the disk reports its holes.
    fn leading_hole(&self, range: &Range<u64>) -> Result<u64, IoError> {
        if !(self.features.maps && self.features.unmapped_reads_zeroes()) {
            return Ok(0);
        }

        let extents = self.io.apply(Op::Map, range.start, MAP_BYTES.min(range.end - range.start))?;
        let holes = extents.iter().take_while(|extent| extent.state == ExtentState::Hole);
        let bytes: u64 = holes.map(|extent| extent.len).sum();

        Ok(bytes - bytes % BLOCK_BYTES as u64)
    }

    /// Reads as much of `range` as fits into `timeout`. Unlike [`RawDisk::find_data`], it leaves out only holes.
    pub fn scan(&self, mut range: Range<u64>, timeout: Duration) -> Result<Scan, IoError> {
        let started = Instant::now();

        while !range.is_empty() {
            let mut len = self.leading_hole(&range)?;
            if len == 0 {
                len = READ_BYTES.min(range.end - range.start);
                if let Some(offset) = self.search(range.start, len)? {
                    return Ok(Scan::Data(offset));
                }
            }

            range.start += len;
            if started.elapsed() >= timeout {
                break;
            }
        }

        Ok(Scan::BlankUpTo(range.start))
    }

    /// Looks for a block that is not zero. A small disk is read completely, and a large one for about `timeout`.
    pub fn find_data(&self, timeout: Duration) -> Result<DataSearch, IoError> {
        let count = self.size_bytes().div_ceil(WINDOW_BYTES);
        let started = Instant::now();

        let (windows, may_time_out): (Box<dyn Iterator<Item = u64>>, _) = match self.small_allocation()? {
            Some(ranges) => {
                let windows =
                    |range: Range<u64>| range.start / WINDOW_BYTES..range.end.div_ceil(WINDOW_BYTES);
                (Box::new(ranges.into_iter().flat_map(windows)), false)
            }
            None if count > SMALL_DISK_WINDOWS => {
                // Most data begins near the start, so that part is read completely if the disk is fast enough.
                let start = (0..SMALL_DISK_WINDOWS).take_while(|_| started.elapsed() < timeout / 2);
                let mut rest = search_order(count);
                let signatures = Vec::from_iter(rest.by_ref().take(SIGNATURE_WINDOWS));
                (Box::new(signatures.into_iter().chain(start).chain(rest)), true)
            }
            None => (Box::new(search_order(count)), false),
        };

        for (index, window) in windows.enumerate() {
            // The places of signatures are read in any case.
            if may_time_out && index >= SIGNATURE_WINDOWS && started.elapsed() > timeout {
                return Ok(DataSearch::TimedOut);
            }
            if let Some(offset) = self.search(window * WINDOW_BYTES, WINDOW_BYTES)? {
                return Ok(DataSearch::Found(offset));
            }
        }

        Ok(DataSearch::Blank)
    }

    /// Writes zeroes only over data, so that a thin disk allocates nothing.
    fn overwrite_data(&self, offset: u64, len: u64) -> Result<(), IoError> {
        let data = self.io.read(offset, len as usize)?;
        let zeroes = vec![0; CHUNK_BYTES];
        let chunks = (offset..).step_by(CHUNK_BYTES).zip(data.chunks(CHUNK_BYTES));
        let used = chunks.filter(|(_, chunk)| !base::bytes::is_zero(chunk));

        self.io.write_all(&Vec::from_iter(used.map(|(at, chunk)| (at, &zeroes[..chunk.len()]))))
    }

    /// Erases the first part of `range`, and returns that part's length.
    fn erase_part(&self, range: &Range<u64>) -> Result<u64, IoError> {
        if self.features.discard {
            let len = ZEROING_BYTES.min(range.end - range.start);
            let op = if self.is_file { Op::Discard } else { Op::WriteZeroes { unmap: true } };

            match self.io.apply(op, range.start, len) {
                Err(error) if error.kind == IoErrorKind::Unsupported => {}
                result => return result.map(|_| len),
            }
        }

        let len = READ_BYTES.min(range.end - range.start);
        self.overwrite_data(range.start, len).map(|()| len)
    }

    /// Durably zeroes as much of `range` as fits into `timeout`, and returns the offset at which to continue.
    pub fn erase(&self, mut range: Range<u64>, timeout: Duration) -> Result<u64, IoError> {
        let started = Instant::now();

        while !range.is_empty() {
            range.start += self.erase_part(&range)?;
            if started.elapsed() >= timeout {
                break;
            }
        }

        self.io.flush().map(|()| range.start)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};

    use super::*;

    const MIB: u64 = 1 << 20;

    /// A sparse file with one byte at each offset. Unless it `is_thin`, it acts as a disk without holes and discards.
    fn disk(bytes: u64, offsets: &[u64], is_thin: bool) -> (tempfile::NamedTempFile, RawDisk) {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(bytes).unwrap();
        for offset in offsets {
            file.as_file().write_all_at(b"x", *offset).unwrap();
        }

        let mut disk = RawDisk::open(file.path().to_str().unwrap()).unwrap();
        disk.features = Features { maps: is_thin, discard: is_thin, ..disk.features };
        (file, disk)
    }

    #[test]
    fn search_covers_every_window() {
        for count in [0, 1, 5, SMALL_DISK_WINDOWS + 1, 5000] {
            assert!(std::collections::BTreeSet::from_iter(search_order(count)).into_iter().eq(0..count));
        }
    }

    #[test]
    fn data_is_found_between_the_ends() {
        let search =
            |bytes, offset, is_thin| disk(bytes, &[offset], is_thin).1.find_data(Duration::ZERO).unwrap();

        assert_eq!(search(16 * MIB, 5 * MIB + 4097, false), DataSearch::Found(5 * MIB + 4096));
        assert_eq!(
            search(1 << 36, 64 * MIB + 64, false),
            DataSearch::Found(64 * MIB),
            "btrfs's second superblock"
        );
        assert_eq!(search(1 << 36, 12345 * MIB, true), DataSearch::Found(12345 * MIB));
        assert_eq!(search(1 << 36, 12345 * MIB, false), DataSearch::TimedOut);
    }

    #[test]
    fn start_of_a_large_disk_is_read_completely() {
        let (_file, disk) = disk(1 << 40, &[7 * MIB + 1024], false);

        assert_eq!(disk.find_data(Duration::from_secs(60)).unwrap(), DataSearch::Found(7 * MIB));
    }

    #[test]
    fn scan_finds_data_that_the_samples_miss() {
        for (bytes, is_thin) in [(1 << 40, true), (300 * MIB, false)] {
            let offset = bytes - 9 * MIB;
            let (_file, disk) = disk(bytes, &[offset + 5], is_thin);

            assert_eq!(disk.scan(0..bytes, Duration::MAX).unwrap(), Scan::Data(offset));
            assert_eq!(disk.scan(offset + 4096..bytes, Duration::MAX).unwrap(), Scan::BlankUpTo(bytes));
            assert!(matches!(disk.scan(0..bytes, Duration::ZERO).unwrap(), Scan::BlankUpTo(1..)));
        }
    }

    #[test]
    fn erased_disk_is_blank_and_stays_thin() {
        for is_thin in [true, false] {
            let (file, disk) = disk(32 * MIB + 512, &[0, 9 * MIB + 7, 32 * MIB + 511], is_thin);

            let mut position = 0;
            while position < disk.size_bytes() {
                position = disk.erase(position..disk.size_bytes(), Duration::ZERO).unwrap();
            }

            assert_eq!(disk.find_data(Duration::ZERO).unwrap(), DataSearch::Blank);
            assert!(file.as_file().metadata().unwrap().blocks() * 512 < MIB);
        }
    }
}
