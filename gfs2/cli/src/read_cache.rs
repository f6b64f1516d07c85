//! Reads a block device through the page cache, for a command that reads the same metadata in several passes.
//!
//! The cache starts empty, because another node may have written to the device. This node's direct writes invalidate it.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Advice, fadvise};

/// The unit of read-ahead.
const WINDOW_BYTES: NonZeroU64 = NonZeroU64::new(1 << 20).unwrap();
/// A window is read ahead once this many different blocks in it have been read. Large files have fewer metadata blocks in one, so their data is not read.
const READS_BEFORE_PREFETCH: usize = 3;
/// The maximum number of windows whose reads are counted.
const WINDOWS_MAX: usize = 1 << 12;
/// The kernel shortens a larger read-ahead request, depending on the device.
const REQUEST_BYTES_MAX: u64 = 128 << 10;

pub struct ReadCache {
    file: File,
    /// The offsets of the first reads in each window.
    reads: HashMap<u64, Vec<u64>>,
    /// The end of each range that was prefetched on request, by its start.
    prefetched: BTreeMap<u64, u64>,
}

impl ReadCache {
    /// Opens the device of `direct` again. Nothing else may write to it from now on.
    pub fn open(direct: &File) -> io::Result<ReadCache> {
        let file = File::open(format!("/proc/self/fd/{}", direct.as_raw_fd()))?;
        fadvise(&file, 0, None, Advice::DontNeed)?;

        Ok(ReadCache { file, reads: HashMap::new(), prefetched: BTreeMap::new() })
    }

    /// Starts to read `bytes` into the cache. Reads of them do not cause further read-ahead.
    pub fn prefetch(&mut self, bytes: Range<u64>) -> io::Result<()> {
        for start in bytes.clone().step_by(REQUEST_BYTES_MAX as usize) {
            fadvise(
                &self.file,
                start,
                NonZeroU64::new(REQUEST_BYTES_MAX.min(bytes.end - start)),
                Advice::WillNeed,
            )?;
        }

        self.prefetched.insert(bytes.start, bytes.end);
        Ok(())
    }

    pub fn read(&mut self, at: u64, bytes: &mut [u8]) -> io::Result<()> {
        if self.prefetched.range(..=at).next_back().is_none_or(|(_, end)| *end <= at)
            && let Some(window) = self.count_read(at)
        {
            fadvise(&self.file, window, Some(WINDOW_BYTES), Advice::WillNeed)?;
        }

        self.file.read_exact_at(bytes, at)
    }

    /// Returns the start of the window if this read makes it worth reading ahead.
    fn count_read(&mut self, at: u64) -> Option<u64> {
        if self.reads.len() >= WINDOWS_MAX {
            self.reads.clear();
        }

        let start = at - at % WINDOW_BYTES;
        let reads = self.reads.entry(start).or_default();
        if reads.len() == READS_BEFORE_PREFETCH || reads.contains(&at) {
            return None;
        }

        reads.push(at);
        (reads.len() == READS_BEFORE_PREFETCH).then_some(start)
    }
}

#[cfg(test)]
mod tests {
    use testkit::loop_device::LoopDevice;

    use super::*;

    #[test]
    fn only_reads_of_different_blocks_lead_to_a_prefetch() {
        let directory = world::TestDir::new();
        let image = File::open(directory.write_file("/image", vec![1; 1 << 20])).unwrap();
        let mut cache = ReadCache::open(&image).unwrap();

        let prefetches = [0, 0, 0, 4096, 0, 8192, 12288].map(|at| cache.count_read(at));
        assert_eq!(prefetches, [None, None, None, None, None, Some(0), None]);
    }

    #[test]
    fn pages_from_before_another_nodes_write_are_not_read_needs_root() {
        let directory = world::TestDir::new();
        let image = directory.write_file("/image", vec![1; 1 << 20]);
        let disk = LoopDevice::attach(&image, &[]).unwrap();
        let other_reader = File::open(disk.path()).unwrap();
        let mut bytes = [0; 512];
        other_reader.read_exact_at(&mut bytes, 0).unwrap();

        File::options().write(true).open(&image).unwrap().write_all_at(&[2; 512], 0).unwrap();
        ReadCache::open(&other_reader).unwrap().read(0, &mut bytes).unwrap();
        assert_eq!(bytes, [2; 512]);
    }
}
