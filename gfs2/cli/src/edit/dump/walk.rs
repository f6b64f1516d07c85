//! Finds the blocks that belong in a metadata dump. The file system may be corrupt, so every pointer is checked and no block is
//! followed twice.
//!
//! The contents of users' files are left out, including those in dinodes and journals. Names, link targets and extended attributes
//! are included.

use std::collections::{BTreeSet, HashMap, VecDeque};

use gfs2_formats::journal::FileReader;
use gfs2_formats::ondisk::log::{self, Descriptor};
use gfs2_formats::ondisk::resource_group::{self, BlockState, Index};
use gfs2_formats::ondisk::{
    Dinode, DinodeFlags, Disk, FORMAT_XATTR, Geometry, HEADER_BYTES, HEIGHT_MAX, InodeType, Leaf, MetaType,
    Superblock, xattr,
};

use super::format::{DumpError, DumpWriter};

/// The size of one read while the whole device is scanned.
const SCAN_BYTES: usize = 1 << 20;
/// The maximum number of warnings that are kept.
const WARNINGS_MAX: usize = 100;

type WalkResult = Result<(), DumpError>;

/// What the blocks at the bottom of a pointer tree contain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TreeContent {
    UserData,
    SystemData,
    Journal,
    HashTable,
    Attributes,
}

/// A sparse set of block numbers.
#[derive(Default)]
struct BlockSet(HashMap<u64, u64>);

impl BlockSet {
    /// Returns whether the block is new.
    fn insert(&mut self, block: u64) -> bool {
        let word = self.0.entry(block / 64).or_default();
        let bit = 1 << (block % 64);
        std::mem::replace(word, *word | bit) & bit == 0
    }
}

/// What a walk could not save.
#[derive(Default)]
pub struct WalkReport {
    /// The first problems that were found.
    pub warnings: Vec<String>,
    /// The number of blocks that the device failed to read.
    pub unreadable_blocks: u64,
}

/// Copies metadata from a disk to a dump.
pub struct MetadataWalk<'a, 'w> {
    disk: &'a mut dyn Disk,
    writer: &'a mut DumpWriter<'w>,
    superblock: Superblock,
    geometry: Geometry,
    /// The size of the file system in blocks.
    blocks: u64,
    saved: BlockSet,
    /// The inodes and the pointer targets that have been visited.
    followed: (BlockSet, BlockSet),
    system_inodes: BTreeSet<u64>,
    system_data: BTreeSet<u64>,
    /// The destinations of the journaled data blocks that follow the last descriptor.
    journaled_data: VecDeque<u64>,
    pub report: WalkReport,
}

fn pointers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks::<8>().0.iter().map(|pointer| u64::from_be_bytes(*pointer)).filter(|at| *at != 0)
}

impl<'a, 'w> MetadataWalk<'a, 'w> {
    pub fn new(
        disk: &'a mut dyn Disk,
        writer: &'a mut DumpWriter<'w>,
        (superblock, geometry): (Superblock, Geometry),
        blocks: u64,
    ) -> Self {
        let (saved, followed, system_inodes, system_data, journaled_data, report) = Default::default();
        MetadataWalk {
            disk,
            writer,
            superblock,
            geometry,
            blocks,
            saved,
            followed,
            system_inodes,
            system_data,
            journaled_data,
            report,
        }
    }

    fn warn(&mut self, warning: String) {
        if self.report.warnings.len() < WARNINGS_MAX {
            self.report.warnings.push(warning);
        }
    }

    fn read(&mut self, at: u64) -> Option<Vec<u8>> {
        if at <= self.superblock.block() || at >= self.blocks {
            self.warn(format!("ignoring a pointer to block {at}, which is outside the file system"));
            return None;
        }

        let block = FileReader { disk: self.disk, geometry: self.geometry }.block(at);
        self.report.unreadable_blocks += u64::from(block.is_err());
        block.map_err(|e| self.warn(format!("cannot read block {at}: {e}"))).ok()
    }

