//! Adds space and journals to a mounted file system.

use gfs2_formats::journal::SystemFiles;
use gfs2_formats::ondisk::log::{self, LogHeader};
use gfs2_formats::ondisk::resource_group::{Group, Index};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, InumRange, MetaType, QuotaChange, StatfsChange};

use crate::fs::block_cache::BlockClass;
use crate::fs::change::{FsChange, WriteSource};
use crate::fs::error::{OpResult, UserError};
use crate::fs::file_data::{self, write_bytes};
use crate::fs::mount::FileSystem;
use crate::fs::namespace::{self, NewInode, RenameMode};
use crate::fs::timestamp::Timestamp;
use crate::fs::view::BlockView;
use crate::fs::{directory, orphans};

/// The minimum size of a new resource group. Less space than this at the end of the device stays unused.
const GROUP_BLOCKS_MIN: u64 = 256;
/// The name of a journal while it is being created. Stock gfs2_jadd uses the same name.
const NEW_JOURNAL_NAME: &[u8] = b"new_inode";
/// The maximum number of journal blocks that one change allocates.
const BLOCKS_MAX: u32 = 1024;
const QUOTA_CHANGE_BYTES: u64 = 1 << 20;
const SYSTEM_FILE_MODE: u32 = 0o100_600;

impl FileSystem {
    /// Appends one resource group on a device that now has `blocks` blocks. Returns true if there is no space for another group.
    pub fn grow(&mut self, now: Timestamp, blocks: u64) -> OpResult<bool> {
        let geometry = self.system.geometry;
        let groups = &self.system.groups;
        let Some(last) = groups.last().copied() else { return Ok(true) };
        let largest = groups.iter().map(|index| index.end() - index.addr).max().unwrap_or(0);

        // Any blocks between the previous group's data and the new group stay unused, as they do between all groups.
        let group_blocks = blocks.saturating_sub(last.end()).min(largest.max(GROUP_BLOCKS_MIN));
        let index = u32::try_from(group_blocks)
            .ok()
            .and_then(|group_blocks| Index::plan(geometry, last.end(), group_blocks));
        let Some(index) = index.filter(|_| group_blocks >= GROUP_BLOCKS_MIN) else { return Ok(true) };

        self.cache.grow(blocks);
        self.system.blocks = self.system.blocks.max(blocks);
        self.change(now, |change| add_group(change, &last, &index))?;
        self.system.groups.push(index);
        self.groups.push(index);
        Ok(false)
    }

    /// Adds the resource groups and journals in `system` that this mount does not know yet.
    pub fn adopt(&mut self, system: &SystemFiles) {
        self.cache.grow(system.blocks);
        self.system.blocks = self.system.blocks.max(system.blocks);

        for index in system.groups.iter().skip(self.system.groups.len()) {
            self.system.groups.push(*index);
            self.groups.push(*index);
        }

        if system.nodes.len() > self.system.nodes.len() {
            self.system.journals.clone_from(&system.journals);
            self.system.nodes.clone_from(&system.nodes);
        }
    }
}

fn add_group(change: &mut FsChange<'_>, last: &Index, index: &Index) -> OpResult<()> {
    for part in 1..index.length {
        change.init_metadata(index.addr, index.addr + u64::from(part), MetaType::Bitmap)?;
    }

    let header = Group {
        free: index.data,
        data0: index.data0,
        data: index.data,
        bitmap_bytes: index.bitmap_bytes,
        ..Group::default()
    };

    header.write_with_checksum(change.init_metadata(index.addr, index.addr, MetaType::Group)?);
    let previous_block = change.edit_metadata(last.addr, last.addr, MetaType::Group)?;
    let skip = (index.addr - last.addr) as u32;
    Group { skip, ..Group::read(previous_block) }.write_with_checksum(previous_block);

    let mut rindex = change.inode(change.file_system().system.rindex.addr)?;
    let mut entry = [0; Index::BYTES];
    index.write(&mut entry);

    let end = rindex.size;
    write_bytes(change, &mut rindex, end, &entry)?;
    change.write_inode(&rindex)?;
    change.statfs_change.total += i64::from(index.data);
    change.statfs_change.free += i64::from(index.data);
    Ok(())
}

/// The `jindex` and `per_node` directories.
fn system_directories(view: &dyn BlockView) -> OpResult<(u64, u64)> {
    let master = view.file_system().system.superblock.master.addr;
    let find = |name: &[u8]| {
        Ok::<_, crate::fs::OpError>(directory::lookup(view, master, name)?.ok_or(UserError::NotFound)?.0.addr)
    };

    Ok((find(b"jindex")?, find(b"per_node")?))
}

