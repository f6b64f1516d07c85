//! File data: reading, writing, allocation and truncation.

use std::sync::Arc;

use gfs2_formats::ondisk::{Dinode, DinodeFlags, InodeType, Inum, MetaType};

use crate::fs::block_cache::BlockClass;
use crate::fs::block_map::{self, JournalingMode, read_bytes};
use crate::fs::change::{FsChange, WriteSource};
use crate::fs::error::{OpError, OpResult, UserError, corruption_error};
use crate::fs::glock::Glock;
use crate::fs::timestamp::Timestamp;
use crate::fs::view::BlockView;

/// The maximum number of blocks that one change allocates to a file or frees from it. This bounds the journal space that the
/// change needs.
const BLOCKS_MAX: u32 = 4096;
/// The maximum number of extents past the end of a file that one change examines.
const EXTENTS_MAX: usize = 64;

/// The location of a piece of file data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataLocation {
    /// A hole, which reads as zeroes.
    Zeroes,
    /// On the disk, at this byte offset.
    Disk(u64),
    /// In this buffer, at this offset.
    Memory(Arc<[u8]>, usize),
}

/// A contiguous piece of file data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataRange {
    /// The length in bytes.
    pub len: u64,
    /// The location of the data.
    pub from: DataLocation,
}

/// Reads the inode in block `at`. Fails with `Stale` if `formal` is given and differs from the inode's formal number.
pub fn stat(view: &dyn BlockView, at: u64, formal: Option<u64>) -> OpResult<Dinode> {
    let inode = view.inode(at)?;
    let is_stale = formal.is_some_and(|formal| formal != inode.inum.formal);
    if is_stale { Err(UserError::Stale.into()) } else { Ok(inode) }
}

/// The target of a symbolic link.
pub fn read_link(view: &dyn BlockView, at: u64) -> OpResult<Vec<u8>> {
    let inode = view.inode(at)?;
    match inode.kind() {
        Some(InodeType::Link) => read_bytes(view, &inode, 0, inode.size as usize),
        _ => Err(UserError::Invalid.into()),
    }
}

/// Locates up to `len` bytes of a file, starting at `offset`.
pub fn read(view: &dyn BlockView, at: u64, offset: u64, len: u64) -> OpResult<Vec<DataRange>> {
    let inode = view.inode(at)?;
    if inode.is_directory() {
        return Err(UserError::IsDirectory.into());
    }

    let end = offset.saturating_add(len).min(inode.size);
    let mut next = offset;
    if inode.is_stuffed() {
        // The size of a file that is being truncated may exceed what fits in a dinode.
        let end = end.min(view.geometry().stuffed_bytes());
        if offset >= end {
            return Ok(Vec::new());
        }

        let from = DataLocation::Memory(Arc::clone(view.block(at, at)?), Dinode::BYTES + offset as usize);
        return Ok(vec![DataRange { len: end - offset, from }]);
    }

    let mut ranges = Vec::new();
    let bytes = view.geometry().bytes();

    while next < end {
        let index = next / bytes;
        let block_offset = next % bytes;
        let extent = block_map::find(view, &inode, index)?;
        let len = extent.count.saturating_mul(bytes).saturating_sub(block_offset).min(end - next);
        let (len, from) = match extent.block {
            None => (len, DataLocation::Zeroes),
            Some(block) if inode.has(DinodeFlags::JDATA) => {
                let from = DataLocation::Memory(Arc::clone(view.block(at, block)?), block_offset as usize);
                (len.min(bytes - block_offset), from)
            }
            Some(block) => (len, DataLocation::Disk(block * bytes + block_offset)),
        };

        ranges.push(DataRange { len, from });
        next += len;
    }

    Ok(ranges)
}

/// Finds the next data or the next hole at or after `offset`. The end of the file counts as a hole.
pub fn seek(view: &dyn BlockView, at: u64, offset: u64, is_data: bool) -> OpResult<Option<u64>> {
    let inode = view.inode(at)?;
    if offset >= inode.size {
        return Ok(None);
    }

    let bytes = view.geometry().bytes();
    let mut next = offset;
    while next < inode.size && !inode.is_stuffed() {
        let extent = block_map::find(view, &inode, next / bytes)?;
        if extent.block.is_some() == is_data {
            return Ok(Some(next));
        }

        next = (next / bytes).saturating_add(extent.count).saturating_mul(bytes);
    }

    Ok(match inode.is_stuffed() && is_data {
        true => Some(offset),
        false => (!is_data).then_some(inode.size),
    })
}

