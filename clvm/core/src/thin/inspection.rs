//! Reads the metadata of a pool that is not open, and continues past corrupt blocks.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use block::{Buf, IoError, IoErrorKind};

use crate::thin::block_bytes::{BlockBytes, u64_at};
use crate::thin::block_manager::{BlockSource, MetadataError, MetadataResult};
use crate::thin::btree_node::BtreeNode;
use crate::thin::data_space_map::bits;
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind, IndexEntry, PoolCorruption, PoolOpenError, Superblock};
use crate::thin::log::{CommittedBlock, Recovery, ReplayIo};
use crate::thin::mapping::{MAPPING_TREE, unpack};
use crate::thin::partial::{self, Pieces};

const DEPTH_MAX: usize = 16;
const CACHED_MAX: usize = 16 << 10;

/// A part of a volume's mapping tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MappingItem {
    /// A volume block, and its data block.
    Mapped(u64, u64),
    /// The mappings of these volume blocks are unreadable.
    Lost(Range<u64>, PoolCorruption),
}

enum TreeItem<'a> {
    Entry(u64, &'a [u8]),
    Lost(Range<u64>, PoolCorruption),
}

/// A walk over one B-tree. `visit` returns whether an item is intact. Subtrees that were intact before are skipped.
struct Walk<'a> {
    value_bytes: usize,
    intact: &'a mut HashSet<u64>,
    visit: &'a mut dyn FnMut(TreeItem<'_>) -> bool,
}

/// The metadata of a pool.
pub struct Inspection<'a> {
    read: &'a dyn Fn(u64) -> Result<Buf, IoError>,
    superblock: Superblock,
    cache: RefCell<BlockCache>,
}

/// The blocks that lookups have read.
#[derive(Default)]
struct BlockCache(HashMap<(u64, BlockKind), Box<BlockBytes>>);

impl BlockSource for BlockCache {
    fn block(&self, at: u64, kind: BlockKind) -> MetadataResult<&BlockBytes> {
        self.0.get(&(at, kind)).map(|bytes| &**bytes).ok_or_else(|| MetadataError::Missing(vec![(at, kind)]))
    }
}

/// The data space map.
#[derive(Debug, Default)]
pub struct UsedBlocks {
    /// The bitmaps that have used blocks. Those that are corrupt are `None`.
    bitmaps: BTreeMap<u64, Option<Box<BlockBytes>>>,
    is_incomplete: bool,
}

impl UsedBlocks {
    /// Whether the map has a data block as free, so that it would be allocated again.
    pub fn is_free(&self, data: u64) -> bool {
        match self.bitmaps.get(&(data / BITMAP_ENTRIES)) {
            Some(bitmap) => bitmap.as_ref().is_some_and(|bitmap| bits(bitmap, data % BITMAP_ENTRIES) == 0),
            None => !self.is_incomplete,
        }
    }
}

impl<'a> Inspection<'a> {
    /// `read` returns the metadata block with a number. The result is `None` for a pool that was never opened.
    ///
    /// # Errors
    /// The superblock is corrupt.
    pub fn open(
        read: &'a dyn Fn(u64) -> Result<Buf, IoError>,
    ) -> Result<Option<Inspection<'a>>, PoolOpenError> {
        let block = read(0)?;
        let superblock =
            Superblock::decode(block.first_chunk().ok_or(IoError::new(IoErrorKind::Misaligned))?)?;

