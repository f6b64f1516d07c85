//! Injects each kind of corruption into a [`FsFixture`], at locations that a seed chooses.

use base::Entropy;
use base::random::SeededRandom;
use gfs2_formats::journal::JournalLocation;
use gfs2_formats::ondisk::dirents::{self, Dirent};
use gfs2_formats::ondisk::log::LogHeader;
use gfs2_formats::ondisk::resource_group::{self, BlockState, Group, Index};
use gfs2_formats::ondisk::{
    Dinode, DinodeFlags, Disk, Field, HEADER_BYTES, Inum, Leaf, MetaType, Overlay, Owner, SUPERBLOCK_OFFSET,
    Superblock,
};

use crate::fixture::{FsFixture, OwnedBlock};

/// A corrupted copy of a fixture.
pub struct CorruptedImage {
    /// The kind of corruption.
    pub name: &'static str,
    /// The original file system.
    pub fixture: &'static FsFixture,
    /// The corrupted disk.
    pub disk: Overlay<&'static FsFixture>,
    /// Inodes that a repair may change or remove.
    pub(crate) touched: Vec<u64>,
    /// Inodes that a repair may move to another path, with their descendants.
    pub(crate) renamed: Vec<u64>,
    random: SeededRandom,
}

type CorruptionKind = (&'static str, fn(&mut CorruptedImage));

/// The list starts with the cases that stock fsck.gfs2 finds, misses or crashes on.
#[rustfmt::skip]
const CORRUPTION_KINDS: &[CorruptionKind] = &[
    ("rg_free", |d| d.corrupt_group(true, |g| g.free ^= 5)),
    ("rg_dinodes", |d| d.corrupt_group(true, |g| g.dinodes += 3)),
    ("bitmap: used as free", |d| { let at = d.pick_block(None).at; d.set_state(at, BlockState::Free) }),
    ("bitmap: inode as free", |d| { let at = d.pick_inode(|_| true); d.set_state(at, BlockState::Free) }),
    ("bitmap: free as anything", |d| { let state = d.pick(&[BlockState::Used, BlockState::Unlinked, BlockState::Dinode]); let at = d.fixture.system.groups.last().map_or(0, Index::end) - 9; d.set_state(at, state) }),
    ("statfs totals", |d| { let at = d.inode_body_offset(d.fixture.system.statfs) + 8 * d.random.below(3); d.write_at(at, &77u64.to_be_bytes()) }),
    ("di_nlink", |d| { let links = d.pick(&[0, 77]); d.corrupt_dinode(|_| true, |i| i.links = links); }),
    ("di_blocks", |d| { d.corrupt_dinode(|_| true, |i| i.blocks += 9); }),
    ("di_entries", |d| { d.corrupt_dinode(Dinode::is_directory, |i| i.entries += 1); }),
    ("di_goal_meta", |d| { d.corrupt_dinode(|_| true, |i| i.goal_meta = 1 << 50); }),
    ("di_num.no_formal_ino", |d| { d.corrupt_dinode(|i| i.generation > 0, |i| i.inum.formal += 1000); }),
    ("de_inum.no_formal_ino", |d| { d.corrupt_dirent(|e| e.inum.formal += 1); }),
    ("de_hash", |d| { d.corrupt_dirent(|e| e.hash ^= 0x8000_0001); }),
    ("de_type", |d| { d.corrupt_dirent(|e| e.kind ^= 3); }),
    ("de_rec_len", |d| { let length = d.pick(&[0, 3, 0xfff8]); d.corrupt_dirent(|e| e.record_len = length); }),
    ("lh_sequence, a dozen times", |d| (0..12).for_each(|n| d.corrupt_log_header(Some(100 + n * 3), true, |h| h.sequence = 0))),
    ("a dirty journal", |d| d.corrupt_log_header(None, true, |h| h.flags = 2)),
    ("lh_hash", |d| d.corrupt_log_header(Some(900), false, |h| h.hash ^= 1)),
    ("lh_crc", |d| d.corrupt_log_header(None, false, |h| h.crc ^= 1)),
    ("lh_blkno", |d| d.corrupt_log_header(Some(901), true, |h| h.blkno += 1)),
    ("garbage at the journal's head", |d| { let at = d.journal().1.addr; d.write_garbage(at) }),
    ("rg_crc of 0", |d| d.corrupt_group(false, |g| g.crc = 0)),
    ("rg_skip", |d| d.corrupt_group(true, |g| g.skip += 7)),
    ("a group's copies of the index", |d| match d.random.below(3) { 0 => d.corrupt_group(true, |g| g.data0 += 1), 1 => d.corrupt_group(true, |g| g.data -= 4), _ => d.corrupt_group(true, |g| g.bitmap_bytes += 1) }),
    ("rg_flags", |d| d.corrupt_group(true, |g| g.flags = 0x4000)),
    ("rg_igeneration", |d| { let at = d.pick_inode(|i| i.generation > 1); let index = d.group_of(at); d.change_group(index, true, |g| g.generation = 1) }),
    ("inum too low", |d| d.write_at(d.inode_body_offset(d.fixture.system.inum), &3u64.to_be_bytes())),
    ("di_size of a directory", |d| { d.corrupt_dinode(Dinode::is_directory, |i| i.size += 8); }),
    ("di_payload_format", |d| { d.corrupt_dinode(|_| true, |i| i.payload_format = 77); }),
    ("di_goal_data", |d| { d.corrupt_dinode(|_| true, |i| i.goal_data = 0); }),
    ("mh_format", |d| d.corrupt_random_header(16)),
    ("sb_multihost_format", |d| d.corrupt_superblock(|s| s.multihost_format = 1901)),
    ("sb_lockproto", |d| d.corrupt_superblock(|s| s.lock_protocol[2] = b'?')),
    ("rg_crc", |d| d.corrupt_group(false, |g| g.crc ^= 0x100)),
    ("sb_fs_format", |d| d.corrupt_superblock(|s| s.format = 1799)),

    ("an interrupted check", |d| d.corrupt_superblock(|s| s.lock_protocol[..4].copy_from_slice(b"fsck"))),
    ("sb_bsize", |d| { let bytes = d.pick(&[0, 2048, 77]); d.corrupt_superblock(|s| s.block_bytes = bytes) }),
    ("sb_master_dir and sb_root_dir", |d| { let at = d.pick_inode(|i| i.is_directory() && i.generation > 0); d.corrupt_superblock(|s| (s.master.addr, s.root.addr) = (5, at)) }),
    ("no superblock", |d| { d.zero(d.fixture.system.superblock.block()); d.write_at(SUPERBLOCK_OFFSET + 96, b"lock_nolock") }),
    ("mh_magic", |d| d.corrupt_random_header(0)),
    ("mh_type", |d| d.corrupt_random_header(4)),
    ("a field of the index", |d| { let number = d.random.below(d.fixture.system.groups.len() as u64); let field = d.pick(Index::FIELDS); d.flip_bit(d.inode_body_offset(d.fixture.system.rindex) + number * 96, field) }),
    ("every third header of a group", CorruptedImage::zero_every_third_rgrp),
    ("no index", CorruptedImage::zero_rindex),
    ("every third header, and no index", |d| { d.zero_every_third_rgrp(); d.zero_rindex() }),
    ("a lost system file", |d| { let s = &d.fixture.system; let at = d.pick(&[s.inum, s.statfs, s.rindex, s.quota, s.nodes[0].inum_range, s.nodes[0].statfs_change, s.nodes[0].quota_change]).addr; d.zero(at) }),
    ("a lost journal", |d| d.zero(d.fixture.system.journals[0].addr)),
    ("a hole in a journal", |d| { let (at, _) = d.fixture.pointers(d.fixture.system.journals[0].addr, Dinode::BYTES)[1]; d.write_at(at, &[0; 8]) }),
    ("a lost master directory", |d| d.zero(d.fixture.system.superblock.master.addr)),
    ("a lost root", |d| { let at = d.fixture.system.superblock.root.addr; d.zero(at); d.mark_lost(at) }),
    ("a block of quota changes", |d| { let at = d.fixture.system.nodes[0].quota_change.addr + 40; d.zero(at) }),
    ("qu_value", CorruptedImage::corrupt_quota),
    ("ir_start", |d| d.write_at(d.inode_body_offset(d.fixture.system.nodes[0].inum_range), &[2u64.to_be_bytes(), 50u64.to_be_bytes()].concat())),
    ("a lost inode", |d| { let at = d.pick_inode(|i| i.generation > 0); d.write_garbage(at); d.mark_lost(at) }),
    ("a lost hashed directory", |d| { let at = d.pick_inode(|i| i.has(DinodeFlags::EXHASH)); d.zero(at); d.mark_lost(at) }),
    ("di_mode", |d| { d.corrupt_dinode(|_| true, |i| i.mode &= 0o7777); }),
    ("di_num.no_addr", |d| { d.corrupt_dinode(|i| i.generation > 0, |i| i.inum.addr += 1); }),
    ("di_height", |d| { let more = d.pick(&[1, 40]); d.corrupt_dinode(|i| i.height > 0 && !i.is_directory(), |i| i.height += more); }),
    ("di_depth", |d| { d.corrupt_dinode(|i| i.has(DinodeFlags::EXHASH), |i| i.depth += 1); }),
    ("di_flags", |d| { d.corrupt_dinode(|_| true, |i| i.flags ^= DinodeFlags::EXHASH); }),
    ("an out-of-range pointer", |d| { let kind = d.pick(&[None, Some(MetaType::Indirect)]); let block = d.pick_block(kind); let to = d.pick(&[3, u64::MAX]); d.redirect_pointer(block, to); }),
    ("a lost indirect block", |d| { let block = d.pick_block(Some(MetaType::Indirect)); d.write_garbage(block.at); d.touched.push(block.inode) }),
    ("a data block with two owners", |d| d.cross_link(None, None)),
    ("an indirect block with two owners", |d| d.cross_link(Some(MetaType::Indirect), Some(MetaType::Indirect))),
    ("a data pointer to metadata", |d| { let kind = d.pick(&[MetaType::Indirect, MetaType::Leaf, MetaType::Attributes]); d.cross_link(None, Some(kind)) }),
    ("a data pointer to an inode", |d| { let block = d.pick_block(None); let to = d.pick_inode(|_| true); d.redirect_pointer(block, to); }),
    ("a pointer of a table", |d| { let leaf = d.pick_block(Some(MetaType::Leaf)); let to = d.pick(&[0, 5, 1 << 40]); d.write_at(leaf.pointer, &u64::to_be_bytes(to)); }),
    ("a pointer to another directory's leaf", |d| { let (leaf, other) = d.pick_two_blocks(Some(MetaType::Leaf), Some(MetaType::Leaf)); d.write_at(leaf.pointer, &other.at.to_be_bytes()) }),
    ("a broken table, and another directory's leaf marked free", |d| { let (leaf, other) = d.pick_two_blocks(Some(MetaType::Leaf), Some(MetaType::Leaf)); d.write_at(leaf.pointer, &[0xee; 8]); d.set_state(other.at, BlockState::Free) }),
    ("a lost table", |d| { let at = d.pick_inode(|i| i.has(DinodeFlags::EXHASH)); d.write_at(d.inode_body_offset(Inum { formal: 0, addr: at }), &[0; 512]) }),
    ("a lost leaf", |d| { let leaf = d.pick_block(Some(MetaType::Leaf)); d.write_garbage(leaf.at); d.renamed.push(leaf.inode) }),
    ("a field of a leaf", |d| { let leaf = d.pick_block(Some(MetaType::Leaf)); let field = d.pick(&Leaf::FIELDS[..4]); d.flip_bit(leaf.at * d.block_bytes(), field); }),
    ("de_name_len", |d| { let length = d.pick(&[0, 250]); d.corrupt_dirent(|e| e.name_len = length); }),
    ("de_inum.no_addr", |d| { let at = d.corrupt_dirent(|e| e.inum.addr = 1 << 33); d.renamed.push(at) }),
    ("a wrong ..", |d| { let at = d.inode_at_path("all/deep/level-0"); let to = d.inode_at_path("top-1"); d.redirect_entry(at, b"..", to); }),
    ("a directory cycle", CorruptedImage::create_cycle),
    ("di_eattr", |d| { let at = d.corrupt_dinode(|i| !i.is_directory(), |i| i.attributes = 17); d.touched.push(at) }),
    ("a record of attributes", |d| { let block = d.pick_block(Some(MetaType::Attributes)); d.write_at(block.at * d.block_bytes() + HEADER_BYTES as u64, &[0xff; 4]); d.touched.push(block.inode) }),
    ("a lost value", |d| { let block = d.pick_block(Some(MetaType::AttributeData)); d.zero(block.at); d.touched.push(block.inode) }),
    ("an unlinked inode", CorruptedImage::unlink_file),
    ("an interrupted truncation", |d| { let size = d.pick(&[0, 5000]); let at = d.corrupt_dinode(|i| i.blocks > 50 && !i.is_directory(), |i| (i.size, i.flags) = (size, i.flags | DinodeFlags::TRUNCATING)); d.touched.push(at) }),
];

impl CorruptedImage {
    /// The number of kinds of corruption. Consecutive seeds cycle through them.
    pub const SORTS: u64 = CORRUPTION_KINDS.len() as u64;

    /// Creates the corruption that `seed` selects.
    pub fn new(seed: u64) -> CorruptedImage {
        let kind = seed % CorruptedImage::SORTS;
        let round = seed / CorruptedImage::SORTS;
        CorruptedImage::of(CORRUPTION_KINDS[kind as usize], (kind + round).is_multiple_of(2), seed)
    }

    /// Creates a corruption of the named kind.
    ///
    /// # Panics
    /// If no kind has that name.
    pub fn by_name(name: &str, is_small: bool, seed: u64) -> CorruptedImage {
        CorruptedImage::of(
            *CORRUPTION_KINDS.iter().find(|kind| kind.0 == name).expect("unknown kind of corruption"),
            is_small,
            seed,
        )
    }

    fn of((name, corrupt): CorruptionKind, is_small: bool, seed: u64) -> CorruptedImage {
        let fixture = FsFixture::get(is_small);
        let touched = Vec::new();
        let renamed = Vec::new();
        let random = SeededRandom::new(seed);
        let mut corrupted =
            CorruptedImage { name, fixture, disk: Overlay::new(fixture), touched, renamed, random };

        corrupt(&mut corrupted);
        corrupted
    }

    fn block_bytes(&self) -> u64 {
        self.fixture.system.geometry.bytes()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize]
    }

    fn write_at(&mut self, at: u64, bytes: &[u8]) {
        self.disk.write(at, bytes).expect("in-memory writes cannot fail");
    }

    fn edit(&mut self, at: u64, change: impl FnOnce(&mut [u8])) {
        let mut block = vec![0; self.block_bytes() as usize];
        self.disk.read(at * self.block_bytes(), &mut block).expect("in-memory reads cannot fail");
        change(&mut block);
        self.write_at(at * self.block_bytes(), &block);
    }

    fn zero(&mut self, at: u64) {
        self.edit(at, |block| block.fill(0));
    }

    fn write_garbage(&mut self, at: u64) {
        let mut random = self.random.clone();
        self.edit(at, |block| random.fill(block));
    }

    /// Flips one bit in a field of the structure at byte `at`.
    fn flip_bit(&mut self, at: u64, field: Field) {
        let byte = at + (field.at + field.bytes - 1) as u64;
        let bytes = self.block_bytes();
        let bit = 1 << self.random.below(8);
        self.edit(byte / bytes, |block| block[(byte % bytes) as usize] ^= bit);
    }

    /// The disk offset of the first byte after an inode's fields.
    fn inode_body_offset(&self, inum: Inum) -> u64 {
        inum.addr * self.block_bytes() + Dinode::BYTES as u64
    }

    fn mark_lost(&mut self, at: u64) {
        self.touched.push(at);
        self.renamed.push(at);
    }

    fn pick_inode(&mut self, is_match: impl Fn(&Dinode) -> bool) -> u64 {
        // Skip most of the many small files, which would otherwise always be chosen.
        let lines = self.fixture.lines.iter().enumerate().filter(|(number, line)| {
            !line.path.contains("many/") && !line.path.contains("top-0/") || number % 30 == 0
        });
        let all: Vec<u64> =
            lines.filter(|(_, line)| is_match(&line.inode)).map(|(_, line)| line.inode.inum.addr).collect();

        self.pick(&all)
    }

    fn inode_at_path(&self, path: &str) -> u64 {
        self.fixture
            .lines
            .iter()
            .find(|line| line.path == path)
            .expect("the path exists in the fixture")
            .inode
            .inum
            .addr
    }

    fn corrupt_dinode(
        &mut self,
        is_match: impl Fn(&Dinode) -> bool,
        change: impl FnOnce(&mut Dinode),
    ) -> u64 {
        let at = self.pick_inode(is_match);
        self.edit(at, |block| {
            let mut dinode = Dinode::read(block);
            change(&mut dinode);
            dinode.write(block);
        });
        at
    }

    fn pick_block(&mut self, kind: Option<MetaType>) -> OwnedBlock {
        let all: Vec<OwnedBlock> =
            self.fixture.owned_blocks.iter().filter(|block| block.kind == kind).copied().collect();
        let is_table = |block: &OwnedBlock| {
            self.fixture
                .owned_blocks
                .iter()
                .any(|other| other.inode == block.inode && other.kind == Some(MetaType::Leaf))
        };

        let all: Vec<OwnedBlock> =
            all.into_iter().filter(|block| kind != Some(MetaType::Indirect) || !is_table(block)).collect();
        self.pick(&all)
    }

    /// Picks two blocks that belong to different inodes.
    fn pick_two_blocks(
        &mut self,
        first: Option<MetaType>,
        second: Option<MetaType>,
    ) -> (OwnedBlock, OwnedBlock) {
        loop {
            let pair = (self.pick_block(first), self.pick_block(second));
            if pair.0.inode != pair.1.inode {
                return pair;
            }
        }
    }

    fn redirect_pointer(&mut self, block: OwnedBlock, to: u64) {
        self.write_at(block.pointer, &to.to_be_bytes());
        self.touched.push(block.inode);
    }

    fn cross_link(&mut self, replaced_kind: Option<MetaType>, kind: Option<MetaType>) {
        let (block, other) = self.pick_two_blocks(replaced_kind, kind);
        self.redirect_pointer(block, other.at);
    }

    fn corrupt_random_header(&mut self, at: usize) {
        let kind = self.pick(&[
            MetaType::Dinode,
            MetaType::Indirect,
            MetaType::Leaf,
            MetaType::Attributes,
            MetaType::AttributeData,
            MetaType::Group,
        ]);

        let block = match kind {
            MetaType::Dinode => self.pick_inode(|_| true),
            MetaType::Group => self.pick(&self.fixture.system.groups).data0 - 1,
            _ => self.pick_block(Some(kind)).at,
        };

        self.flip_bit(block * self.block_bytes(), Field { name: "", at, bytes: 4 });
    }

    fn corrupt_superblock(&mut self, change: impl FnOnce(&mut Superblock)) {
        let mut superblock = self.fixture.system.superblock;
        change(&mut superblock);
        self.edit(SUPERBLOCK_OFFSET / self.block_bytes(), |block| superblock.write(block));
    }

    fn group_of(&self, at: u64) -> Index {
        *self
            .fixture
            .system
            .groups
            .iter()
            .find(|index| at < index.end())
            .expect("the block is in a resource group")
    }

    fn corrupt_group(&mut self, updates_checksum: bool, change: impl FnOnce(&mut Group)) {
        let index = self.pick(&self.fixture.system.groups);
        self.change_group(index, updates_checksum, change);
    }

    fn change_group(&mut self, index: Index, updates_checksum: bool, change: impl FnOnce(&mut Group)) {
        self.edit(index.addr, |block| {
            let mut header = Group::read(block);
            change(&mut header);
            if updates_checksum { header.write_with_checksum(block) } else { header.write(block) }
        });
    }

    fn set_state(&mut self, at: u64, state: BlockState) {
        let index = self.group_of(at);
        let (part, slot) = index
            .bitmap_position(self.fixture.system.geometry, at)
            .expect("the block is in this resource group");

        self.edit(part, |block| {
            resource_group::set_state(resource_group::bitmap_mut(block, part == index.addr), slot, state);
        });
    }

    fn zero_every_third_rgrp(&mut self) {
        let first = self.random.below(3) as usize;
        for index in self.fixture.system.groups.iter().skip(first).step_by(3) {
            self.zero(index.addr);
        }
    }

    fn zero_rindex(&mut self) {
        self.edit(self.fixture.system.rindex.addr, |block| block[Dinode::BYTES..].fill(0));
    }

    fn journal(&self) -> (JournalLocation, LogHeader) {
        let mut disk = self.fixture;
        let system = &self.fixture.system;
        let journal = JournalLocation::open(&mut disk, system.geometry, system.journals[0].addr)
            .expect("the fixture has a journal");
        let head = journal.head(&mut disk, system.geometry).expect("the journal has a head");

        (journal, head)
    }

    /// Changes a log header of the first journal. `from_end` selects an older header, counting back from the journal's end. `None`
    /// selects the head.
    fn corrupt_log_header(
        &mut self,
        from_end: Option<usize>,
        updates_checksum: bool,
        change: impl FnOnce(&mut LogHeader),
    ) {
        let (journal, head) = self.journal();
        let headers =
            journal.blocks.iter().rev().filter(|at| MetaType::LogHeader.is(&self.fixture.block(**at)));
        let at = from_end
            .and_then(|from_end| headers.copied().nth(from_end / 8 + from_end % 8 * 2))
            .unwrap_or(head.addr);

        self.edit(at, |block| {
            let mut header = LogHeader::read(block);
            change(&mut header);
            if updates_checksum { header.write_with_checksums(block) } else { header.write(block) }
        });
    }

    /// Changes a directory entry other than `.` and `..`. Returns the inode that it referred to.
    fn corrupt_dirent(&mut self, change: impl FnOnce(&mut Dirent)) -> u64 {
        loop {
            let (at, start) = match self.random.below(2) {
                0 => (
                    self.pick_inode(|inode| inode.is_directory() && !inode.has(DinodeFlags::EXHASH)),
                    Dinode::BYTES,
                ),
                _ => (self.pick_block(Some(MetaType::Leaf)).at, Leaf::BYTES),
            };

            let block = self.fixture.block(at);
            let names = dirents::entries(at, &block, start)
                .flatten()
                .filter(|entry| entry.is_used() && entry.name[0] != b'.');
            let names: Vec<_> = names.collect();
            if !names.is_empty() {
                let mut entry = self.pick(&names);
                let old_inode = entry.dirent.inum.addr;
                change(&mut entry.dirent);
                self.edit(at, |block| entry.dirent.write(&mut block[entry.at..]));
                return old_inode;
            }
        }
    }

    /// Points an entry of a linear directory at directory `to`, or removes the entry if `to` is 0.
    fn redirect_entry(&mut self, directory: u64, name: &[u8], to: u64) {
        let inum = Dinode::read(&self.fixture.block(to)).inum;
        self.edit(directory, |block| {
            let mut entries = dirents::entries(0, block, Dinode::BYTES).flatten();
            let at = entries.find(|entry| entry.name == name).expect("the entry exists in the fixture").at;

            match to {
                0 => dirents::remove(block, Dinode::BYTES, at),
                _ => dirents::replace(block, at, inum, gfs2_formats::ondisk::InodeType::Directory),
            }
        });
    }

    /// Creates a cycle: a directory whose only entry is in one of its descendants.
    fn create_cycle(&mut self) {
        let [deep, top, below, bottom] = ["", "/level-0", "/level-0/level-1", "/level-0/level-1/level-2"]
            .map(|path| self.inode_at_path(&format!("all/deep{path}")));
        self.redirect_entry(deep, b"level-0", 0);
        self.redirect_entry(top, b"..", below);
        self.redirect_entry(below, b"level-2", top);
        self.renamed.extend([top, bottom]);
    }

    fn unlink_file(&mut self) {
        let directory = self.inode_at_path("all/sizes");
        let at = self.inode_at_path("all/sizes/size-3000000");
        self.redirect_entry(directory, b"size-3000000", 0);
        self.edit(directory, |block| {
            Dinode { entries: Dinode::read(block).entries - 1, ..Dinode::read(block) }.write(block);
        });
        self.corrupt_dinode(|inode| inode.inum.addr == at, |inode| inode.links = 0);
        self.set_state(at, BlockState::Unlinked);
        self.touched.push(at);
    }

    fn corrupt_quota(&mut self) {
        let mut disk = self.fixture;
        let system = &self.fixture.system;
        let mut files = gfs2_formats::journal::FileReader { disk: &mut disk, geometry: system.geometry };
        let (dinode, block) = files.dinode(system.quota.addr).expect("the fixture has a quota file");
        let blocks = files.blocks(&dinode, &block, self.block_bytes()).expect("the quota file is readable");
        let byte = Owner::User(1000).record_offset() + 16;

        self.write_at(
            blocks[(byte / self.block_bytes()) as usize] * self.block_bytes() + byte % self.block_bytes(),
            &4999u64.to_be_bytes(),
        );
    }
}
