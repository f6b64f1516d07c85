//! Recognizes inodes, determines the correct values of their fields, and repairs them.

use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{
    Dinode, DinodeFlags, HEIGHT_MAX, InodeType, Inum, Leaf, MetaType, Owner, dirents, height_for,
};
use crate::repair::RepairPass;
use crate::repair::inode_summary::InodeSummary;
use crate::repair::pointer_tree::{TreeWalk, WalkMode};
use crate::repair::run::{RepairResult, RepairRun, differences, fault, resembles};

/// The upper limit for plausible inode numbers and generations. It leaves headroom for assigning further numbers.
pub const NUMBER_MAX: u64 = 1 << 62;
pub const DIRENT_FORMAT: u32 = 1200;
pub const RINDEX_FORMAT: u32 = 1100;
pub const QUOTA_FORMAT: u32 = 1500;

/// An inode as read from the disk, with its corrections.
pub struct LoadedInode {
    pub summary: InodeSummary,
    /// The dinode with corrected fields.
    pub dinode: Dinode,
    /// The block as it is on disk.
    pub block: Vec<u8>,
}

fn has_own_dot_entry(at: u64, block: &[u8]) -> bool {
    let mut entries = dirents::entries(at, block, Dinode::BYTES).flatten();
    entries.any(|entry| entry.name == b"." && entry.dirent.inum.addr == at)
}

/// Determines the file type. The inode is a directory if most of the evidence says so. Otherwise, the type comes from the mode or,
/// failing that, from the directory entry.
fn kind_of(at: u64, raw: &Dinode, block: &[u8], dirent_kind: Option<InodeType>) -> InodeType {
    let by_mode = raw.is_directory();
    let by_count = raw.entries != 0;
    let is_directory = if by_mode == by_count {
        by_mode
    } else {
        raw.has(DinodeFlags::EXHASH) || has_own_dot_entry(at, block)
    };

    let is_non_directory = |kind: &InodeType| *kind != InodeType::Directory;
    if is_directory {
        InodeType::Directory
    } else {
        raw.kind()
            .filter(is_non_directory)
            .or(dirent_kind.filter(is_non_directory))
            .unwrap_or(InodeType::File)
    }
}