/// Writes journaled or stuffed data.
pub(crate) fn write_bytes(
    change: &mut FsChange<'_>,
    inode: &mut Dinode,
    offset: u64,
    bytes: &[u8],
) -> OpResult<()> {
    let end = offset + bytes.len() as u64;
    let geometry = change.geometry();
    if inode.is_stuffed() && end > geometry.stuffed_bytes() {
        change.unstuff(inode)?;
    }

    if inode.is_stuffed() {
        let start = Dinode::BYTES + offset as usize;
        let block = change.edit(inode.inum.addr, inode.inum.addr, BlockClass::Metadata)?;
        block[start..start + bytes.len()].copy_from_slice(bytes);
    }

    let journaling = JournalingMode::of(inode);
    let bytes_per_block = journaling.bytes(geometry);
    let header = geometry.block_bytes - bytes_per_block as usize;
    let mut done = if inode.is_stuffed() { bytes.len() } else { 0 };
    while done < bytes.len() {
        let at = offset + done as u64;
        let block_offset = (at % bytes_per_block) as usize;
        let chunk_len = (bytes_per_block as usize - block_offset).min(bytes.len() - done);
        let run = change.map_or_allocate(inode, at / bytes_per_block, 1)?;
        let block = match (journaling, run.is_new) {
            (JournalingMode::Table, true) => {
                change.init_metadata(inode.inum.addr, run.block, MetaType::Table)?
            }
            (JournalingMode::Table, false) => {
                change.edit_metadata(inode.inum.addr, run.block, MetaType::Table)?
            }
            (_, true) => {
                change.add_block_with(
                    inode.inum.addr,
                    run.block,
                    vec![0; geometry.block_bytes],
                    BlockClass::JournaledData,
                )?;
                change.edit(inode.inum.addr, run.block, BlockClass::JournaledData)?
            }
            (_, false) => change.edit(inode.inum.addr, run.block, BlockClass::JournaledData)?,
        };

        block[header + block_offset..header + block_offset + chunk_len]
            .copy_from_slice(&bytes[done..done + chunk_len]);
        done += chunk_len;
    }

    inode.size = inode.size.max(end);
    Ok(())
}

/// Reads an inode and checks that its data may be changed.
fn writable_inode(view: &dyn BlockView, at: u64, modified_from: Option<u64>) -> OpResult<Dinode> {
    let inode = view.inode(at)?;
    match inode.kind() {
        Some(InodeType::File) => {}
        Some(InodeType::Directory) => return Err(UserError::IsDirectory.into()),
        _ => return Err(UserError::Invalid.into()),
    }

    let violates_append_only =
        inode.has(DinodeFlags::APPEND_ONLY) && modified_from.is_none_or(|from| from < inode.size);
    if inode.has(DinodeFlags::IMMUTABLE) || violates_append_only {
        return Err(UserError::Immutable.into());
    }

    // Finish a pending truncation first, or old data past the end would reappear when the file grows.
    if inode.has(DinodeFlags::TRUNCATING) { Err(OpError::Truncating(at)) } else { Ok(inode) }
}

/// Updates mtime and ctime.
pub(crate) fn touch(inode: &mut Dinode, now: Timestamp) {
    inode.mtime = now.0;
    inode.mtime_ns = now.1;
    inode.ctime = now.0;
    inode.ctime_ns = now.1;
}

/// Writes `bytes` at `offset`. Returns the number of bytes written, which may be fewer because the size of a change is limited.
pub fn write(change: &mut FsChange<'_>, at: u64, offset: u64, bytes: &[u8]) -> OpResult<usize> {
    write_from(change, at, offset, bytes.len(), |len| bytes[..len].to_vec())
}

