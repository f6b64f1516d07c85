//! Directory entries.

use gfs2_formats::ondisk::dirents::{self, ParsedDirent};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, InodeType, Inum, Leaf, MetaType};

use crate::fs::block_cache::BlockClass;
use crate::fs::block_map::read_bytes;
use crate::fs::change::FsChange;
use crate::fs::error::{OpResult, UserError, corruption_error};
use crate::fs::view::BlockView;

/// The maximum length of a leaf chain. Leaves are chained only when the hash table cannot grow.
const CHAIN_MAX: usize = 4096;

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// The file name.
    pub name: Vec<u8>,
    /// The inode that the entry refers to.
    pub inum: Inum,
    /// The file type.
    pub kind: InodeType,
    /// The position at which reading resumes after this entry. It stays valid while entries are added and removed.
    pub cookie: u64,
}

/// The location of an entry: its block, the offset of the block's first record (`start`), and the offset of the entry's record
/// (`at`).
#[derive(Clone, Copy, Debug)]
struct DirentLocation {
    block: u64,
    start: usize,
    at: usize,
    inum: Inum,
    kind: InodeType,
}

/// Reads an inode that must be a directory.
pub(crate) fn directory(view: &dyn BlockView, at: u64) -> OpResult<Dinode> {
    let inode = view.inode(at)?;
    if inode.is_directory() { Ok(inode) } else { Err(UserError::NotDirectory.into()) }
}

/// The slot of a hash in a directory's hash table.
pub(crate) fn index(inode: &Dinode, hash: u32) -> u64 {
    u64::from(hash) >> (32 - u32::from(inode.depth.clamp(1, 17)))
}

/// The leaf that a slot of the hash table points to.
pub(crate) fn leaf(view: &dyn BlockView, inode: &Dinode, index: u64) -> OpResult<u64> {
    let pointer = read_bytes(view, inode, index * 8, 8)?;
    Ok(pointer.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes)))
}

/// A leaf and the leaves chained to it.
pub(crate) fn chain(view: &dyn BlockView, inode: u64, first: u64) -> OpResult<Vec<u64>> {
    let mut all = Vec::new();
    let mut next = first;
    while next != 0 || all.is_empty() {
        if all.len() >= CHAIN_MAX {
            return Err(corruption_error(
                next,
                "lf_next",
                next,
                "must end the leaf chain, which loops or is too long",
            ));
        }

        all.push(next);
        next = Leaf::read(view.metadata(inode, next, MetaType::Leaf)?).next;
    }

    Ok(all)
}

fn kind(entry: &ParsedDirent<'_>, block: u64) -> OpResult<InodeType> {
    let found = InodeType::ALL.into_iter().find(|kind| *kind as u16 == entry.dirent.kind);
    found.ok_or_else(|| {
        corruption_error(block, "de_type", entry.dirent.kind.into(), "must be a valid file type")
    })
}

/// The blocks that may hold an entry with this hash, and the offset of the first record in each.
fn candidate_blocks(view: &dyn BlockView, inode: &Dinode, hash: u32) -> OpResult<(Vec<u64>, usize)> {
    if !inode.has(DinodeFlags::EXHASH) {
        return Ok((vec![inode.inum.addr], Dinode::BYTES));
    }
    Ok((chain(view, inode.inum.addr, leaf(view, inode, index(inode, hash))?)?, Leaf::BYTES))
}

fn locate_dirent(view: &dyn BlockView, inode: &Dinode, name: &[u8]) -> OpResult<Option<DirentLocation>> {
    let hash = dirents::hash(name);
    let (blocks, start) = candidate_blocks(view, inode, hash)?;
    for block in blocks {
        for entry in dirents::entries(block, view.block(inode.inum.addr, block)?, start) {
            let entry = entry?;
            if entry.dirent.hash == hash && entry.name == name && entry.is_used() {
                let inum = entry.dirent.inum;
                let kind = kind(&entry, block)?;
                return Ok(Some(DirentLocation { block, start, at: entry.at, inum, kind }));
            }
        }
    }

    Ok(None)
}

/// Looks up a name in a directory.
pub fn lookup(view: &dyn BlockView, at: u64, name: &[u8]) -> OpResult<Option<(Inum, InodeType)>> {
    if name.len() > dirents::NAME_BYTES_MAX {
        return Err(UserError::NameTooLong.into());
    }
    Ok(locate_dirent(view, &directory(view, at)?, name)?.map(|location| (location.inum, location.kind)))
}

