//! Computes the layout of a new file system.

use crate::make::directory::{self, DirEntries};
use crate::make::options::{MkfsError, MkfsOptions};
use crate::make::pointer_tree::PointerTree;
use crate::ondisk::resource_group::{BlockState, Index};
use crate::ondisk::{
    Dinode, DinodeFlags, Geometry, HEADER_BYTES, InodeType, Inum, InumRange, MetaType, Quota,
    SUPERBLOCK_OFFSET, StatfsChange, Superblock,
};

const MIB: u64 = 1 << 20;
const GROUP_MIB: u64 = 256;
const GROUP_MIB_MAX: u64 = 2048;
/// Above this number of groups, the default group size is increased.
const GROUP_COUNT_THRESHOLD: u64 = 10_000;

/// A run of blocks to write.
#[derive(Clone, Debug)]
pub(crate) enum PlannedWrite {
    /// One block with this content.
    Block(u64, Vec<u8>),
    /// Blocks that contain only a header: the first block, the number of blocks and their type.
    Headers(u64, u64, MetaType),
    /// The blocks of a journal, with the addresses of its inode and of its node's statfs and quota files.
    Journal { first: u64, blocks: u64, inode: u64, statfs: u64, quota: u64 },
}

/// A resource group and its allocated extents. Each extent is a first block, a length, and the bitmap state of the first block. The
/// other blocks of an extent are marked as used.
#[derive(Clone, Debug)]
pub(crate) struct PlannedGroup {
    pub index: Index,
    pub extents: Vec<(u64, u64, BlockState)>,
}

/// The layout of a new file system, ready to be written.
#[derive(Clone, Debug)]
pub struct MkfsPlan {
    /// The options that the plan is based on.
    pub options: MkfsOptions,
    /// The superblock.
    pub superblock: Superblock,
    /// The block size and the sizes derived from it.
    pub geometry: Geometry,
    /// The number of blocks up to the end of the last group.
    pub blocks: u64,
    /// The size of each journal in MiB.
    pub journal_mib: u64,
    pub(crate) groups: Vec<PlannedGroup>,
    pub(crate) writes: Vec<PlannedWrite>,
    /// The group that the next blocks come from.
    current_group: usize,
    /// The last formal inode number that was assigned.
    formal: u64,
}

/// The attributes of a new inode.
struct InodeTemplate {
    mode: u32,
    links: u32,
    flags: u32,
    payload_format: u32,
}

const SYSTEM_FILE: InodeTemplate = InodeTemplate {
    mode: 0o100_600,
    links: 1,
    flags: DinodeFlags::SYSTEM | DinodeFlags::JDATA,
    payload_format: 0,
};

impl MkfsPlan {
    /// Plans a file system for a device of `device_bytes` bytes.
    pub fn new(device_bytes: u64, options: MkfsOptions) -> Result<MkfsPlan, MkfsError> {
        let geometry = options.check()?;
        let device_blocks = device_bytes / geometry.bytes();
        let blocks = options.blocks.unwrap_or(device_blocks);
        if blocks > device_blocks {
            let allowed = format!("at most {device_blocks}, the size of the device");
            return Err(MkfsError::Range { parameter: "number of blocks", value: blocks, allowed });
        }

        let journal_mib = options.journal_mib.unwrap_or_else(|| options.journal_mib_for(blocks));
        let mut plan = MkfsPlan {
            superblock: Superblock::default(),
            geometry,
            blocks,
            journal_mib,
            groups: Vec::new(),
            writes: Vec::new(),
            current_group: 0,
            formal: 0,
            options,
        };

        plan.lay_out_groups()?;
        plan.plan_files()?;
        Ok(plan)
    }

