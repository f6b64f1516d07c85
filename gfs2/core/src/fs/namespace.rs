//! Namespace operations: create, link, rename and remove.

use gfs2_formats::ondisk::dirents::{self, NAME_BYTES_MAX};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, InodeType, Inum, MetaType};

use crate::fs::block_cache::BlockClass;
use crate::fs::change::FsChange;
use crate::fs::directory::{self, directory};
use crate::fs::error::{OpResult, UserError, corruption_error};
use crate::fs::file_data::touch;
use crate::fs::view::{BlockView, SharedModeView};

/// The maximum depth of a directory below the root. A greater depth is treated as a cycle.
const LEVELS_MAX: usize = 1 << 20;
/// The setgid bit: new inodes in the directory inherit its group.
const SETGID: u32 = 0o2000;

/// The attributes of a new inode.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewInode {
    /// Type and permissions.
    pub mode: u32,
    /// The owner.
    pub uid: u32,
    /// The group, unless the directory has the setgid bit.
    pub gid: u32,
    /// The major and minor numbers of a device.
    pub device: (u32, u32),
    /// The target of a symbolic link.
    pub target: Vec<u8>,
}

/// Reads a directory and checks that `name` may be added to it or, if `is_removal` is set, removed from it.
fn writable_directory(view: &dyn BlockView, at: u64, name: &[u8], is_removal: bool) -> OpResult<Dinode> {
    let parent = directory(view, at)?;
    if name.len() > NAME_BYTES_MAX {
        return Err(UserError::NameTooLong.into());
    }
    if name.is_empty() || name == b"." || name == b".." || name.contains(&b'/') || name.contains(&0) {
        return Err(UserError::Invalid.into());
    }

    let is_immutable =
        parent.has(DinodeFlags::IMMUTABLE) || is_removal && parent.has(DinodeFlags::APPEND_ONLY);

    match parent.links {
        _ if is_immutable => Err(UserError::Immutable.into()),
        // The directory was removed while it was open.
        0 => Err(UserError::NotFound.into()),
        _ => Ok(parent),
    }
}

fn increment_link_count(inode: &mut Dinode) -> OpResult<()> {
    inode.links = inode.links.checked_add(1).ok_or(UserError::TooManyLinks)?;
    Ok(())
}

/// Creates a file, a directory, a symbolic link or a special file.
pub fn create(change: &mut FsChange<'_>, at: u64, name: &[u8], new: &NewInode) -> OpResult<Dinode> {
    create_with(change, at, name, new, 0)
}

/// Like `create`, with inode flags that users cannot set.
pub(crate) fn create_with(
    change: &mut FsChange<'_>,
    at: u64,
    name: &[u8],
    new: &NewInode,
    flags: u32,
) -> OpResult<Dinode> {
    let mut parent = writable_directory(change, at, name, false)?;
    if directory::lookup(change, at, name)?.is_some() {
        return Err(UserError::Exists.into());
    }

    let kind = InodeType::of(new.mode).ok_or(UserError::Invalid)?;
    let geometry = change.geometry();
    if new.target.len() as u64 >= geometry.stuffed_bytes() {
        return Err(UserError::NameTooLong.into());
    }

    let is_directory = kind == InodeType::Directory;
    let (addr, generation) = change.allocate_inode(&parent, is_directory)?;
    let inum = Inum { formal: generation, addr };
    let inherits_group = parent.mode & SETGID != 0;
    let inherits_jdata = parent.has(DinodeFlags::INHERIT_JDATA);

    let mut inode = Dinode {
        inum,
        mode: new.mode | if inherits_group && is_directory { SETGID } else { 0 },
        uid: new.uid,
        gid: if inherits_group { parent.gid } else { new.gid },
        links: if is_directory { 2 } else { 1 },
        size: if is_directory { geometry.stuffed_bytes() } else { new.target.len() as u64 },
        blocks: 1,
        major: new.device.0,
        minor: new.device.1,
        goal_meta: addr,
        goal_data: addr,
        generation,
        flags: flags
            | match kind {
                InodeType::Directory => {
                    DinodeFlags::JDATA | if inherits_jdata { DinodeFlags::INHERIT_JDATA } else { 0 }
                }
                InodeType::File if inherits_jdata => DinodeFlags::JDATA,
                _ => 0,
            },
        payload_format: if is_directory { 1200 } else { 0 },
        ..Dinode::default()
    };

    touch(&mut inode, change.now);
    inode.atime = inode.mtime;
    inode.atime_ns = inode.mtime_ns;
    change.charge(&inode, 1)?;

    let block = change.init_metadata(addr, addr, MetaType::Dinode)?;
    if is_directory {
        dirents::clear(block, Dinode::BYTES);
        dirents::insert(block, Dinode::BYTES, inum, InodeType::Directory, b".");
        dirents::insert(block, Dinode::BYTES, parent.inum, InodeType::Directory, b"..");
        inode.entries = 2;
        increment_link_count(&mut parent)?;
    } else {
        block[Dinode::BYTES..Dinode::BYTES + new.target.len()].copy_from_slice(&new.target);
    }

    change.write_inode(&inode)?;
    directory::add(change, &mut parent, name, inum, kind)?;
    touch(&mut parent, change.now);
    change.write_inode(&parent)?;
    Ok(inode)
}