        Ok(superblock.map(|superblock| Inspection { read, superblock, cache: RefCell::default() }))
    }

    /// Reads the records that a write log of this size has beyond the last commit.
    ///
    /// # Errors
    /// A read failed for another reason than damage.
    pub fn recovery(&self, log_bytes: u64, io: &dyn ReplayIo) -> Result<Recovery, IoError> {
        let Some(epoch) = self.superblock.log_epoch else { return Ok(Recovery::default()) };

        // The pool may have grown since the commit.
        Recovery::scan(
            io,
            log_bytes,
            epoch,
            (self.superblock.chunk_bytes(), u64::MAX),
            self.has_partial_blocks(),
        )
    }

    /// Whether the pool may have partial data blocks.
    pub fn has_partial_blocks(&self) -> bool {
        self.superblock.partial_blocks.is_some()
    }

    /// Repeats a lookup until it has all the blocks that it needs.
    fn look_up<T>(&self, lookup: impl Fn(&BlockCache) -> MetadataResult<T>) -> Result<T, PoolCorruption> {
        let mut cache = self.cache.borrow_mut();
        if cache.0.len() > CACHED_MAX {
            cache.0.clear();
        }

        loop {
            match lookup(&cache) {
                Ok(found) => return Ok(found),
                Err(MetadataError::Missing(blocks)) => {
                    for (at, kind) in blocks {
                        cache.0.insert((at, kind), self.block(at, kind)?);
                    }
                }
                Err(MetadataError::Corrupt(corruption)) => return Err(corruption),
                Err(MetadataError::Full) => unreachable!("a lookup allocates nothing"),
            }
        }
    }

    /// Where the contents of a data block are.
    ///
    /// # Errors
    /// The tree of partial blocks is corrupt.
    pub fn pieces(&self, data: u64) -> Result<Pieces, PoolCorruption> {
        let bytes = 0..self.superblock.chunk_bytes();

        self.look_up(|cache| {
            partial::resolve(data, &bytes, |data| partial::find(cache, &self.superblock, data))
        })
    }

    /// The data block of a volume's block, if that is partial. `root` is that of the volume's tree.
    ///
    /// # Errors
    /// One of the trees is corrupt.
    pub fn partial_block(&self, root: u64, block: u64) -> Result<Option<CommittedBlock>, PoolCorruption> {
        self.look_up(|cache| {
            let Some(value) = MAPPING_TREE.find(cache, root, block)? else { return Ok(None) };
            let (data, _) = unpack(u64_at(value, 0));

            Ok(partial::find(cache, &self.superblock, data)?
                .map(|partial| CommittedBlock { data, valid: partial.valid }))
        })
    }

    fn block(&self, at: u64, kind: BlockKind) -> Result<Box<BlockBytes>, PoolCorruption> {
        let is_in_range = (1..self.superblock.metadata.blocks).contains(&at);
        let block = is_in_range.then(|| (self.read)(at).ok()).flatten();
        let bytes = block.as_ref().and_then(|block| block.first_chunk());
        let bytes = bytes.ok_or(PoolCorruption { block: at, problem: "unreadable" })?;

        kind.check(at, bytes).map(|()| Box::new(*bytes))
    }

    /// A node's keys must be within its parent's range, so no input makes this visit a subtree twice.
    fn walk_node(&self, walk: &mut Walk<'_>, at: u64, keys: Range<u64>, depth: usize) -> bool {
        if walk.intact.contains(&at) {
            return true;
        }

        let bytes = match self.block(at, BlockKind::Node(walk.value_bytes as _)) {
            Ok(bytes) => bytes,
            Err(corruption) => return (walk.visit)(TreeItem::Lost(keys, corruption)),
        };
        let node = BtreeNode(&bytes);
        if depth == DEPTH_MAX || (0..node.len()).any(|entry| !keys.contains(&node.key(entry))) {
            return (walk.visit)(TreeItem::Lost(
                keys,
                PoolCorruption { block: at, problem: "misplaced in its B-tree" },
            ));
        }

        let mut is_intact = true;
        for entry in 0..node.len() {
            let start = if entry == 0 { keys.start } else { node.key(entry) };
            let end = if entry + 1 < node.len() { node.key(entry + 1) } else { keys.end };

            is_intact &= if node.is_leaf() {
                (walk.visit)(TreeItem::Entry(node.key(entry), node.value(entry)))
            } else {
                self.walk_node(walk, node.value_u64(entry), start..end, depth + 1)
            };
        }

        if is_intact {
            walk.intact.insert(at);
        }
        is_intact
    }

    fn walk_entries(
        &self,
        root: u64,
        value_bytes: usize,
        problems: &mut Vec<PoolCorruption>,
        mut each: impl FnMut(u64, &[u8]),
    ) {
        let visit = &mut |item: TreeItem<'_>| {
            match item {
                TreeItem::Entry(key, value) => each(key, value),
                TreeItem::Lost(_, corruption) => problems.push(corruption),
            }
            true
        };

        self.walk_node(&mut Walk { value_bytes, intact: &mut HashSet::new(), visit }, root, 0..u64::MAX, 0);
    }

    /// The root of each volume's mapping tree.
    pub fn volumes(&self, problems: &mut Vec<PoolCorruption>) -> BTreeMap<u32, u64> {
        let mut roots = BTreeMap::new();

        self.walk_entries(self.superblock.details, 24, problems, |_, _| {});
        self.walk_entries(self.superblock.mappings, 8, problems, |volume, root| {
            roots.extend(u32::try_from(volume).ok().map(|volume| (volume, u64_at(root, 0))));
        });

        roots
    }

    /// Checks both space maps and the tree of partial blocks. Returns the space map of the data.
    pub fn space_maps(&self, problems: &mut Vec<PoolCorruption>) -> UsedBlocks {
        let Superblock { data, metadata, .. } = &self.superblock;
        let mut entries = Vec::new();
        let problems_before = problems.len();
        self.walk_entries(data.bitmaps, 16, problems, |bitmap, entry| {
            entries.push((bitmap, IndexEntry::decode(entry)));
        });

        let mut used =
            UsedBlocks { is_incomplete: problems.len() > problems_before, ..UsedBlocks::default() };
        for (bitmap, entry) in entries.into_iter().filter(|(_, entry)| !entry.is_unwritten()) {
            let bytes =
                self.block(entry.block, BlockKind::Bitmap).map_err(|corruption| problems.push(corruption));
            if !entry.is_unused() {
                used.bitmaps.insert(bitmap, bytes.ok());
            }
        }

        for counts in [data.counts, metadata.counts] {
            self.walk_entries(counts, 4, problems, |_, _| {});
        }

        if let Some(root) = self.superblock.partial_blocks {
            self.walk_entries(root, partial::tree(&self.superblock).value_bytes.into(), problems, |_, _| {});
        }

        match self.block(metadata.bitmaps, BlockKind::Index) {
            Ok(index) => {
                let entries =
                    index[16..].chunks_exact(16).take(metadata.blocks.div_ceil(BITMAP_ENTRIES) as usize);
                let written = entries.map(IndexEntry::decode).filter(|entry| !entry.is_unwritten());
                problems.extend(written.filter_map(|entry| self.block(entry.block, BlockKind::Bitmap).err()));
            }
            Err(corruption) => problems.push(corruption),
        }

        used
    }

    /// Visits a volume's mappings in order. `visit` returns whether an item is intact. Subtrees in `intact` are skipped, and those that
    /// turn out to be intact are added.
    pub fn mappings(&self, root: u64, intact: &mut HashSet<u64>, mut visit: impl FnMut(MappingItem) -> bool) {
        let visit = &mut |item: TreeItem<'_>| match item {
            TreeItem::Entry(block, value) => visit(MappingItem::Mapped(block, unpack(u64_at(value, 0)).0)),
            TreeItem::Lost(blocks, corruption) => visit(MappingItem::Lost(blocks, corruption)),
        };

        self.walk_node(&mut Walk { value_bytes: 8, intact, visit }, root, 0..u64::MAX, 0);
    }
}