/// Like `write`, for `len` bytes that are not contiguous in memory. If the data goes through the journal, this calls `copy_prefix(n)`,
/// which must return the first `n` bytes of the data.
pub fn write_from(
    change: &mut FsChange<'_>,
    at: u64,
    offset: u64,
    len: usize,
    copy_prefix: impl FnOnce(usize) -> Vec<u8>,
) -> OpResult<usize> {
    let mut inode = writable_inode(change, at, Some(offset))?;
    let geometry = change.geometry();
    let max_bytes = BLOCKS_MAX as usize / 4 * geometry.block_bytes;

    // One change may use only a fraction of the journal.
    let max_bytes = if inode.has(DinodeFlags::JDATA) {
        max_bytes.min(change.fs.log.len() / 8 * geometry.block_bytes)
    } else {
        max_bytes
    };

    let mut len = len.min(max_bytes);
    let end =
        offset.checked_add(len as u64).filter(|end| *end <= i64::MAX as u64).ok_or(UserError::TooLarge)?;
    fill_gap(change, &mut inode, offset)?;

    if inode.is_stuffed() && end > geometry.stuffed_bytes() {
        change.unstuff(&mut inode)?;
    }

    if inode.is_stuffed() || inode.has(DinodeFlags::JDATA) {
        write_bytes(change, &mut inode, offset, &copy_prefix(len))?;
    } else {
        len = write_unjournaled(change, &mut inode, offset, len as u64)? as usize;
        inode.size = inode.size.max(offset + len as u64);
    }

    touch(&mut inode, change.now);
    change.write_inode(&inode)?;
    Ok(len)
}

/// Zeroes the gap between the end of the file and `offset`. Blocks in the gap may hold data from a write whose size update was
/// lost in a crash.
fn fill_gap(change: &mut FsChange<'_>, inode: &mut Dinode, offset: u64) -> OpResult<()> {
    if offset > inode.size {
        let end_of_block = inode.size.next_multiple_of(change.geometry().bytes());
        let until = if inode.is_stuffed() { offset } else { offset.min(end_of_block) };
        zero_range(change, inode, inode.size, until)?;

        if !zero_gap(change, inode.inum.addr, offset)? {
            return Err(OpError::ZeroGap(inode.inum.addr, offset));
        }
    }
    Ok(())
}

/// Zeroes the preallocated blocks between a file's last block and `until`. Returns true when finished.
pub fn zero_gap(change: &mut FsChange<'_>, at: u64, until: u64) -> OpResult<bool> {
    let inode = change.inode(at)?;
    let bytes = change.geometry().bytes();
    let zeroed_until = change.fs.zeroed.get(&at).copied().unwrap_or(0);
    let mut next = zeroed_until.max(inode.size.next_multiple_of(bytes));

    // Journaled data is committed together with the size, so it leaves no stale bytes.
    let is_unjournaled = !inode.is_stuffed() && JournalingMode::of(&inode) == JournalingMode::Unjournaled;
    for _ in 0..EXTENTS_MAX {
        if next >= until {
            break;
        }

        let extent = if is_unjournaled {
            block_map::find(change, &inode, next / bytes)?
        } else {
            block_map::Extent::UNBOUNDED_HOLE
        };

        let end = (next / bytes).saturating_add(extent.count).saturating_mul(bytes).min(until);
        if let Some(block) = extent.block {
            change.require_exclusive(Glock::Inode(at))?;
            change.queue_write(block * bytes + next % bytes, WriteSource::Zeroes(end - next));
        }

        next = end;
        change.zeroed = Some((at, next));
    }

    Ok(next >= until)
}

/// Zeroes a byte range, unless it is a hole. The range must lie within one block or within the dinode.
fn zero_range(change: &mut FsChange<'_>, inode: &Dinode, from: u64, to: u64) -> OpResult<()> {
    let bytes = change.geometry().bytes();
    if from >= to {
        return Ok(());
    }

    if inode.is_stuffed() {
        let block = change.edit(inode.inum.addr, inode.inum.addr, BlockClass::Metadata)?;
        let end = (Dinode::BYTES + to as usize).min(block.len());
        block[(Dinode::BYTES + from as usize).min(end)..end].fill(0);
        return Ok(());
    }

    let Some(block) = block_map::find(change, inode, from / bytes)?.block else { return Ok(()) };
    match inode.has(DinodeFlags::JDATA) {
        true => {
            let start = (from % bytes) as usize;
            change.edit(inode.inum.addr, block, BlockClass::JournaledData)?
                [start..start + (to - from) as usize]
                .fill(0);
        }
        false => change.queue_write(block * bytes + from % bytes, WriteSource::Zeroes(to - from)),
    }

    Ok(())
}

