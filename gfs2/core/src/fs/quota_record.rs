//! Reads an owner's record from the quota file. Allocations need it to enforce the limits.

use gfs2_formats::ondisk::{Owner, Quota};

use crate::fs::block_map::read_bytes;
use crate::fs::error::OpResult;
use crate::fs::view::BlockView;

pub(crate) fn read_record(view: &dyn BlockView, owner: Owner) -> OpResult<Quota> {
    let file = view.inode(view.file_system().system.quota.addr)?;
    let end = owner.record_offset() + Quota::BYTES as u64;
    if end > file.size {
        return Ok(Quota::default());
    }

    Ok(Quota::read(&read_bytes(view, &file, owner.record_offset(), Quota::BYTES)?))
}

/// An owner's limits and usage, including this node's unmerged changes.
pub fn of(view: &dyn BlockView, owner: Owner) -> OpResult<Quota> {
    let quota = read_record(view, owner)?;
    Ok(Quota { value: quota.value.saturating_add(view.file_system().accounting.quota(owner)), ..quota })
}
