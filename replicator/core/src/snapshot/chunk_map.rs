//! The map that records where each chunk's snapshot data is stored. It has two bits per chunk, so a 4 KiB page covers 16384 chunks.
//!
//! Pages deliberately have no checksum. An entry changes only once, from `ChunkLocation::Disk` to another location, and it changes
//! before the chunk is overwritten on the disk. A torn page, which mixes old and new entries, is therefore still correct.

use std::collections::BTreeMap;

/// The size of a page.
pub const MAP_PAGE_BYTES: u64 = 4096;
pub(crate) const PAGE_CHUNKS: u64 = MAP_PAGE_BYTES * 4;

/// Where the content of a chunk is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkLocation {
    /// On the disk, or in a newer snapshot.
    Disk,
    /// In the store.
    Store,
    /// Overwritten without a copy.
    Lost,
    /// The chunk was all zeroes.
    Zeroes,
}

impl ChunkLocation {
    const ALL: [ChunkLocation; 4] =
        [ChunkLocation::Disk, ChunkLocation::Store, ChunkLocation::Lost, ChunkLocation::Zeroes];
}

/// A snapshot's chunk map. Only non-empty pages are in memory.
#[derive(Debug, Default)]
pub struct ChunkMap {
    pages: BTreeMap<u32, Box<[u8]>>,
    /// The number of chunks in the store.
    stored: u64,
    /// The number of chunks that were overwritten without a copy.
    lost_chunks: u64,
}

impl ChunkMap {
    /// Loads a page that was read from the store.
    pub fn load(&mut self, page: u32, bytes: &[u8]) {
        if bytes.iter().all(|byte| *byte == 0) || bytes.len() as u64 != MAP_PAGE_BYTES {
            return;
        }

        let pairs = || bytes.iter().flat_map(|byte| [0, 2, 4, 6].map(|shift| byte >> shift & 3));
        self.stored += pairs().filter(|pair| *pair == ChunkLocation::Store as u8).count() as u64;
        self.lost_chunks += pairs().filter(|pair| *pair == ChunkLocation::Lost as u8).count() as u64;
        self.pages.insert(page, bytes.into());
    }

    pub(crate) fn page_of(chunk: u64) -> u32 {
        u32::try_from(chunk / PAGE_CHUNKS).unwrap_or(u32::MAX)
    }

    fn byte_and_shift(chunk: u64) -> (usize, u32) {
        let within = chunk % PAGE_CHUNKS;
        ((within / 4) as usize, (within % 4) as u32 * 2)
    }

    pub(crate) fn location(&self, chunk: u64) -> ChunkLocation {
        let (byte, shift) = ChunkMap::byte_and_shift(chunk);
        let page = self.pages.get(&ChunkMap::page_of(chunk));
        page.map_or(ChunkLocation::Disk, |page| ChunkLocation::ALL[usize::from(page[byte] >> shift & 3)])
    }

    /// Records a chunk's new location. Only the first call for a chunk has an effect.
    pub(crate) fn set_location(&mut self, chunk: u64, location: ChunkLocation) {
        if self.location(chunk) != ChunkLocation::Disk {
            return;
        }

        let (byte, shift) = ChunkMap::byte_and_shift(chunk);
        let blank = || vec![0; MAP_PAGE_BYTES as usize].into_boxed_slice();
        self.pages.entry(ChunkMap::page_of(chunk)).or_insert_with(blank)[byte] |= (location as u8) << shift;
        self.stored += u64::from(location == ChunkLocation::Store);
        self.lost_chunks += u64::from(location == ChunkLocation::Lost);
    }

    pub(crate) fn page(&self, page: u32) -> &[u8] {
        self.pages.get(&page).map_or(&[0; MAP_PAGE_BYTES as usize], |bytes| bytes)
    }

    /// Whether all chunks are still on the disk.
    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(crate) fn stored(&self) -> u64 {
        self.stored
    }

    pub(crate) fn lost_chunks(&self) -> u64 {
        self.lost_chunks
    }
}