/// Allocates blocks for unjournaled data and queues the writes. The rest of each new block is zeroed. Returns the number of bytes
/// that fit in this change.
fn write_unjournaled(change: &mut FsChange<'_>, inode: &mut Dinode, offset: u64, len: u64) -> OpResult<u64> {
    let bytes = change.geometry().bytes();
    let mut done = 0;
    let end = offset + len;

    while done < len && (done == 0 || !change.is_large()) {
        let at = offset + done;
        let index = at / bytes;
        let block_offset = at % bytes;
        let want = end.div_ceil(bytes) - index;
        let run = change.map_or_allocate(inode, index, want.min(BLOCKS_MAX.into()) as u32)?;
        let chunk_len = (run.count * bytes - block_offset).min(len - done);

        let start = run.block * bytes;
        if run.is_new {
            change.queue_write(start, WriteSource::Zeroes(block_offset));
            change.queue_write(
                start + block_offset + chunk_len,
                WriteSource::Zeroes(run.count * bytes - block_offset - chunk_len),
            );
        }

        change.queue_write(
            start + block_offset,
            WriteSource::CallerBuffer(done as usize..(done + chunk_len) as usize),
        );

        done += chunk_len;
    }

    Ok(done)
}

/// Allocates blocks for the holes in a range, like `fallocate`. If one change is not enough, returns the offset at which to
/// continue.
pub fn allocate(
    change: &mut FsChange<'_>,
    at: u64,
    offset: u64,
    len: u64,
    keeps_size: bool,
) -> OpResult<Option<u64>> {
    let mut inode = writable_inode(change, at, Some(u64::MAX))?;
    let end = offset.checked_add(len).filter(|end| *end <= i64::MAX as u64).ok_or(UserError::TooLarge)?;
    let geometry = change.geometry();
    let bytes = change.geometry().bytes();

    fill_gap(change, &mut inode, end)?;
    if inode.is_stuffed() && end > geometry.stuffed_bytes() {
        change.unstuff(&mut inode)?;
    }

    let mut index = offset / bytes;
    let last = end.div_ceil(bytes);
    let mut left = u64::from(BLOCKS_MAX / 4);
    while index < last && left > 0 && !inode.is_stuffed() && !change.is_large() {
        let want = (last - index).min(left) as u32;
        let run = change.map_or_allocate(&mut inode, index, want)?;
        if run.is_new && inode.has(DinodeFlags::JDATA) {
            for block in run.block..run.block + run.count {
                change.add_block_with(at, block, vec![0; geometry.block_bytes], BlockClass::JournaledData)?;
            }
        } else if run.is_new {
            change.queue_write(run.block * bytes, WriteSource::Zeroes(run.count * bytes));
        }

        index += run.count;
        left = left.saturating_sub(run.count);
    }

    let done = if inode.is_stuffed() || index >= last { end } else { index * bytes };
    if !keeps_size {
        inode.size = inode.size.max(done);
    }

    touch(&mut inode, change.now);
    change.write_inode(&inode)?;
    Ok((done < end).then_some(done))
}

/// Punches a hole in a file. Returns false if it must be called again.
pub fn punch(change: &mut FsChange<'_>, at: u64, offset: u64, len: u64) -> OpResult<bool> {
    let mut inode = writable_inode(change, at, None)?;
    let bytes = change.geometry().bytes();
    let end = offset.saturating_add(len);
    let first = offset.div_ceil(bytes);
    let last = end / bytes;
    let mut is_done = true;

    if inode.is_stuffed() || first > last {
        zero_range(change, &inode, offset, end.min(inode.size))?;
    } else {
        zero_range(change, &inode, offset, first * bytes)?;
        zero_range(change, &inode, last * bytes, end)?;
        is_done = change.prune(&mut inode, &(first..last), &mut { BLOCKS_MAX })?;
    }

    touch(&mut inode, change.now);
    change.write_inode(&inode)?;
    Ok(is_done)
}

/// Sets the size of a file. If this returns false, the caller must call [`continue_truncate`] repeatedly until it returns true.
pub fn truncate(change: &mut FsChange<'_>, at: u64, size: u64) -> OpResult<bool> {
    let mut inode = writable_inode(change, at, Some(size))?;
    let geometry = change.geometry();
    if size > i64::MAX as u64 {
        return Err(UserError::TooLarge.into());
    }

    let is_shrinking = size < inode.size;
    if is_shrinking {
        let end = size.next_multiple_of(geometry.bytes()).min(inode.size);
        let end = if inode.is_stuffed() { inode.size } else { end };
        zero_range(change, &inode, size, end)?;
    } else {
        fill_gap(change, &mut inode, size)?;
        if inode.is_stuffed() && size > geometry.stuffed_bytes() {
            change.unstuff(&mut inode)?;
        }
    }

    inode.size = size;
    touch(&mut inode, change.now);

    if !is_shrinking || inode.is_stuffed() {
        change.write_inode(&inode)?;
        return Ok(true);
    }

    inode.flags |= DinodeFlags::TRUNCATING;
    change.write_inode(&inode)?;
    continue_truncate(change, at)
}

