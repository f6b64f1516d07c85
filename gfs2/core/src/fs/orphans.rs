//! Unlinked inodes, which are freed once no node has them open.

use gfs2_formats::ondisk::resource_group::{self, BlockState};
use gfs2_formats::ondisk::{DinodeFlags, MetaType};

use crate::fs::change::FsChange;
use crate::fs::error::{OpResult, UserError, corruption_error};
use crate::fs::namespace::is_unlinked;
use crate::fs::view::BlockView;
use crate::fs::{file_data, xattr};

/// Frees all or part of an unlinked inode, and returns true when nothing is left. The caller must know that no node has the inode
/// open.
pub fn reap(change: &mut FsChange<'_>, at: u64) -> OpResult<bool> {
    if !is_unlinked(change, at)? {
        return Err(UserError::Invalid.into());
    }

    let mut inode = change.inode(at)?;
    let mut is_done = inode.attributes == 0 || xattr::free_last_xattr_block(change, &mut inode)?;
    if is_done && inode.has(DinodeFlags::EXHASH) {
        is_done = change.free_leaves(&mut inode)?;
    }

    if is_done && inode.height > 0 {
        is_done = file_data::free_data_blocks(change, &mut inode)?;
    }

    match is_done {
        true if inode.blocks != 1 => {
            return Err(corruption_error(
                at,
                "di_blocks",
                inode.blocks,
                "must be 1 after all other blocks have been freed",
            ));
        }
        true => change.free_inode_block(&mut inode, at)?,
        false => change.write_inode(&inode)?,
    }

    Ok(is_done)
}

/// The unlinked inodes of a resource group. Right after a mount, these are leftovers from a crash.
pub fn unlinked(view: &dyn BlockView, number: usize) -> OpResult<Vec<u64>> {
    let Some(index) = view.file_system().groups.index(number) else { return Ok(Vec::new()) };
    let mut found = Vec::new();

    for part in 0..index.length {
        let kind = if part == 0 { MetaType::Group } else { MetaType::Bitmap };
        let block = view.metadata(index.addr, index.addr + u64::from(part), kind)?;
        found.extend(index.unlinked(view.geometry(), part, block));
    }
    Ok(found)
}

/// Whether the bitmap marks the block as an inode. The block itself proves nothing: a freed dinode looks unchanged, and file data
/// can look like a dinode.
pub fn is_inode(view: &dyn BlockView, at: u64) -> OpResult<bool> {
    let Some(index) = view.file_system().groups.containing(at) else { return Ok(false) };
    let Some((block, slot)) = index.bitmap_position(view.geometry(), at) else { return Ok(false) };
    let is_first = block == index.addr;
    let bytes =
        view.metadata(index.addr, block, if is_first { MetaType::Group } else { MetaType::Bitmap })?;

    Ok(matches!(
        resource_group::state(resource_group::bitmap(bytes, is_first), slot),
        BlockState::Dinode | BlockState::Unlinked
    ))
}
