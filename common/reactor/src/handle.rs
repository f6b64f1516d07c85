//! An open file or socket that a ring operates on.

use std::cell::Cell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use crate::file_table::FileTable;

/// A descriptor for use with a ring. If the ring's file table has a free slot, the descriptor is registered there, so that operations
/// need not take a file reference. Operations in flight keep their handle alive, so its number is never reused while they run.
pub struct Handle {
    fd: Arc<OwnedFd>,
    slot: Option<u32>,
    table: Weak<FileTable>,
    /// Whether the ring has set O_NONBLOCK on the descriptor.
    pub(crate) has_set_nonblocking: Cell<bool>,
}

impl Handle {
    pub(crate) fn register(table: &Rc<FileTable>, fd: Arc<OwnedFd>) -> Rc<Handle> {
        let slot = table.insert(fd.as_raw_fd());
        Rc::new(Handle { fd, slot, table: Rc::downgrade(table), has_set_nonblocking: Cell::new(false) })
    }

    /// Returns the descriptor, for moving it to another thread's ring.
    pub fn shared_fd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.fd)
    }

    pub(crate) fn raw(&self) -> RawFd {
        self.fd.as_raw_fd()
    }

    pub(crate) fn slot(&self) -> Option<u32> {
        self.slot
    }
}

impl AsFd for Handle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let (Some(slot), Some(table)) = (self.slot, self.table.upgrade()) {
            table.remove(slot);
        }
    }
}
