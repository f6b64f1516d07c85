//! A ring's table of registered files.

use std::cell::RefCell;
use std::os::fd::RawFd;
use std::rc::Rc;

use io_uring::IoUring;

/// The ring's table of registered files.
pub(crate) struct FileTable {
    ring: Rc<RefCell<IoUring>>,
    free: RefCell<Vec<u32>>,
}

impl FileTable {
    /// Registers an empty table. If the kernel refuses, the table has no slots.
    pub fn new(ring: &Rc<RefCell<IoUring>>) -> FileTable {
        let table_size = file_table_size();
        let free = match ring.borrow().submitter().register_files_sparse(table_size) {
            Ok(()) => (0..table_size).rev().collect(),
            Err(_) => Vec::new(),
        };

        FileTable { ring: Rc::clone(ring), free: RefCell::new(free) }
    }

    pub fn insert(&self, fd: RawFd) -> Option<u32> {
        let slot = self.free.borrow_mut().pop()?;
        match self.ring.borrow().submitter().register_files_update(slot, &[fd]) {
            Ok(_) => Some(slot),
            Err(_) => {
                self.free.borrow_mut().push(slot);
                None
            }
        }
    }

    pub fn remove(&self, slot: u32) {
        if self.ring.borrow().submitter().register_files_update(slot, &[-1]).is_ok() {
            self.free.borrow_mut().push(slot);
        }
    }
}

/// Returns half of the process's descriptor limit, clamped to a reasonable range.
fn file_table_size() -> u32 {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(1024);
    (limit / 2).clamp(16, 16 * 1024) as u32
}