impl RepairRun<'_> {
    /// Whether the block lies in a group's data area or, before the groups are known, on the device.
    pub fn is_in_data_area(&mut self, at: u64) -> bool {
        if self.map.groups.is_empty() {
            at > self.superblock_addr() && at < self.blocks
        } else {
            self.map.check_in_data_area(at)
        }
    }

    /// The live inode at `at`, if there is one. `dirent` is the formal number and type from a directory entry.
    pub fn inode_at(&mut self, at: u64, dirent: Option<(u64, u16)>) -> RepairResult<Option<LoadedInode>> {
        if !self.is_in_data_area(at) {
            return Ok(None);
        }

        let block = self.disk.block(at)?;
        let raw = Dinode::read(&block);
        let is_marked = self
            .map
            .on_disk_state(at)
            .is_none_or(|state| matches!(state, BlockState::Dinode | BlockState::Unlinked));

        let matches_dirent = dirent.is_some_and(|(formal, _)| formal == raw.inum.formal);
        let evidence = [MetaType::Dinode.is(&block), raw.inum.addr == at];
        let is_alive = match (is_marked, dirent) {
            (true, _) => {
                resembles(MetaType::Dinode, &block)
                    && evidence.contains(&true)
                    && (raw.links > 0 || matches_dirent)
            }
            (false, _) => evidence == [true; 2] && raw.links > 0 && (matches_dirent || dirent.is_none()),
        };

        if !is_alive {
            return Ok(None);
        }

        let dirent_kind = dirent
            .and_then(|(_, kind)| InodeType::ALL.into_iter().find(|candidate| *candidate as u16 == kind));
        let (formal, generation) =
            self.correct_inode_numbers(at, &raw, dirent.map_or(0, |(formal, _)| formal));

        let mut summary = InodeSummary {
            formal,
            generation,
            kind: kind_of(at, &raw, &block, dirent_kind),
            height: raw.height,
            is_system: raw.has(DinodeFlags::SYSTEM),
            owner: (raw.uid, raw.gid),
            blocks: raw.blocks,
            attribute_blocks: 0,
            links: raw.links,
            trusted_links: 0,
            kept_links: 0,
            parent: (0, 0),
            dotdot: 0,
        };

        if summary.kind != InodeType::Directory {
            summary.height = self.infer_height(at, &raw, &block)?;
        }

        Ok(Some(LoadedInode { dinode: self.normalize_dinode(at, &raw, &block, &summary), summary, block }))
    }

    /// The inode's correct formal number and generation.
    fn correct_inode_numbers(&self, at: u64, raw: &Dinode, dirent_formal: u64) -> (u64, u64) {
        let is_possible = |number: &u64| (1..NUMBER_MAX).contains(number);
        let formal = if dirent_formal == raw.generation {
            [dirent_formal, raw.inum.formal, 1]
        } else {
            [raw.inum.formal, raw.generation, dirent_formal]
        };

        let formal = formal.into_iter().find(is_possible).unwrap_or(1);
        let next_generation =
            self.map.group_of(at).and_then(|group| group.generation).unwrap_or(NUMBER_MAX).min(NUMBER_MAX);
        (
            formal,
            if raw.generation == 0 || raw.generation < next_generation { raw.generation } else { formal },
        )
    }

    /// The inode's height. If the recorded height does not fit the block count, finds one that does.
    fn infer_height(&mut self, at: u64, raw: &Dinode, block: &[u8]) -> RepairResult<u16> {
        let min_height = height_for(self.geometry, raw.size, self.geometry.bytes());
        if raw.height == min_height || raw.height <= HEIGHT_MAX && raw.has(DinodeFlags::TRUNCATING) {
            return Ok(raw.height);
        }

        for height in
            [raw.height, min_height].into_iter().chain(0..=HEIGHT_MAX).filter(|height| *height <= HEIGHT_MAX)
        {
            let mut walk = TreeWalk::new(WalkMode::Count);
            self.walk_tree(&mut walk, at, height, &mut block.to_vec())?;
            self.walk_attributes(&mut walk, at, &mut { *raw })?;

            if walk.blocks + 1 == raw.blocks && !walk.has_skipped_pointers {
                return Ok(height);
            }
        }

        Ok(if raw.height <= HEIGHT_MAX { raw.height } else { min_height })
    }

    /// Corrects all fields that do not depend on another block.
    fn normalize_dinode(&self, at: u64, raw: &Dinode, block: &[u8], summary: &InodeSummary) -> Dinode {
        let stuffed = self.geometry.stuffed_bytes();
        let end = self.map.groups.last().map_or(self.blocks, |last| last.index.end());
        let goal = |goal: u64| {
            if goal > self.superblock_addr() && goal <= end && goal < self.blocks { goal } else { at }
        };
        let nanoseconds = |found: u32| if found < 1_000_000_000 { found } else { 0 };

        let is_device = matches!(summary.kind, InodeType::Character | InodeType::Block);
        let mut dinode = Dinode {
            inum: Inum { formal: summary.formal, addr: at },
            generation: summary.generation,
            mode: raw.mode & 0o7777 | (summary.kind as u32) << 12,
            flags: raw.flags
                & DinodeFlags::KNOWN
                & !if summary.kind == InodeType::File { 0 } else { DinodeFlags::TRUNCATING },
            major: if is_device { raw.major } else { 0 },
            minor: if is_device { raw.minor } else { 0 },
            goal_meta: goal(raw.goal_meta),
            goal_data: goal(raw.goal_data),
            atime_ns: nanoseconds(raw.atime_ns),
            mtime_ns: nanoseconds(raw.mtime_ns),
            ctime_ns: nanoseconds(raw.ctime_ns),
            height: summary.height,
            ..*raw
        };

        if summary.kind == InodeType::Directory {
            let evidence = [raw.has(DinodeFlags::EXHASH), raw.depth > 0, raw.size != stuffed];
            if evidence.iter().filter(|vote| **vote).count() < 2 || has_own_dot_entry(at, block) {
                let flags = dinode.flags & !DinodeFlags::EXHASH;
                return Dinode {
                    flags,
                    size: stuffed,
                    depth: 0,
                    height: 0,
                    payload_format: DIRENT_FORMAT,
                    ..dinode
                };
            }

            let payload_format = if raw.payload_format == DIRENT_FORMAT { DIRENT_FORMAT } else { 0 };
            return Dinode { flags: dinode.flags | DinodeFlags::EXHASH, payload_format, ..dinode };
        }

        if !summary.is_system || ![RINDEX_FORMAT, QUOTA_FORMAT].contains(&raw.payload_format) {
            dinode.payload_format = 0;
        }

        if dinode.is_stuffed() && raw.size > stuffed {
            dinode.size =
                block[Dinode::BYTES..].iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        }

        Dinode { flags: dinode.flags & !DinodeFlags::EXHASH, entries: 0, depth: 0, ..dinode }
    }

    /// Rereads an inode that the reference scan found.
    pub fn inode(&mut self, at: u64, summary: InodeSummary) -> RepairResult<LoadedInode> {
        let block = self.disk.block(at)?;
        Ok(LoadedInode {
            dinode: self.normalize_dinode(at, &Dinode::read(&block), &block, &summary),
            summary,
            block,
        })
    }

    /// Whether a leaf claims to belong to another hashed directory.
    pub fn is_foreign_leaf(&mut self, leaf: &Leaf, directory: u64) -> RepairResult<bool> {
        if leaf.inode == directory || leaf.inode == 0 || leaf.inode >= self.blocks {
            return Ok(false);
        }

        let block = self.disk.block(leaf.inode)?;
        let other = Dinode::read(&block);
        Ok(MetaType::Dinode.is(&block) && other.inum.addr == leaf.inode && other.has(DinodeFlags::EXHASH))
    }

    /// The first inode after block `after`.
    pub fn next_inode(&self, after: u64) -> Option<(u64, InodeSummary)> {
        self.inodes.range(after + 1..).next().map(|(at, summary)| (*at, *summary))
    }

    pub fn update_inode_summary(&mut self, at: u64, change: impl FnOnce(&mut InodeSummary)) {
        self.inodes.get_mut(&at).map(change);
    }

    /// Changes fields of an inode that has already been repaired.
    pub fn change_dinode(&mut self, at: u64, change: impl FnOnce(&mut Dinode, &mut [u8])) -> RepairResult {
        let mut block = self.disk.block(at)?;
        let mut dinode = Dinode::read(&block);
        change(&mut dinode, &mut block[Dinode::BYTES..]);
        self.write_inode(&dinode, block)
    }

    pub fn write_inode(&mut self, dinode: &Dinode, mut block: Vec<u8>) -> RepairResult {
        let at = dinode.inum.addr;
        if Dinode::read(&block).blocks != dinode.blocks {
            self.changed_owners.extend([Owner::User(dinode.uid), Owner::Group(dinode.gid)]);
        }

        self.update_inode_summary(at, |summary| {
            summary.blocks = dinode.blocks;
            summary.height = dinode.height;
            summary.links = dinode.links;
            summary.is_system = dinode.has(DinodeFlags::SYSTEM);
        });

        MetaType::Dinode.write_header(&mut block);
        dinode.write(&mut block);
        Ok(self.disk.write_block(at, &block)?)
    }

    pub fn repair_inodes(&mut self) -> RepairResult {
        let mut after = 0;
        let mut done = 0;

        while let Some((at, summary)) = self.next_inode(after) {
            self.progress(RepairPass::Inodes, done, self.inodes.len());
            self.repair_inode(at, summary)?;
            after = at;
            done += 1;
        }
        Ok(())
    }

    fn repair_inode(&mut self, at: u64, summary: InodeSummary) -> RepairResult {
        let LoadedInode { mut dinode, mut block, .. } = self.inode(at, summary)?;
        self.map.mark_in_use(at, BlockState::Dinode);

        let before = self.outcome;
        let mut faults = MetaType::Dinode.check(at, &block).list();
        let mut expected = block.clone();
        dinode.write(&mut expected);
        faults.extend(differences(at, Dinode::FIELDS, &block, &expected));
        self.offer_field_repairs(faults)?;

        let mut walk = TreeWalk::new(WalkMode::Repair);
        self.walk_attributes(&mut walk, at, &mut dinode)?;

        let attribute_blocks = walk.blocks as u32;
        self.update_inode_summary(at, |summary| summary.attribute_blocks = attribute_blocks);

        if summary.kind != InodeType::Directory {
            let is_truncating = dinode.has(DinodeFlags::TRUNCATING);
            if is_truncating {
                self.offer_required_repair(
                    fault(at, "di_flags", dinode.flags, "indicates an interrupted truncation"),
                    "Complete the truncation",
                )?;
                walk.truncate_at = Some(dinode.size.div_ceil(self.geometry.bytes()));
            }

            self.walk_tree(&mut walk, at, dinode.height, &mut block)?;
            dinode.flags &= !DinodeFlags::TRUNCATING;

            if is_truncating && dinode.size == 0 {
                dinode.height = 0;
            }

            if dinode.size > i64::MAX as u64 {
                let size = walk.mapped_end.saturating_mul(self.geometry.bytes()).min(i64::MAX as u64);
                self.offer_required_repair(
                    fault(at, "di_size", dinode.size, format!("must be {size}, where the file's blocks end")),
                    "Correct the value",
                )?;

                dinode.size = size;
            }

            if dinode.blocks != walk.blocks + 1 && !walk.has_skipped_pointers && !is_truncating {
                self.offer_required_repair(
                    fault(at, "di_blocks", dinode.blocks, format!("must be {}", walk.blocks + 1)),
                    "Correct the value",
                )?;
            }

            dinode.blocks = walk.blocks + 1;
        }

        if self.outcome != before { self.write_inode(&dinode, block) } else { Ok(()) }
    }
}