/// Creates a hard link.
pub fn link(change: &mut FsChange<'_>, at: u64, name: &[u8], inode: u64) -> OpResult<Dinode> {
    let mut parent = writable_directory(change, at, name, false)?;
    let mut inode = change.inode(inode)?;
    let kind = inode.kind().ok_or(UserError::Invalid)?;
    match (directory::lookup(change, at, name)?, kind) {
        (Some(_), _) => return Err(UserError::Exists.into()),
        (_, InodeType::Directory) => return Err(UserError::IsDirectory.into()),
        _ if inode.links == 0 => return Err(UserError::NotFound.into()),
        _ if inode.has(DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY) => {
            return Err(UserError::Immutable.into());
        }
        _ => {}
    }

    increment_link_count(&mut inode)?;
    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;
    change.write_inode(&inode)?;
    directory::add(change, &mut parent, name, inode.inum, kind)?;
    touch(&mut parent, change.now);
    change.write_inode(&parent)?;
    Ok(inode)
}

/// Drops one link to an inode. After the last link, the inode stays allocated until `orphans::reap` frees it, because it may
/// still be open.
fn drop_link(change: &mut FsChange<'_>, inode: &mut Dinode) -> OpResult<Option<u64>> {
    if inode.has(DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY) {
        return Err(UserError::Immutable.into());
    }

    inode.links = if inode.is_directory() { 0 } else { inode.links.saturating_sub(1) };
    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;
    change.write_inode(inode)?;

    if inode.links > 0 {
        return Ok(None);
    }

    change.mark_unlinked(inode.inum.addr)?;
    Ok(Some(inode.inum.addr))
}

fn lookup_inode(view: &dyn BlockView, at: u64, name: &[u8]) -> OpResult<Dinode> {
    let (inum, _) = directory::lookup(view, at, name)?.ok_or(UserError::NotFound)?;
    let inode = view.inode(inum.addr)?;
    if inode.inum != inum {
        let expected = "must match the inode's formal number";
        return Err(corruption_error(at, "de_inum.no_formal_ino", inum.formal, expected));
    }

    Ok(inode)
}

/// Removes a non-directory or, if `is_directory` is set, an empty directory. Returns the inode if that was its last link.
pub fn remove(change: &mut FsChange<'_>, at: u64, name: &[u8], is_directory: bool) -> OpResult<Option<u64>> {
    let mut parent = writable_directory(change, at, name, true)?;
    let mut inode = lookup_inode(change, at, name)?;
    match (inode.is_directory(), is_directory) {
        (true, false) => return Err(UserError::IsDirectory.into()),
        (false, true) => return Err(UserError::NotDirectory.into()),
        (true, true) if inode.entries > 2 => return Err(UserError::NotEmpty.into()),
        _ => {}
    }

    directory::remove(change, &mut parent, name)?;
    parent.links = parent.links.saturating_sub(is_directory.into());
    touch(&mut parent, change.now);
    change.write_inode(&parent)?;

    drop_link(change, &mut inode)
}

/// What a rename does if the new name exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenameMode {
    /// The existing entry is replaced.
    Replace,
    /// The rename fails.
    NoReplace,
    /// The two entries are swapped.
    Exchange,
}

/// Checks that a directory is not moved into itself or one of its descendants.
fn check_no_rename_loop(view: &dyn BlockView, moved: u64, into: u64) -> OpResult<()> {
    let root = view.file_system().system.superblock.root.addr;
    let mut at = into;

    for _ in 0..LEVELS_MAX {
        if at == moved {
            return Err(UserError::Invalid.into());
        }
        if at == root {
            return Ok(());
        }

        let (parent, _) = directory::lookup(view, at, b"..")?.ok_or(UserError::NotFound)?;
        at = parent.addr;
    }

    Err(corruption_error(
        into,
        "the number of paths to the root directory",
        0,
        "must be 1, but the parent directories form a cycle",
    ))
}

