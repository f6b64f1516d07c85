//! Unlinked inodes, which are freed once no node has them open.

use gfs2_ondisk::group::{self, State};
use gfs2_ondisk::{Flags, Kind};

use crate::change::Change;
use crate::names::is_unlinked;
use crate::stop::{Refused, Step};
use crate::view::{View, damaged};
use crate::{attributes, files};

/// Frees all or part of an unlinked inode, and returns true when nothing is left. The caller must know that no node has the inode
/// open.
pub fn reap(change: &mut Change<'_>, at: u64) -> Step<bool> {
    if !is_unlinked(change, at)? {
        return Err(Refused::Invalid.into());
    }
    let mut inode = change.inode(at)?;
    let mut is_done = inode.attributes == 0 || attributes::free_some(change, &mut inode)?;
    if is_done && inode.has(Flags::EXHASH) {
        is_done = change.free_leaves(&mut inode)?;
    }
    if is_done && inode.height > 0 {
        is_done = files::empty(change, &mut inode)?;
    }
    match is_done {
        true if inode.blocks != 1 => {
            return Err(damaged(at, "di_blocks", inode.blocks, "has to be 1 once all other blocks are free"));
        }
        true => change.give_back(&mut inode, at)?,
        false => change.put_inode(&inode)?,
    }
    Ok(is_done)
}

/// The unlinked inodes of a resource group. Right after a mount, these are leftovers from a crash.
pub fn unlinked(view: &dyn View, number: usize) -> Step<Vec<u64>> {
    let Some(index) = view.file_system().groups.index(number) else { return Ok(Vec::new()) };
    let mut found = Vec::new();
    for part in 0..index.length {
        let kind = if part == 0 { Kind::Group } else { Kind::Bitmap };
        let block = view.metadata(index.addr, index.addr + u64::from(part), kind)?;
        found.extend(index.unlinked(view.geometry(), part, block));
    }
    Ok(found)
}

/// Whether the bitmap marks the block as an inode. The block itself proves nothing: a freed dinode looks unchanged, and file data
/// can look like a dinode.
pub fn is_inode(view: &dyn View, at: u64) -> Step<bool> {
    let Some(index) = view.file_system().groups.around(at) else { return Ok(false) };
    let Some((block, place)) = index.place(view.geometry(), at) else { return Ok(false) };
    let is_first = block == index.addr;
    let bytes = view.metadata(index.addr, block, if is_first { Kind::Group } else { Kind::Bitmap })?;
    Ok(matches!(group::state(group::bitmap(bytes, is_first), place), State::Dinode | State::Unlinked))
}