/// Continues a truncation, including one that a crash interrupted. Returns true when finished.
pub fn continue_truncate(change: &mut FsChange<'_>, at: u64) -> OpResult<bool> {
    let mut inode = change.inode(at)?;
    if !inode.has(DinodeFlags::TRUNCATING) {
        return Ok(true);
    }

    let first = inode.size.div_ceil(change.geometry().bytes());
    let is_done = change.prune(&mut inode, &(first..u64::MAX), &mut { BLOCKS_MAX })?;
    if is_done {
        inode.flags &= !DinodeFlags::TRUNCATING;
        if inode.size == 0 {
            inode.height = 0;
            inode.goal_meta = at;
            inode.goal_data = at;
        }
    }

    change.write_inode(&inode)?;
    Ok(is_done)
}

/// Frees an inode's data blocks. Returns true when none remain.
pub(crate) fn free_data_blocks(change: &mut FsChange<'_>, inode: &mut Dinode) -> OpResult<bool> {
    change.prune(inode, &(0..u64::MAX), &mut { BLOCKS_MAX })
}

/// What `chmod`, `chown` and `utimensat` change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InodeAttributes {
    /// Permissions, without the type.
    pub mode: Option<u32>,
    /// The owner.
    pub uid: Option<u32>,
    /// The group.
    pub gid: Option<u32>,
    /// The access time.
    pub atime: Option<Timestamp>,
    /// The modification time.
    pub mtime: Option<Timestamp>,
}

/// Changes an inode's attributes. If the owner changes, the inode's blocks move to the new owner's quota.
pub fn set(change: &mut FsChange<'_>, at: u64, attributes: &InodeAttributes) -> OpResult<Dinode> {
    let mut inode = change.inode(at)?;
    if inode.has(DinodeFlags::IMMUTABLE) {
        return Err(UserError::Immutable.into());
    }

    let uid = attributes.uid.unwrap_or(inode.uid);
    let gid = attributes.gid.unwrap_or(inode.gid);
    if (uid, gid) != (inode.uid, inode.gid) {
        let blocks = i64::try_from(inode.blocks)
            .map_err(|_| corruption_error(at, "di_blocks", inode.blocks, "is too large"))?;
        change.charge(&inode, -blocks)?;
        inode.uid = uid;
        inode.gid = gid;
        change.charge(&inode, blocks)?;
    }

    if let Some(mode) = attributes.mode {
        inode.mode = inode.mode & 0o170_000 | mode & 0o7777;
    }

    if let Some(Timestamp(seconds, nanoseconds)) = attributes.atime {
        inode.atime = seconds;
        inode.atime_ns = nanoseconds;
    }

    if let Some(Timestamp(seconds, nanoseconds)) = attributes.mtime {
        inode.mtime = seconds;
        inode.mtime_ns = nanoseconds;
    }

    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;
    change.write_inode(&inode)?;
    Ok(inode)
}

/// Flags that users may set.
const SETTABLE_FLAGS: u32 = DinodeFlags::IMMUTABLE
    | DinodeFlags::APPEND_ONLY
    | DinodeFlags::NO_ATIME
    | DinodeFlags::SYNC
    | DinodeFlags::TOP_DIRECTORY
    | DinodeFlags::INHERIT_JDATA
    | DinodeFlags::JDATA;

/// Changes the flags of an inode. Data journaling can be switched only while the file has no data blocks.
pub fn set_flags(change: &mut FsChange<'_>, at: u64, flags: u32) -> OpResult<()> {
    let mut inode = change.inode(at)?;
    let toggled = (inode.flags ^ flags) & SETTABLE_FLAGS;
    let is_directory = inode.is_directory();
    let is_invalid = is_directory && toggled & DinodeFlags::JDATA != 0
        || !is_directory && flags & (DinodeFlags::INHERIT_JDATA | DinodeFlags::TOP_DIRECTORY) != 0
        || toggled & DinodeFlags::JDATA != 0 && !inode.is_stuffed()
        || flags & !SETTABLE_FLAGS != 0;
    if is_invalid {
        return Err(UserError::Invalid.into());
    }

    inode.flags ^= toggled;
    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;

    change.write_inode(&inode)
}

/// The inode's address and formal number, for use in a file handle.
pub fn handle(view: &dyn BlockView, at: u64) -> OpResult<Inum> {
    Ok(view.inode(at)?.inum)
}