    /// The resource groups.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = Index> {
        self.groups.iter().map(|group| group.index)
    }

    fn too_small_error(&self) -> MkfsError {
        let journals = self.options.journals;
        let block_bytes = self.options.block_bytes;
        let mib = u64::from(journals) * (self.journal_mib + self.options.quota_change_mib) + 2;
        MkfsError::Small {
            available: self.blocks,
            block_bytes,
            journals,
            journal_mib: self.journal_mib,
            needed: mib * MIB / u64::from(block_bytes) * 33 / 32,
        }
    }

    fn journal_blocks(&self) -> u64 {
        self.journal_mib * MIB / self.geometry.bytes()
    }

    fn lay_out_groups(&mut self) -> Result<(), MkfsError> {
        let geometry = self.geometry;
        let stripe = self.options.stripe;
        let aligned = |size: u64| stripe.map_or(size, |(unit, width)| size.next_multiple_of(width) + unit);
        let mut at =
            (SUPERBLOCK_OFFSET / geometry.bytes() + 1).next_multiple_of(stripe.map_or(1, |(unit, _)| unit));
        let journal =
            PointerTree::new(geometry, 0, self.journal_blocks()).blocks().next_multiple_of(4) as u32;

        for _ in 0..self.options.journals {
            // Make the group just large enough for the journal.
            let blocks_per_bitmap = geometry.bitmap_blocks(false);
            let length = 1 + journal.saturating_sub(geometry.bitmap_blocks(true)).div_ceil(blocks_per_bitmap);
            let size = aligned((journal + length).into());
            let index = Index::plan(geometry, at, size as u32).filter(|index| index.data >= journal);
            let index =
                index.filter(|index| index.end() <= self.blocks).ok_or_else(|| self.too_small_error())?;

            at += size;
            self.groups.push(PlannedGroup { index, extents: Vec::new() });
        }

        let rest = self.blocks.saturating_sub(at);
        let mut mib = self.options.group_mib.unwrap_or(GROUP_MIB);
        while self.options.group_mib.is_none()
            && mib < GROUP_MIB_MAX
            && rest / (mib * MIB / geometry.bytes()) > GROUP_COUNT_THRESHOLD
        {
            mib *= 2;
        }

        let target_blocks = mib * MIB / geometry.bytes();
        let count = rest.div_ceil(target_blocks).max(1);

        // The stock mkfs.gfs2 leaves one block unused if its groups are smaller than requested.
        let distributed = if rest.is_multiple_of(target_blocks) { rest } else { rest - 1 };
        for number in 0..count {
            let size = distributed / count + u64::from(number < distributed % count);
            let size = match stripe {
                None => size,
                Some(_) if number + 1 == count => self.blocks.saturating_sub(at),
                Some((unit, width)) => size.saturating_sub(unit) / width * width + unit,
            };

            let index = u32::try_from(size).ok().and_then(|size| Index::plan(geometry, at, size));
            self.groups.push(PlannedGroup {
                index: index.ok_or_else(|| self.too_small_error())?,
                extents: Vec::new(),
            });

            at += size;
        }

        self.blocks = self.groups.last().map_or(0, |last| last.index.end());
        Ok(())
    }

    /// Allocates a run of blocks whose first block gets `state`.
    fn allocate(&mut self, blocks: u64, state: BlockState) -> Result<u64, MkfsError> {
        while let Some(PlannedGroup { index, extents }) = self.groups.get_mut(self.current_group) {
            let next = extents.last().map_or(index.data0, |(first, count, _)| first + count);
            if next + blocks <= index.end() {
                extents.push((next, blocks, state));
                return Ok(next);
            }

            self.current_group += 1;
        }
        Err(self.too_small_error())
    }

    fn next_inum(&mut self, addr: u64) -> Inum {
        self.formal += 1;
        Inum { formal: self.formal, addr }
    }

    fn dinode(&self, inum: Inum, template: &InodeTemplate, size: u64, blocks: u64) -> Dinode {
        let now = self.options.now;
        Dinode {
            inum,
            mode: template.mode,
            links: template.links,
            size,
            blocks,
            atime: now,
            mtime: now,
            ctime: now,
            goal_meta: inum.addr,
            goal_data: inum.addr,
            flags: template.flags,
            payload_format: template.payload_format,
            ..Dinode::default()
        }
    }

    fn add_dinode(&mut self, dinode: &Dinode, fill: impl FnOnce(&mut [u8])) {
        let mut block = vec![0; self.geometry.block_bytes];
        MetaType::Dinode.write_header(&mut block);
        dinode.write(&mut block);
        fill(&mut block);
        self.writes.push(PlannedWrite::Block(dinode.inum.addr, block));
    }

    /// Allocates a file and its pointer tree. The caller must write the data blocks, whose addresses are in the returned tree.
    fn allocate_file(
        &mut self,
        template: &InodeTemplate,
        size: u64,
        data_blocks: u64,
    ) -> Result<(Inum, PointerTree), MkfsError> {
        let blocks = PointerTree::new(self.geometry, 0, data_blocks).blocks();
        let addr = self.allocate(blocks, BlockState::Dinode)?;
        let inum = self.next_inum(addr);
        let tree = PointerTree::new(self.geometry, addr, data_blocks);

        let dinode = Dinode {
            height: tree.height(),
            goal_meta: tree.last_pointer_block(),
            goal_data: addr + blocks - 1,
            ..self.dinode(inum, template, size, blocks)
        };

        self.add_dinode(&dinode, |block| tree.write_dinode_pointers(block));
        for (at, block) in (addr + 1..).zip(tree.indirect_blocks(self.geometry)) {
            self.writes.push(PlannedWrite::Block(at, block));
        }

        Ok((inum, tree))
    }

    fn plan_file(&mut self, template: &InodeTemplate, content: &[u8]) -> Result<Inum, MkfsError> {
        let size = content.len() as u64;
        let block_bytes = self.geometry.block_bytes;
        if size > self.geometry.stuffed_bytes() {
            let (inum, tree) = self.allocate_file(template, size, size.div_ceil(block_bytes as u64))?;
            for (at, part) in (tree.first_data_block()..).zip(content.chunks(block_bytes)) {
                let mut block = part.to_vec();
                block.resize(block_bytes, 0);
                self.writes.push(PlannedWrite::Block(at, block));
            }

            return Ok(inum);
        }

        let addr = self.allocate(1, BlockState::Dinode)?;
        let inum = self.next_inum(addr);
        let dinode = self.dinode(inum, template, size, 1);
        self.add_dinode(&dinode, |block| {
            block[Dinode::BYTES..Dinode::BYTES + content.len()].copy_from_slice(content);
        });
        Ok(inum)
    }

    /// Plans a directory whose inode is already allocated. A hashed directory allocates more blocks.
    fn plan_directory(
        &mut self,
        inum: Inum,
        parent: Inum,
        mode: u32,
        system_flag: u32,
        names: DirEntries,
    ) -> Result<(), MkfsError> {
        let subdirectories = names.iter().filter(|(_, _, kind)| *kind == InodeType::Directory).count() as u32;
        let template = InodeTemplate {
            mode: mode | 0o40_000,
            links: 2 + subdirectories,
            flags: DinodeFlags::JDATA | system_flag,
            payload_format: 1200,
        };

        let mut all = vec![
            (".".to_owned(), inum, InodeType::Directory),
            ("..".to_owned(), parent, InodeType::Directory),
        ];

        all.extend(names);
        let dinode = Dinode {
            entries: all.len() as u32,
            ..self.dinode(inum, &template, self.geometry.stuffed_bytes(), 1)
        };

        let mut block = vec![0; self.geometry.block_bytes];
        MetaType::Dinode.write_header(&mut block);
        dinode.write(&mut block);

        if directory::linear(&mut block, &all) {
            self.writes.push(PlannedWrite::Block(inum.addr, block));
            return Ok(());
        }

        let hashed = directory::build_hashed(self.geometry, inum, &all);
        let first = self.allocate(hashed.leaves.len() as u64, BlockState::Used)?;
        let table: Vec<u8> =
            hashed.table.iter().flat_map(|leaf| (first + *leaf as u64).to_be_bytes()).collect();

        let mut dinode = Dinode {
            flags: dinode.flags | DinodeFlags::EXHASH,
            payload_format: 0,
            depth: hashed.depth,
            size: table.len() as u64,
            blocks: 1 + hashed.leaves.len() as u64,
            ..dinode
        };

        self.writes.extend((first..).zip(hashed.leaves).map(|(at, leaf)| PlannedWrite::Block(at, leaf)));
        let mut content = table.clone();

        if dinode.size > self.geometry.stuffed_bytes() {
            // The blocks of a hash table have headers.
            let parts = table.chunks(self.geometry.bytes_after_header() as usize);
            let at = self.allocate(parts.len() as u64, BlockState::Used)?;
            (dinode.height, dinode.blocks) = (1, dinode.blocks + parts.len() as u64);
            content = (at..at + parts.len() as u64).flat_map(u64::to_be_bytes).collect();

            for (at, part) in (at..).zip(parts) {
                let mut block = vec![0; self.geometry.block_bytes];
                MetaType::Table.write_header(&mut block);
                block[HEADER_BYTES..HEADER_BYTES + part.len()].copy_from_slice(part);
                self.writes.push(PlannedWrite::Block(at, block));
            }
        }

        self.add_dinode(&dinode, |block| {
            block[Dinode::BYTES..Dinode::BYTES + content.len()].copy_from_slice(&content);
        });
        Ok(())
    }

    /// Plans all files of a new file system, in the order of their inode numbers.
    fn plan_files(&mut self) -> Result<(), MkfsError> {
        let journals = self.options.journals as usize;
        let unjournaled_file = InodeTemplate { flags: DinodeFlags::SYSTEM, ..SYSTEM_FILE };
        let mut trees = Vec::new();

        for _ in 0..journals {
            trees.push(self.allocate_file(
                &unjournaled_file,
                self.journal_mib * MIB,
                self.journal_blocks(),
            )?);
        }

        self.current_group = journals;
        let allocate_inode = |plan: &mut MkfsPlan| {
            let addr = plan.allocate(1, BlockState::Dinode)?;
            Ok::<_, MkfsError>(plan.next_inum(addr))
        };

        let master = allocate_inode(self)?;
        let jindex = allocate_inode(self)?;
        let per_node = allocate_inode(self)?;
        let mut nodes: DirEntries = Vec::new();

        for (jid, (journal, tree)) in trees.iter().enumerate() {
            let range = self.plan_file(&SYSTEM_FILE, &[0; InumRange::BYTES])?;
            let statfs = self.plan_file(&SYSTEM_FILE, &[0; StatfsChange::BYTES])?;
            let size = self.options.quota_change_mib * MIB;
            let data_blocks = size / self.geometry.bytes();
            let (quota, changes) = self.allocate_file(&unjournaled_file, size, data_blocks)?;

            self.writes.push(PlannedWrite::Headers(
                changes.first_data_block(),
                data_blocks,
                MetaType::QuotaChange,
            ));

            self.writes.push(PlannedWrite::Journal {
                first: tree.first_data_block(),
                blocks: self.journal_blocks(),
                inode: journal.addr,
                statfs: statfs.addr,
                quota: quota.addr,
            });

            for (name, inum) in [("inum_range", range), ("statfs_change", statfs), ("quota_change", quota)] {
                nodes.push((format!("{name}{jid}"), inum, InodeType::File));
            }
        }

        let journals = trees
            .iter()
            .enumerate()
            .map(|(jid, (inum, _))| (format!("journal{jid}"), *inum, InodeType::File));

        self.plan_directory(jindex, master, 0o700, DinodeFlags::SYSTEM, journals.collect())?;
        self.plan_directory(per_node, master, 0o700, DinodeFlags::SYSTEM, nodes)?;

        // The content of `inum` and `statfs` depends on all other files, so it is added last.
        let inum = allocate_inode(self)?;
        let statfs = allocate_inode(self)?;
        let index = self.encode_rindex();
        let rindex = self.plan_file(&InodeTemplate { payload_format: 1100, ..SYSTEM_FILE }, &index)?;
        let mut quota = [0; 2 * Quota::BYTES];

        for record in quota.chunks_exact_mut(Quota::BYTES) {
            // User 0 and group 0 are each charged one block, for the root directory.
            Quota { value: 1, ..Quota::default() }.write(record);
        }

        let quota = self.plan_file(&InodeTemplate { payload_format: 1500, ..SYSTEM_FILE }, &quota)?;
        let root = allocate_inode(self)?;
        self.plan_directory(root, root, 0o755, 0, Vec::new())?;

        let entries = [
            ("jindex", jindex, InodeType::Directory),
            ("per_node", per_node, InodeType::Directory),
            ("inum", inum, InodeType::File),
            ("statfs", statfs, InodeType::File),
            ("rindex", rindex, InodeType::File),
            ("quota", quota, InodeType::File),
        ];

        let entries = entries.map(|(name, inum, kind)| (name.to_owned(), inum, kind)).to_vec();
        self.plan_directory(master, master, 0o755, DinodeFlags::SYSTEM, entries)?;
        self.plan_stuffed_file(inum, &(self.formal + 1).to_be_bytes());

        let mut totals = [0; StatfsChange::BYTES];
        self.totals().write(&mut totals);
        self.plan_stuffed_file(statfs, &totals);
        self.build_superblock(master, root);
        Ok(())
    }

    fn plan_stuffed_file(&mut self, inum: Inum, content: &[u8]) {
        let dinode = self.dinode(inum, &SYSTEM_FILE, content.len() as u64, 1);
        self.add_dinode(&dinode, |block| {
            block[Dinode::BYTES..Dinode::BYTES + content.len()].copy_from_slice(content);
        });
    }

    fn encode_rindex(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.groups.len() * Index::BYTES];
        for (entry, group) in bytes.chunks_exact_mut(Index::BYTES).zip(&self.groups) {
            group.index.write(entry);
        }
        bytes
    }

    fn totals(&self) -> StatfsChange {
        let mut all = StatfsChange::default();
        for PlannedGroup { index, extents } in &self.groups {
            let used: u64 = extents.iter().map(|(_, count, _)| count).sum();
            all.total += i64::from(index.data);
            all.free += i64::from(index.data) - used as i64;
            all.dinodes += extents.iter().filter(|(.., state)| *state == BlockState::Dinode).count() as i64;
        }

        all
    }

    fn build_superblock(&mut self, master: Inum, root: Inum) {
        let options = &self.options;
        let text = |text: &str| {
            let mut field = [0; 64];
            field[..text.len()].copy_from_slice(text.as_bytes());
            field
        };

        self.superblock = Superblock {
            format: options.format,
            multihost_format: crate::ondisk::MULTIHOST_FORMAT,
            block_bytes: options.block_bytes,
            block_shift: options.block_bytes.trailing_zeros(),
            master,
            root,
            lock_protocol: text(&options.lock_protocol),
            lock_table: text(&options.lock_table),
            uuid: options.uuid,
        };
    }
}