/// Updates a moved inode's ctime and, for a directory, its ".." entry.
fn update_moved_inode(change: &mut FsChange<'_>, inode: &Dinode, parent: &Dinode) -> OpResult<()> {
    if inode.is_directory() {
        directory::replace(change, inode, b"..", parent.inum, InodeType::Directory)?;
    }

    let mut inode = change.inode(inode.inum.addr)?;
    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;

    change.write_inode(&inode)
}

/// Renames an entry. Returns the replaced inode if it lost its last link.
pub fn rename(
    change: &mut FsChange<'_>,
    (from, old): (u64, &[u8]),
    (to, new): (u64, &[u8]),
    mode: RenameMode,
) -> OpResult<Option<u64>> {
    writable_directory(change, from, old, true)?;
    writable_directory(change, to, new, false)?;

    let inode = lookup_inode(change, from, old)?;
    let kind = inode.kind().ok_or(UserError::Invalid)?;
    if inode.has(DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY) {
        return Err(UserError::Immutable.into());
    }

    if inode.is_directory() && from != to {
        check_no_rename_loop(&SharedModeView(change), inode.inum.addr, to)?;
    }

    let existing = match directory::lookup(change, to, new)? {
        Some(_) if mode == RenameMode::NoReplace => return Err(UserError::Exists.into()),
        Some(_) => Some(lookup_inode(change, to, new)?),
        None if mode == RenameMode::Exchange => return Err(UserError::NotFound.into()),
        None => None,
    };

    if existing.is_some() {
        writable_directory(change, to, new, true)?;
    }

    let mut unlinked = None;
    match existing {
        // Both names link to the same inode, so POSIX requires that nothing happens.
        Some(existing) if existing.inum == inode.inum => return Ok(None),
        Some(existing) if mode == RenameMode::Exchange => {
            return exchange(change, (from, old, &inode), (to, new, &existing)).map(|()| None);
        }
        Some(mut existing) => {
            match (inode.is_directory(), existing.is_directory()) {
                (true, false) => return Err(UserError::NotDirectory.into()),
                (false, true) => return Err(UserError::IsDirectory.into()),
                (true, true) if existing.entries > 2 => return Err(UserError::NotEmpty.into()),
                _ => {}
            }

            let mut parent = change.inode(to)?;
            directory::replace(change, &parent, new, inode.inum, kind)?;
            parent.links = parent.links.saturating_sub(existing.is_directory().into());
            change.write_inode(&parent)?;
            unlinked = drop_link(change, &mut existing)?;
        }
        None => {
            let mut parent = change.inode(to)?;
            directory::add(change, &mut parent, new, inode.inum, kind)?;
            change.write_inode(&parent)?;
        }
    }

    let mut parent = change.inode(from)?;
    directory::remove(change, &mut parent, old)?;
    change.write_inode(&parent)?;
    account_move(change, &inode, from, to)?;
    Ok(unlinked)
}

/// Updates link counts and times in both directories and in the inode after a move.
fn account_move(change: &mut FsChange<'_>, inode: &Dinode, from: u64, to: u64) -> OpResult<()> {
    let moved_links = u32::from(inode.is_directory() && from != to);
    let mut parent = change.inode(from)?;
    parent.links = parent.links.saturating_sub(moved_links);
    touch(&mut parent, change.now);
    change.write_inode(&parent)?;

    let mut parent = change.inode(to)?;
    parent.links = parent.links.saturating_add(moved_links);
    touch(&mut parent, change.now);
    change.write_inode(&parent)?;

    update_moved_inode(change, inode, &parent)
}

fn exchange(
    change: &mut FsChange<'_>,
    (from, old, inode): (u64, &[u8], &Dinode),
    (to, new, existing): (u64, &[u8], &Dinode),
) -> OpResult<()> {
    if existing.has(DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY) {
        return Err(UserError::Immutable.into());
    }

    if existing.is_directory() && from != to {
        check_no_rename_loop(&SharedModeView(change), existing.inum.addr, from)?;
    }

    for (at, name, inode) in [(from, old, existing), (to, new, inode)] {
        let kind = inode.kind().ok_or(UserError::Invalid)?;
        let parent = change.inode(at)?;
        directory::replace(change, &parent, name, inode.inum, kind)?;
    }

    account_move(change, inode, from, to)?;
    account_move(change, existing, to, from)
}

/// Whether an inode has lost its last link.
pub(crate) fn is_unlinked(view: &dyn BlockView, at: u64) -> OpResult<bool> {
    Ok(view.inode(at)?.links == 0)
}

/// Updates an inode's atime.
pub fn touch_atime(change: &mut FsChange<'_>, at: u64) -> OpResult<()> {
    let mut inode = change.inode(at)?;
    inode.atime = change.now.0;
    inode.atime_ns = change.now.1;
    inode.write(change.edit(at, at, BlockClass::Metadata)?);
    Ok(())
}
