//! Which pages of a file are in memory. The kernel says that only of a mapping; this one can be neither read nor written.

use std::cell::RefCell;
use std::ffi::c_void;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// A mapping begins at a multiple of this, and has what begins before the next one.
const STRIDE: u64 = 1 << 30;
/// Bytes that are asked for at a time.
const ASKED_BYTES_MAX: usize = 1 << 20;
const MAPPED_BYTES: usize = STRIDE as usize + ASKED_BYTES_MAX;
/// Of a process: the kernel counts its mappings, and the allocator needs some.
const MAPPINGS_MAX: usize = 4096;

static MAPPINGS: AtomicUsize = AtomicUsize::new(0);

/// See the module. It is for one file, which it keeps open.
#[derive(Default)]
pub(super) struct Window(RefCell<Option<Mapping>>);

struct Mapping {
    at: *mut c_void,
    offset: u64,
}

impl Window {
    /// Whether all of these bytes can be read without the disk; none where that cannot be found out.
    pub fn has_all(&self, file: BorrowedFd<'_>, offset: u64, len: usize) -> Option<bool> {
        let page = rustix::param::page_size();
        let mut states = [0u8; ASKED_BYTES_MAX / block::PAGE_BYTES + 1];
        let (within, before) = ((offset % STRIDE) as usize, offset as usize % page);
        let states = states.get_mut(..(before + len).div_ceil(page)).filter(|_| len <= ASKED_BYTES_MAX)?;
        let mut mapping = self.0.borrow_mut();
        mapping.take_if(|mapping| mapping.offset != offset - within as u64);
        if mapping.is_none() {
            *mapping = Mapping::new(file, offset - within as u64);
        }
        let first = mapping.as_ref()?.at.wrapping_byte_add(within - before);
        // SAFETY: the kernel writes a byte for each page of the range, and `states` has as many. The range itself is not touched.
        let asked = unsafe { libc::mincore(first, before + len, states.as_mut_ptr()) };
        (asked == 0).then(|| states.iter().all(|state| state & 1 == 1))
    }
}

impl Mapping {
    fn new(file: BorrowedFd<'_>, offset: u64) -> Option<Mapping> {
        if MAPPINGS.load(Ordering::Relaxed) >= MAPPINGS_MAX {
            return None;
        }
        let (anywhere, no_access) = (std::ptr::null_mut(), ProtFlags::empty());
        // SAFETY: a new mapping, where the kernel has room for it.
        let at = unsafe { mmap(anywhere, MAPPED_BYTES, no_access, MapFlags::SHARED, file, offset) }.ok()?;
        MAPPINGS.fetch_add(1, Ordering::Relaxed);
        Some(Mapping { at, offset })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: it is this one's whole mapping, to which nothing points. That cannot fail.
        let _ = unsafe { munmap(self.at, MAPPED_BYTES) };
        MAPPINGS.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn one_missing_page_is_seen_anywhere_in_a_large_file() {
        // A hole that nobody has read has no page.
        let (file, window) = (tempfile::tempfile_in("/dev/shm").unwrap(), Window::default());
        file.set_len(3 * STRIDE).unwrap();
        for at in [0, 2 * STRIDE + (1 << 20), STRIDE - (128 << 10)] {
            file.write_all_at(&vec![1; 256 << 10], at).unwrap();
            let has = |from: u64, len| window.has_all(file.as_fd(), at + from, len);
            assert_eq!((has(0, 256 << 10), has(512, 255 << 10)), (Some(true), Some(true)), "{at}");
            assert_eq!((has(512, 256 << 10), has(0, 2 << 20)), (Some(false), None), "{at}");
        }
    }
}