/// Frees a partly created journal. Returns true when finished.
pub fn free_partial_journal(change: &mut FsChange<'_>) -> OpResult<bool> {
    let (jindex, _) = system_directories(change)?;
    match directory::lookup(change, jindex, NEW_JOURNAL_NAME)? {
        None => Ok(true),
        Some((inum, _)) => {
            // Remove the name last, because the inode could not be found again without it.
            let mut inode = change.inode(inum.addr)?;
            let is_empty = file_data::free_data_blocks(change, &mut inode)?;
            change.write_inode(&inode)?;

            if !is_empty {
                return Ok(false);
            }

            namespace::remove(change, jindex, NEW_JOURNAL_NAME, false)?;
            orphans::reap(change, inum.addr)
        }
    }
}

/// Starts a new journal under a temporary name, so that no node treats it as a journal yet.
pub fn begin_journal(change: &mut FsChange<'_>) -> OpResult<()> {
    let (jindex, _) = system_directories(change)?;
    let new = NewInode { mode: SYSTEM_FILE_MODE, ..NewInode::default() };
    namespace::create_with(change, jindex, NEW_JOURNAL_NAME, &new, DinodeFlags::SYSTEM).map(drop)
}

/// Extends the new journal with blocks that hold clean log headers. Returns true once the journal has reached its size.
pub fn fill_journal(change: &mut FsChange<'_>, bytes: u64) -> OpResult<bool> {
    let (jindex, _) = system_directories(change)?;
    let (inum, _) = directory::lookup(change, jindex, NEW_JOURNAL_NAME)?.ok_or(UserError::NotFound)?;
    let mut inode = change.inode(inum.addr)?;
    if inode.is_stuffed() {
        change.unstuff(&mut inode)?;
    }

    let geometry = change.geometry();
    let first = inode.size / geometry.bytes();
    let end = bytes / geometry.bytes();
    let run = change.map_or_allocate(&mut inode, first, (end - first).min(BLOCKS_MAX.into()) as u32)?;
    let mut content = Vec::new();

    for (blkno, addr) in (first as u32..).zip(run.block..run.block + run.count) {
        let header = LogHeader {
            sequence: u64::from(blkno) + 1,
            flags: log::CLEAN | log::USERSPACE,
            tail: blkno,
            blkno,
            seconds: change.now.0,
            nanoseconds: change.now.1,
            addr,
            journal: inum.addr,
            ..LogHeader::default()
        };

        let mut block = vec![0; geometry.block_bytes];
        header.write_with_checksums(&mut block);
        content.extend(block);
    }

    change.queue_write(run.block * geometry.bytes(), WriteSource::Bytes(content));
    inode.size = (first + run.count) * geometry.bytes();
    change.write_inode(&inode)?;

    Ok(inode.size >= bytes)
}

fn create_system_file(change: &mut FsChange<'_>, directory: u64, name: &str, size: usize) -> OpResult<()> {
    let new = NewInode { mode: SYSTEM_FILE_MODE, ..NewInode::default() };
    let flags = DinodeFlags::SYSTEM | DinodeFlags::JDATA;
    let inode = namespace::create_with(change, directory, name.as_bytes(), &new, flags)?;
    change.write_inode(&Dinode { size: size as u64, ..inode })
}

/// Creates the per-node files for the new journal and gives the journal its final name. Returns its ID.
pub fn finish_journal(change: &mut FsChange<'_>) -> OpResult<usize> {
    let (jindex, per_node) = system_directories(change)?;
    let mut jid = 0;
    while directory::lookup(change, jindex, format!("journal{jid}").as_bytes())?.is_some() {
        jid += 1;
    }

    create_system_file(change, per_node, &format!("inum_range{jid}"), InumRange::BYTES)?;
    create_system_file(change, per_node, &format!("statfs_change{jid}"), StatfsChange::BYTES)?;

    let new = NewInode { mode: SYSTEM_FILE_MODE, ..NewInode::default() };
    let name = format!("quota_change{jid}");
    let mut quota = namespace::create_with(change, per_node, name.as_bytes(), &new, DinodeFlags::SYSTEM)?;
    change.unstuff(&mut quota)?;

    let geometry = change.geometry();
    let mut next = 0;
    while next < QUOTA_CHANGE_BYTES / geometry.bytes() {
        let left = QUOTA_CHANGE_BYTES / geometry.bytes() - next;
        let run = change.map_or_allocate(&mut quota, next, left as u32)?;
        for at in run.block..run.block + run.count {
            let mut block = vec![0; geometry.block_bytes];
            MetaType::QuotaChange.write_header(&mut block);
            QuotaChange::default().write(&mut block[gfs2_formats::ondisk::HEADER_BYTES..]);
            change.add_block_with(quota.inum.addr, at, block, BlockClass::Metadata)?;
        }

        next += run.count;
    }

    quota.size = QUOTA_CHANGE_BYTES;
    change.write_inode(&quota)?;

    let name = format!("journal{jid}").into_bytes();
    namespace::rename(change, (jindex, NEW_JOURNAL_NAME), (jindex, &name), RenameMode::NoReplace)?;
    Ok(jid)
}
