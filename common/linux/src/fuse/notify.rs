//! Notifications that invalidate the kernel's cached state of a node.

use std::io::IoSlice;
use std::ops::Range;
use std::os::fd::AsFd;

use rustix::io::Errno;
use zerocopy::IntoBytes;

use crate::fuse::wire::OutHeader;

fn invalidate_inode(fuse: impl AsFd, node: u64, offset: i64, len: i64) -> Result<bool, Errno> {
    let payload = [node as i64, offset, len];
    send_notification(fuse, OutHeader::invalidate_inode(payload.as_bytes().len()), payload.as_bytes())
}

fn send_notification(fuse: impl AsFd, header: OutHeader, payload: &[u8]) -> Result<bool, Errno> {
    match rustix::io::writev(fuse, &[IoSlice::new(header.as_bytes()), IoSlice::new(payload)]) {
        Ok(_) => Ok(true),
        Err(Errno::NOENT) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Invalidates the node's attributes and ACLs, without waiting for any request. Returns false if the kernel does not know the
/// node.
pub fn invalidate_attributes(fuse: impl AsFd, node: u64) -> Result<bool, Errno> {
    invalidate_inode(fuse, node, -1, 0)
}

/// Invalidates the attributes and the cached pages of `bytes`. Dirty pages are written first. The call blocks uninterruptibly until
/// the FUSE requests for those pages are answered. The process that serves the file system must therefore not call this function.
pub fn invalidate_pages(fuse: impl AsFd, node: u64, bytes: &Range<u64>) -> Result<bool, Errno> {
    let Ok(offset) = i64::try_from(bytes.start) else { return Ok(true) };
    invalidate_inode(fuse, node, offset, i64::try_from(bytes.end).map_or(0, |end| end - offset))
}

/// Raises the node's size to at least `size`. Returns false if the kernel does not know the node.
///
/// FUSE_NOTIFY_STORE is the only notification that sets a size. The kernel sets the size before it copies the payload. This
/// function sends one unreadable byte as the payload, so the copy fails and no page changes. Afterwards the kernel waits for the
/// lock of the last page, as in [`invalidate_pages`].
pub fn grow(fuse: impl AsFd, node: u64, size: u64) -> Result<bool, Errno> {
    let Some(last) = size.checked_sub(1) else { return Ok(true) };
    let store = [[node, last].as_bytes(), [1u32, 0].as_bytes()].concat();
    let head = [OutHeader::store(store.len() + 1).as_bytes(), &store].concat();
    match crate::fuse::sys::write_with_unreadable_tail(fuse.as_fd(), &head, 1) {
        Ok(()) | Err(Errno::FAULT) => Ok(true),
        Err(Errno::NOENT) => Ok(false),
        Err(e) => Err(e),
    }
}

/// Invalidates a directory entry and all unused entries below it. The call waits for the directory's lock, so it can block on
/// FUSE requests, as [`invalidate_pages`] does.
pub fn inval_entry(fuse: impl AsFd, parent: u64, name: &[u8]) -> Result<bool, Errno> {
    let payload = [parent.as_bytes(), [name.len() as u32, 0].as_bytes(), name, &[0]].concat();
    send_notification(fuse, OutHeader::inval_entry(payload.len()), &payload)
}