/// Reads the entries after `cookie`, which is 0 for the first call. Returns `wanted` entries or a few more, and fewer at the end
/// of the directory.
pub fn read(view: &dyn BlockView, at: u64, cookie: u64, wanted: usize) -> OpResult<Vec<DirEntry>> {
    let inode = directory(view, at)?;
    let mut entries = Vec::new();
    if !inode.has(DinodeFlags::EXHASH) {
        append_entries(view, at, &[at], Dinode::BYTES, cookie, &mut entries)?;
        return Ok(entries);
    }

    let mut next = index(&inode, (cookie.saturating_sub(1) >> 16).min(u32::MAX.into()) as u32);
    while next < 1 << inode.depth && entries.len() < wanted {
        let first = leaf(view, &inode, next)?;
        let leaves = chain(view, at, first)?;
        append_entries(view, at, &leaves, Leaf::BYTES, cookie, &mut entries)?;

        let depth = Leaf::read(view.block(at, first)?).depth.min(inode.depth);
        let slots = 1u64 << (inode.depth - depth);
        next = next / slots * slots + slots;
    }

    Ok(entries)
}

/// Appends the entries of `blocks` in hash order.
fn append_entries(
    view: &dyn BlockView,
    at: u64,
    blocks: &[u64],
    start: usize,
    cookie: u64,
    out: &mut Vec<DirEntry>,
) -> OpResult<()> {
    let mut entries = Vec::new();
    for block in blocks {
        for entry in dirents::entries(*block, view.block(at, *block)?, start) {
            let entry = entry?;
            if entry.is_used() {
                let kind = kind(&entry, *block)?;
                let hash = u64::from(entry.dirent.hash);
                entries.push(DirEntry {
                    name: entry.name.to_vec(),
                    inum: entry.dirent.inum,
                    kind,
                    cookie: hash << 16,
                });
            }
        }
    }

    entries.sort_by(|a, b| (a.cookie, &a.name).cmp(&(b.cookie, &b.name)));
    let mut last_hash = u64::MAX;
    let mut collision_index = 0;

    for entry in &mut entries {
        collision_index = if entry.cookie == last_hash { collision_index + 1 } else { 1 };
        last_hash = entry.cookie;
        entry.cookie += collision_index;
    }

    out.extend(entries.into_iter().filter(|entry| entry.cookie > cookie));
    Ok(())
}

/// Adds an entry. The name must not exist yet.
pub(crate) fn add(
    change: &mut FsChange<'_>,
    inode: &mut Dinode,
    name: &[u8],
    inum: Inum,
    kind: InodeType,
) -> OpResult<()> {
    let hash = dirents::hash(name);
    let addr = inode.inum.addr;

    while !inode.has(DinodeFlags::EXHASH) {
        if dirents::has_space(change.block(addr, addr)?, Dinode::BYTES, name.len()) {
            dirents::insert(change.edit(addr, addr, BlockClass::Metadata)?, Dinode::BYTES, inum, kind, name);
            inode.entries = inode.entries.saturating_add(1);
            return Ok(());
        }
        change.convert_to_exhash(inode)?;
    }

    let block = change.leaf_with_space(inode, hash, name.len())?;
    let now = change.now;
    let leaf = change.edit_metadata(addr, block, MetaType::Leaf)?;
    dirents::insert(leaf, Leaf::BYTES, inum, kind, name);

    let mut header = Leaf::read(leaf);
    header.entries = header.entries.saturating_add(1);
    header.changed = now.0;
    header.changed_ns = now.1;
    header.write(leaf);
    inode.entries = inode.entries.saturating_add(1);
    Ok(())
}

pub(crate) fn remove(change: &mut FsChange<'_>, inode: &mut Dinode, name: &[u8]) -> OpResult<()> {
    let location = locate_dirent(change, inode, name)?.ok_or(UserError::NotFound)?;
    let now = change.now;
    let block = change.edit(inode.inum.addr, location.block, BlockClass::Metadata)?;
    dirents::remove(block, location.start, location.at);

    if location.start == Leaf::BYTES {
        let mut header = Leaf::read(block);
        header.entries = header.entries.saturating_sub(1);
        header.changed = now.0;
        header.changed_ns = now.1;
        header.write(block);
    }

    inode.entries = inode.entries.saturating_sub(1);
    Ok(())
}

/// Points an existing entry at another inode.
pub(crate) fn replace(
    change: &mut FsChange<'_>,
    inode: &Dinode,
    name: &[u8],
    inum: Inum,
    kind: InodeType,
) -> OpResult<()> {
    let location = locate_dirent(change, inode, name)?.ok_or(UserError::NotFound)?;
    dirents::replace(
        change.edit(inode.inum.addr, location.block, BlockClass::Metadata)?,
        location.at,
        inum,
        kind,
    );
    Ok(())
}