    /// The entries of a system directory, without `.` and `..`.
    fn entries(&mut self, directory: u64) -> Vec<(Vec<u8>, u64)> {
        let names = FileReader { disk: self.disk, geometry: self.geometry }.names(directory);
        let names = names
            .map_err(|e| self.warn(format!("cannot list the system directory at block {directory}: {e}")));
        let names = names.into_iter().flatten().filter(|(name, _)| name != b"." && name != b"..");

        names.map(|(name, inum)| (name, inum.addr)).collect()
    }

    fn is_system(&self, inode: &Dinode) -> bool {
        inode.has(DinodeFlags::SYSTEM) || self.system_inodes.contains(&inode.inum.addr)
    }

    /// The part of a block that contains no user data. A block without a metadata header has no such part.
    fn metadata_part<'b>(&self, block: &'b [u8]) -> &'b [u8] {
        match MetaType::of(block) {
            None => &[],
            Some(MetaType::Dinode) => {
                let inode = Dinode::read(block);
                let has_no_user_data = !inode.is_stuffed()
                    || matches!(inode.kind(), Some(InodeType::Directory | InodeType::Link))
                    || self.is_system(&inode);
                if has_no_user_data { block } else { &block[..Dinode::BYTES] }
            }
            Some(_) => block,
        }
    }

    fn save(&mut self, at: u64, content: &[u8]) -> WalkResult {
        if self.saved.insert(at) { self.writer.add(at, content) } else { Ok(()) }
    }

    fn save_metadata(&mut self, at: u64, block: &[u8]) -> WalkResult {
        match self.metadata_part(block) {
            [] => Ok(()),
            part => self.save(at, part),
        }
    }

    /// Saves the metadata block that a pointer refers to. Returns the block if it has the expected type and is new.
    fn follow(&mut self, at: u64, expected: MetaType) -> Result<Option<Vec<u8>>, DumpError> {
        let Some(block) = self.followed.1.insert(at).then(|| self.read(at)).flatten() else {
            return Ok(None);
        };

        self.save_metadata(at, &block)?;
        Ok(Some(block).filter(|block| expected.is(block)))
    }

    /// Saves the master directory and the rindex. With `is_complete`, also saves all other system files.
    pub fn save_system_files(&mut self, is_complete: bool) -> WalkResult {
        let master = self.superblock.master.addr;
        let mut files = vec![master];
        let mut journals = Vec::new();

        for (name, at) in
            self.entries(master).into_iter().filter(|(name, _)| is_complete || name == b"rindex")
        {
            files.push(at);
            match &name[..] {
                b"jindex" => journals.extend(self.entries(at).into_iter().map(|(_, at)| at)),
                b"per_node" => files.extend(self.entries(at).into_iter().map(|(_, at)| at)),
                _ => {}
            }
        }

        self.system_inodes.extend(&files);
        files.into_iter().try_for_each(|at| self.save_inode(at, TreeContent::SystemData))?;

        // Save the journals last, because only then is it known which journaled data belongs to system files.
        journals.into_iter().try_for_each(|at| self.save_inode(at, TreeContent::Journal))
    }

    /// Saves a resource group's header and bitmaps. With `has_inodes`, also saves the inodes that the bitmaps list.
    pub fn save_group(&mut self, index: &Index, has_inodes: bool) -> WalkResult {
        for part in 0..index.length {
            let at = index.addr + u64::from(part);
            let (first, count) = index.bitmap_range(self.geometry, part);
            let Some(block) = self.read(at) else { continue };
            self.save(at, &block)?;

            let bitmap = resource_group::bitmap(&block, part == 0);
            for slot in (0..count).filter(|_| has_inodes) {
                if matches!(resource_group::state(bitmap, slot), BlockState::Dinode | BlockState::Unlinked) {
                    self.save_inode(first + u64::from(slot), TreeContent::UserData)?;
                }
            }
        }
        Ok(())
    }

    /// Saves every block that has a metadata header, whatever the bitmaps say.
    pub fn scan_device(&mut self) -> WalkResult {
        let bytes = self.geometry.block_bytes;
        let mut buffer = vec![0; SCAN_BYTES];

        for start in (self.superblock.block() + 1..self.blocks).step_by(SCAN_BYTES / bytes) {
            let count = (self.blocks - start).min((SCAN_BYTES / bytes) as u64) as usize;
            let chunk = &mut buffer[..count * bytes];
            let is_read = self.disk.read(start * bytes as u64, chunk).is_ok();

            for (at, block) in (start..).zip(chunk.chunks(bytes)) {
                if is_read {
                    self.save_metadata(at, block)?;
                } else if let Some(block) = self.read(at) {
                    self.save_metadata(at, &block)?;
                }
            }
        }

        Ok(())
    }

    /// Saves an inode and the metadata that it points to. `content` applies if the inode is not a directory.
    fn save_inode(&mut self, at: u64, content: TreeContent) -> WalkResult {
        let Some(block) = self.followed.0.insert(at).then(|| self.read(at)).flatten() else { return Ok(()) };
        self.save_metadata(at, &block)?;

        if !MetaType::Dinode.is(&block) {
            self.warn(format!("block {at} should be an inode, but has no inode header"));
            return Ok(());
        }

        let inode = Dinode::read(&block);
        let payload = &block[Dinode::BYTES..];
        let content = if inode.is_directory() { TreeContent::HashTable } else { content };
        self.journaled_data.clear();

        match inode.height {
            0 if inode.is_directory() && inode.has(DinodeFlags::EXHASH) => self.save_leaves(payload)?,
            0 => {}
            height @ ..=HEIGHT_MAX => self.save_tree(payload, height, content)?,
            height => self.warn(format!("the inode at block {at} has the invalid height {height}")),
        }

        let height = if inode.has(DinodeFlags::EA_INDIRECT) { 2 } else { 1 };
        self.save_tree(&inode.attributes.to_be_bytes(), height, TreeContent::Attributes)
    }

    /// Saves what an array of pointers leads to. At `height` 1, the pointers refer to the tree's content.
    fn save_tree(&mut self, array: &[u8], height: u16, content: TreeContent) -> WalkResult {
        for at in pointers(array) {
            match (height, content) {
                (2.., _) => {
                    if let Some(block) = self.follow(at, MetaType::Indirect)? {
                        self.save_tree(&block[HEADER_BYTES..], height - 1, content)?;
                    }
                }
                (_, TreeContent::UserData) => break,
                (_, TreeContent::SystemData) => {
                    if let Some(block) = self.read(at) {
                        self.system_data.insert(at);
                        self.save(at, &block)?;
                    }
                }
                (_, TreeContent::Journal) => self.save_journal_block(at)?,
                (_, TreeContent::HashTable) => {
                    if let Some(block) = self.follow(at, MetaType::Table)? {
                        self.save_leaves(&block[HEADER_BYTES..])?;
                    }
                }
                (_, TreeContent::Attributes) => self.save_attributes(at)?,
            }
        }
        Ok(())
    }

    fn save_leaves(&mut self, table: &[u8]) -> WalkResult {
        for mut at in pointers(table) {
            while at != 0
                && let Some(block) = self.follow(at, MetaType::Leaf)?
            {
                at = Leaf::read(&block).next;
            }
        }
        Ok(())
    }

    fn save_attributes(&mut self, at: u64) -> WalkResult {
        let Some(block) = self.follow(at, MetaType::Attributes)? else { return Ok(()) };
        for entry in xattr::entries(at, &block, FORMAT_XATTR).flatten() {
            entry.blocks().try_for_each(|value| self.follow(value, MetaType::AttributeData).map(drop))?;
        }
        Ok(())
    }

    /// Saves a block of a journal. Users' journaled data is replaced with zeroes, so the journal can still be replayed.
    fn save_journal_block(&mut self, at: u64) -> WalkResult {
        let Some(block) = self.read(at) else { return Ok(()) };
        if MetaType::of(&block).is_none() {
            let is_system = self.journaled_data.pop_front().is_some_and(|to| self.system_data.contains(&to));
            return self.save(at, if is_system { &block } else { &[] });
        }

        self.journaled_data.clear();
        let descriptor = Descriptor::read(&block);
        if MetaType::LogDescriptor.is(&block) && descriptor.kind == log::JDATA {
            let count = Descriptor::entries_max(log::JDATA, self.geometry).min(descriptor.count as usize);
            self.journaled_data.extend((0..count).map(|index| descriptor.entry(&block, index)));
        }

        self.save_metadata(at, &block)
    }
}
